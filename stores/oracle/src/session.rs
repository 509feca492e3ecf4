//! Session locks: those of `DBMS_LOCK`.

#[cfg(test)]
pub(crate) mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tenure_client::StoreFault;
use tenure_client::engine::{Bytes, Owner, Session, StoreError, TryLockOutcome};
use tenure_client::system::Clock;
use tenure_core::time::Tick;

use crate::address::Address;
use crate::connection::Connection;
use crate::error;
use crate::handles::{Handles, REFRESH_INTERVAL};
use crate::name::CharacterSet;
use crate::statements::MAX_LOCKS;

const GREETING: &str = "select sys_context('USERENV','DATABASE_ROLE'), sys_context('USERENV','LANGUAGE'), \
    sys_context('USERENV','CON_NAME') from dual";
/// A wait of 4.95 s counts as one of 5 s. If it were split in two, it would lose its place in the
/// queue.
const WAIT_TOLERANCE: Duration = Duration::from_millis(100);

type BatchWork<T> = fn(&mut Handles, &oracledb::Connection, &[&str]) -> Result<Vec<T>, StoreError>;

/// A database session and its locks.
pub(crate) struct OracleSession {
    addresses: Vec<Arc<Address>>,
    /// The unfinished logins, by the position of their address.
    logins: HashMap<usize, Connection>,
    connection: Option<Connection>,
    greeting: Greeting,
    clock: Clock,
}

/// What the server has said about itself.
#[derive(Default)]
struct Greeting {
    role: String,
    character_set: CharacterSet,
    database: String,
    version: String,
}

impl Greeting {
    fn read(connection: &oracledb::Connection) -> Result<Greeting, oracledb::Error> {
        let row = connection.query_row(GREETING, &[])?;
        Ok(Greeting {
            role: row.get(0)?,
            character_set: CharacterSet::of_language(row.get(1)?),
            database: row.get(2)?,
            version: connection.version()?.to_string(),
        })
    }
}

impl OracleSession {
    pub(crate) fn new(addresses: Vec<Arc<Address>>) -> OracleSession {
        OracleSession {
            addresses,
            logins: HashMap::new(),
            connection: None,
            greeting: Greeting::default(),
            clock: Clock::new(),
        }
    }

    fn open_at(&mut self, at: usize, timeout: Duration) -> Result<(), StoreError> {
        let deadline = Instant::now() + timeout;
        // A login cannot be stopped. If its caller has less time, the next caller uses it.
        let limit = timeout.max(self.addresses[at].timing.connect_timeout);
        let mut connection = match self.logins.remove(&at) {
            Some(connection) => connection,
            None => {
                let address = &self.addresses[at];
                Connection::start(address, address.logins.begin(timeout)?, limit)?
            }
        };
        let greeting = connection.call(deadline, limit, |connection, _| {
            Greeting::read(connection).map_err(error::of)
        });
        let greeting = match greeting {
            Ok(greeting) => greeting,
            Err(error) if connection.has_ended() => return Err(error),
            Err(error) => {
                self.logins.insert(at, connection);
                return Err(error);
            }
        };
        if greeting.role != "PRIMARY" {
            return Err(error::standby(&greeting.role));
        }
        self.logins.clear();
        self.connection = Some(connection);
        self.greeting = greeting;
        Ok(())
    }

    fn connection(&mut self) -> Result<&mut Connection, StoreError> {
        self.connection.as_mut().ok_or_else(error::closed)
    }

    /// Runs `work`, which must not wait for a lock.
    fn call<T: Send + 'static>(
        &mut self,
        deadline: Instant,
        work: impl FnOnce(&oracledb::Connection, &mut Handles) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let connection = self.connection()?;
        connection.call(deadline, connection.address.timing.max_silence, work)
    }

    /// Calls `work` for each batch of names, and joins the results.
    fn in_batches<T: Send + 'static>(
        &mut self,
        names: &[String],
        deadline: Instant,
        work: BatchWork<T>,
    ) -> Result<Vec<T>, StoreError> {
        let mut results = Vec::new();
        for batch in names.chunks(MAX_LOCKS).map(<[String]>::to_vec) {
            let call = move |connection: &_, handles: &mut _| {
                let names: Vec<&str> = batch.iter().map(String::as_str).collect();
                work(handles, connection, &names)
            };
            results.extend(self.call(deadline, call)?);
        }
        Ok(results)
    }
}

impl Session for OracleSession {
    type Name = String;

    /// The driver does not report the end of the connection, so the engine checks often.
    const CHECK_INTERVAL: Duration = Duration::from_millis(100);

    /// Tries the hosts in their order. Each gets an equal share of the remaining time.
    fn open(&mut self, timeout: Duration) -> Result<(), StoreError> {
        let deadline = Instant::now() + timeout;
        let count = self.addresses.len();
        let mut result = Err(error::closed());
        for at in 0..count {
            let left = deadline.saturating_duration_since(Instant::now());
            result = self.open_at(at, left / (count - at) as u32);
            // Further logins with a wrong password could lock the account.
            if !matches!(&result, Err(error) if error.fault != StoreFault::Denied) {
                break;
            }
        }
        result
    }

    fn close(&mut self) {
        self.logins.clear();
        self.connection = None;
    }

    fn has_ended(&self) -> bool {
        self.connection.as_ref().is_none_or(Connection::has_ended)
    }

    fn name(&self, key: &[u8]) -> String {
        self.greeting.character_set.lock_name(key)
    }

    /// Oracle has no idle timeout that a session can set.
    fn set_idle_timeout(&mut self, _: Option<Duration>) {}

    fn try_lock(
        &mut self,
        names: &[String],
        timeout: Duration,
    ) -> Result<Vec<TryLockOutcome>, StoreError> {
        let deadline = Instant::now() + timeout;
        let granted = self.in_batches(names, deadline, |handles, connection, names| {
            handles.lock(connection, names, 0, Instant::now())
        })?;
        Ok(granted.into_iter().map(TryLockOutcome::new).collect())
    }

    fn duplicate(&self) -> Option<OracleSession> {
        Some(OracleSession::new(self.addresses.clone()))
    }

    /// The server counts whole seconds, so a shorter wait takes a second. A wait ends when its
    /// handle must be refreshed. The driver cannot cancel a call.
    fn wait_for_lock(
        &mut self,
        name: &String,
        limit: Duration,
        timeout: Duration,
        _: impl Future<Output = ()> + Send + Unpin + 'static,
    ) -> Result<bool, StoreError> {
        let name = name.clone();
        let seconds = (limit.min(REFRESH_INTERVAL) + WAIT_TOLERANCE).as_secs();
        let seconds = seconds.max(1);
        let longest = Duration::from_secs(seconds) + timeout;
        let deadline = Instant::now() + longest;
        let connection = self.connection()?;
        let locked = connection.call(deadline, longest, move |connection, handles| {
            // The session has no lock to lose. The timeout closes a silent connection, to which the
            // server may have granted the lock.
            connection
                .set_call_timeout(Some(longest))
                .map_err(error::of)?;
            let locked = handles.lock(connection, &[&name], seconds, Instant::now())?;
            connection.set_call_timeout(None).map_err(error::of)?;
            Ok(locked)
        })?;
        Ok(locked == [true])
    }

    fn unlock(&mut self, names: &[String], timeout: Duration) -> Result<(), StoreError> {
        let deadline = Instant::now() + timeout;
        let unlocked = self.in_batches(names, deadline, |handles, connection, names| {
            Ok(vec![handles.unlock(connection, names, Instant::now())?])
        });
        unlocked.map(drop)
    }

    fn owners(&mut self, names: &[String], timeout: Duration) -> Result<Vec<Owner>, StoreError> {
        let deadline = Instant::now() + timeout;
        if names.is_empty() {
            return self.call(deadline, |connection, handles| {
                handles.keep_alive(connection, true, Instant::now())?;
                Ok(Vec::new())
            });
        }
        self.in_batches(names, deadline, |handles, connection, names| {
            handles.keep_alive(connection, false, Instant::now())?;
            handles.owners(connection, names, Instant::now())
        })
    }

    fn facts(&mut self, timeout: Duration) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.owners(&[], timeout)?;
        let has_tls = self.connection()?.address.has_tls;
        let facts = [
            ("version", &*self.greeting.version),
            ("database", &self.greeting.database),
            ("encryption", if has_tls { "tls" } else { "none" }),
        ];
        let fact = |(name, value): (&str, &str)| (name.as_bytes().into(), value.as_bytes().into());
        Ok(facts.map(fact).into())
    }

    fn now(&self) -> Tick {
        self.clock.now()
    }
}
