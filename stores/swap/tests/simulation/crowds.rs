//! Many plain waiters want one lock.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_core::names::Names;

use crate::store::Server;
use crate::{LEASE, Process, ms, secs, simulate};

fn member(server: &Server, number: usize) -> Process {
    Process {
        names: Names::new("", &format!("client-{number}")).unwrap(),
        ..Process::new(server)
    }
}

impl Process {
    /// Waits as a request does, but only the engine's wake-ups cause an attempt.
    async fn waits_for_the_lock(&mut self) {
        while !self.acquires().await {
            while !self.is_woken() {
                self.world.sleep(ms(1)).await;
            }
        }
    }
}

/// Lets clients compete until the lock was granted so often. Returns the turns of each.
async fn compete(server: &Server, clients: usize, grants: u32) -> Vec<u32> {
    let turns = Arc::new(Mutex::new(vec![0; clients]));
    let is_over =
        move |turns: &Mutex<Vec<u32>>| turns.lock().unwrap().iter().sum::<u32>() >= grants;
    for number in 0..clients {
        let (mut client, turns) = (member(server, number), Arc::clone(&turns));
        server.world.spawn(async move {
            while !is_over(&turns) {
                client.waits_for_the_lock().await;
                turns.lock().unwrap()[number] += 1;
                client.world.sleep(ms(20)).await;
                client.release().await;
                client.world.sleep(ms(10)).await;
            }
        });
    }
    while !is_over(&turns) {
        server.world.sleep(ms(10)).await;
    }
    turns.lock().unwrap().clone()
}

#[test]
fn crowd_makes_few_vain_writes_and_shares_the_turns() {
    simulate(|_, server| async move {
        let turns = compete(&server, 30, 900).await;
        // If each release made every waiter write, there would be about 25 for each grant.
        let conflicts = server.state().conflicts;
        assert!(conflicts < 8 * 900, "{conflicts}");
        assert!(turns.iter().all(|it| (15..=60).contains(it)), "{turns:?}");
    });
}

/// Returns the time from a release until the waiter is woken.
async fn wake_delay(holder: &mut Process, waiter: &mut Process) -> Duration {
    assert!(holder.acquires().await && !waiter.acquires().await && !waiter.is_woken());
    holder.release().await;
    let released_at = waiter.world.now();
    while !waiter.is_woken() {
        waiter.world.sleep(ms(1)).await;
    }
    waiter.world.now() - released_at
}

#[test]
fn standby_is_woken_at_once_unless_it_has_lately_seen_a_crowd() {
    simulate(|world, server| async move {
        let mut standby = member(&server, 0);
        standby.records.store.link().delay = ms(20);
        // The standby is far from the store, and loses each race.
        let mut holder = member(&server, 1);
        assert!(holder.acquires().await && !standby.acquires().await && !standby.is_woken());
        let crowd = server.clone();
        world.spawn(async move {
            for number in 2..30 {
                crowd.world.sleep(ms(200)).await;
                holder.release().await;
                holder = member(&crowd, number);
                holder.lease = LEASE / 10;
                holder.waits_for_the_lock().await;
            }
        });
        // The last holder crashes. The standby has skipped that race, and still takes over in time.
        standby.waits_for_the_lock().await;
        assert!(
            (secs(8)..secs(11)).contains(&world.now()),
            "{:?}",
            world.now()
        );
        standby.release().await;

        world.sleep(secs(61)).await;
        for _ in 0..10 {
            let delay = wake_delay(&mut member(&server, 1), &mut standby).await;
            assert!(delay < ms(5), "{delay:?}");
        }
    });
}
