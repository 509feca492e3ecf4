//! Every runtime on every store.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tenure_sim::ServerModel;
use tenure_support::ServerVersion;

use crate::backend::Backend;
use crate::backends::{
    Database, Deployed, Deployment, InDatabase, InEtcd, InFile, InRuvio, InSessions, Memory,
    RealServer, SessionServer,
};
use crate::runtime::RuntimeKind;
use crate::stores::Store;
use crate::test_context::TestContext;
use crate::{Need, Outcome, Scenario, runtimes};

/// A runtime and a store.
#[derive(Clone, Copy, Debug)]
pub enum Combination {
    /// On a real server.
    Server(RuntimeKind, ServerVersion),
    /// On a real cluster, or behind real sentinels.
    Deployed(RuntimeKind, Deployment, ServerVersion),
    /// In memory.
    Memory(RuntimeKind),
    /// In a file, by SQLite.
    File(RuntimeKind),
    /// With leases in a database.
    Database(RuntimeKind, Database),
    /// With session locks in a database.
    Sessions(RuntimeKind, SessionServer),
    /// On etcd.
    Etcd(RuntimeKind),
    /// In the Leases of Kubernetes.
    Kubernetes(RuntimeKind),
    /// On a real Ruvio. It is a dialect of Redis, and so has no column in the matrix.
    Ruvio(RuntimeKind),
    /// In the simulation, on this server model or in memory.
    Simulated(Option<ServerModel>),
    /// In the simulation, on a model of a database. It has only the rough conditions.
    Model,
}

/// The newest Redis, the newest Valkey, and the oldest tested Redis.
const SERVERS: [ServerVersion; 3] = [
    ServerVersion::Redis86,
    ServerVersion::Valkey91,
    ServerVersion::Redis70,
];
const DEPLOYMENTS: [(Deployment, ServerVersion); 5] = [
    (Deployment::Cluster, ServerVersion::Redis86),
    (Deployment::Cluster, ServerVersion::Valkey91),
    (Deployment::OneNode, ServerVersion::Redis70),
    (Deployment::Sentinels, ServerVersion::Redis86),
    (Deployment::Sentinels, ServerVersion::Valkey91),
];
const SERVER_MODELS: [ServerModel; 3] = [
    ServerModel::Redis8,
    ServerModel::Valkey9,
    ServerModel::Redis7,
];

/// The runtimes that `cargo xtask test` covers.
pub const DEFAULT_RUNTIMES: [&str; 2] = ["tokio, threads", "threads"];

/// Returns all combinations.
#[must_use]
pub fn all() -> Vec<Combination> {
    let mut combinations: Vec<Combination> = Vec::new();
    for runtime in runtimes::REAL {
        combinations.extend(SERVERS.map(|server| Combination::Server(runtime, server)));
        if runtime.name == runtimes::REAL[0].name {
            // One runtime is enough for this version, because it differs only in the commands that
            // it supports.
            combinations.push(Combination::Server(runtime, ServerVersion::Valkey81));
        }
        combinations
            .extend(DEPLOYMENTS.map(|(how, kind)| Combination::Deployed(runtime, how, kind)));
        combinations.push(Combination::Memory(runtime));
        combinations.push(Combination::File(runtime));
        // A shared server runs while scenarios use it, so its leases and its session locks follow
        // each other.
        for server in SessionServer::ALL {
            if let SessionServer::In(database) = server {
                combinations.push(Combination::Database(runtime, database));
            }
            combinations.push(Combination::Sessions(runtime, server));
        }
        combinations.extend([Combination::Etcd(runtime), Combination::Kubernetes(runtime)]);
    }
    combinations
        .extend(SERVER_MODELS.map(|server_model| Combination::Simulated(Some(server_model))));
    combinations.push(Combination::Simulated(None));
    combinations
}

impl Combination {
    /// Returns the prefix of the test names. It begins with the [group](Combination::group).
    #[must_use]
    pub fn name(&self) -> String {
        let (runtime, store) = (self.runtime(), self.store());
        let group = self
            .group()
            .map_or(String::new(), |group| format!("{group}::"));
        format!("{group}{runtime}::{store}")
            .replace(", ", "-")
            .replace(' ', "-")
    }

    /// The name of the runtime.
    #[must_use]
    pub fn runtime(&self) -> &'static str {
        match self {
            Combination::Server(kind, _)
            | Combination::Deployed(kind, ..)
            | Combination::Memory(kind)
            | Combination::File(kind)
            | Combination::Etcd(kind)
            | Combination::Kubernetes(kind)
            | Combination::Ruvio(kind)
            | Combination::Database(kind, _)
            | Combination::Sessions(kind, _) => kind.name,
            Combination::Simulated(_) | Combination::Model => "simulated",
        }
    }

    /// Returns whether this runs in virtual time.
    #[must_use]
    pub const fn is_simulated(&self) -> bool {
        matches!(self, Combination::Simulated(_) | Combination::Model)
    }

    /// The name of the store.
    #[must_use]
    pub fn store(&self) -> String {
        match self {
            Combination::Server(_, kind) => kind.to_string(),
            Combination::Deployed(_, how, kind) => format!("{kind} {}", how.name()),
            Combination::Memory(_) | Combination::Simulated(None) => "memory".to_owned(),
            Combination::File(_) => "SQLite".to_owned(),
            Combination::Model => "model".to_owned(),
            Combination::Etcd(_) => "etcd".to_owned(),
            Combination::Kubernetes(_) => "Kubernetes".to_owned(),
            Combination::Ruvio(_) => "Ruvio".to_owned(),
            Combination::Database(_, database) => database.name().to_owned(),
            Combination::Sessions(_, server) => format!("{} sessions", server.name()),
            Combination::Simulated(Some(server_model)) => format!("{server_model:?}"),
        }
    }

    /// Returns the part of `cargo xtask verify` that runs this, or `None` for `cargo xtask test`.
    #[must_use]
    pub fn group(&self) -> Option<&'static str> {
        // In `stores`, each store has one runtime, and all of them occur. `slow-stores` takes over
        // the share of Kubernetes.
        let runtime_in_stores = match *self {
            Combination::Simulated(_) | Combination::Model => return None,
            Combination::Ruvio(_) => return Some("ruvio"),
            Combination::Server(..) | Combination::Memory(_) | Combination::File(_) => {
                return (!DEFAULT_RUNTIMES.contains(&self.runtime())).then_some("runtimes");
            }
            Combination::Deployed(_, how, kind) => {
                DEPLOYMENTS.iter().position(|it| *it == (how, kind))
            }
            Combination::Sessions(_, server) => {
                SessionServer::ALL.iter().position(|it| *it == server)
            }
            Combination::Database(_, kind) => Database::ALL.iter().position(|it| *it == kind),
            Combination::Etcd(_) => Some(3),
            Combination::Kubernetes(_) => Some(4),
        };
        match runtime_in_stores.is_some_and(|at| runtimes::REAL[at].name == self.runtime()) {
            true => Some("stores"),
            false => Some("databases"),
        }
    }

    /// Returns `false` if the kind of server is not selected for this test run, or if its store is
    /// not built.
    #[must_use]
    pub fn is_selected(&self) -> bool {
        match self {
            Combination::Server(_, kind) | Combination::Deployed(_, _, kind) => {
                ServerVersion::selected().contains(kind)
            }
            Combination::Sessions(_, server) => server.is_built(),
            Combination::Etcd(_) => cfg!(feature = "etcd"),
            Combination::Kubernetes(_) => cfg!(feature = "kubernetes"),
            Combination::Memory(_)
            | Combination::File(_)
            | Combination::Database(..)
            | Combination::Ruvio(_)
            | Combination::Simulated(_)
            | Combination::Model => true,
        }
    }

    /// Returns whether the store meets this need.
    #[must_use]
    pub fn can(&self, need: Need) -> bool {
        let store = self.kind_of_store();
        let is_ruvio = matches!(self, Combination::Ruvio(_));
        match need {
            // Its scripts have no clock, and it has no notifications.
            Need::Fences | Need::Queues | Need::Shared | Need::Push if is_ruvio => false,
            Need::Notice => !is_ruvio && self.can(Need::Force),
            // No command makes it refuse writes for a while.
            Need::Server | Need::Redis if is_ruvio => false,
            // Scenarios share these servers.
            Need::Server | Need::Redis if matches!(self, Combination::Deployed(..)) => false,
            Need::Fences => store.capabilities().fences,
            Need::Queues => store.capabilities().queues,
            Need::Shared => store.capabilities().shared_locks,
            Need::MinHold => store.capabilities().min_hold,
            Need::List => store.capabilities().list,
            Need::Once => store.capabilities().once,
            Need::Force => store.capabilities().force_release,
            Need::Reconnect => store.capabilities().survives_reconnect,
            Need::Session => !store.capabilities().survives_reconnect,
            Need::Outsider => store != Store::Memory,
            Need::Keys => !matches!(
                store,
                Store::Memory | Store::Sessions(_) | Store::Etcd | Store::Kubernetes
            ),
            Need::Types | Need::Redis => store == Store::Redis,
            Need::Case => store != Store::Sessions(SessionServer::In(Database::MySql)),
            Need::Expiry => !matches!(
                store,
                Store::Sessions(SessionServer::SqlServer | SessionServer::Oracle)
            ),
            Need::Link | Need::Server => !matches!(store, Store::Memory | Store::File),
            Need::OneRequest => !matches!(store, Store::Etcd | Store::Kubernetes),
            // Clients also talk to sentinels, and the model has no link that counts.
            Need::Quiet => {
                let can_see = !matches!(self, Combination::Deployed(..) | Combination::Model);
                can_see && !is_ruvio && self.can(Need::Link)
            }
            Need::Push => matches!(store, Store::Redis | Store::Sessions(_)),
        }
    }

    const fn kind_of_store(&self) -> Store {
        match *self {
            Combination::Server(..)
            | Combination::Deployed(..)
            | Combination::Ruvio(_)
            | Combination::Simulated(Some(_)) => Store::Redis,
            Combination::Memory(_) | Combination::Simulated(None) => Store::Memory,
            Combination::File(_) => Store::File,
            Combination::Model => Store::Leases(Database::PostgreSql),
            Combination::Etcd(_) => Store::Etcd,
            Combination::Kubernetes(_) => Store::Kubernetes,
            Combination::Database(_, database) => Store::Leases(database),
            Combination::Sessions(_, server) => Store::Sessions(server),
        }
    }

    /// Returns whether the store meets all needs of the scenario.
    #[must_use]
    pub fn supports(&self, scenario: &Scenario) -> bool {
        scenario.needs.iter().all(|need| self.can(*need))
    }

    /// Runs a scenario on a new store.
    ///
    /// # Errors
    /// If the store does not start, or the scenario fails.
    pub fn run(&self, scenario: &Scenario) -> Outcome {
        let Scenario {
            name, run: body, ..
        } = *scenario;
        static RUNS: AtomicU32 = AtomicU32::new(0);
        let scope = match self {
            // Scenarios share a server. The scope is short, because a store hashes long names, and
            // most users have short ones.
            Combination::Sessions(..)
            | Combination::Deployed(..)
            | Combination::Etcd(_)
            | Combination::Kubernetes(_) => {
                format!(
                    "{}-{}",
                    std::process::id(),
                    RUNS.fetch_add(1, Ordering::Relaxed)
                )
            }
            _ => name.to_owned(),
        };
        let (combination, needs_own_server) = (*self, scenario.needs.contains(&Need::Server));
        let run = move |runtime, backend| {
            body(TestContext {
                scope,
                combination,
                runtime,
                backend,
                has_long_timeouts: !combination.is_simulated(),
            })
        };
        let (kind, backend): (_, Arc<dyn Backend>) = match *self {
            Combination::Simulated(_) | Combination::Model => {
                let seed = name.bytes().map(u64::from).sum();
                return runtimes::simulate(seed, *self, run);
            }
            Combination::Memory(kind) => (kind, Arc::new(Memory::default())),
            Combination::File(kind) => (kind, Arc::new(InFile::new()?)),
            Combination::Database(kind, database) => {
                let backend = match needs_own_server {
                    true => InDatabase::on_own_server(database)?,
                    false => InDatabase::new(database)?,
                };
                (kind, Arc::new(backend))
            }
            Combination::Sessions(kind, server) => {
                (kind, Arc::new(InSessions::new(server, needs_own_server)?))
            }
            Combination::Etcd(kind) => (kind, Arc::new(InEtcd::new(needs_own_server))),
            #[cfg(feature = "kubernetes")]
            Combination::Kubernetes(kind) => (
                kind,
                Arc::new(crate::backends::InKubernetes::new(needs_own_server)),
            ),
            #[cfg(not(feature = "kubernetes"))]
            Combination::Kubernetes(_) => return Err("enable the feature `kubernetes`".into()),
            Combination::Deployed(kind, how, server) => (kind, Deployed::shared(how, server)?),
            Combination::Ruvio(kind) => (kind, Arc::new(InRuvio::start()?)),
            Combination::Server(kind, server) => (kind, Arc::new(RealServer::start(server)?)),
        };
        (kind.run)(Box::new(move |runtime| run(runtime, backend)))
    }
}
