//! Database servers. Scenarios share one server, unless they inject server faults.

use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use tenure_support::process::Process;
use tenure_support::servers::{mysql, postgres};
use tenure_support::{Failure, ServerVersion, free_address};

use super::Database;
use crate::backends::locked;

/// Executes statements. Returns the single column of the first result.
pub(crate) type Session = Box<dyn FnMut(&str) -> Vec<String> + Send>;

/// A running server. It ends when this is dropped.
pub(crate) struct Server {
    program: Program,
    /// The TCP address.
    pub(crate) address: SocketAddr,
    databases: AtomicU32,
}

enum Program {
    PostgreSql(postgres::Server),
    MySql(mysql::Server),
}

impl Server {
    pub(crate) fn start(kind: Database) -> Result<Server, Failure> {
        let address = free_address();
        let port = format!("port={}", address.port());
        let on_mysql = |kind| {
            let options = ["bind-address=127.0.0.1", "max-connections=500", &port];
            let options = options.map(|option| format!("--{option}"));
            let server = mysql::Server::start_with(kind, options.into());
            server.sql(
                "create user app; grant all on `test%`.* to app; create database test_sessions",
            );
            Program::MySql(server)
        };
        let program = match kind {
            Database::PostgreSql => {
                let settings = ["listen_addresses=127.0.0.1", "max_connections=500", &port];
                Program::PostgreSql(postgres::Server::start(&settings))
            }
            Database::MariaDb => on_mysql(ServerVersion::MariaDb),
            Database::MySql => on_mysql(ServerVersion::MySql),
        };
        Ok(Server {
            program,
            address,
            databases: AtomicU32::new(0),
        })
    }

    /// The server that the scenarios of this process share. It ends with the last of them.
    pub(crate) fn shared(kind: Database) -> Result<Arc<Server>, Failure> {
        static SERVERS: Mutex<Vec<(Database, Weak<Server>)>> = Mutex::new(Vec::new());
        let mut servers = locked(&SERVERS);
        let known = servers.iter().find(|(other, _)| *other == kind);
        if let Some(server) = known.and_then(|(_, server)| server.upgrade()) {
            return Ok(server);
        }
        let server = Arc::new(Server::start(kind)?);
        servers.retain(|(other, _)| *other != kind);
        servers.push((kind, Arc::downgrade(&server)));
        Ok(server)
    }

    /// Creates a database with the tables, and returns its name. On PostgreSQL, creates a user and
    /// a schema instead, which is much faster.
    pub(crate) fn create_database(&self) -> String {
        let count = self.databases.fetch_add(1, Ordering::Relaxed);
        let name = format!("test{count}");
        match &self.program {
            Program::PostgreSql(..) => {
                self.session("tenure")(&format!(
                    "create role {name} superuser login; create schema authorization {name}"
                ));
                self.session(&name)(tenure_postgres::CREATE_TABLES);
            }
            Program::MySql(server) => {
                server.sql(&format!("create database {name}"));
                self.session(&name)(tenure_mysql::CREATE_TABLES);
            }
        }
        name
    }

    /// Opens a session as an administrator.
    pub(crate) fn session(&self, database: &str) -> Session {
        match &self.program {
            Program::PostgreSql(server) => {
                let session = server.session(database, "postgres");
                Box::new(move |sql| session.run(sql))
            }
            Program::MySql(server) => {
                let mut session = server.session_in(database);
                Box::new(move |sql| session.sql(sql))
            }
        }
    }

    /// Returns the URL for session locks, with this address.
    pub(crate) fn session_url_at(&self, address: SocketAddr) -> String {
        match &self.program {
            Program::PostgreSql(..) => format!("postgres://tenure@{address}/postgres?mode=session"),
            Program::MySql(_) => format!("mysql://app@{address}/test_sessions?mode=session"),
        }
    }

    /// Ends the sessions of all clients, and waits until they are gone.
    pub(crate) fn end_sessions(&self) {
        match &self.program {
            Program::PostgreSql(..) => drop(self.session("tenure")(
                "select pg_terminate_backend(pid, 20000) from pg_stat_activity
                where backend_type = 'client backend' and pid != pg_backend_pid()",
            )),
            Program::MySql(server) => {
                let mut session = server.session();
                let list = "select id from information_schema.processlist where user = 'app'";
                let ids = session.sql(list);
                for id in &ids {
                    // The session may have ended in the meantime.
                    session.try_sql(&format!("kill {id}"));
                }
                while session.sql(list).iter().any(|id| ids.contains(id)) {
                    thread::sleep(Duration::from_millis(5));
                }
            }
        }
    }

    /// Sets whether the server refuses writes.
    pub(crate) fn set_read_only(&self, on: bool) {
        match &self.program {
            Program::PostgreSql(..) => {
                let mut session = self.session("tenure");
                // The setting also applies to the administrator.
                session("set transaction_read_only = off");
                session(&format!(
                    "alter system set default_transaction_read_only = {on}"
                ));
                session("select pg_reload_conf()");
                // When a new session has the setting, the server has signalled all existing
                // sessions.
                let expected = if on { "on" } else { "off" };
                let current = || self.session("tenure")("show default_transaction_read_only");
                while current() != [expected] {
                    thread::sleep(Duration::from_millis(5));
                }
            }
            Program::MySql(server) => drop(server.sql(&format!("set global read_only = {on}"))),
        }
    }
}

impl Deref for Server {
    type Target = Process;

    fn deref(&self) -> &Process {
        match &self.program {
            Program::PostgreSql(server) => server,
            Program::MySql(server) => server,
        }
    }
}
