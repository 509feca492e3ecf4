//! Detects whether the clock was set while locks were held.
//!
//! A client that keeps running compares two clocks at every step, and reports a difference to its
//! observers. A command that runs only for a moment cannot do this. So each client that opens the
//! file records by how much the wall clock is ahead of the machine's uptime, and compares this with
//! the last record.

use rusqlite::{Connection, Result, params};

use crate::table::{ENDLESS, Now, one, run};

/// The time since the machine was started, including suspensions, and an id of this start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Uptime {
    pub(crate) boot: String,
    pub(crate) us: i64,
}

/// The limits for the rate of a clock, which may be corrected by a thousandth, and for the smallest
/// step. A larger difference, in microseconds, means that the clock was set.
const STEP: i64 = 250_000;
const SLEW: i64 = 1_000;

const CREATE: &str = "create table if not exists tenure_clock (
    id integer primary key check (id = 1), boot text not null, ahead_us integer not null, noted_us integer not null,
    step_us integer not null, until_ms integer not null) strict";

struct ClockRecord {
    boot: String,
    /// By how much the wall clock is ahead of the uptime.
    ahead_us: i64,
    /// The uptime when this was recorded.
    noted_us: i64,
    /// By how much the clock was set while locks were held. Positive if it was set forward. The
    /// leases of these locks end at `until_ms` at the latest.
    step_us: i64,
    until_ms: i64,
}

impl Uptime {
    /// Reads the uptime, if the system provides it.
    #[cfg(target_os = "linux")]
    pub(crate) fn read() -> Option<Uptime> {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        let time = std::time::Duration::try_from(time).ok()?;
        Some(Uptime {
            boot: boot.trim().to_owned(),
            us: time.as_micros().try_into().ok()?,
        })
    }

    #[cfg(not(target_os = "linux"))]
    pub(crate) fn read() -> Option<Uptime> {
        None
    }
}

/// Compares the clocks with the last record, and writes a new one if they differ. Usually they do
/// not.
pub(crate) fn update_record(conn: &Connection, uptime: &Uptime, now: Now) -> Result<()> {
    run(conn, CREATE, [])?;
    let ahead_us = i64::try_from(now.us).unwrap_or(i64::MAX) - uptime.us;
    let mut fresh = ClockRecord {
        boot: uptime.boot.clone(),
        ahead_us,
        noted_us: uptime.us,
        step_us: 0,
        until_ms: 0,
    };
    // After a restart of the machine, the last record has no meaning.
    let last_record = last_record(conn)?.filter(|last_record| last_record.boot == uptime.boot);
    if let Some(last_record) = last_record {
        let by = ahead_us - last_record.ahead_us;
        let slewed = (uptime.us - last_record.noted_us).max(0) / SLEW;
        if by.abs() <= slewed + STEP / 10 {
            return Ok(());
        }
        fresh.step_us = last_record.step_us;
        fresh.until_ms = last_record.until_ms;
        if by.abs() > slewed + STEP {
            // These leases had not ended by the old time.
            let before_ms = (uptime.us + last_record.ahead_us) / 1_000;
            let last =
                "select max(until_ms) from tenure_locks where until_ms > ?1 and until_ms < ?2";
            let last = one(conn, last, params![before_ms, ENDLESS], |row| {
                row.get::<_, Option<i64>>(0)
            })?;
            if let Some(last) = last.flatten() {
                // A clock that was set forward has ended these leases, but their holders may still
                // rely on them.
                fresh.step_us = by;
                fresh.until_ms = last.max(now.ms + (last - before_ms));
            }
        }
    }
    put(conn, &fresh)
}

/// Returns by how many microseconds the clock was set while locks were held. Positive if it was set
/// forward. `None` if all these leases have ended.
pub(crate) fn step(conn: &Connection, now: Now) -> Result<Option<i64>> {
    let last_record = last_record(conn)?;
    Ok(last_record
        .filter(|last_record| last_record.step_us != 0 && last_record.until_ms > now.ms)
        .map(|last_record| last_record.step_us))
}

fn last_record(conn: &Connection) -> Result<Option<ClockRecord>> {
    let get = "select boot, ahead_us, noted_us, step_us, until_ms from tenure_clock";
    one(conn, get, [], |row| {
        Ok(ClockRecord {
            boot: row.get(0)?,
            ahead_us: row.get(1)?,
            noted_us: row.get(2)?,
            step_us: row.get(3)?,
            until_ms: row.get(4)?,
        })
    })
}

fn put(conn: &Connection, last_record: &ClockRecord) -> Result<()> {
    let ClockRecord {
        boot,
        ahead_us,
        noted_us,
        step_us,
        until_ms,
    } = last_record;
    let put = "insert or replace into tenure_clock values (1, ?1, ?2, ?3, ?4, ?5)";
    run(
        conn,
        put,
        params![boot, ahead_us, noted_us, step_us, until_ms],
    )
}

#[cfg(test)]
mod tests {
    use tenure_core::config::Sharing;
    use tenure_core::record::{HolderEntry, Record};

    use super::*;
    use crate::table::SqliteTable;

    const SECOND: i64 = 1_000_000;
    const HOUR: i64 = 3_600 * SECOND;
    /// The wall clock when the machine was started.
    const EPOCH: i64 = 1_800_000_000 * SECOND;

    /// Creates a database in memory. If `ends` is set, it has a lock whose lease ends at this
    /// uptime.
    fn file(ends: Option<i64>) -> Connection {
        let conn = Connection::open_in_memory().unwrap();
        SqliteTable::own().create(&conn).unwrap();
        if let Some(ends) = ends {
            let place = HolderEntry {
                token: b"tn1:p:0:me.s.1"[..].into(),
                until: (EPOCH + ends).try_into().unwrap(),
                sharing: Sharing::Exclusive,
            };
            let hold = |record: &mut Record| record.holders.push(place);
            conn.execute_batch("begin").unwrap();
            SqliteTable::own()
                .update(&conn, b"lock:a", None, hold)
                .unwrap();
            conn.execute_batch("commit").unwrap();
        }
        conn
    }

    /// Opens the file at the uptime `at`, after the clock was set by `set`.
    fn open(conn: &Connection, at: i64, set: i64) -> Option<i64> {
        let uptime = Uptime {
            boot: "one".to_owned(),
            us: at,
        };
        let now = Now::of((EPOCH + at + set).try_into().unwrap());
        update_record(conn, &uptime, now).unwrap();
        step(conn, now).unwrap()
    }

    #[test]
    fn rule_s12_clock_change_during_a_lock_is_detected_until_the_lease_ends() {
        for set in [HOUR, -HOUR, SECOND, -SECOND] {
            let conn = file(Some(30 * SECOND));
            assert_eq!(open(&conn, SECOND, 0), None);
            assert_eq!(open(&conn, 10 * SECOND, set), Some(set));
            // The next client detects it too.
            assert_eq!(open(&conn, 11 * SECOND, set), Some(set));
            let over = 31 * SECOND + (-set).max(0);
            assert_eq!(open(&conn, over, set), None);
        }
    }

    #[test]
    fn rule_s12_clock_change_without_a_lock_and_gradual_drift_are_ignored() {
        let conn = file(Some(5 * SECOND));
        assert_eq!(open(&conn, SECOND, 0), None);
        assert_eq!(open(&conn, 10 * SECOND, HOUR), None);
        let conn = file(Some(2 * HOUR));
        for minute in 0..60 {
            let at = minute * 60 * SECOND;
            // The clock gains half a millisecond per second. This is not a step, no matter how
            // often the file is opened.
            assert_eq!(open(&conn, at, at / 2_000), None, "{minute}");
        }
    }

    #[test]
    fn rule_s12_clock_change_detection_starts_over_after_a_reboot() {
        let conn = file(Some(2 * HOUR));
        assert_eq!(open(&conn, HOUR, 0), None);
        let uptime = Uptime {
            boot: "two".to_owned(),
            us: SECOND,
        };
        let now = Now::of((EPOCH + HOUR + 60 * SECOND).try_into().unwrap());
        update_record(&conn, &uptime, now).unwrap();
        assert_eq!(step(&conn, now).unwrap(), None);
    }
}
