//! Executes many commands with one message, which takes one round trip and one write to the disk.
//!
//! The statements of a message talk through session variables. `statements.sql` of this crate lists
//! them, and shows each message.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};

use tenure_client::engine::{Action, Bytes, Command, Reply};
use tenure_core::store::AfterRelease;

use crate::cluster::{Cluster, claim};
use crate::error::MySqlError;
use crate::fair::{self};
use crate::key_row::MySqlKeyRow;
use crate::plain::{self, new_token, tokens};
use crate::queue::AttemptParameters;
use crate::reply::{Answer, answer, state_for_other};
use crate::shared::{self, Release, waiter_token};
use crate::shared_batch;
use crate::sql::BEGIN;
use crate::sql::{Hex, NOW, begin, column, number};
use crate::table::MySqlTable;

/// The answers to the commands of a message. `None` for a command that must be passed to
/// [`execute`] afterwards.
pub(crate) type Answers = Result<Vec<Option<Answer>>, MySqlError>;

/// Executes commands of any kind. Those with the same key are executed in their order, except that
/// [releases of shares can go earlier](shared_batch::order).
pub(crate) fn execute(table: &mut MySqlTable<'_>, commands: &[&Command<'_>]) -> Answers {
    let cluster = table.connection.cluster;
    let order = shared_batch::order(commands);
    let ordered = Vec::from_iter(order.iter().map(|position| commands[*position]));
    let states = states(table, message(&ordered, cluster), &ordered)?;

    let admitting = states.iter().filter(|state| state.admits);
    let admitting: BTreeSet<&[u8]> = admitting.map(|state| &*state.key).collect();
    if !admitting.is_empty() {
        // If this fails, the first waiter finds the room itself.
        let _ = admit(table, &admitting);
    }

    let mut answers = vec![None; commands.len()];
    for (position, state) in order.into_iter().zip(states) {
        answers[position] = answer(commands[position], state);
    }
    Ok(answers)
}

/// Grants these locks to the waiters that can share them.
pub(crate) fn admit(table: &mut MySqlTable<'_>, keys: &BTreeSet<&[u8]>) -> Result<(), MySqlError> {
    let keys = || keys.iter().copied();
    let admit = String::from_iter(keys().map(|key| shared::admit(key, "true")));
    let claim = claim(table.connection.cluster, keys(), "true");
    table.query(begin(keys()) + &claim + &admit + "commit")?;
    Ok(())
}

/// Renews shared locks with a few statements, even if they have the same key. Gives no answer for a
/// share that is lost.
pub(crate) fn renew_shares(table: &mut MySqlTable<'_>, commands: &[&Command<'_>]) -> Answers {
    let keys = || commands.iter().map(|command| command.key);
    let mut rows = table.query(format!(
        "{}{}select token, {NOW} from tenure_holders where {};commit",
        begin(keys()) + &claim(table.connection.cluster, keys(), "true"),
        shared::renew(commands),
        shared::places(commands),
    ))?;
    // The client may send nothing else for months, and its deadlines need the server's time.
    if let Some(row) = rows.first_mut() {
        table.clock.handle_reply(number(row, 1));
    }

    let renewed: HashSet<Bytes> = column(rows).collect();
    let answer = |command: &&Command<'_>| {
        let is_renewed = renewed.contains(&new_token(command));
        is_renewed.then(|| Answer::from(Reply::Granted { fence: None }))
    };
    Ok(commands.iter().map(answer).collect())
}

/// Executes attempts of requests that are in the queue already. Gives no answer if a request has
/// lost its place, or if its turn may have come.
pub(crate) fn keep_places(table: &mut MySqlTable<'_>, commands: &[&Command<'_>]) -> Answers {
    let requests = commands.iter().filter_map(|command| match command.action {
        Action::Acquire { queue, .. } => Some(AttemptParameters::of(command, queue?)),
        _ => None,
    });
    let states = states(
        table,
        fair::keep_places(&Vec::from_iter(requests)),
        commands,
    )?;
    let answer = |(command, state): (&&Command<'_>, MySqlKeyRow)| {
        let has_turn = state.admits
            || state.has_token(&command.tokens.waiter_token())
            || *new_token(command) == *state.token.as_deref()?;
        (state.is_own && state.is_held() && !has_turn)
            .then(|| Answer::from(Reply::Refused(state_for_other(state))))
    };
    Ok(commands.iter().zip(states).map(answer).collect())
}

/// Sends statements that select one row for each command whose key has one. Returns the state for
/// each command.
fn states(
    table: &mut MySqlTable<'_>,
    sql: String,
    commands: &[&Command<'_>],
) -> Result<Vec<MySqlKeyRow>, MySqlError> {
    let signals = &mut table.connection.signals;
    for command in commands {
        signals.handle_command(command);
    }
    let sql = sql + &signals.statement();
    let mut rows = HashMap::<Bytes, VecDeque<MySqlKeyRow>>::new();
    for row in table.states(sql)? {
        rows.entry(row.key.clone()).or_default().push_back(row);
    }
    table.connection.signals.confirm();
    let state = |command: &&Command<'_>| rows.get_mut(command.key)?.pop_front();
    Ok(commands
        .iter()
        .map(state)
        .map(Option::unwrap_or_default)
        .collect())
}

/// The positions of the commands for each key.
type Uses<'a> = BTreeMap<&'a [u8], Vec<usize>>;

/// Returns the SQL for these commands, in a transaction if they need one.
pub(crate) fn message(commands: &[&Command<'_>], cluster: Option<Cluster>) -> String {
    let mut uses = Uses::new();
    for (index, command) in commands.iter().enumerate() {
        uses.entry(command.key).or_default().push(index);
    }

    // An attempt that only joins the queue need not lock its row. The server decides that at the
    // start of the transaction, so the attempt must be the only command for its key.
    let mut only_joins = Vec::with_capacity(commands.len());
    for command in commands {
        only_joins.push(match command.action {
            Action::Acquire {
                queue: Some(queue), ..
            } if uses[command.key].len() == 1 => {
                let earlier_tokens = tokens(command, command.unanswered_attempts);
                AttemptParameters::of(command, queue).only_joins(earlier_tokens)
            }
            _ => None,
        });
    }

    let sql = statements(commands, &uses, &only_joins, cluster);

    // If at most one statement writes, that one is atomic without a transaction.
    let is_one_kind = all(commands, is_plain_attempt) || all(commands, is_plain_release);
    let has_distinct_keys = uses.len() == commands.len();
    if (is_one_kind && has_distinct_keys) || all(commands, is_read) {
        return sql;
    }

    // The transaction first locks the rows that it may change, and only then reads the clock. So a
    // stalled renewal cannot shorten a later one (rule S1). Renewals create no rows.
    uses.retain(|_, uses| uses.iter().any(|index| !is_read(commands[*index])));
    if all(commands, is_renewal_or_read) {
        return begin(uses.into_keys()) + &sql + "commit;";
    }
    let rows = uses.iter().map(|(key, uses)| RowToLock {
        key,
        first_command: uses[0],
        only_joins: only_joins[uses[0]].as_deref(),
    });
    let mut start = begin_with_new_rows(&Vec::from_iter(rows));
    if commands.iter().copied().any(is_share_renewal) {
        // No row is missing now.
        start += "set @locked = true;";
    }
    start + &sql + "commit;"
}

fn all(commands: &[&Command<'_>], is_kind: fn(&Command<'_>) -> bool) -> bool {
    commands.iter().copied().all(is_kind)
}

fn is_plain_attempt(command: &Command<'_>) -> bool {
    matches!(command.action, Action::Acquire { queue: None, .. })
}

fn is_plain_release(command: &Command<'_>) -> bool {
    matches!(
        command.action,
        Action::Release {
            after_release: AfterRelease::Delete,
            ..
        }
    )
}

fn is_read(command: &Command<'_>) -> bool {
    matches!(command.action, Action::Read { .. })
}

pub(crate) fn is_share_renewal(command: &Command<'_>) -> bool {
    command.sharing.is_shared() && matches!(command.action, Action::Swap { .. })
}

fn is_renewal_or_read(command: &Command<'_>) -> bool {
    matches!(command.action, Action::Swap { .. } | Action::Read { .. })
}

/// Returns the statements of the commands, without the transaction around them. `only_joins` has
/// the [condition](AttemptParameters::only_joins) of each command.
fn statements(
    commands: &[&Command<'_>],
    uses: &Uses<'_>,
    only_joins: &[Option<String>],
    cluster: Option<Cluster>,
) -> String {
    let mut sql = String::new();
    let mut plain = Vec::new();
    let mut plain_keys = HashSet::new();
    let mut end = 0;
    while end < commands.len() {
        let index = end;
        end += shared_batch::group_size(&commands[index..]);
        let group = &commands[index..end];
        let command = group[0];

        // Plain commands are collected, because they share their statements. They are written
        // before another command for one of their keys, so that those keep their order.
        if plain_keys.contains(command.key) {
            sql += &plain::statements(&plain);
            plain.clear();
            plain_keys.clear();
        }
        let Some(statements) = own_statements(group) else {
            plain.push(command);
            plain_keys.insert(command.key);
            continue;
        };

        // A command for a fair or shared lock. The start of the transaction sets `@joinsN`.
        let joins = match only_joins[index] {
            Some(_) => format!("@joins{index}"),
            None => "false".to_owned(),
        };
        sql += &format!("set @now_us = {NOW}, @joins = {joins};{statements}");
        if let Some(condition) = needs_claim(command) {
            sql += &claim(cluster, [command.key], condition);
        }

        // Waiters are usually admitted by a second message, but a later command for this key must
        // find them admitted.
        let is_last_for_key = uses[command.key].last() == Some(&(end - 1));
        if !is_last_for_key && let Some(condition) = needs_admission(group) {
            sql += &shared::admit(command.key, condition);
        }
    }
    sql + &plain::statements(&plain)
}

/// Returns the condition, as SQL, under which waiters must be admitted after a
/// [group](shared_batch::group_size) of commands.
fn needs_admission(group: &[&Command<'_>]) -> Option<&'static str> {
    let command = group[0];
    match command.action {
        // Such an attempt succeeds only if nobody waits.
        _ if shared_batch::only_tries(command) => None,
        // A group of releases has admitted them.
        Action::Release { .. } if group.len() > 1 => None,
        Action::Acquire { .. } if command.sharing.is_shared() => Some("@grants"),
        Action::Release { .. } => Some("true"),
        _ => None,
    }
}

/// Returns the condition, as SQL, under which a command for a fair or shared lock must [`claim`]
/// its row. Most refused attempts need not, so rivals do not roll back the holder's transactions.
fn needs_claim(command: &Command<'_>) -> Option<&'static str> {
    Some(match command.action {
        Action::Read { .. } => return None,
        Action::Swap { .. } | Action::Release { .. } => "true",
        // The shares of those attempts are removed.
        Action::Acquire { .. } if !command.unanswered_attempts.is_empty() => "not @joins",
        // The request may have taken the last place in the queue.
        Action::Acquire { queue, .. } if queue?.max_waiters.is_some() => {
            "@grants or @waiters <> (select count(*) from tenure_queue waiter where waiter.name = tenure_locks.name and waiter.alive_us > @now_us)"
        }
        Action::Acquire { .. } => "@grants",
    })
}

/// A row that a transaction locks at its start.
struct RowToLock<'a> {
    key: &'a [u8],
    /// The position of the first command for this key.
    first_command: usize,
    /// The condition, as SQL, under which that command only joins the queue, and needs no row lock.
    only_joins: Option<&'a str>,
}

/// Like [`begin`], but creates missing rows. They must be sorted.
fn begin_with_new_rows(rows: &[RowToLock<'_>]) -> String {
    debug_assert!(rows.is_sorted_by(|one, next| one.key < next.key));
    let runs = rows.chunk_by(|one, next| one.only_joins.is_none() && next.only_joins.is_none());
    let statements = runs.map(|run| {
        let (set, rows) = match run {
            [
                RowToLock {
                    key,
                    first_command: index,
                    only_joins: Some(only_joins),
                },
            ] => (
                // In `set`, the subqueries would lock what they read.
                format!("select {only_joins} into @joins{index};"),
                format!("select {} from dual where not @joins{index}", Hex(key)),
            ),
            _ => {
                let rows = Vec::from_iter(run.iter().map(|row| format!("({})", Hex(row.key))));
                (String::new(), format!("values {}", rows.join(",")))
            }
        };
        format!(
            "{set}insert into tenure_locks (name) {rows} on duplicate key update fence = fence;"
        )
    });
    BEGIN.to_owned() + &String::from_iter(statements)
}

/// Returns the statements of a command for a fair or shared lock, or of a
/// [group](shared_batch::group_size) of them. `None` for a plain command.
fn own_statements(group: &[&Command<'_>]) -> Option<String> {
    let command = group[0];
    match &Vec::from_iter(group.iter().filter_map(|it| Release::of(it)))[..] {
        [] => {}
        [release] => return Some(shared::release(command.key, release)),
        releases => return Some(shared_batch::release_all(command.key, releases)),
    }

    let is_shared = command.sharing.is_shared();
    Some(match command.action {
        Action::Acquire { queue, .. } if is_shared => {
            let request = AttemptParameters::of(command, queue?);
            let earlier = tokens(command, command.unanswered_attempts);
            let others = group[1..].iter().map(|it| shared_batch::follow(it));
            shared::acquire(&request, &earlier) + &String::from_iter(others)
        }
        Action::Acquire { queue, .. } => fair::acquire(&AttemptParameters::of(command, queue?)),
        Action::Swap { .. } if is_shared => shared::renew(&[command]) + &shared::read(command),
        Action::Read { .. } if is_shared => shared::read(command),
        Action::Release {
            attempts,
            after_release: AfterRelease::HandOver { next_request, .. },
            ..
        } => {
            let leaving = waiter_token(command.tokens);
            let next = next_request.map(|(tokens, waiter)| (waiter_token(tokens), waiter));
            fair::release(
                command.key,
                &tokens(command, attempts),
                &leaving,
                next.as_ref(),
            )
        }
        _ => return None,
    })
}
