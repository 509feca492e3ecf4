//! Many clients write one record: what they cost its holder, and what a queue costs the store.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::StoreFault;
use tenure_client::engine::Reply;
use tenure_core::config::Sharing;

use crate::store::Server;
use crate::{LEASE, Process, ms, secs, simulate};

const WAITER_LEASE: Duration = secs(5);
/// The usual time between two attempts of a fair waiter.
const HEARTBEAT: Duration = ms(1_500);

pub(crate) fn process(server: &Server, sharing: Sharing) -> Process {
    let process = Process {
        sharing,
        ..Process::new(server)
    };
    process.records.store.link().reads_after_conflict = true;
    process.records.store.link().wall_time_error_ms = server.world.below(100) as i64;
    process
}

/// Renews with the default timing, suddenly far from the store, while the rivals are near it.
fn assert_lock_is_kept<F: Future<Output = ()> + Send + 'static>(
    sharing: Sharing,
    rivals: u32,
    rival: fn(Server) -> F,
) {
    for round_trip in [20, 200, 400, 1_500].map(ms) {
        simulate(|world, server| async move {
            let mut holder = process(&server, sharing);
            let mut renewed_at = world.now();
            assert!(holder.acquires_in_turn(secs(0)).await);
            holder.records.store.link().delay = round_trip / 2;
            for _ in 0..rivals {
                world.spawn(rival(server.clone()));
            }
            while world.now() < 2 * LEASE {
                let due_in = (renewed_at + LEASE / 5).saturating_sub(world.now());
                world.sleep(due_in.max(ms(100))).await;
                let (began, result) = (world.now(), holder.renew().await);
                assert!(
                    world.now() < renewed_at + LEASE * 2 / 3,
                    "lost at {round_trip:?}"
                );
                match result.map_err(|error| error.fault) {
                    Ok(true) => renewed_at = began,
                    other => assert_eq!(other, Err(StoreFault::Busy)),
                }
            }
            assert!(server.state().revision > 200, "the rivals have starved");
        });
    }
}

#[test]
fn renewal_wins_against_readers_that_are_new_processes() {
    assert_lock_is_kept(Sharing::Unlimited, 3, |server| async move {
        loop {
            let mut reader = process(&server, Sharing::Unlimited);
            assert!(reader.acquires_in_turn(secs(0)).await);
            reader.release().await;
            server.world.sleep(server.world.up_to(ms(300))).await;
        }
    });
}

#[test]
fn renewal_wins_against_the_renewals_of_other_readers() {
    assert_lock_is_kept(Sharing::Unlimited, 60, |server| async move {
        let mut reader = process(&server, Sharing::Unlimited);
        server.world.sleep(server.world.up_to(LEASE / 5)).await;
        assert!(reader.acquires_in_turn(secs(0)).await);
        loop {
            server.world.sleep(LEASE / 5).await;
            assert!(reader.renew().await.unwrap());
        }
    });
}

#[test]
fn renewal_wins_against_fair_waiters_that_keep_giving_up() {
    assert_lock_is_kept(Sharing::Exclusive, 5, |server| async move {
        let mut waiter = process(&server, Sharing::Exclusive);
        loop {
            assert!(!waiter.acquires_in_turn(secs(0)).await);
            server.world.sleep(ms(100)).await;
            waiter.leave().await.unwrap();
        }
    });
}

#[test]
fn renewal_wins_against_fair_waiters_with_short_leases() {
    assert_lock_is_kept(Sharing::Exclusive, 20, |server| async move {
        let mut waiter = process(&server, Sharing::Exclusive);
        waiter.lease = secs(1);
        loop {
            assert!(!waiter.acquires_in_turn(secs(0)).await);
            server.world.sleep(ms(300)).await;
        }
    });
}

#[test]
fn dead_reader_delays_the_others_twice() {
    simulate(|world, server| async move {
        let [mut dead, mut reader] = [(); 2].map(|()| process(&server, Sharing::Unlimited));
        assert!(dead.acquires_in_turn(secs(0)).await);
        let mut delays = Vec::new();
        while world.now() < LEASE {
            let began = world.now();
            assert!(reader.acquires_in_turn(secs(0)).await);
            reader.release().await;
            delays.extend(Some(world.now() - began).filter(|delay| *delay > ms(100)));
        }
        assert!(
            delays.len() == 2 && delays.iter().all(|it| *it < secs(5)),
            "{delays:?}"
        );
    });
}

#[test]
fn dead_holder_costs_no_waiter_its_place() {
    simulate(|world, server| async move {
        assert!(Process::new(&server).acquires().await);
        for lease in [secs(1), WAITER_LEASE, secs(10)].repeat(4) {
            let (mut waiter, clock) = (process(&server, Sharing::Exclusive), world.clone());
            waiter.lease = lease;
            world.spawn(async move {
                while !waiter.acquires_in_turn(secs(0)).await {
                    clock.sleep(lease * 3 / 10).await;
                }
            });
            world.sleep(ms(130)).await;
        }
        let mut observer = Process::new(&server);
        while world.now() < LEASE - secs(1) {
            assert_eq!(observer.waiters().await, 12, "{:?}", world.now());
            world.sleep(ms(50)).await;
        }
    });
}

/// Lets waiters join behind a holder. Each one that is served adds for how long it has watched.
async fn queue_of(count: usize, server: &Server) -> (Process, Arc<Mutex<Vec<Duration>>>) {
    let (mut holder, served) = (Process::new(server), Arc::<Mutex<Vec<_>>>::default());
    holder.lease = secs(3_600);
    assert!(holder.acquires().await);
    for _ in 0..count {
        let (mut waiter, world, served) =
            (Process::new(server), server.world.clone(), served.clone());
        waiter.lease = WAITER_LEASE;
        server.world.spawn(async move {
            let (step, mut watched) = (ms(10), Duration::ZERO);
            while let Reply::Refused(state) = waiter.fair_attempt(secs(0)).await.unwrap() {
                let due = world.now() + HEARTBEAT.min(state.remaining.unwrap());
                while world.now() < due && !waiter.is_woken() {
                    let is_watching = !waiter.records.store.link().watched.is_empty();
                    let pause = if is_watching { step } else { due - world.now() };
                    watched += step * u32::from(is_watching);
                    world.sleep(pause.max(ms(1))).await;
                }
            }
            waiter.release().await;
            served.lock().unwrap().push(watched);
        });
        server.world.sleep(ms(37)).await;
    }
    (holder, served)
}

#[test]
fn idle_waiters_write_rarely() {
    simulate(|world, server| async move {
        queue_of(20, &server).await;
        let before = server.state().revision;
        world.sleep(secs(30)).await;
        let writes = server.state().revision - before;
        assert!(writes < 100, "{writes}");
    });
}

#[test]
fn moving_queue_has_few_watchers_and_does_not_wait_for_heartbeats() {
    simulate(|world, server| async move {
        let (mut holder, served) = queue_of(150, &server).await;
        holder.release().await;
        let mut times = Vec::new();
        for count in [70, 150] {
            while served.lock().unwrap().len() < count {
                world.sleep(ms(10)).await;
            }
            times.push(world.now());
        }
        let time = times[1] - times[0];
        let watched: Duration = served.lock().unwrap()[70..].iter().sum();
        assert!(
            time < 80 * ms(25) && watched < 12 * time,
            "{time:?} {watched:?}"
        );
    });
}

#[test]
fn waiters_that_come_together_on_a_slow_store_have_few_conflicts() {
    simulate(|world, server| async move {
        assert!(Process::new(&server).acquires().await);
        for _ in 0..30 {
            let mut waiter = Process::new(&server);
            waiter.records.store.link().delay = ms(25);
            world.spawn(async move { assert!(!waiter.acquires_in_turn(secs(0)).await) });
        }
        world.sleep(secs(6)).await;
        let state = server.state();
        assert_eq!(state.revision, 31);
        // If all tried again in each round, there would be 435.
        assert!(state.conflicts < 435 / 2, "{}", state.conflicts);
    });
}
