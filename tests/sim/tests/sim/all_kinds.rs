//! Random histories in which writers, readers, permits, lock sets and leaders compete for the same
//! names.
//!
//! The checker of the other histories follows single requests, but `acquire_all` and `lead` make
//! several. So here a witness compares each new holder with all others.

use std::assert_matches;
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::{Config, Error, Held, LockOptions, Locks};
use tenure_sim::{Client, ServerHandle, ServerModel, Sim, World};
use tenure_support::seeds;

const NAMES: [&str; 3] = ["a", "b", "c"];
const LEASE: Duration = Duration::from_secs(1);
const CLIENTS: usize = 5;
/// How many pieces of work each client has to do.
const ROUNDS: usize = 6;

#[test]
fn each_lock_of_a_set_gets_a_full_attempt_however_little_time_is_left() {
    const ONE_WAY: Duration = Duration::from_millis(10);
    let mut sim = Sim::new(1);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    let (near, far) = (world.client(), world.client());
    far.link(&server, |link| link.latency = (ONE_WAY, ONE_WAY));
    sim.block_on(async move {
        let other = near.connect(&server).await.unwrap();
        let locks = far.connect(&server).await.unwrap();
        let names = Vec::from_iter((10..71).map(|number| number.to_string()));
        for wait in (3..12).map(|trips| ONE_WAY * trips) {
            let request = locks.lock_all(&names).wait(wait);
            let set = request.clone().acquire().await.unwrap();
            set.release().await.unwrap();
            let taken = other.acquire("40").await.unwrap();
            let refused = request.acquire().await;
            assert_matches!(refused, Err(Error::Taken { .. }));
            world.sleep(LEASE).await;
            taken.release().await.unwrap();
        }
    });
}

#[test]
fn rule_s20_all_kinds_of_locks_exclude_each_other_without_deadlocks() {
    for (seed, server_model) in seeds(100).zip(ServerModel::ALL.into_iter().cycle()) {
        println!("seed {seed}");
        let mut sim = Sim::new(seed);
        sim.block_on(history(sim.world(), server_model));
    }
}

async fn history(world: World, server_model: ServerModel) {
    let server = world.server("db", server_model);
    let witness = Arc::new(Witness::default());
    let clients = [(); CLIENTS].map(|()| world.client());
    for client in &clients {
        let config = Config::from_url("redis://db").unwrap();
        let locks = client.connect_config(&config).await.unwrap();
        let locks = locks.with_defaults(LockOptions::new().lease(LEASE));
        let (world, witness) = (world.clone(), Arc::clone(&witness));
        client.spawn(async move {
            for _ in 0..ROUNDS {
                while let Err(error) = work_under_random_lock(&world, &locks, &witness).await {
                    assert_matches!(error, Error::Unavailable(_));
                }
            }
            *witness.finished_clients.lock().unwrap() += 1;
        });
    }
    for _ in 0..6 {
        world.sleep(world.up_to(LEASE)).await;
        let client = &clients[world.below(CLIENTS as u64) as usize];
        inject_fault(&world, &server, client).await;
    }
    while *witness.finished_clients.lock().unwrap() < CLIENTS {
        assert!(world.now() < 300 * LEASE, "a deadlock");
        world.sleep(LEASE).await;
    }
}

async fn work_under_random_lock(
    world: &World,
    locks: &Locks,
    witness: &Witness,
) -> Result<(), Error> {
    let name = || NAMES[world.below(NAMES.len() as u64) as usize];
    let work = || world.sleep(world.up_to(LEASE / 2));
    let request = locks.lock(name());
    let (request, limit) = match world.below(5) {
        0 => (request, 1),
        1 => (request.limit(2), 2),
        2 => (request.shared(), usize::MAX),
        3 => {
            let set = locks.acquire_all([name(), name(), name()]).await?;
            set.locks()
                .iter()
                .for_each(|lock| witness.add_holder(lock, 1));
            work().await;
            return Ok(());
        }
        _ => {
            let leading = request.lead(pending::<()>(), |held| {
                witness.add_holder(&held, 1);
                let working = work();
                async {
                    working.await;
                    Ok(())
                }
            });
            return leading.await.map(drop);
        }
    };
    let lock = request.acquire().await?;
    witness.add_holder(&lock, limit);
    work().await;
    Ok(())
}

/// Injects a fault that can cost locks, but breaks no assumption.
async fn inject_fault(world: &World, server: &ServerHandle, client: &Client) {
    let outage = world.sleep(world.up_to(2 * LEASE));
    match world.below(4) {
        0 => client.cut(server),
        1 => {
            client.pause();
            outage.await;
            client.resume();
        }
        2 => {
            client.link(server, |link| link.silent = true);
            outage.await;
            client.link(server, |link| link.silent = false);
        }
        _ => {
            server.stop();
            outage.await;
            server.start(true);
        }
    }
}

#[derive(Default)]
struct Witness {
    /// Each holder, with the number of holders that it accepts.
    holders: Mutex<Vec<(Held, usize)>>,
    finished_clients: Mutex<usize>,
}

impl Witness {
    fn add_holder(&self, new: &Held, limit: usize) {
        let mut holders = self.holders.lock().unwrap();
        holders.push((new.clone(), limit));
        holders.retain(|(held, _)| held.is_held());
        let same_name = || holders.iter().filter(|(held, _)| held.name() == new.name());
        let count = same_name().count();
        assert!(same_name().all(|(_, limit)| count <= *limit), "{holders:?}");
    }
}

/// Commands arrive in pieces, so those of both clients alternate on the server.
#[test]
fn one_of_two_replicas_runs_the_job_for_the_same_free_names() {
    for seed in 0..40 {
        let mut sim = Sim::new(seed);
        let world = sim.world();
        let server = world.server("db", ServerModel::Redis8);
        sim.block_on(async move {
            let mut replicas = Vec::new();
            for _ in 0..2 {
                let client = world.client();
                client.link(&server, |link| link.max_chunk = 40);
                replicas.push(client.connect(&server).await.unwrap());
            }
            let calls = replicas.iter().map(|locks| {
                let request = locks.lock_all(["a", "b", "c", "d", "e"]);
                request.run_or_skip(|_| async {
                    world.sleep(Duration::from_secs(1)).await;
                    Ok::<_, tenure_client::Error>(())
                })
            });
            let ended = futures_util::future::try_join_all(calls).await.unwrap();
            assert_eq!(ended.iter().flatten().count(), 1, "seed {seed}");
        });
    }
}
