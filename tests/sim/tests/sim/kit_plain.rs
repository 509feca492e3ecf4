//! Examples of how to test your own code in simulated time, with losses, outages and contention.
//!
//! Use them as templates. The code under test takes a `Locks`, as in production, and gets it from a
//! simulated client.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tenure_client::{Cause, Error, Locks};
use tenure_sim::{Client, ServerHandle, ServerModel, Sim, World};

const SECOND: Duration = Duration::from_secs(1);

/// The code under test. It prints a page every 10 s, but only while the lock is held.
async fn print_report(locks: Locks, world: World, pages: Arc<AtomicU32>) -> Result<u32, Error> {
    let request = locks.lock("report").lease(30 * SECOND).wait(5 * SECOND);
    let printed = Arc::clone(&pages);
    let printed = request
        .run(|held| async move {
            for _ in 0..6 {
                world.sleep(10 * SECOND).await;
                if held.is_held() {
                    printed.fetch_add(1, Ordering::Relaxed);
                }
            }
            printed.load(Ordering::Relaxed)
        })
        .await?;
    Ok(printed)
}

/// Runs the code under test with one server and one client, concurrently with `meanwhile`. Returns
/// the result and the number of pages.
fn with_report<F: Future<Output = ()> + Send + 'static>(
    meanwhile: impl FnOnce(World, ServerHandle, Client) -> F + Send + 'static,
) -> (Result<u32, Error>, u32) {
    let mut sim = Sim::new(1);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    let client = world.client();
    let pages = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&pages);
    let result = sim.block_on(async move {
        let locks = client.connect(&server).await?;
        world.spawn(meanwhile(world.clone(), server.clone(), client.clone()));
        print_report(locks, world, counted).await
    });
    (result, pages.load(Ordering::Relaxed))
}

#[test]
fn a_minute_of_work_is_simulated_instantly() {
    let (result, _) = with_report(|_, _, _| async {});
    assert_eq!(result, Ok(6));
}

#[test]
fn work_continues_through_a_short_outage() {
    let (result, _) = with_report(|world, server, client| async move {
        world.sleep(12 * SECOND).await;
        client.link(&server, |link| link.silent = true);
        world.sleep(9 * SECOND).await;
        client.link(&server, |link| link.silent = false);
    });
    assert_eq!(result, Ok(6));
}

#[test]
fn long_outage_stops_the_work_before_the_lease_ends() {
    let (result, pages) = with_report(|world, server, client| async move {
        world.sleep(12 * SECOND).await;
        client.link(&server, |link| link.silent = true);
    });
    let Err(Error::Lost(lost)) = result else {
        panic!("{result:?}")
    };
    assert_matches!(lost.cause, Cause::Expired { .. });
    // The last confirmed renewal was sent after 6 s or 12 s. The client gave up two thirds of a
    // lease later.
    assert!((2..=3).contains(&pages), "{pages} pages");
}

#[test]
fn deleted_key_stops_the_work_at_the_next_renewal() {
    let (result, pages) = with_report(|world, server, _| async move {
        world.sleep(25 * SECOND).await;
        assert!(server.delete("lock:report"));
    });
    let Err(Error::Lost(lost)) = result else {
        panic!("{result:?}")
    };
    assert_eq!(lost.cause, Cause::Gone);
    assert!((2..=3).contains(&pages), "{pages} pages");
}

#[test]
fn request_times_out_while_another_client_holds_the_lock() {
    let mut sim = Sim::new(1);
    let world = sim.world();
    let server = world.server("db", ServerModel::Valkey9);
    // Any string with a TTL counts as the lock of another client.
    server.set("lock:report", "somebody", Some(60 * SECOND));
    let client = world.client();
    let result = sim.block_on(async move {
        let locks = client.connect(&server).await?;
        print_report(locks, world, Arc::new(AtomicU32::new(0))).await
    });
    assert_matches!(result, Err(Error::Taken { .. }));
}

#[test]
fn same_seed_gives_an_identical_run() {
    let run = |seed| {
        let mut sim = Sim::new(seed);
        sim.record();
        let world = sim.world();
        let server = world.server("db", ServerModel::Redis8);
        let client = world.client();
        let done = sim.block_on(async move {
            let locks = client.connect(&server).await?;
            print_report(locks, world, Arc::new(AtomicU32::new(0))).await
        });
        assert_eq!(done, Ok(6));
        sim.trace()
    };
    assert_eq!(run(7), run(7));
    assert_ne!(run(7), run(8), "different seeds should give different runs");
}
