//! The kinds of stores, and what each of them says that it supports.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::{Mutex, PoisonError};

use tenure_client::{Capabilities, Config};
use tenure_smol::SmolRuntime;
use tenure_support::Failure;

use crate::backends::{Database, SessionServer};
use crate::runtime::open;

/// A kind of store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Store {
    /// Redis or Valkey.
    Redis,
    /// Leases in a database.
    Leases(Database),
    /// Session locks in a database.
    Sessions(SessionServer),
    /// etcd.
    Etcd,
    /// The Leases of Kubernetes.
    Kubernetes,
    /// A SQLite file.
    File,
    /// Memory.
    Memory,
}

impl Store {
    /// Returns what a client of this store says that it supports.
    ///
    /// # Panics
    /// If the client cannot be created.
    #[must_use]
    pub fn capabilities(self) -> Capabilities {
        static ANSWERS: Mutex<Vec<(Store, Capabilities)>> = Mutex::new(Vec::new());
        let mut answers = ANSWERS.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, answer)) = answers.iter().find(|(store, _)| *store == self) {
            return *answer;
        }
        let answer = self.ask().expect("the client is created");
        answers.push((self, answer));
        answer
    }

    /// Creates a client whose driver never runs, so it needs no server.
    fn ask(self) -> Result<Capabilities, Failure> {
        let (listener, folder) = (
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?,
            tempfile::tempdir()?,
        );
        let address = listener.local_addr()?;
        let url =
            |scheme, query| Config::from_url(&format!("{scheme}://app:secret@{address}/1{query}"));
        let scheme = |database| match database {
            Database::PostgreSql => "postgres",
            Database::MariaDb | Database::MySql => "mysql",
        };
        let config = match self {
            Store::Redis => url("redis", "")?,
            Store::Leases(database) => url(scheme(database), "")?,
            Store::Sessions(SessionServer::In(database)) => url(scheme(database), "?mode=session")?,
            // This keeps the pages the same in every build. `cargo xtask verify` checks them with all features.
            Store::Sessions(server) if !server.is_built() => url("postgres", "?mode=session")?,
            Store::Sessions(SessionServer::SqlServer) => url("sqlserver", "")?,
            Store::Sessions(SessionServer::Oracle) => url("oracle", "")?,
            Store::Etcd if !cfg!(feature = "etcd") => url("postgres", "")?,
            Store::Etcd => Config::from_url(&format!("etcd://{address}"))?,
            Store::Kubernetes if !cfg!(feature = "kubernetes") => url("postgres", "")?,
            Store::Kubernetes => Config::from_url("kubernetes://?kubeconfig=/dev/null")?,
            Store::File => Config::in_file(folder.path().join("locks.db")),
            Store::Memory => Config::in_memory(),
        };
        let (locks, _driver) = open(SmolRuntime::new(), &config)?;
        let capabilities = locks.capabilities();
        // The client is closed before its driver ends.
        drop(locks);
        Ok(capabilities)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the title of the store's column in `docs/stores.md`.
    fn column(store: Store) -> &'static str {
        match store {
            Store::Redis => "Redis, Valkey",
            Store::Leases(_) | Store::Etcd | Store::Kubernetes => {
                "leases in a database, etcd, Kubernetes"
            }
            Store::Sessions(_) => "session locks",
            Store::File => "SQLite file",
            Store::Memory => "memory",
        }
    }

    #[test]
    fn the_table_of_features_shows_what_the_stores_say() {
        let page = include_str!("../../../docs/stores.md");
        let (_, features) = page.split_once("## Features").unwrap();
        let lines = features.lines().skip_while(|line| !line.starts_with('|'));
        let rows: Vec<Vec<&str>> = lines
            .take_while(|line| line.starts_with('|'))
            .map(|line| line.split('|').skip(1).map(str::trim).collect())
            .collect();
        let leases = Database::ALL.map(Store::Leases);
        let sessions = SessionServer::ALL.map(Store::Sessions);
        let others = [
            Store::Redis,
            Store::Etcd,
            Store::Kubernetes,
            Store::File,
            Store::Memory,
        ];
        for store in others.into_iter().chain(leases).chain(sessions) {
            let at = rows[0].iter().position(|title| *title == column(store));
            let says = store.capabilities();
            for (word, is_supported) in [
                ("time to stop", says.survives_reconnect),
                ("fencing tokens", says.fences),
                ("`fair`", says.queues),
                ("several locks", says.queues),
                ("`shared`", says.shared_locks),
                ("`min_hold`", says.min_hold),
                ("`once`", says.once),
                ("`list`", says.list),
                ("`force_release`", says.force_release),
                ("`replicas`", says.replicas),
            ] {
                let row = rows.iter().find(|row| row[0].contains(word)).expect(word);
                let expected = match (word, is_supported) {
                    ("time to stop", true) if store == Store::Memory => "does not apply",
                    ("several locks", false) => "only with `try_acquire`",
                    (_, true) => "yes",
                    (_, false) => "no",
                };
                assert_eq!(row[at.unwrap()], expected, "{word} on {store:?}");
            }
        }
    }
}
