//! A client whose tasks always wait for a name shares it with its rivals.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use tenure_client::{Config, Locks};
use tenure_sim::{ServerModel, Sim, World};
use tenure_support::seeds;

const WORK: Duration = Duration::from_millis(10);

/// Starts a client with tasks that take the lock again and again. Returns its count of grants.
async fn busy_client(world: &World, tasks: u32) -> Arc<AtomicU32> {
    let (client, grants) = (world.client(), Arc::new(AtomicU32::new(0)));
    let config = Config::from_url("redis://db").unwrap();
    let locks: Locks = client.connect_config(&config).await.unwrap();
    for _ in 0..tasks {
        let (world, locks, grants) = (world.clone(), locks.clone(), Arc::clone(&grants));
        client.spawn(async move {
            while let Ok(lock) = locks.acquire("job").await {
                grants.fetch_add(1, Relaxed);
                world.sleep(WORK).await;
                drop(lock);
            }
        });
    }
    grants
}

fn simulate<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    seed: u64,
    test: impl FnOnce(World) -> F,
) -> T {
    let mut sim = Sim::new(seed);
    let _server = sim.world().server("db", ServerModel::Redis8);
    sim.block_on(test(sim.world()))
}

#[test]
fn rule_s28_each_busy_client_gets_half_of_an_equal_share() {
    // One task is a loop that drops its guard and asks again.
    for (seed, tasks) in seeds(5).into_iter().flat_map(|seed| [(seed, 1), (seed, 2)]) {
        let grants = simulate(seed, async move |world| {
            let mut counts = Vec::new();
            for _ in 0..3 {
                counts.push(busy_client(&world, tasks).await);
            }
            world.sleep(Duration::from_secs(15)).await;
            Vec::from_iter(counts.iter().map(|count| count.load(Relaxed)))
        });
        let total: u32 = grants.iter().sum();
        assert!(
            grants.iter().all(|count| count * 6 >= total),
            "seed {seed}, {tasks} tasks: {grants:?}"
        );
    }
}

#[test]
fn rule_s28_rival_that_only_polls_gets_its_turn() {
    let waits = (0..20).map(|seed| {
        simulate(seed, async |world| {
            busy_client(&world, 2).await;
            let config = Config::from_url("redis://db").unwrap().polling_only();
            let rival = world.client().connect_config(&config).await.unwrap();
            let began = world.now();
            let request = rival.lock("job").wait(Duration::from_mins(2));
            drop(request.acquire().await.unwrap());
            world.now() - began
        })
    });
    // The guide names this figure.
    let average = waits.sum::<Duration>() / 20;
    assert!(average < Duration::from_secs(10), "{average:?}");
}

/// Returns the longest time that a request of a lone loop has taken, in round trips of 2 ms.
fn longest_request_of_a_loop(work: Duration, wait: Duration) -> u128 {
    let mut sim = Sim::new(0);
    let world = sim.world();
    let (server, client) = (world.server("db", ServerModel::Redis8), world.client());
    let latency = Duration::from_millis(1);
    client.link(&server, |link| link.latency = (latency, latency));
    sim.block_on(async move {
        let config = Config::from_url("redis://db").unwrap();
        let locks = client.connect_config(&config).await.unwrap();
        let mut longest = Duration::ZERO;
        for _ in 0..1_000 {
            let began = world.now();
            let _lock = locks.lock("job").wait(wait).acquire().await.unwrap();
            longest = longest.max(world.now() - began);
            if !work.is_zero() {
                world.sleep(work).await;
            }
        }
        longest.as_millis() / 2
    })
}

#[test]
fn lone_loop_pauses_only_if_it_works_and_has_time() {
    let (long, short) = (Duration::from_mins(1), Duration::from_millis(5));
    assert_eq!(longest_request_of_a_loop(WORK, long), 5);
    assert_eq!(longest_request_of_a_loop(Duration::ZERO, long), 1);
    assert_eq!(longest_request_of_a_loop(WORK, short), 1);
}

#[test]
fn rule_s28_loop_with_two_locks_lets_a_rival_in() {
    simulate(0, async |world| {
        let config = Config::from_url("redis://db").unwrap();
        let (client, clock) = (world.client(), world.clone());
        let locks = client.connect_config(&config).await.unwrap();
        client.spawn(async move {
            loop {
                // A tuple drops its first guard first.
                let _both = (locks.acquire("a").await, locks.acquire("b").await);
                clock.sleep(WORK).await;
            }
        });
        let rival = world.client().connect_config(&config).await.unwrap();
        for _ in 0..20 {
            world.sleep(10 * WORK).await;
            drop(rival.lock("a").wait(Duration::from_secs(1)).await.unwrap());
        }
    });
}
