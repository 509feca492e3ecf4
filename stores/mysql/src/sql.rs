//! The parts that statements for all kinds of locks share, and the values of their rows.

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::ops::Deref;
use std::time::Duration;

use mysql_async::Row;
use mysql_async::prelude::{ColumnIndex, FromValue};
use tenure_client::engine::Bytes;

/// The first statement of a message that writes in a single transaction.
pub(crate) const BEGIN: &str = "start transaction;";

/// The server's clock at the start of the statement. `sysdate` would read the clock for each use,
/// so that the same lease could appear both valid and expired.
pub(crate) const NOW: &str = "timestampdiff(microsecond,'1970-01-01',utc_timestamp(6))";

/// Whether the server is a replica. An Aurora reader sets only the second variable. Servers show
/// the values as numbers or as words.
pub(crate) const IS_READ_ONLY: &str = "(cast(@@global.read_only as char) not in ('0', 'OFF') or cast(@@global.innodb_read_only as char) not in ('0', 'OFF'))";

/// By how much a fencing token may be ahead of the clock: a day, in microseconds.
pub(crate) const DAY_US: u64 = 86_400_000_000;

/// Returns statements that start a transaction and lock the rows of these keys.
///
/// The rows are locked in the order of their names, so that two clients cannot block each other.
/// Later statements see all earlier changes, and read the clock only now. Otherwise, a renewal that
/// has stalled on an old connection could overwrite the expiry of a later renewal with an earlier
/// time.
///
/// A missing row is not locked, and another client can create it at any time. `@locked` is true
/// only if no row was missing. The renewal of an exclusive lock need not ask, because a new row
/// has another token.
pub(crate) fn begin<'a>(keys: impl IntoIterator<Item = &'a [u8]>) -> String {
    let keys = BTreeSet::from_iter(keys);
    let count = keys.len();
    let keys = list(keys);
    format!(
        "{BEGIN}select count(*) = {count} into @locked from tenure_locks force index (primary) where name in ({keys}) for update;"
    )
}

/// Replaces each `{name}` in the text of a file in `statements/`. `format!` would accept the file
/// only with its comments, and every message would carry them.
pub(crate) fn fill(template: &'static str, values: &[(&str, &dyn fmt::Display)]) -> String {
    let mut sql = String::with_capacity(4 * template.len());
    let mut rest = template;
    while let Some((text, after_brace)) = rest.split_once('{')
        && let Some((name, after_name)) = after_brace.split_once('}')
    {
        let found = values.iter().find(|(known, _)| *known == name);
        let (_, value) = found.expect("the snapshot test fills every template");
        let _ = write!(sql, "{text}{value}");
        rest = after_name;
    }
    sql + rest
}

/// Formats bytes as a hexadecimal literal, so that nothing needs to be escaped.
pub(crate) struct Hex<'a>(pub(crate) &'a [u8]);

impl fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "x'{}'", base16ct::lower::encode_string(self.0))
    }
}

/// Formats values for `in (..)`. An empty list becomes `null`, because `in ()` is not allowed.
pub(crate) fn list(values: impl IntoIterator<Item: Deref<Target = [u8]>>) -> String {
    let literals = Vec::from_iter(values.into_iter().map(|value| Hex(&value).to_string()));
    if literals.is_empty() {
        "null".to_owned()
    } else {
        literals.join(",")
    }
}

pub(crate) fn micros(span: Duration) -> i64 {
    i64::try_from(span.as_micros()).unwrap_or(i64::MAX / 4)
}

pub(crate) fn unsigned(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}

/// Limits a number, so that one can be added to it in SQL.
pub(crate) fn clamp(floor: u64) -> u64 {
    floor.min(i64::MAX as u64 - 1)
}

/// Returns the first column of all rows.
pub(crate) fn column(rows: Vec<Row>) -> impl Iterator<Item = Bytes> {
    rows.into_iter().filter_map(|mut row| bytes(&mut row, 0))
}

pub(crate) fn bytes(row: &mut Row, column: impl ColumnIndex) -> Option<Bytes> {
    value::<Vec<u8>>(row, column).map(Bytes::from)
}

pub(crate) fn number(row: &mut Row, column: impl ColumnIndex) -> i64 {
    value(row, column).unwrap_or(0)
}

pub(crate) fn value<T: FromValue>(row: &mut Row, column: impl ColumnIndex) -> Option<T> {
    row.take_opt::<Option<T>, _>(column)?.ok().flatten()
}
