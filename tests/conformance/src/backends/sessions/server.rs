//! The servers that have session locks.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Deref;
use std::sync::{Arc, Mutex, Weak};

use tenure_support::Failure;
use tenure_support::process::Process;
use tenure_support::refuser::Answer;
use tenure_support::servers::oracle::Oracle;
use tenure_support::servers::sqlserver::SqlServer;

use crate::backend::Impostor;
use crate::backends::database::server::Server as DatabaseServer;
use crate::backends::{Database, locked};

/// A stand-in does one thing at a time. With more scenarios, one of them could delay the others for
/// a whole lease.
const SCENARIOS_PER_STAND_IN: usize = 4;

/// A kind of server that has session locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionServer {
    /// A database that also has leases.
    In(Database),
    /// SQL Server, or its stand-in.
    SqlServer,
    /// Oracle, or its stand-in.
    Oracle,
}

impl SessionServer {
    /// All kinds.
    pub const ALL: [SessionServer; 5] = [
        SessionServer::In(Database::PostgreSql),
        SessionServer::In(Database::MariaDb),
        SessionServer::In(Database::MySql),
        SessionServer::SqlServer,
        SessionServer::Oracle,
    ];

    /// Returns the product name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            SessionServer::In(database) => database.name(),
            SessionServer::SqlServer => "SQL Server",
            SessionServer::Oracle => "Oracle",
        }
    }

    /// Returns whether this crate has the feature for the store.
    #[must_use]
    pub const fn is_built(self) -> bool {
        match self {
            SessionServer::In(_) => true,
            SessionServer::SqlServer => cfg!(feature = "sqlserver"),
            SessionServer::Oracle => cfg!(feature = "oracle"),
        }
    }
}

/// A running server. It ends when this is dropped.
pub(super) trait Server: Deref<Target = Process> + Send + Sync {
    fn address(&self) -> SocketAddr;
    /// Returns the URL for session locks, with this address.
    fn url_at(&self, address: SocketAddr) -> String;
    fn end_sessions(&self);
}

/// Starts a server, or returns one that the scenarios of this process share.
pub(super) fn start(kind: SessionServer, is_own: bool) -> Result<Arc<dyn Server>, Failure> {
    Ok(match kind {
        SessionServer::In(kind) if is_own => Arc::new(DatabaseServer::start(kind)?),
        SessionServer::In(kind) => DatabaseServer::shared(kind)?,
        SessionServer::SqlServer if is_own => Arc::new(SqlServer::start()),
        SessionServer::SqlServer => shared(kind, || Arc::new(SqlServer::start())),
        // A test cannot restart a real server.
        SessionServer::Oracle if is_own => Arc::new(Oracle::start_stand_in()),
        SessionServer::Oracle => shared(kind, || Arc::new(Oracle::start())),
    })
}

pub(super) fn impostor(kind: SessionServer, answer: Answer) -> Result<Impostor, Failure> {
    let server: Box<dyn Server> = match (kind, answer) {
        (SessionServer::In(kind), _) => return Impostor::start(kind.protocol(), answer),
        (SessionServer::SqlServer, Answer::NoAccess) => {
            Box::new(SqlServer::stand_in(&["--refuse=18456"]))
        }
        (SessionServer::SqlServer, Answer::Unknown) => {
            Box::new(SqlServer::stand_in(&["--refuse=59999"]))
        }
        (SessionServer::Oracle, _) => {
            let oracle = Oracle::start_stand_in();
            oracle.ask(match answer {
                Answer::NoAccess => "login tenure another",
                Answer::Unknown => "set error=20999",
            });
            Box::new(oracle)
        }
    };
    Ok(Impostor {
        address: server.address(),
        _server: Box::new(server),
    })
}

/// Returns a stand-in that scenarios of this process share. It ends with the last of them.
fn shared(kind: SessionServer, start: fn() -> Arc<dyn Server>) -> Arc<dyn Server> {
    static SERVERS: Mutex<Vec<(SessionServer, Weak<dyn Server>)>> = Mutex::new(Vec::new());
    let mut servers = locked(&SERVERS);
    let mut known = servers
        .iter()
        .filter(|(other, server)| *other == kind && server.strong_count() < SCENARIOS_PER_STAND_IN);
    known
        .find_map(|(_, server)| server.upgrade())
        .unwrap_or_else(|| {
            let server = start();
            servers.push((kind, Arc::downgrade(&server)));
            server
        })
}

impl Server for DatabaseServer {
    fn address(&self) -> SocketAddr {
        self.address
    }

    fn url_at(&self, address: SocketAddr) -> String {
        self.session_url_at(address)
    }

    fn end_sessions(&self) {
        DatabaseServer::end_sessions(self);
    }
}

impl Server for SqlServer {
    fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.port()).into()
    }

    fn url_at(&self, address: SocketAddr) -> String {
        SqlServer::url_at(self, address.port())
    }

    fn end_sessions(&self) {
        SqlServer::end_sessions(self);
    }
}

impl Server for Oracle {
    fn address(&self) -> SocketAddr {
        Oracle::address(self)
    }

    fn url_at(&self, address: SocketAddr) -> String {
        // Only a proxy is certain to be on this machine.
        match address == Oracle::address(self) {
            true => self.url(),
            false => Oracle::url_at(self, address.port()),
        }
    }

    fn end_sessions(&self) {
        Oracle::end_sessions(self);
    }
}
