//! Loads the record of a lock from its rows, and saves what has changed.

use std::time::Duration;

use rusqlite::{Connection, Result, Row, ToSql, params, params_from_iter};
use tenure_client::engine::{Action, AfterRelease, Bytes, Command};
use tenure_core::config::Sharing;
use tenure_core::names::{ALL_HOLDERS, Token, TokenKind};
use tenure_core::record::{HolderEntry, QueueEntry, Record};

use super::{QUEUE, STAMPED_QUEUE, SqliteTable};
use crate::clock::{Clocks, Now, Stamp};
use crate::sql::{all, bytes, integer, run};

/// The record of a lock.
struct Loaded {
    record: Record,
    /// The record as it is stored, if a step of the clock has moved one of its leases.
    stored: Option<Record>,
}

impl SqliteTable {
    /// Loads the record of a lock, changes it, and saves the differences. The caller has begun a
    /// transaction.
    pub(crate) fn update<T>(
        &self,
        conn: &Connection,
        key: &[u8],
        command: Option<&Command<'_>>,
        now: Now,
        change: impl FnOnce(&mut Record) -> T,
    ) -> Result<T> {
        debug_assert!(!conn.is_autocommit(), "a record changes in a transaction");
        let Loaded { record, stored } = self.load_both(conn, key, command, now)?;
        let mut after = record.clone();
        let before = stored.unwrap_or(record);
        let done = change(&mut after);
        debug_assert!(
            after.queue.is_empty() || command.and_then(only_holder).is_none(),
            "nobody joins a queue that was not loaded"
        );
        if !is_early_heartbeat(&before, &after) {
            self.save(conn, key, &before, &after, now)?;
        }
        Ok(done)
    }

    /// Loads the record of a lock. If `command` is set, loads only the parts that it needs. Leases
    /// that have ended are included.
    pub(crate) fn load(
        &self,
        conn: &Connection,
        key: &[u8],
        command: Option<&Command<'_>>,
        now: Now,
    ) -> Result<Record> {
        Ok(self.load_both(conn, key, command, now)?.record)
    }

    /// Like [`load`](SqliteTable::load), but `None` if the record has to be saved, because a step of
    /// the clock has moved it.
    pub(crate) fn load_unmoved(
        &self,
        conn: &Connection,
        command: &Command<'_>,
        now: Now,
    ) -> Result<Option<Record>> {
        let loaded = self.load_both(conn, command.key, Some(command), now)?;
        Ok(loaded.stored.is_none().then_some(loaded.record))
    }

    fn load_both(
        &self,
        conn: &Connection,
        key: &[u8],
        command: Option<&Command<'_>>,
        now: Now,
    ) -> Result<Loaded> {
        let mut record = Record::default();
        let mut is_shared = false;
        // Each holder as it is stored, and when its lease really ends.
        let mut holders = Vec::new();
        let is_moved = |(place, end): &(HolderEntry, u64)| place.until != *end;

        // One statement returns up to three rows: the holder, the marker and the fencing token. For
        // a shared lock, the first row stands for all holders, and has their common fencing token.
        let mut load = conn.prepare_cached(&self.load)?;
        let mut rows = load.query(params![key])?;
        while let Some(row) = rows.next()? {
            match row.get_ref(0)?.as_str()? {
                "fence" => record.fence = u64::try_from(row.get::<_, i64>(2)?).ok(),
                "note" => record.force_release_marker = Some((bytes(row, 1)?, time(row, 2)?)),
                _ => {
                    let (token, (until, end)) = (bytes(row, 1)?, lease_ends(row, 2, now)?);
                    if let Some(fence) = token.strip_prefix(ALL_HOLDERS) {
                        is_shared = true;
                        record.shared_fence = std::str::from_utf8(fence)
                            .ok()
                            .and_then(|it| it.parse().ok());
                    }
                    let sharing = Sharing::Exclusive;
                    holders.push((
                        HolderEntry {
                            token,
                            until,
                            sharing,
                        },
                        end,
                    ));
                }
            }
        }

        // Many clients can share a lock or wait for it, so skip the rows that are not needed. But
        // after a step of the clock, the stored times do not tell which lease ends last.
        let needed = command.and_then(|command| Some((command.tokens, only_holder(command)?)));
        if is_shared {
            let place = |row: &Row<'_>| place(row, now);
            let mut some = None;
            if let Some((tokens, attempt)) = needed.filter(|_| !holders.iter().any(is_moved)) {
                let token = tokens.token(attempt);
                some = Some(all(
                    conn,
                    &self.holder_and_last,
                    params![key, token.as_bytes()],
                    place,
                )?);
            }
            holders = match some.filter(|some| !some.iter().any(is_moved)) {
                Some(some) => some,
                None => all(conn, &self.holders, params![key], place)?,
            };
        }
        let mut waiters = Vec::new();
        if needed.is_none() {
            let select = if self.has_queue_stamps {
                STAMPED_QUEUE
            } else {
                QUEUE
            };
            waiters = all(conn, select, params![key], |row| entry(row, now))?;
        }

        let has_moved =
            holders.iter().any(is_moved) || waiters.iter().any(|(it, end)| it.until != *end);
        let stored = has_moved.then(|| {
            let mut stored = record.clone();
            stored.holders = holders.iter().map(|(place, _)| place.clone()).collect();
            stored.queue = waiters.iter().map(|(entry, _)| entry.clone()).collect();
            stored
        });
        // The time of joining moves too, or a later waiter would overtake this one.
        let moved = |(entry, until): (QueueEntry, u64)| QueueEntry {
            joined_at: entry
                .joined_at
                .saturating_add(until)
                .saturating_sub(entry.until),
            until,
            ..entry
        };
        record.queue = waiters.into_iter().map(moved).collect();
        let moved = |(place, until)| HolderEntry { until, ..place };
        record.holders = holders.into_iter().map(moved).collect();
        Ok(Loaded { record, stored })
    }

    fn save(
        &self,
        conn: &Connection,
        key: &[u8],
        before: &Record,
        after: &Record,
        now: Now,
    ) -> Result<()> {
        debug_assert!(after.fence >= before.fence, "a fence never falls");
        debug_assert!(
            after.force_release_marker.is_some() || before.force_release_marker.is_none(),
            "only a sweep removes a marker"
        );

        // Write only what has changed, because every write wakes the waiters of other processes.
        let row = row_of(after);
        match row {
            _ if row == row_of(before) => {}
            Some((token, until)) => self.put_lease(
                conn,
                &self.put,
                params![key, token, ms(until)],
                self.stamp(&token, until, now),
            )?,
            None => run(conn, &self.delete, params![key])?,
        }

        let delete = |table: &str, token: &[u8]| {
            let delete = format!("delete from {table} where key = ?1 and value = ?2");
            run(conn, &delete, params![key, token])
        };
        let mut old = sharing(before);
        let new = sharing(after);
        if old.is_empty() != new.is_empty() {
            // A file that was used with format 1 can still have the rows of expired holders.
            let delete = "delete from tenure_holders where key = ?1";
            run(conn, delete, params![key])?;
            old = &[];
        }
        let (gone, new) = changes(old, new);
        for place in gone {
            delete("tenure_holders", &place.token)?;
        }
        for place in new {
            let values = params![
                key,
                &*place.token,
                ms(place.until),
                place.sharing.max_holders()
            ];
            self.put_lease(
                conn,
                &self.put_holder,
                values,
                self.stamp(&place.token, place.until, now),
            )?;
        }

        let (gone, new) = changes(&before.queue, &after.queue);
        for entry in gone {
            delete("tenure_queue", &entry.token)?;
        }
        for entry in new {
            let came_us = integer(entry.joined_at);
            let alive_ms = ms(entry.until);
            let lease_ms = integer(entry.lease.as_millis());
            let most = entry.sharing.max_holders();
            let entry = params![key, &*entry.token, came_us, alive_ms, lease_ms, most];
            if let Some(clocks) = now.clocks.filter(|_| self.has_queue_stamps) {
                let put = "insert or replace into tenure_queue (key, value, came_us, alive_ms, lease_ms, most, boot, ahead_ms)
                    values (?, ?, ?, ?, ?, ?, ?, ?)";
                run(
                    conn,
                    put,
                    &*[entry, params![clocks.boot, clocks.ahead_ms]].concat(),
                )?;
            } else {
                let put = "insert or replace into tenure_queue (key, value, came_us, alive_ms, lease_ms, most)
                    values (?, ?, ?, ?, ?, ?)";
                run(conn, put, entry)?;
            }
        }

        if let Some(fence) = after.fence
            && after.fence != before.fence
        {
            let put = "insert or replace into tenure_fences (key, fence) values (?1, ?2)";
            run(conn, put, params![key, integer(fence)])?;
        }
        if let Some((note, until)) = &after.force_release_marker
            && after.force_release_marker != before.force_release_marker
        {
            let put =
                "insert or replace into tenure_forced (key, note, until_ms) values (?1, ?2, ?3)";
            run(conn, put, params![key, &**note, ms(*until)])?;
        }
        Ok(())
    }

    /// Returns the keys of held locks that begin with `start`.
    pub(crate) fn list(&self, conn: &Connection, start: &[u8], now: Now) -> Result<Vec<Bytes>> {
        let mut statement = conn.prepare_cached(&self.list)?;
        let mut rows = statement.query(params![start])?;
        let mut keys = Vec::new();
        while let Some(row) = rows.next()? {
            let key = bytes(row, 0)?;
            if !key.starts_with(start) {
                break;
            }
            keys.extend((lease_ends(row, 1, now)?.1 > now.us).then_some(key));
        }
        Ok(keys)
    }

    /// A minimum hold is meant by the wall clock, like a record.
    fn stamp(&self, token: &[u8], until: u64, now: Now) -> Option<Stamp> {
        let clocks = now.clocks.filter(|_| self.has_stamps)?;
        let is_minimum_hold =
            Token::parse(token).is_some_and(|it| it.kind == TokenKind::MinHoldPlaceholder);
        (!is_minimum_hold).then(|| Stamp {
            clocks,
            lease_ms: ms(until).saturating_sub(now.ms),
        })
    }

    fn put_lease(
        &self,
        conn: &Connection,
        sql: &str,
        values: &[&dyn ToSql],
        stamp: Option<Stamp>,
    ) -> Result<()> {
        let columns = stamp.map(|it| [it.clocks.boot, it.clocks.ahead_ms, it.lease_ms]);
        let columns = columns.map_or([None; 3], |columns| columns.map(Some));
        let columns = columns
            .iter()
            .filter(|_| self.has_stamps)
            .map(|it| it as &dyn ToSql);
        run(
            conn,
            sql,
            params_from_iter(values.iter().copied().chain(columns)),
        )
    }
}

/// Returns the keys of locks that were recently released by force. Usually there are none.
pub(crate) fn all_forced(conn: &Connection, now: Now) -> Result<Vec<Bytes>> {
    let get = "select key from tenure_forced where until_ms > ?1";
    all(conn, get, params![now.ms], |row| bytes(row, 0))
}

/// Returns the attempt of the only holder that the command needs. `None` if it needs all holders
/// and the queue.
fn only_holder(command: &Command<'_>) -> Option<u32> {
    match command.action {
        Action::Acquire { queue: Some(_), .. }
        | Action::Release {
            after_release: AfterRelease::HandOver { .. },
            ..
        } => None,
        Action::Acquire { attempt, .. } | Action::Read { attempt } => Some(attempt),
        Action::Swap {
            old_attempt: old, ..
        } => Some(old),
        // Shared locks are released with `HandOver`, so this is an exclusive lock.
        Action::Release { .. } => Some(0),
    }
}

/// Returns the holders of a shared lock. Empty if the lock is exclusive.
fn sharing(record: &Record) -> &[HolderEntry] {
    let is_shared = |place: &HolderEntry| place.sharing.is_shared();
    if record.holders.first().is_some_and(is_shared) {
        &record.holders
    } else {
        &[]
    }
}

/// Returns whether the only change is that a waiter keeps its place in the queue a little longer.
///
/// Such a change is not saved. Every write makes the waiters of other processes try again, so they
/// would wake each other forever.
fn is_early_heartbeat(before: &Record, after: &Record) -> bool {
    // A waiter that has made an attempt is the last entry.
    let Some(new) = after.queue.last() else {
        return false;
    };
    let Some(old) = before.queue.iter().find(|old| old.token == new.token) else {
        return false;
    };
    let extension = new.until.checked_sub(old.until).map(Duration::from_micros);
    extension.is_some_and(|extension| extension < new.lease / 5)
        && new.joined_at == old.joined_at
        && before
            .queue
            .iter()
            .filter(|entry| *entry != old)
            .eq(&after.queue[..after.queue.len() - 1])
        && (&before.holders, before.fence) == (&after.holders, after.fence)
}

/// Returns the token in the table of exclusive locks, and the end of its lease.
fn row_of(record: &Record) -> Option<(Vec<u8>, u64)> {
    let last = record.holders.iter().map(|place| place.until).max()?;
    let token = match (sharing(record), record.shared_fence) {
        ([], _) => record.holders[0].token.to_vec(),
        (_, Some(fence)) => [ALL_HOLDERS, fence.to_string().as_bytes()].concat(),
        (_, None) => ALL_HOLDERS.to_vec(),
    };
    Some((token, last))
}

/// Compares two lists. Returns the removed elements and the new ones. New elements are always at
/// the end.
fn changes<'a, T: PartialEq>(before: &'a [T], mut after: &'a [T]) -> (Vec<&'a T>, &'a [T]) {
    let mut gone = Vec::new();
    for old in before {
        match after.split_first() {
            Some((first, rest)) if first == old => after = rest,
            _ => gone.push(old),
        }
    }
    (gone, after)
}

/// Returns a holder as it is stored, and when its lease really ends.
fn place(row: &Row<'_>, now: Now) -> Result<(HolderEntry, u64)> {
    let (until, end) = lease_ends(row, 1, now)?;
    let (token, sharing) = (bytes(row, 0)?, Sharing::limited(row.get(5)?));
    Ok((
        HolderEntry {
            token,
            until,
            sharing,
        },
        end,
    ))
}

/// Reads the end of a lease, and its stamp in the next columns. Returns the stored end and the real
/// one.
fn lease_ends(row: &Row<'_>, column: usize, now: Now) -> Result<(u64, u64)> {
    let until_ms = row.get(column)?;
    let Some(boot) = row.get(column + 1)? else {
        return Ok((us(until_ms), us(until_ms)));
    };
    let clocks = Clocks {
        boot,
        ahead_ms: row.get(column + 2)?,
    };
    let stamp = Stamp {
        clocks,
        lease_ms: row.get(column + 3)?,
    };
    Ok((us(until_ms), us(stamp.end_ms(until_ms, now))))
}

/// Returns a waiter as it is stored, and when it really loses its place.
fn entry(row: &Row<'_>, now: Now) -> Result<(QueueEntry, u64)> {
    let (until, end) = lease_ends(row, 1, now)?;
    let entry = QueueEntry {
        token: bytes(row, 0)?,
        joined_at: u64::try_from(row.get::<_, i64>(5)?).unwrap_or(0),
        until,
        lease: Duration::from_micros(time(row, 4)?),
        sharing: Sharing::limited(row.get(6)?),
    };
    Ok((entry, end))
}

/// Reads a time and converts it to microseconds. A lease without an end becomes `u64::MAX`.
fn time(row: &Row<'_>, column: usize) -> Result<u64> {
    row.get(column).map(us)
}

fn us(ms: i64) -> u64 {
    u64::try_from(ms).unwrap_or(0).saturating_mul(1_000)
}

/// Converts a time to milliseconds, as the file stores it. It is rounded up, so that no lease ends
/// too early.
fn ms(us: u64) -> i64 {
    integer(us.div_ceil(1_000))
}

#[cfg(test)]
mod tests {
    use tenure_client::engine::TokenFactory;
    use tenure_core::names::Names;

    use super::*;

    #[test]
    fn a_renewal_loads_two_of_many_holders_and_changes_one() {
        let (table, conn) = (SqliteTable::own(), Connection::open_in_memory().unwrap());
        table.create(&conn).unwrap();
        conn.execute_batch("begin").unwrap();
        let names = Names::new("lock:", "me").unwrap();
        let secret = [7; 16];
        let tokens = TokenFactory::new(&names, &secret, 10);
        let share = |attempt: u32| HolderEntry {
            token: tokens.token(attempt).as_bytes().into(),
            until: 1_000_000 * u64::from(attempt),
            sharing: Sharing::Limited(20),
        };
        let hold = |record: &mut Record| record.holders = (1..=10).map(share).collect();
        table
            .update(&conn, b"lock:a", None, Now::of(0), hold)
            .unwrap();
        let renewal = Command {
            key: b"lock:a",
            tokens,
            ttl: Duration::from_secs(5),
            is_renewed: true,
            fence: None,
            sharing: Sharing::Limited(20),
            unanswered_attempts: &[],
            action: Action::Swap {
                old_attempt: 3,
                new_attempt: 3,
            },
        };
        let renew = |record: &mut Record| {
            assert_eq!(record.holders, [share(10), share(3)]);
            record.execute(0, &renewal);
        };
        table
            .update(&conn, b"lock:a", Some(&renewal), Now::of(0), renew)
            .unwrap();
        let holders = table
            .load(&conn, b"lock:a", None, Now::of(0))
            .unwrap()
            .holders;
        let ends = holders.iter().map(|place| place.until / 1_000_000);
        assert_eq!(ends.sum::<u64>(), 55 - 3 + 5);
        assert_eq!(holders.len(), 10);
    }
}
