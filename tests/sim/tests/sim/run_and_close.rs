//! Tests of `run` and `close_within` when the process is paused or the server dies.

use std::assert_matches;
use std::future::pending;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::{Cause, Held, RunError};
use tenure_sim::{ServerModel, Sim};

const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(30);

#[test]
fn rule_s1_work_stops_if_the_process_was_paused_for_longer_than_the_lease() {
    for seed in 0..30 {
        let mut sim = Sim::new(seed);
        let world = sim.world();
        let server = world.server("db", ServerModel::Redis8);
        let client = world.client();
        let steps = Arc::new(AtomicU32::new(0));
        let late = Arc::new(AtomicU32::new(0));
        let (counted, counted_late) = (Arc::clone(&steps), Arc::clone(&late));
        sim.block_on(async move {
            let locks = client.connect(&server).await.unwrap();
            let (clock, request) = (world.clone(), locks.lock("job").lease(LEASE));
            client.spawn(async move {
                let work = |held: Held| async move {
                    while clock.now() < LEASE * 10 {
                        clock.sleep(SECOND / 10).await;
                        counted.fetch_add(1, Ordering::Relaxed);
                        counted_late.fetch_add(u32::from(!held.is_held()), Ordering::Relaxed);
                    }
                };
                let ended = request.run(work).await;
                assert_matches!(ended, Err(RunError::Interrupted(_)));
            });
            world.sleep(SECOND + world.up_to(LEASE)).await;
            client.pause();
            world.sleep(LEASE * 2).await;
            client.resume();
            world.sleep(SECOND).await;
        });
        assert!(steps.load(Ordering::Relaxed) > 5, "the work did not run");
        assert_eq!(late.load(Ordering::Relaxed), 0, "seed {seed}");
    }
}

#[test]
fn run_returns_its_result_soon_when_the_server_is_dead() {
    let mut sim = Sim::new(1);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    let client = world.client();
    let (result, took) = sim.block_on(async move {
        let locks = client.connect(&server).await.unwrap();
        let request = locks.lock("job").lease(LEASE);
        let work = async |_| {
            server.freeze();
            (42, world.now())
        };
        let (result, finished) = request.run(work).await.unwrap();
        (result, world.now() - finished)
    });
    assert_eq!(result, 42);
    assert!(took < SECOND * 3 / 2, "{took:?}");
}

#[test]
fn run_returns_its_result_when_the_lock_is_lost_at_the_very_end() {
    let mut sim = Sim::new(1);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    let client = world.client();
    let ran = sim.block_on(async move {
        let locks = client.connect(&server).await.unwrap();
        let work = async |_| {
            // The client learns of this only from the reply to the release.
            server.delete("lock:job");
            42
        };
        locks.lock("job").run(work).await
    });
    let Err(RunError::FinishedAfterLoss { result, lost }) = ran else {
        panic!("{ran:?}");
    };
    assert_eq!((result, lost.cause), (42, Cause::Gone));
}

#[test]
fn close_within_does_not_wait_for_a_dead_server() {
    // Locks that need replicas use a separate connection.
    for (is_dead, confirmed) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut sim = Sim::new(1);
        let world = sim.world();
        let server = world.server("db", ServerModel::Redis8);
        server.add_replica(SECOND / 100);
        let client = world.client();
        let (released, took) = sim.block_on(async move {
            let locks = client.connect(&server).await.unwrap();
            let request = locks.lock("job").lease(LEASE);
            let request = match confirmed {
                true => request.replicas(1, SECOND),
                false => request,
            };
            let lock = request.acquire().await.unwrap();
            if is_dead {
                server.freeze();
            }
            drop(lock);
            let began = world.now();
            let released = locks.close_within(5 * SECOND).await;
            (released, world.now() - began)
        });
        assert_eq!(released, !is_dead);
        match is_dead {
            false => assert!(took < SECOND, "{took:?}"),
            true => assert!(took >= 5 * SECOND && took < 6 * SECOND, "{took:?}"),
        }
    }
}

/// The pattern of the guide: the leader publishes its term, and a destructor withdraws it.
#[test]
fn published_term_says_whether_the_process_leads() {
    struct Leading(Arc<Mutex<Option<Held>>>);
    impl Drop for Leading {
        fn drop(&mut self) {
            *self.0.lock().unwrap() = None;
        }
    }
    for is_paused in [false, true] {
        let mut sim = Sim::new(1);
        let world = sim.world();
        sim.block_on(async move {
            let server = world.server("db", ServerModel::Redis8);
            let client = world.client();
            let request = client.connect(&server).await.unwrap().lock("leader");
            let terms = Arc::new(Mutex::new(None));
            let published = Arc::clone(&terms);
            client.spawn(async move {
                let work = |term| {
                    let leading = Leading(Arc::clone(&published));
                    async move {
                        *leading.0.lock().unwrap() = Some(term);
                        pending::<()>().await;
                        drop(leading);
                        Ok::<_, tenure_client::Error>(())
                    }
                };
                request.lead(pending::<()>(), work).await.unwrap();
            });
            let leads = || terms.lock().unwrap().as_ref().is_some_and(Held::is_held);
            world.sleep(SECOND).await;
            assert!(leads());
            let rival = world.client().connect(&server).await.unwrap();
            match is_paused {
                true => client.pause(),
                false => drop(rival.force_release("leader").await.unwrap()),
            }
            let _successor = rival.acquire("leader").await.unwrap();
            world.sleep(SECOND).await;
            assert!(!leads());
            // A paused process runs no destructor, so only `is_held` knows.
            assert_eq!(terms.lock().unwrap().is_some(), is_paused);
        });
    }
}
