//! A database behind a proxy. Scenarios read and change its rows directly with SQL.

pub(super) mod server;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use tenure_client::{Config, Error};
use tenure_support::refuser::{Answer, Protocol};
use tenure_support::{Failure, Proxy};

use self::server::{Server, Session};
use super::{config_for_scenarios, locked, proxy_error, unsupported};
use crate::Boxed;
use crate::backend::{Backend, Connected, Impostor, Key, Link, Refusal, ServerEvent};
use crate::runtime::TestRuntime;

/// A kind of database server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Database {
    /// PostgreSQL.
    PostgreSql,
    /// MariaDB.
    MariaDb,
    /// MySQL.
    MySql,
}

/// The SQL fragments that differ between servers.
struct SqlDialect {
    /// Unix time in microseconds.
    now: &'static str,
    /// The column with the key of a lock.
    key: &'static str,
    /// The token as text.
    token: &'static str,
    /// The end of an `insert` that replaces the token of a row.
    replace: &'static str,
}

const POSTGRESQL: SqlDialect = SqlDialect {
    now: "(extract(epoch from now()) * 1000000)::bigint",
    key: "key",
    token: "convert_from(token, 'UTF8')",
    replace: "on conflict (key, slot) do update set token = excluded.token, until_us = excluded.until_us",
};

const MYSQL: SqlDialect = SqlDialect {
    now: "timestampdiff(microsecond, '1970-01-01', utc_timestamp(6))",
    key: "name",
    token: "token",
    replace: "on duplicate key update token = values(token), until_us = values(until_us)",
};

impl Database {
    /// All kinds.
    pub const ALL: [Database; 3] = [Database::PostgreSql, Database::MariaDb, Database::MySql];

    /// Returns the product name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Database::PostgreSql => "PostgreSQL",
            Database::MariaDb => "MariaDB",
            Database::MySql => "MySQL",
        }
    }

    pub(super) const fn protocol(self) -> Protocol {
        match self {
            Database::PostgreSql => Protocol::PostgreSql,
            Database::MariaDb | Database::MySql => Protocol::MySql,
        }
    }

    const fn dialect(self) -> &'static SqlDialect {
        match self {
            Database::PostgreSql => &POSTGRESQL,
            Database::MariaDb | Database::MySql => &MYSQL,
        }
    }
}

/// The database of one scenario.
pub struct InDatabase(Arc<State>);

struct State {
    kind: Database,
    server: Arc<Server>,
    name: String,
    /// A session that bypasses Tenure. It is opened for the first statement.
    admin_session: Mutex<Option<Session>>,
}

impl InDatabase {
    /// An empty database, on the server that all scenarios of this process share.
    ///
    /// # Errors
    /// If there is no port for the server.
    pub fn new(kind: Database) -> Result<InDatabase, Failure> {
        Ok(InDatabase::on(kind, Server::shared(kind)?))
    }

    /// An empty database on a server of its own, which can be restarted.
    ///
    /// # Errors
    /// If there is no port for the server.
    pub fn on_own_server(kind: Database) -> Result<InDatabase, Failure> {
        Ok(InDatabase::on(kind, Arc::new(Server::start(kind)?)))
    }

    fn on(kind: Database, server: Arc<Server>) -> InDatabase {
        InDatabase(Arc::new(State {
            kind,
            name: server.create_database(),
            server,
            admin_session: Mutex::new(None),
        }))
    }

    /// Returns the URL of the database, without a proxy.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_at(self.0.server.address)
    }

    fn url_at(&self, address: SocketAddr) -> String {
        let name = &self.0.name;
        match self.0.kind {
            // On PostgreSQL, `name` is a user and the first schema in its search path.
            Database::PostgreSql => format!("postgres://{name}@{address}/postgres"),
            Database::MariaDb | Database::MySql => format!("mysql://app@{address}/{name}"),
        }
    }

    fn dialect(&self) -> &'static SqlDialect {
        self.0.kind.dialect()
    }

    /// Executes statements. Returns the single column of the first result.
    ///
    /// # Errors
    /// If the server refuses them.
    pub fn run(&self, sql: &str) -> Result<Vec<String>, Failure> {
        self.0.run(sql)
    }
}

impl State {
    fn run(&self, sql: &str) -> Result<Vec<String>, Failure> {
        let run = || {
            let mut admin_session = locked(&self.admin_session);
            let session = admin_session.get_or_insert_with(|| self.server.session(&self.name));
            session(sql)
        };
        // The call blocks, and the current thread may belong to a runtime.
        let rows = thread::scope(|scope| scope.spawn(run).join());
        rows.map_err(|_| format!("the server refuses: {sql}").into())
    }

    fn clear(&self) -> Result<(), Failure> {
        let clear = "delete from tenure_locks; delete from tenure_holders; delete from tenure_queue; delete from tenure_results";
        self.run(clear).map(drop)
    }
}

impl Drop for State {
    fn drop(&mut self) {
        let admin_session = locked(&self.admin_session).take();
        let _ = thread::spawn(move || drop(admin_session)).join();
    }
}

impl Backend for InDatabase {
    fn open(
        &self,
        runtime: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
        prepare: &dyn Fn(&dyn Link),
    ) -> Result<Connected, Error> {
        let proxy = Proxy::start(self.0.server.address).map_err(|error| proxy_error(&error))?;
        let config = settings(config_for_scenarios(&self.url_at(proxy.addr()))?);
        prepare(&proxy);
        Ok((runtime.open(&config)?, Box::new(proxy)))
    }

    fn read_key(&self, key: &str) -> Result<Option<Key>, Failure> {
        let SqlDialect {
            now,
            key: name,
            token,
            ..
        } = self.dialect();
        // Scenarios use the Redis key of the fence counter. In a database, the counter is a column.
        if let Some(key) = key.strip_circumfix("lock:{", "}:fence") {
            let fence =
                format!("select fence from tenure_locks where {name} = '{key}' and fence > 0");
            let fence = self.run(&fence)?.pop();
            return Ok(fence.map(|fence| (fence.into_bytes(), None)));
        }
        let found = self.run(&format!(
            "select concat({token}, ' ', case until_us when {} then -1 else until_us - {now} end)
            from tenure_locks where {name} = '{key}' and until_us > {now}",
            i64::MAX
        ))?;
        let found = found.first().and_then(|found| found.rsplit_once(' '));
        Ok(found.map(|(token, left)| {
            let left = left.parse().ok().map(Duration::from_micros);
            (token.as_bytes().to_vec(), left)
        }))
    }

    fn delete(&self, key: &str) -> Result<bool, Failure> {
        let SqlDialect { now, key: name, .. } = self.dialect();
        let row = format!("from tenure_locks where {name} = '{key}' and until_us > {now}");
        Ok(!self
            .run(&format!("select 1 {row}; delete {row}"))?
            .is_empty())
    }

    fn put(&self, key: &str, value: &str, ttl: Option<Duration>) -> Result<(), Failure> {
        let SqlDialect {
            now,
            key: name,
            replace,
            ..
        } = self.dialect();
        let until = match ttl {
            Some(ttl) => format!("{now} + {}", ttl.as_micros()),
            None => i64::MAX.to_string(),
        };
        let value = value.replace('\'', "''");
        let put = format!(
            "insert into tenure_locks ({name}, token, until_us) values ('{key}', '{value}', {until}) {replace}"
        );
        self.run(&put).map(drop)
    }

    fn lock_row(&self, key: &str) -> Box<dyn Send> {
        let column = self.dialect().key;
        let lock = format!("select 1 from tenure_locks where {column} = '{key}' for update");
        let (state, (guard, dropped)) = (Arc::clone(&self.0), mpsc::channel::<()>());
        thread::spawn(move || {
            let mut session = state.server.session(&state.name);
            session("begin");
            session(&lock);
            let _ = dropped.recv();
            session("rollback");
        });
        Box::new(guard)
    }

    fn impostor(&self, answer: Answer) -> Result<Impostor, Failure> {
        Impostor::start(self.0.kind.protocol(), answer)
    }

    fn server(&self, event: ServerEvent) -> Boxed<Result<(), Failure>> {
        let state = Arc::clone(&self.0);
        crate::runtimes::off_thread(move || match event {
            ServerEvent::Restart { with_data } => {
                *locked(&state.admin_session) = None;
                state.server.restart();
                match with_data {
                    true => Ok(()),
                    false => state.clear(),
                }
            }
            ServerEvent::Flush => state.clear(),
            ServerEvent::Freeze(on) => {
                state.server.freeze(on);
                Ok(())
            }
            ServerEvent::ReadOnly(on) => {
                state.server.set_read_only(on);
                Ok(())
            }
            ServerEvent::ForgetScripts
            | ServerEvent::PrimaryDown(_)
            | ServerEvent::Busy(_)
            | ServerEvent::OutOfMemory(_)
            | ServerEvent::NoReplicas(_) => unsupported(),
        })
    }

    fn refusals(&self) -> &[Refusal] {
        &[(ServerEvent::ReadOnly, "read-only")]
    }
}
