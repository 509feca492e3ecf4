//! Session locks: `sp_getapplock`, with the same names as the .NET library
//! `EricksonLopez.DistributedLock`.
//!
//! A lock with the owner `Session` lasts until `sp_releaseapplock`, the logout or a shutdown of the
//! server. Each grant needs its own release.
//! <https://learn.microsoft.com/en-us/sql/relational-databases/system-stored-procedures/sp-getapplock-transact-sql>

use std::slice;
use std::time::{Duration, Instant};

use tenure_client::engine::{Bytes, Owner, Session, StoreError, TryLockOutcome};
use tenure_client::system::Clock;
use tenure_core::time::Tick;
use tiberius::{Query, Row};

use crate::address::Address;
use crate::applock::{Status, lock_name};
use crate::connection::Connection;
use crate::error;

/// The most names in one round trip. The server compiles a batch for each number of names.
const MAX_NAMES_PER_BATCH: usize = 50;
/// The longest timeout that `sp_getapplock` accepts: 24 days.
const MAX_WAIT: Duration = Duration::from_millis(i32::MAX as u64);

// The statements for one name. `@name` becomes its parameter, and each statement selects one row.

/// The server would grant a lock to the same session twice.
const TRY_LOCK: &str = "set @r = -1; if applock_mode('public', @name, 'Session') = 'NoLock' \
    exec @r = sys.sp_getapplock @Resource = @name, @LockMode = 'Exclusive', @LockOwner = 'Session', @LockTimeout = 0; select @r;";
/// To release a lock that is not held would raise an error.
const UNLOCK: &str = "if applock_mode('public', @name, 'Session') <> 'NoLock' \
    exec @r = sys.sp_releaseapplock @Resource = @name, @LockOwner = 'Session'; select @r;";
const OWNER: &str = "select case when applock_mode('public', @name, 'Session') = 'Exclusive' then 1 \
    when applock_test('public', @name, 'Exclusive', 'Session') = 1 then 0 else 2 end;";

const WAIT: &str = "declare @r int; \
    exec @r = sys.sp_getapplock @Resource = @P1, @LockMode = 'Exclusive', @LockOwner = 'Session', @LockTimeout = @P2; select @r;";
const GREETING: &str = "select cast(databasepropertyex(db_name(), 'Updateability') as nvarchar(20)), db_name(), \
    cast(serverproperty('ProductVersion') as nvarchar(40)), cast(serverproperty('Babelfish') as nvarchar(20))";
/// The view needs a privilege, and shows only the start of each name. So the store cannot name the
/// holder itself.
const FIND_AND_KILL: &str = "select request_session_id, db_name(resource_database_id), \
    resource_description from sys.dm_tran_locks \
    where resource_type = 'APPLICATION' and request_status = 'GRANT'; kill ID";

/// A database session and its application locks.
pub(crate) struct SqlServerSession {
    server: Address,
    connection: Option<Connection>,
    /// Whether these settings have worked before.
    has_logged_in: bool,
    clock: Clock,
}

impl SqlServerSession {
    pub(crate) fn new(server: Address) -> SqlServerSession {
        SqlServerSession {
            server,
            connection: None,
            has_logged_in: false,
            clock: Clock::new(),
        }
    }

    fn connection(&mut self) -> Result<&mut Connection, StoreError> {
        self.connection.as_mut().ok_or_else(error::closed)
    }

    /// Executes a statement for each name. Returns one row for each.
    fn for_each(
        &mut self,
        names: &[String],
        statement: &str,
        timeout: Duration,
    ) -> Result<Vec<Row>, StoreError> {
        let until = Instant::now() + timeout;
        let mut rows = Vec::new();
        for names in names.chunks(MAX_NAMES_PER_BATCH) {
            let parts = (1..=names.len()).map(|at| statement.replace("@name", &format!("@P{at}")));
            let mut batch = Query::new(format!("declare @r int;{}", String::from_iter(parts)));
            names.iter().for_each(|name| batch.bind(name.clone()));
            rows.extend(self.connection()?.query(batch, until)?);
        }
        if rows.len() != names.len() {
            return Err(error::unexpected_reply());
        }
        Ok(rows)
    }
}

/// Returns the name of the database and the version of the server. Fails unless the database is the
/// primary.
fn greet(connection: &mut Connection, until: Instant) -> Result<[String; 2], StoreError> {
    let rows = connection.query(Query::new(GREETING), until)?;
    let row = rows.first().ok_or_else(error::unexpected_reply)?;
    let text = |at: usize| row.try_get::<&str, _>(at).ok().flatten();
    match text(0) {
        // SQL Server returns null for a property that it does not know.
        _ if text(3).is_some() => Err(error::babelfish()),
        Some("READ_WRITE") => Ok([1, 2].map(|at| text(at).unwrap_or_default().to_owned())),
        _ => Err(error::secondary()),
    }
}

impl Session for SqlServerSession {
    type Name = String;

    /// The database driver does not report the end of the connection, so the engine checks often.
    const CHECK_INTERVAL: Duration = Duration::from_millis(50);

    const CHECKS_A_LOCK: bool = true;

    fn open(&mut self, timeout: Duration) -> Result<(), StoreError> {
        let until = Instant::now() + timeout;
        let mut connection = Connection::open(&self.server, self.has_logged_in, until)?;
        self.has_logged_in = true;
        greet(&mut connection, until)?;
        self.connection = Some(connection);
        Ok(())
    }

    fn close(&mut self) {
        self.connection = None;
    }

    fn has_ended(&self) -> bool {
        !self.connection.as_ref().is_some_and(Connection::is_open)
    }

    fn name(&self, key: &[u8]) -> String {
        lock_name(key)
    }

    /// SQL Server has no idle timeout that a session can set.
    fn set_idle_timeout(&mut self, _: Option<Duration>) {}

    fn try_lock(
        &mut self,
        names: &[String],
        timeout: Duration,
    ) -> Result<Vec<TryLockOutcome>, StoreError> {
        let rows = self.for_each(names, TRY_LOCK, timeout)?;
        let outcome = |row| error::is_granted(Status::of(row)).map(TryLockOutcome::new);
        rows.iter().map(outcome).collect()
    }

    fn duplicate(&self) -> Option<SqlServerSession> {
        Some(SqlServerSession {
            has_logged_in: self.has_logged_in,
            ..SqlServerSession::new(self.server.clone())
        })
    }

    fn wait_for_lock(
        &mut self,
        name: &String,
        limit: Duration,
        timeout: Duration,
        cancelled: impl Future<Output = ()> + Send + Unpin + 'static,
    ) -> Result<bool, StoreError> {
        let limit = limit.min(MAX_WAIT);
        let mut batch = Query::new(WAIT);
        batch.bind(name.clone());
        batch.bind(limit.as_micros().div_ceil(1_000) as i32);
        let connection = self.connection()?;
        match connection.query_or_cancel(batch, (limit, timeout), cancelled)? {
            Some(rows) => error::is_granted(rows.first().map_or(Status::Unknown, Status::of)),
            // The server may have granted the lock just before it stopped the batch.
            None => Ok(self.owners(slice::from_ref(name), timeout)? == [Owner::ThisSession]),
        }
    }

    fn unlock(&mut self, names: &[String], timeout: Duration) -> Result<(), StoreError> {
        self.for_each(names, UNLOCK, timeout).map(drop)
    }

    fn owners(&mut self, names: &[String], timeout: Duration) -> Result<Vec<Owner>, StoreError> {
        if names.is_empty() {
            let until = Instant::now() + timeout;
            self.connection()?.query(Query::new("select 1"), until)?;
        }
        let owner = |row: &Row| match row.try_get::<i32, _>(0) {
            Ok(Some(0)) => Ok(Owner::Nobody),
            Ok(Some(1)) => Ok(Owner::ThisSession),
            Ok(Some(2)) => Ok(Owner::OtherSession {
                label: "another-session".to_owned(),
                kill_session_sql: FIND_AND_KILL.to_owned(),
            }),
            _ => Err(error::unexpected_reply()),
        };
        let rows = self.for_each(names, OWNER, timeout)?;
        rows.iter().map(owner).collect()
    }

    fn facts(&mut self, timeout: Duration) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let connection = self.connection()?;
        let [database, version] = greet(connection, Instant::now() + timeout)?;
        let encryption = if connection.is_encrypted {
            "tls"
        } else {
            "none"
        };
        Ok(vec![
            ("version".into(), version.into_bytes().into()),
            ("database".into(), database.into_bytes().into()),
            ("encryption".into(), encryption.into()),
        ])
    }

    fn now(&self) -> Tick {
        self.clock.now()
    }
}

#[cfg(test)]
mod tests;
