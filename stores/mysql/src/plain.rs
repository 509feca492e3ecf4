//! The statements for exclusive locks without a queue. Commands of the same kind share a statement.

use std::collections::{BTreeMap, BTreeSet};

use tenure_client::engine::{Action, Bytes, Command};
use tenure_core::store::AfterRelease;

use crate::key_row::Select;
use crate::sql::{DAY_US, Hex, NOW, clamp, list, micros};

/// Returns the statements for these commands, which must have different keys. They select one row
/// for each key that has one: before a release, and after any other command.
pub(crate) fn statements(commands: &[&Command<'_>]) -> String {
    debug_assert_eq!(
        BTreeSet::from_iter(commands.iter().map(|it| it.key)).len(),
        commands.len()
    );

    // Attempts, renewals and deletions are collected, because each kind shares one statement. A
    // swap that changes the token or the fence, and a release that keeps the lock, have their own.
    let mut attempts = Vec::new();
    let mut renewals = Vec::new();
    let mut deletions = Vec::new();
    let mut writes = String::new();
    for &command in commands {
        match command.action {
            Action::Acquire { .. } => attempts.push(command),
            Action::Swap {
                old_attempt,
                new_attempt,
            } if old_attempt == new_attempt && command.fence.is_none() => renewals.push(command),
            Action::Swap { old_attempt, .. } => writes += &swap(command, old_attempt),
            Action::Release {
                attempts,
                holder_token_count,
                after_release: AfterRelease::KeepLocked(rest),
            } => {
                let held = &attempts[..holder_token_count.min(attempts.len())];
                let placeholder = command.tokens.placeholder();
                writes += &format!(
                    "update tenure_locks set token = if(token in ({}), {}, ''), until_us = if(token = '', 0, {NOW} + {})
                      where name = {} and token in ({});",
                    list(tokens(command, held)),
                    Hex(placeholder.as_bytes()),
                    micros(rest),
                    Hex(command.key),
                    list(tokens(command, attempts)),
                );
            }
            Action::Release { attempts, .. } => {
                deletions.push((command.key, tokens(command, attempts)))
            }
            Action::Read { .. } => {}
        }
    }

    // A release only clears the row, so the last fencing token stays in it.
    if !deletions.is_empty() {
        let (keys, tokens): (Vec<_>, Vec<_>) = deletions.into_iter().unzip();
        let keys = list(keys);
        let tokens = list(tokens.concat());
        writes += &format!(
            "update tenure_locks set token = '', until_us = 0 where name in ({keys}) and token in ({tokens});"
        );
    }
    if !renewals.is_empty() {
        writes += &format!(
            "update tenure_locks set until_us = {NOW} + {} where name in ({}) and token in ({});",
            ttl_by_token(&renewals),
            list(renewals.iter().map(|command| command.key)),
            list(renewals.iter().map(|command| new_token(command))),
        );
    }
    if !attempts.is_empty() {
        writes += &acquire(attempts);
    }

    // While the lease lasts, no other client changes the row between the read and the release.
    let is_release = |command: &&Command<'_>| matches!(command.action, Action::Release { .. });
    let before = select_rows(commands.iter().copied().filter(is_release));
    let after = select_rows(commands.iter().copied().filter(|it| !is_release(it)));
    before + &writes + &after
}

/// Returns the statement that selects the rows of these commands, or nothing if there are none.
fn select_rows<'a>(commands: impl Iterator<Item = &'a Command<'a>>) -> String {
    let keys = Vec::from_iter(commands.map(|command| command.key));
    if keys.is_empty() {
        String::new()
    } else {
        Select::ROW.of(keys)
    }
}

/// Returns the statement that writes the token of each attempt whose key is free.
fn acquire(mut attempts: Vec<&Command<'_>>) -> String {
    // The rows are locked in this order, so that two clients cannot block each other.
    attempts.sort_unstable_by_key(|command| command.key);
    let rows = attempts.iter().map(|command| {
        let name = Hex(command.key);
        let token = new_token(command);
        let token = Hex(&token);
        let ttl = micros(command.ttl);
        let Some(floor) = command.fence.map(clamp) else {
            return format!("({name}, {token}, {NOW} + {ttl}, 0)");
        };
        let is_valid = format!("{floor} <= {NOW} + {DAY_US}");
        format!("({name}, if({is_valid}, {token}, ''), if({is_valid}, {NOW} + {ttl}, 0), if({is_valid}, greatest({NOW}, {floor} + 1), 0))")
    });
    // MySQL executes the assignments in order. The first one decides, and the others depend on its
    // result. `greatest` keeps a delayed copy of this statement from shortening the lease.
    format!(
        "insert into tenure_locks (name, token, until_us, fence) values {} on duplicate key update
          token = if(until_us <= {NOW} and values(token) <> '' and (values(fence) = 0 or fence <= {NOW} + {DAY_US}), values(token), token),
          fence = if(token = values(token) and values(fence) > 0, greatest(fence + 1, values(fence)), fence),
          until_us = if(token = values(token), greatest(until_us, values(until_us)), until_us);",
        Vec::from_iter(rows).join(",")
    )
}

/// Returns the statement that replaces the token of the attempt `old`, if the key has it.
fn swap(command: &Command<'_>, old: u32) -> String {
    let name = Hex(command.key);
    let old = command.tokens.token(old);
    let old = Hex(old.as_bytes());
    let new = new_token(command);
    let new = Hex(&new);
    let ttl = micros(command.ttl);
    let (fence, fence_ok) = match command.fence.map(clamp) {
        None => Default::default(),
        Some(floor) => (
            format!(", fence = greatest(fence + 1, {NOW}, {floor} + 1)"),
            format!(" and greatest(fence, {floor}) <= {NOW} + {DAY_US}"),
        ),
    };
    format!(
        "update tenure_locks set token = {new}, until_us = {NOW} + {ttl}{fence} where name = {name} and token = {old}{fence_ok};"
    )
}

/// Returns an SQL expression for the TTL of a row in microseconds. The `token` of the row must be
/// the new token of one of these commands.
pub(crate) fn ttl_by_token(commands: &[&Command<'_>]) -> String {
    let mut groups = BTreeMap::<i64, Vec<Bytes>>::new();
    for command in commands {
        groups
            .entry(micros(command.ttl))
            .or_default()
            .push(new_token(command));
    }
    let (last, _) = groups.pop_last().unwrap_or_default();
    if groups.is_empty() {
        return last.to_string();
    }
    let case = |(ttl, tokens)| format!("when token in ({}) then {ttl} ", list(tokens));
    format!(
        "case {}else {last} end",
        String::from_iter(groups.into_iter().map(case))
    )
}

/// Returns the tokens of these attempts.
pub(crate) fn tokens(command: &Command<'_>, attempts: &[u32]) -> Vec<Bytes> {
    let token = |attempt: &u32| command.tokens.token(*attempt).as_bytes().into();
    attempts.iter().map(token).collect()
}

/// Returns the token that the request has if the command succeeds. It is empty for a release.
pub(crate) fn new_token(command: &Command<'_>) -> Bytes {
    match command.action {
        Action::Acquire { attempt, .. }
        | Action::Read { attempt }
        | Action::Swap {
            new_attempt: attempt,
            ..
        } => command.tokens.token(attempt).as_bytes().into(),
        Action::Release { .. } => Bytes::default(),
    }
}
