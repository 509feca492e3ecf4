//! Every runtime on every store.

use std::sync::Arc;

use tenure_sim::ServerModel;
use tenure_tests::ServerVersion;

use crate::backend::Backend;
use crate::backends::{Database, InDatabase, InFile, Memory, RealServer};
use crate::runtime::RuntimeKind;
use crate::test_context::TestContext;
use crate::{Need, Outcome, Scenario, runtimes};

/// A runtime and a store.
#[derive(Clone, Copy, Debug)]
pub enum Combination {
    /// On a real server.
    Server(RuntimeKind, ServerVersion),
    /// In memory.
    Memory(RuntimeKind),
    /// In a file, by SQLite.
    File(RuntimeKind),
    /// In a database.
    Database(RuntimeKind, Database),
    /// In the simulation, on this server model or in memory.
    Simulated(Option<ServerModel>),
}

/// The newest Redis, the newest Valkey, and the oldest tested Redis.
const SERVERS: [ServerVersion; 3] = [
    ServerVersion::Redis86,
    ServerVersion::Valkey91,
    ServerVersion::Redis70,
];
const SERVER_MODELS: [ServerModel; 3] = [
    ServerModel::Redis8,
    ServerModel::Valkey9,
    ServerModel::Redis7,
];

/// The runtimes that `cargo xtask test` covers.
const DEFAULT_RUNTIMES: [&str; 2] = ["tokio, threads", "threads"];

/// Returns all combinations.
#[must_use]
pub fn all() -> Vec<Combination> {
    let mut combinations: Vec<Combination> = Vec::new();
    for runtime in runtimes::REAL {
        combinations.extend(SERVERS.map(|server| Combination::Server(runtime, server)));
        if runtime.name == runtimes::REAL[0].name {
            // One runtime is enough for this version, because it differs only in the commands that it supports.
            combinations.push(Combination::Server(runtime, ServerVersion::Valkey81));
        }
        combinations.push(Combination::Memory(runtime));
        combinations.push(Combination::File(runtime));
        combinations.extend(Database::ALL.map(|database| Combination::Database(runtime, database)));
    }
    combinations
        .extend(SERVER_MODELS.map(|server_model| Combination::Simulated(Some(server_model))));
    combinations.push(Combination::Simulated(None));
    combinations
}

impl Combination {
    /// Returns the prefix of the test names. All databases start with `databases::`, because their tests run in one process.
    #[must_use]
    pub fn name(&self) -> String {
        let (runtime, store) = (self.runtime(), self.store());
        let group = match self {
            Combination::Database(..) => "databases::",
            _ => "",
        };
        format!("{group}{runtime}::{store}")
            .replace(", ", "-")
            .replace(' ', "-")
    }

    /// The name of the runtime.
    #[must_use]
    pub fn runtime(&self) -> &'static str {
        match self {
            Combination::Server(kind, _)
            | Combination::Memory(kind)
            | Combination::File(kind)
            | Combination::Database(kind, _) => kind.name,
            Combination::Simulated(_) => "simulated",
        }
    }

    /// The name of the store.
    #[must_use]
    pub fn store(&self) -> String {
        match self {
            Combination::Server(_, kind) => kind.to_string(),
            Combination::Memory(_) | Combination::Simulated(None) => "memory".to_owned(),
            Combination::File(_) => "SQLite".to_owned(),
            Combination::Database(_, database) => database.name().to_owned(),
            Combination::Simulated(Some(server_model)) => format!("{server_model:?}"),
        }
    }

    /// Returns whether only `cargo xtask verify` runs this combination. Databases are not installed everywhere.
    #[must_use]
    pub fn is_verify_only(&self) -> bool {
        matches!(self, Combination::Database(..)) || !DEFAULT_RUNTIMES.contains(&self.runtime())
    }

    /// Returns `false` if the kind of server is not selected for this test run.
    #[must_use]
    pub fn is_selected(&self) -> bool {
        match self {
            Combination::Server(_, kind) => ServerVersion::selected().contains(kind),
            Combination::Memory(_)
            | Combination::File(_)
            | Combination::Database(..)
            | Combination::Simulated(_) => true,
        }
    }

    /// Returns whether the store meets this need.
    #[must_use]
    pub const fn can(&self, need: Need) -> bool {
        match self {
            Combination::Server(..) | Combination::Simulated(Some(_)) => true,
            Combination::File(_) => matches!(need, Need::Keys),
            Combination::Database(..) => matches!(need, Need::Keys | Need::Link | Need::Server),
            Combination::Memory(_) | Combination::Simulated(None) => false,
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
        let run = move |runtime, backend| {
            body(TestContext {
                scenario: name,
                runtime,
                backend,
            })
        };
        let (kind, backend): (_, Arc<dyn Backend>) = match *self {
            Combination::Simulated(server_model) => {
                let seed = name.bytes().map(u64::from).sum();
                return runtimes::simulate(seed, server_model, run);
            }
            Combination::Memory(kind) => (kind, Arc::new(Memory::default())),
            Combination::File(kind) => (kind, Arc::new(InFile::new()?)),
            Combination::Database(kind, database) => {
                let backend = match scenario.needs.contains(&Need::Server) {
                    true => InDatabase::on_own_server(database)?,
                    false => InDatabase::new(database)?,
                };
                (kind, Arc::new(backend))
            }
            Combination::Server(kind, server) => (kind, Arc::new(RealServer::start(server)?)),
        };
        (kind.run)(Box::new(move |runtime| run(runtime, backend)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With a misspelt name, `cargo xtask test` would silently skip the runtime.
    #[test]
    fn the_default_runtimes_exist() {
        for name in DEFAULT_RUNTIMES {
            assert!(
                all()
                    .iter()
                    .any(|combination| combination.runtime() == name),
                "{name}"
            );
        }
    }
}
