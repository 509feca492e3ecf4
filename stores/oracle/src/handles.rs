//! Locks and unlocks names. The server identifies a lock by a handle, which is valid in one
//! session.

use std::collections::HashMap;
use std::iter::zip;
use std::time::{Duration, Instant};

use oracledb::Connection;
use tenure_client::engine::{Owner, StoreError};

use crate::error;
use crate::statements::{self, MAX_LOCKS, NO_CHANGE, SUCCESS, TIMEOUT};

/// How often a handle in use is allocated again. The server may give a name another lock ten days
/// after its last allocation.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_hours(1);
/// How long the handle of a lock that is not held stays known after its last use.
const RETENTION: Duration = Duration::from_mins(1);

const KILL_SESSION: &str = "alter system kill session 'SID,SERIAL#,@INST_ID'; for the values, join gv$session with gv$lock \
    (type = 'UL', lmode = 6), and its id1 with lockid in sys.dbms_lock_allocated";

/// The handles of one session, by name. With them, a poll writes nothing on the server.
#[derive(Default)]
pub(crate) struct Handles {
    known: HashMap<String, Handle>,
    swept_at: Option<Instant>,
}

struct Handle {
    text: String,
    allocated_at: Instant,
    used_at: Instant,
    is_held: bool,
}

impl Handle {
    fn is_stale(&self, now: Instant) -> bool {
        now >= self.allocated_at + REFRESH_INTERVAL
    }
}

impl Handles {
    /// Locks up to [`MAX_LOCKS`] names, and waits for each for this many seconds. Returns for each
    /// whether this call has locked it.
    pub(crate) fn lock(
        &mut self,
        connection: &Connection,
        names: &[&str],
        seconds: u64,
        now: Instant,
    ) -> Result<Vec<bool>, StoreError> {
        self.sweep(now);
        let results = statements::request(connection, names, seconds).map_err(error::of)?;
        let mut locked = Vec::new();
        for (name, (handle, status)) in zip(names, results) {
            self.remember(name, handle, now).is_held |= status == SUCCESS;
            locked.push(match status {
                SUCCESS => Ok(true),
                TIMEOUT | NO_CHANGE => Ok(false),
                status => Err(error::of_status(status)),
            });
        }
        locked.into_iter().collect()
    }

    /// Unlocks up to [`MAX_LOCKS`] names.
    pub(crate) fn unlock(
        &mut self,
        connection: &Connection,
        names: &[&str],
        now: Instant,
    ) -> Result<(), StoreError> {
        // A block that has failed may have locked a name without returning its handle.
        self.allocate(connection, names, now, |_| false)?;
        let statuses = statements::release(connection, &self.texts(names)).map_err(error::of)?;
        let mut result = Ok(());
        for (name, status) in zip(names, statuses) {
            match status {
                SUCCESS | NO_CHANGE => _ = self.known.remove(*name),
                status => result = Err(error::of_status(status)),
            }
        }
        result
    }

    /// Returns the owners of up to [`MAX_LOCKS`] names.
    ///
    /// # Errors
    /// If the session no longer holds one of its locks, the error ends the session. That is how all
    /// callers learn of the loss.
    pub(crate) fn owners(
        &mut self,
        connection: &Connection,
        names: &[&str],
        now: Instant,
    ) -> Result<Vec<Owner>, StoreError> {
        self.sweep(now);
        self.allocate(connection, names, now, |handle| handle.is_stale(now))?;
        let statuses = statements::probe(connection, &self.texts(names)).map_err(error::of)?;
        let owner = |(name, status): (&&str, i32)| {
            let is_held = self.known.get_mut(*name).is_some_and(|handle| {
                handle.used_at = now;
                handle.is_held
            });
            match status {
                NO_CHANGE => Ok(Owner::ThisSession),
                _ if is_held => Err(error::lost_lock()),
                SUCCESS => Ok(Owner::Nobody),
                TIMEOUT => Ok(Owner::OtherSession {
                    label: "another-session".to_owned(),
                    kill_session_sql: KILL_SESSION.to_owned(),
                }),
                status => Err(error::of_status(status)),
            }
        };
        zip(names, statuses).map(owner).collect()
    }

    /// Checks that the session still holds the locks whose handles are stale. If there are none and
    /// `must_ask` is set, checks the lock whose last check is the oldest, or else that the server
    /// replies.
    pub(crate) fn keep_alive(
        &mut self,
        connection: &Connection,
        must_ask: bool,
        now: Instant,
    ) -> Result<(), StoreError> {
        let held = self.known.iter().filter(|(_, handle)| handle.is_held);
        let stale = held.clone().filter(|(_, handle)| handle.is_stale(now));
        let mut due: Vec<_> = stale.take(MAX_LOCKS).collect();
        if due.is_empty() && must_ask {
            due.extend(held.min_by_key(|(_, handle)| handle.used_at));
        }
        let names: Vec<String> = due.into_iter().map(|(name, _)| name.clone()).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        if !names.is_empty() {
            self.owners(connection, &names, now).map(drop)
        } else if must_ask {
            connection.ping().map_err(error::of)
        } else {
            Ok(())
        }
    }

    /// Allocates the handles that are missing or must be replaced.
    fn allocate(
        &mut self,
        connection: &Connection,
        names: &[&str],
        now: Instant,
        must_replace: impl Fn(&Handle) -> bool,
    ) -> Result<(), StoreError> {
        let is_due = |name: &&str| self.known.get(*name).is_none_or(&must_replace);
        let due: Vec<&str> = names.iter().copied().filter(is_due).collect();
        if !due.is_empty() {
            let handles = statements::allocate(connection, &due).map_err(error::of)?;
            for (name, handle) in zip(due, handles) {
                self.remember(name, handle, now);
            }
        }
        Ok(())
    }

    fn remember(&mut self, name: &str, text: String, now: Instant) -> &mut Handle {
        let handle = Handle {
            text,
            allocated_at: now,
            used_at: now,
            is_held: self.known.get(name).is_some_and(|handle| handle.is_held),
        };
        let entry = self.known.entry(name.to_owned());
        entry.insert_entry(handle).into_mut()
    }

    fn texts(&self, names: &[&str]) -> Vec<&str> {
        names.iter().map(|name| &*self.known[*name].text).collect()
    }

    /// Forgets the handles that are no longer in use.
    fn sweep(&mut self, now: Instant) {
        if self.swept_at.is_none_or(|at| now >= at + RETENTION) {
            let is_in_use = |handle: &Handle| handle.is_held || now < handle.used_at + RETENTION;
            self.known.retain(|_, handle| is_in_use(handle));
            self.swept_at = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use tenure_support::servers::oracle::Oracle;

    use super::*;
    use crate::session::tests::addresses;

    fn connect(server: &Oracle) -> Connection {
        let address = &addresses(&server.url())[0];
        let attempt = address.logins.begin(Duration::ZERO).unwrap();
        oracledb::connect(address.settings(&attempt).unwrap()).unwrap()
    }

    /// <https://grepora.com/2017/10/25/database-lock-performance-false-locks/>
    #[test]
    fn polls_allocate_once_an_hour_and_a_changed_handle_is_a_loss() {
        let server = Oracle::start_stand_in();
        let (connection, mut handles) = (connect(&server), Handles::default());
        let start = Instant::now();
        let locked = handles.lock(&connection, &["held"], 0, start);
        assert_eq!(locked.unwrap(), [true]);
        for seconds in (0..2 * 3_600).step_by(50) {
            let now = start + Duration::from_secs(seconds);
            handles.keep_alive(&connection, true, now).unwrap();
            let owners = handles.owners(&connection, &["awaited"], now);
            assert_eq!(owners.unwrap(), [Owner::Nobody]);
        }
        assert_eq!(server.count("allocations"), 4);
        server.ask("delete_names");
        let checked = handles.keep_alive(&connection, false, start + 2 * REFRESH_INTERVAL);
        assert_eq!(checked, Err(error::lost_lock()));
    }

    #[test]
    fn handles_that_are_not_in_use_are_forgotten() {
        let server = Oracle::start();
        let (connection, mut handles) = (connect(&server), Handles::default());
        let (names, now) = (["cache:held", "cache:released"], Instant::now());
        handles.lock(&connection, &names, 0, now).unwrap();
        handles.unlock(&connection, &names[1..], now).unwrap();
        handles.owners(&connection, &["cache:old"], now).unwrap();
        let later = now + RETENTION;
        handles.owners(&connection, &["cache:new"], later).unwrap();
        let mut known = Vec::from_iter(handles.known.keys());
        known.sort();
        assert_eq!(known, ["cache:held", "cache:new"]);
    }
}
