//! The servers of a history, and the faults that move keys between them.

use std::sync::{Arc, Mutex};

use tenure_sim::internal;
use tenure_sim::{Cluster, Sentinel, ServerHandle, World};

use super::{Fault, SharedHistory, clients, lock};
use crate::checker::{Assumption, Scope};

#[derive(Clone)]
pub(super) enum Topology {
    OneServer(ServerHandle),
    Cluster(Cluster),
    Sentinels {
        sentinels: [Sentinel; 3],
        /// The servers take turns as the primary.
        servers: [ServerHandle; 2],
        epoch: Arc<Mutex<usize>>,
    },
}

impl Topology {
    pub(super) fn cluster(first: &ServerHandle) -> Topology {
        Topology::Cluster(internal::form_cluster(first, "db", 3))
    }

    pub(super) fn sentinels(world: &World, primary: &ServerHandle) -> Topology {
        let replica = internal::twin(primary, "db1");
        replica.demote();
        let sentinel = |host| world.sentinel(host, "main", primary);
        Topology::Sentinels {
            sentinels: ["s0", "s1", "s2"].map(sentinel),
            servers: [primary.clone(), replica],
            epoch: Arc::default(),
        }
    }

    pub(super) fn url(&self) -> &'static str {
        match self {
            Topology::OneServer(_) | Topology::Cluster(_) => "redis://db",
            Topology::Sentinels { .. } => "redis+sentinel://s0,s1,s2/main",
        }
    }

    /// Returns the faults that only this topology has.
    pub(super) fn faults(&self) -> &'static [Fault] {
        match self {
            Topology::OneServer(_) => &[],
            Topology::Cluster(_) => &[Fault::MoveKeys, Fault::MoveSlot, Fault::PlannedFailOver],
            Topology::Sentinels { .. } => &[Fault::SecondPrimary],
        }
    }

    /// Returns all servers, including the sentinels.
    pub(super) fn servers(&self) -> Vec<ServerHandle> {
        match self {
            Topology::OneServer(server) => vec![server.clone()],
            Topology::Cluster(cluster) => cluster.nodes(),
            Topology::Sentinels {
                sentinels, servers, ..
            } => {
                let sentinels = sentinels.iter().map(Sentinel::server);
                servers.iter().chain(sentinels).cloned().collect()
            }
        }
    }
}

/// Chooses the server for a fault. This is mostly one that has a lock.
pub(super) fn random_server(history: &SharedHistory) -> ServerHandle {
    match &history.topology {
        Topology::OneServer(server) => server.clone(),
        topology if history.world.chance(300) => {
            let mut servers = topology.servers();
            servers.swap_remove(history.world.below(servers.len() as u64) as usize)
        }
        Topology::Cluster(cluster) => cluster.owner(&random_key(history)),
        Topology::Sentinels { servers, epoch, .. } => servers[*lock(epoch) % 2].clone(),
    }
}

fn random_key(history: &SharedHistory) -> String {
    let number = history.world.below(history.names as u64);
    format!("lock:{}", clients::name(number as usize))
}

/// Injects one of the [faults of the topology](Topology::faults).
pub(super) async fn inject(history: &SharedHistory, fault: Fault) {
    let world = &history.world;
    let checker = &history.checker;
    let key = random_key(history);
    let pause = |max| world.sleep(history.up_to(max));

    match &history.topology {
        Topology::OneServer(_) => {}
        Topology::Cluster(cluster) => {
            match fault {
                Fault::MoveKeys => {
                    // A new node has no delayed commands from an earlier migration, which A9
                    // excludes.
                    let target = cluster.add_node();
                    checker.add_server(&target);
                    cluster.open_slot(&key, &target);

                    // Move single keys, so that a lock and its helpers can be on different nodes.
                    for _ in 0..4 {
                        pause(400).await;
                        let helpers = ["fence", "queue", "alive", "result"];
                        let helpers = &helpers[..3 + usize::from(history.has_once)];
                        let helper = helpers.get(world.below(helpers.len() as u64 + 2) as usize);
                        let helper = helper.map(|helper| format!("lock:{{{key}}}:{helper}"));
                        cluster.move_key(helper.as_ref().unwrap_or(&key));
                    }
                    cluster.move_slot(&key, &target);
                }
                Fault::MoveSlot => cluster.move_slot(&key, &random_server(history)),
                _ => checker.add_server(&cluster.fail_over(&cluster.owner(&key))),
            }

            pause(300).await;
            cluster.gossip();
        }
        Topology::Sentinels {
            sentinels,
            servers,
            epoch,
        } => {
            let next = *lock(epoch) + 1;
            let old = &servers[(next + 1) % 2];
            let new = &servers[next % 2];
            let delays = [200, 200, 600, 1_500].map(|max| history.up_to(max));

            // Both servers accept writes until the old one is demoted. Meanwhile, the sentinels
            // learn of the new primary one by one.
            checker.allow_second_primary(delays.iter().sum());
            new.fail_over(old.snapshot(), 0);
            *lock(epoch) = next;
            for (sentinel, delay) in sentinels.iter().zip(delays) {
                world.sleep(delay).await;
                if world.chance(800) {
                    sentinel.announce(next as u64, new);
                } else {
                    sentinel.learn(next as u64, new);
                }
            }

            world.sleep(delays[3]).await;
            old.demote();
            checker.assumption_broken(Assumption::A3, Scope::Server);
        }
    }
}
