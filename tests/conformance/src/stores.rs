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
            // This keeps the pages the same in every build. `cargo xtask verify` checks them with
            // all features.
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
