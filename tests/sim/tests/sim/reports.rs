//! Tests of what a `Sim` says about its clients, and of how it ends a deadlock.

use std::panic::catch_unwind;
use std::time::Duration;

use tenure_client::runtime::connect_with;
use tenure_client::{Config, Locks};
use tenure_sim::{ServerModel, Sim, check_seeds};
use tenure_support::Attempted;

const HOUR: Duration = Duration::from_hours(1);

fn two_clients(seed: u64) -> (Sim, Locks, Locks) {
    let mut sim = Sim::new(seed);
    let server = sim.world().server("db", ServerModel::Redis8);
    let [first, second] = [(); 2].map(|()| {
        let (client, server) = (sim.world().client(), server.clone());
        sim.block_on(async move { client.connect(&server).await.unwrap() })
    });
    (sim, first, second)
}

#[test]
fn default_label_names_the_simulated_client() {
    for (url, label) in [
        ("redis://db", "client-0"),
        ("memory:", "client-0"),
        ("redis://db?label=mine", "mine"),
    ] {
        let mut sim = Sim::new(1);
        sim.world().server("db", ServerModel::Redis8);
        let client = sim.world().client();
        let config = Config::from_url(url).unwrap();
        let (locks, driver) = connect_with(client.runtime(), &config).unwrap();
        client.spawn(driver);
        sim.block_on(async move {
            let _lock = locks.acquire("a").await.unwrap();
            let attempt = locks.try_acquire("a").await;
            assert_eq!(attempt.holder().unwrap().label.as_deref(), Some(label));
        });
    }
}

#[test]
fn deadlock_ends_with_the_seed_the_holders_and_the_waiters() {
    let deadlock = |seed| {
        let (mut sim, first, second) = two_clients(seed);
        let world = sim.world();
        sim.block_on(async move {
            let _held = (first.acquire("a").await, second.acquire("b").await);
            world.spawn(async move { drop(first.acquire("b").await) });
            drop(second.acquire("a").await);
        });
    };
    let panic = catch_unwind(|| check_seeds(7..9, deadlock)).unwrap_err();
    let report = panic.downcast::<String>().unwrap();
    for part in [
        "seed 7 failed: deadlock",
        "s  client-0 acquires `a`",
        "client-0 holds `a`",
        "client-1 holds `b`",
        "client-0 waits for `b`",
        "client-1 waits for `a`",
        "TENURE_SEED=7",
    ] {
        assert!(report.contains(part), "{part}: {report}");
    }
}

#[test]
fn long_wait_that_will_end_is_no_deadlock() {
    let (mut sim, first, second) = two_clients(1);
    let (world, long) = (sim.world(), 15 * HOUR / 2);
    sim.block_on(async move {
        let lock = first.lock("a").lease(HOUR).acquire().await.unwrap();
        second.lock("a").wait(long).acquire().await.unwrap_err();

        let work = world.sleep(long);
        world.spawn(async move {
            work.await;
            drop(lock);
        });
        drop(second.acquire("a").await.unwrap());

        for request in [
            first.lock("a").lease(HOUR).max_hold(long),
            first.lock("a").lease(HOUR).time_limit(long),
            first.lock("a").lease(long).no_renew(),
        ] {
            let _lock = request.acquire().await.unwrap();
            drop(second.acquire("a").await.unwrap());
        }
    });
}

#[test]
#[should_panic = "the time limit has passed\nEvents of seed 3"]
fn time_limit_also_ends_a_run_that_sleeps() {
    let mut sim = Sim::new(3);
    sim.time_limit(HOUR);
    sim.run_for(2 * HOUR);
}
