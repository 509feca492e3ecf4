//! The first statements of a message. They lock rows of `tenure_locks`, so that the next statements
//! see all earlier changes.
//!
//! A row that another transaction has locked can be skipped. The setting `tenure.locked` has a bit
//! for each key of the message, which says whether its row is locked. The next statements change
//! nothing for the other keys.
//!
//! A statement waits for rows only in the order of their keys, so that two clients cannot block
//! each other.
//!
//! A row-level lock blocks other writers and `for update` on that row until the transaction ends.
//! <https://www.postgresql.org/docs/15/explicit-locking.html#LOCKING-ROWS>

use std::time::Duration;

use crate::message::{Message, Parameter, bytes, flags, list, number};
use crate::table::now;

macro_rules! lock_one {
    ($key:literal) => {
        concat!(
            "insert into tenure_locks (key) values (",
            $key,
            ") on conflict (key, slot) do update set key = excluded.key where false"
        )
    };
}

/// Locks the row of `KEY`. Creates the row if it is missing.
///
/// `on conflict do update` locks the conflicting row even if its `where` condition is false.
/// <https://www.postgresql.org/docs/15/sql-insert.html#SQL-ON-CONFLICT>
pub(crate) const LOCK_ONE: &str = lock_one!("KEY");

/// Creates the rows that are missing. This waits for other transactions that create them. If
/// `WAITS` is 1, also locks the other rows.
///
/// The row of a held lock is only needed with `ALWAYS`. So a refused attempt only reads.
pub(crate) const CREATE: &str = concat!(
    "insert into tenure_locks (key) select asked.key from unnest(KEYS, ALWAYS) asked (key, always)
      left join lateral (select until_us from tenure_locks where key = asked.key limit 1) lock on true
    where lock.until_us is null or WAITS = 1 and (asked.always or lock.until_us <= ",
    now!(),
    ")
    order by asked.key on conflict (key, slot) do update set key = excluded.key where false"
);

/// Creates and locks rows for up to `MS` milliseconds, and skips those that stay locked. Each row
/// may use half of the remaining time.
pub(crate) const WAIT: &str =
    concat!(
    "do $w$ declare k bytea; ms int; ends timestamptz := clock_timestamp() + MS * interval '1 ms';
      usual text := current_setting('lock_timeout');
    begin foreach k in array KEYS loop
      ms := extract(epoch from ends - clock_timestamp()) * 500;
      exit when ms < 0;
      begin perform set_config('lock_timeout', greatest(ms, 1)::text, true); ", lock_one!("k"), ";
      exception when lock_not_available then null; end;
    end loop; perform set_config('lock_timeout', usual, true); end $w$"
);

/// Locks the rows that no other transaction has locked. Selects `tenure.locked` and the time.
pub(crate) const MARK: &str = concat!(
    "select set_config('tenure.locked', string_agg(case when lock.key is null then '0' else '1' end, '' order by asked.place), true) as locked, ",
    now!(),
    " as now_us
    from unnest(KEYS, ALWAYS) with ordinality asked (key, always, place) left join lateral (
      select key from tenure_locks where key = asked.key and (asked.always or until_us <= ",
    now!(),
    ") for update skip locked) lock on true"
);

/// What a message does about rows that another transaction has locked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiting {
    Skip,
    /// Waits for them. If `lock_timeout` ends, the whole message fails.
    OrFail,
    /// Waits for this long in total, and then skips them.
    OrSkip(Duration),
}

/// Adds the statements that lock the rows of these sorted keys. The flag of a key says whether its
/// row is needed even if its lock is held. Returns the position of the result of `MARK`.
pub(crate) fn add(message: &mut Message<'_>, keys: &[(&[u8], bool)], waiting: Waiting) -> usize {
    let values = [
        list("KEYS", keys.iter().map(|(key, _)| Some(key))),
        flags("ALWAYS", keys.iter().map(|(_, always)| *always)),
        number("WAITS", Some(u8::from(waiting == Waiting::OrFail))),
    ];
    if let Waiting::OrSkip(time) = waiting {
        let ms = number("MS", Some(time.as_millis()));
        message.add_unprepared(WAIT, &[values[0].clone(), ms]);
        return message.add(MARK, &values);
    }
    // This write has already waited for the table when `MARK` begins.
    message.add(CREATE, &values);
    message.add_once(MARK, &values)
}

/// Returns the value `KEY` for the key at this place. It is null if the row was skipped, so that a
/// statement finds no rows.
pub(crate) fn key_if_locked(key: &[u8], place: usize) -> Parameter {
    let (word, kind, key) = bytes("KEY", Some(key));
    let is_locked = format!("get_bit(current_setting('tenure.locked')::varbit, {place}) = 1");
    (
        word,
        kind,
        format!("case when {is_locked} then {key}::bytea end"),
    )
}
