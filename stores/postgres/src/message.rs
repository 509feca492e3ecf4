//! Messages with several statements. Each message is one round trip and one transaction.
//!
//! The first statement locks the row of the lock, so that the next statements see all earlier changes.

use std::fmt::Write as _;
use std::time::Duration;

use tenure_client::engine::{Bytes, StoreError};
use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow};

use crate::connection::PostgresConnection;

/// A placeholder in capitals, its SQL type, and the value that replaces it.
pub(crate) type Parameter = (&'static str, &'static str, String);

/// Locks the row of `KEY`. Creates the row if it is missing.
pub(crate) const LOCK: &str = "insert into tenure_locks as l (key) values (KEY) on conflict (key, slot) do update set key = excluded.key where false";

/// Executes statements, and returns all rows. Each statement uses some of the values. If the server can keep a statement under a name, it
/// plans the statement only once.
pub(crate) fn execute(
    connection: &PostgresConnection,
    timeout: Duration,
    statements: &[&'static str],
    values: &[Parameter],
) -> Result<Vec<SimpleQueryRow>, StoreError> {
    let lock_timeout = connection.lock_timeout_ms(timeout);
    // Without statistics, the planner overestimates these statements. It would then compile them for seconds, while the row is locked.
    let mut sql = format!(
        "set transaction isolation level read committed; set local jit = off; set local lock_timeout = {lock_timeout}"
    );
    let mut names = Vec::new();
    for statement in statements {
        sql.push(';');
        let Some(prepared) = &connection.prepared else {
            let values = values.iter().map(|(word, _, value)| (*word, &**value));
            sql.push_str(&fill(statement, &values.collect::<Vec<_>>()));
            continue;
        };
        let values = values.iter().filter(|(word, ..)| statement.contains(word));
        let name = prepared.name(statement);
        if let Err(name) = &name {
            let places: Vec<String> = (1..=values.clone().count())
                .map(|at| format!("${at}"))
                .collect();
            let places = values
                .clone()
                .zip(&places)
                .map(|((word, ..), place)| (*word, &**place));
            let text = fill(statement, &places.collect::<Vec<_>>());
            let types: Vec<&str> = values.clone().map(|(_, kind, _)| *kind).collect();
            let _ = write!(sql, "prepare {name} ({}) as {text};", types.join(","));
        }
        let (Ok(name) | Err(name)) = name;
        let values: Vec<&str> = values.map(|(.., value)| &**value).collect();
        let _ = write!(sql, "execute {name} ({})", values.join(","));
        names.push((prepared, *statement, name));
    }
    let messages = connection.message(timeout, sql)?;
    for (prepared, statement, name) in names {
        prepared.keep_name(statement, name);
    }
    let rows = messages.into_iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    });
    Ok(rows.collect())
}

/// Replaces the placeholders by their values.
fn fill(sql: &str, values: &[(&str, &str)]) -> String {
    let mut filled = String::with_capacity(sql.len() + 512);
    for word in sql.split_inclusive(|c: char| !c.is_ascii_uppercase()) {
        let name = word.trim_end_matches(|c: char| !c.is_ascii_uppercase());
        match values.iter().find(|(known, _)| *known == name) {
            Some((_, value)) => {
                filled.push_str(value);
                filled.push_str(&word[name.len()..]);
            }
            None => filled.push_str(word),
        }
    }
    filled
}

pub(crate) fn bytes(word: &'static str, value: Option<&[u8]>) -> Parameter {
    (word, "bytea", literal(value))
}

pub(crate) fn list<T: AsRef<[u8]>>(
    word: &'static str,
    values: impl Iterator<Item = T>,
) -> Parameter {
    let values = values.map(|value| literal(Some(value.as_ref())));
    let values: Vec<String> = values.collect();
    (
        word,
        "bytea[]",
        format!("array[{}]::bytea[]", values.join(",")),
    )
}

pub(crate) fn number(word: &'static str, value: Option<impl ToString>) -> Parameter {
    let value = value.map_or_else(|| "null".to_owned(), |value| value.to_string());
    (word, "bigint", format!("{value}::bigint"))
}

pub(crate) fn numbers(word: &'static str, values: impl Iterator<Item = i64>) -> Parameter {
    let values: Vec<String> = values.map(|value| value.to_string()).collect();
    (
        word,
        "bigint[]",
        format!("array[{}]::bigint[]", values.join(",")),
    )
}

fn literal(value: Option<&[u8]>) -> String {
    let Some(value) = value else {
        return "null::bytea".to_owned();
    };
    let mut literal = String::with_capacity(2 * value.len() + 20);
    literal.push_str("decode('");
    for byte in value {
        let _ = write!(literal, "{byte:02x}");
    }
    literal.push_str("', 'hex')");
    literal
}

pub(crate) fn integer(text: Option<&str>) -> i64 {
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

pub(crate) fn hex(text: Option<&str>) -> Option<Bytes> {
    let text = text?.as_bytes();
    let digit = |digit: u8| char::from(digit).to_digit(16).unwrap_or(0) as u8;
    let byte = |pair: &[u8]| 16 * digit(pair[0]) + digit(pair[1]);
    Some(Vec::from_iter(text.chunks_exact(2).map(byte)).into())
}
