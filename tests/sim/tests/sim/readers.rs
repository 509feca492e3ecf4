//! A caller reads the connection only while its command is the only one in flight. So a slow or
//! suspended caller delays only itself.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;
use std::time::Duration;

use tenure_client::{Config, Locks};
use tenure_sim::internal::Threads;
use tenure_sim::{ServerModel, Sim, World};
use tenure_support::seeds;

const MS: Duration = Duration::from_millis(1);
/// The longest round trip on the default link, plus 50 %.
const TRIP: Duration = Duration::from_micros(2_400);
const LEASE: Duration = Duration::from_millis(400);

/// Runs a test with a blocking client, once for each seed.
fn simulate<F: Future<Output = ()> + Send + 'static>(
    seed_count: u64,
    test: impl Fn(World, Locks, Threads) -> F,
) {
    for seed in seeds(seed_count) {
        let mut sim = Sim::new(seed);
        let world = sim.world();
        let server = world.server("db", ServerModel::Redis8);
        let client = world.client();
        let config = Config::from_url("redis://db").expect("a URL");
        let (locks, threads) = Threads::connect(&client, &config).expect("a client");
        let running = test(world, locks.clone(), threads);
        sim.block_on(async move {
            let _server = server;
            locks.ready().await.expect("a server");
            running.await;
        });
    }
}

/// Acquires and releases an uncontended lock in a loop. Each call must complete within a round
/// trip.
async fn prompt_caller(world: World, locks: Locks, threads: Threads, name: u64) {
    let threads = threads.without_delays();
    for _ in 0..60 {
        world.sleep(world.up_to(4 * MS)).await;
        let began = world.now();
        let request = locks.lock(format!("own {name}")).lease(LEASE);
        let lock = threads.call(request.acquire()).await.expect("a free name");
        let took = world.now() - began;
        assert!(took <= TRIP, "an acquire took {took:?}");
        let began = world.now();
        assert!(threads.call(lock.release()).await.expect("held").confirmed);
        let took = world.now() - began;
        assert!(took <= TRIP, "a release took {took:?}");
    }
}

/// Starts requests and then does not poll them for a while, like a suspended thread.
async fn suspended_caller(world: World, locks: Locks, threads: Threads, name: u64) {
    for round in 0..8 {
        let request = locks.lock(format!("idle {name} {round}")).lease(LEASE);
        let mut acquiring = pin!(threads.call(request.acquire()));
        std::future::poll_fn(|cx| {
            let _ = acquiring.as_mut().poll(cx);
            Poll::Ready(())
        })
        .await;
        world.sleep(world.up_to(80 * MS)).await;
        if world.chance(500) {
            drop(acquiring.await);
        }
    }
}

#[test]
fn suspended_caller_does_not_delay_other_callers() {
    simulate(200, |world, locks, threads| async move {
        let running = Arc::new(AtomicU32::new(0));
        for name in 0..2 {
            for is_suspended in [false, true] {
                let (world, locks, threads) = (world.clone(), locks.clone(), threads.clone());
                let (done, spawner) = (Arc::clone(&running), world.clone());
                running.fetch_add(1, Ordering::Relaxed);
                spawner.spawn(async move {
                    match is_suspended {
                        true => suspended_caller(world, locks, threads, name).await,
                        false => prompt_caller(world, locks, threads, name).await,
                    }
                    done.fetch_sub(1, Ordering::Relaxed);
                });
            }
        }
        while running.load(Ordering::Relaxed) > 0 {
            world.sleep(MS).await;
        }
    });
}

#[test]
fn lock_is_renewed_on_time_while_a_suspended_caller_reads_the_connection() {
    simulate(100, |world, locks, threads| async move {
        let held = locks
            .lock("held")
            .lease(LEASE)
            .acquire()
            .await
            .expect("a free name");
        for round in 0..40 {
            let request = locks.lock(format!("idle {round}")).lease(LEASE);
            let mut acquiring = pin!(threads.call(request.acquire()));
            std::future::poll_fn(|cx| {
                let _ = acquiring.as_mut().poll(cx);
                Poll::Ready(())
            })
            .await;
            world.sleep(world.up_to(60 * MS)).await;
            // A renewal is due after a fifth of the lease, with up to 10 % jitter. Its reply takes
            // one round trip.
            let min_remaining = LEASE * 9 / 10 - LEASE / 5 - LEASE / 50 - TRIP;
            let remaining = held.remaining();
            assert!(
                remaining >= min_remaining,
                "{remaining:?} of {LEASE:?} are left"
            );
        }
        assert!(held.is_held());
    });
}

#[test]
fn driver_reads_the_connection_again_when_no_request_is_in_flight() {
    simulate(100, |world, locks, threads| async move {
        // The server closes the connection soon after a caller has read its reply.
        let request = locks.lock("a").lease(100 * LEASE);
        let lock = threads
            .without_delays()
            .call(request.acquire())
            .await
            .expect("a free name");
        let renewed = lock.remaining();
        world.sleep(10 * MS + world.up_to(3 * MS)).await;
        threads.hang_up();
        // The client notices this within 50 ms. It then reconnects and renews the lock at once.
        world.sleep(70 * MS).await;
        let remaining = lock.remaining();
        assert!(
            remaining + 75 * MS > renewed,
            "{remaining:?} of {renewed:?}"
        );
    });
}
