//! An example of how to test leader election: a service with three replicas goes through a series
//! of faults.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::Locks;
use tenure_sim::{Client, ServerModel, Sim, World};

const SECOND: Duration = Duration::from_secs(1);

/// The time and the leader of each write. A real service would write to a database.
type Journal = Arc<Mutex<Vec<(Duration, usize)>>>;

/// The code under test: leads while it has the lock, and writes once a second while it leads.
async fn replica(number: usize, locks: Locks, world: World, journal: Journal) {
    loop {
        let Ok(lead) = locks.lock("leader").lease(3 * SECOND).acquire().await else {
            return;
        };
        while lead.is_held() {
            journal.lock().unwrap().push((world.now(), number));
            let mut lost = lead.lost();
            let mut pause = world.sleep(SECOND);
            // Wait for one second, or until the lock is lost.
            std::future::poll_fn(|cx| {
                use std::pin::Pin;
                if Pin::new(&mut lost).poll(cx).is_ready()
                    || Pin::new(&mut pause).poll(cx).is_ready()
                {
                    return std::task::Poll::Ready(());
                }
                std::task::Poll::Pending
            })
            .await;
        }
    }
}

#[test]
fn one_process_leads_at_a_time_and_a_new_leader_always_follows() {
    let mut sim = Sim::new(3);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    let clients: Vec<Client> = (0..3).map(|_| world.client()).collect();
    let journal = Journal::default();
    let (written, replicas) = (Arc::clone(&journal), clients.clone());
    sim.block_on(async move {
        for (number, client) in replicas.iter().enumerate() {
            let locks = client.connect(&server).await.unwrap();
            client.spawn(replica(number, locks, world.clone(), Arc::clone(&written)));
        }
        let leader = || written.lock().unwrap().last().expect("there is a leader").1;

        world.sleep(10 * SECOND).await;
        // The leader's process is paused for longer than its lease.
        let first = leader();
        replicas[first].pause();
        world.sleep(10 * SECOND).await;
        assert_ne!(leader(), first, "the paused leader was not replaced");
        replicas[first].resume();
        world.sleep(5 * SECOND).await;

        // The leader is cut off.
        let second = leader();
        replicas[second].link(&server, |link| link.silent = true);
        world.sleep(10 * SECOND).await;
        assert_ne!(leader(), second, "the disconnected leader was not replaced");
        replicas[second].link(&server, |link| link.silent = false);

        // The leader is killed.
        let third = leader();
        replicas[third].kill();
        world.sleep(10 * SECOND).await;
        assert_ne!(leader(), third, "the killed leader was not replaced");

        // The server stops, and comes back with its data.
        server.stop();
        world.sleep(SECOND).await;
        server.start(true);
        world.sleep(10 * SECOND).await;
    });
    // Writes resume within 5 s after each fault. Writes of different leaders are more than 100 ms
    // apart.
    let journal = journal.lock().unwrap();
    for pair in journal.windows(2) {
        let ((before, leader), (after, next_leader)) = (pair[0], pair[1]);
        let gap = after - before;
        assert!(gap <= 5 * SECOND, "nobody led from {before:?} to {after:?}");
        assert!(
            leader == next_leader || gap > Duration::from_millis(100),
            "two leaders at {after:?}"
        );
    }
    assert!(journal.len() > 35, "{} entries", journal.len());
}
