//! Sends a message. If another transaction has locked a row, repeats it without the commands for
//! that row.

use std::collections::HashSet;
use std::thread;
use std::time::Duration;

use tenure_client::StoreFault;
use tenure_client::engine::{Action, Bytes, Command};
use tenure_client::internal::dial;

use crate::batch::Answers;
use crate::budget::Budget;
use crate::error::{self, MySqlError};
use crate::link::{Link, Repeat};
use crate::reply::Answer;
use crate::table::{Guard, MySqlTable};

/// How often a command is repeated if another client changed the lock at the same time.
pub(crate) const TRIES: usize = 20;
/// After a message has timed out on a locked row, attempts and releases do not wait for their rows
/// for this long. Otherwise, each locked row would delay all renewals by another second.
const AVOID_LOCKED_ROWS_FOR: Duration = Duration::from_secs(5);
/// How long a command still waits for its row in that time. Other clients of Tenure lock a row only
/// for a moment.
const SHORT_ROW_WAIT: Duration = Duration::from_millis(20);

/// A function that executes commands with one message.
pub(crate) type Message = fn(&mut MySqlTable<'_>, &[&Command<'_>]) -> Answers;

/// Commands, each with the place for its result.
type Pending<'a> = Vec<(&'a Command<'a>, &'a mut Option<Result<Answer, MySqlError>>)>;

/// Executes the commands, and stores each result. Stores none where `message` gives no answer.
pub(crate) fn execute(link: &mut Link, message: Message, mut pending: Pending<'_>, budget: Budget) {
    if pending.is_empty() {
        return;
    }

    // If a statement has recently timed out on a locked row, look for locked rows before the
    // message is sent.
    let was_blocked = was_blocked_recently(link);
    if !was_blocked {
        link.locked_keys.clear();
    }
    let mut has_checked_rows = was_blocked && !only_renews_other_keys(&pending, &link.locked_keys);
    let mut maybe_executed = false;
    if has_checked_rows {
        fail_locked(link, &mut pending, budget, maybe_executed);
    }

    // Each round ends the call, or leaves fewer commands for the next one.
    loop {
        let commands = Vec::from_iter(pending.iter().map(|(command, _)| *command));
        if commands.is_empty() {
            return;
        }
        let send = |table: &mut MySqlTable<'_>| {
            table.guard = commands
                .iter()
                .map(|it| guard_of(it))
                .fold(Guard::None, Ord::max);
            message(table, &commands)
        };
        let error = match link.query(budget, repeat_for(&commands), send) {
            Ok(answers) => {
                for ((_, result), answer) in pending.into_iter().zip(answers) {
                    *result = answer.map(Ok);
                }
                return;
            }
            Err(error) => error,
        };

        // After a timeout on a row, ask once which rows are locked, and fail only their commands.
        maybe_executed |= error.maybe_executed;
        let is_culprit_unknown = if error::is_lock_timeout(&error) && !has_checked_rows {
            has_checked_rows = true;
            !fail_locked(link, &mut pending, budget, maybe_executed)
        } else {
            error::is_undone(&error)
        };

        // Send each command alone, so that only those that cause the error fail.
        if is_culprit_unknown && pending.len() > 1 {
            for (command, result) in pending {
                execute(link, message, vec![(command, &mut *result)], budget);
                if let Some(Err(error)) = result {
                    error.maybe_executed |= maybe_executed;
                }
            }
            return;
        }

        // The same message would fail again, for example on a locked row of another table.
        if pending.len() == commands.len() {
            let error = MySqlError {
                maybe_executed,
                ..error
            };
            for (_, result) in pending {
                *result = Some(Err(error.clone()));
            }
            return;
        }
    }
}

fn guard_of(command: &Command<'_>) -> Guard {
    match command.action {
        Action::Read { .. } => Guard::None,
        _ if dial::must_not_arrive_late(command) => Guard::TimelyWrite,
        _ => Guard::Write,
    }
}

fn was_blocked_recently(link: &mut Link) -> bool {
    let Some(connection) = link.connection() else {
        return false;
    };
    connection
        .blocked_at()
        .is_some_and(|at| at.elapsed() < AVOID_LOCKED_ROWS_FOR)
}

/// Returns whether all commands are renewals, and none is for one of `locked_keys`. A holder
/// depends on its renewals, so only their own rows shorten their wait.
fn only_renews_other_keys(pending: &Pending<'_>, locked_keys: &HashSet<Bytes>) -> bool {
    pending.iter().all(|(command, _)| {
        matches!(command.action, Action::Swap { .. }) && !locked_keys.contains(command.key)
    })
}

/// Forbids a repeat if a command is a release: executed twice, it would report a lost lock.
fn repeat_for(commands: &[&Command<'_>]) -> Repeat {
    let is_release = |command: &&Command<'_>| matches!(command.action, Action::Release { .. });
    if commands.iter().any(is_release) {
        Repeat::Forbidden
    } else {
        Repeat::Allowed
    }
}

/// Removes the commands that would wait for another transaction, and stores their errors. Returns
/// `false` if the server cannot say which they are, like MariaDB 10.5.
fn fail_locked(
    link: &mut Link,
    pending: &mut Pending<'_>,
    budget: Budget,
    maybe_executed: bool,
) -> bool {
    let mut keys = Vec::new();
    for (command, _) in pending.iter() {
        if waits_for_row(command) {
            keys.push(command.key);
        }
    }

    // Look twice, because other clients of Tenure lock a row only for a moment.
    let locked = link.query(budget, Repeat::Allowed, |table| {
        let locked = table.locked_rows(keys.iter().copied())?;
        if locked.is_empty() {
            return Ok(locked);
        }
        thread::sleep(SHORT_ROW_WAIT);
        table.locked_rows(locked)
    });

    // `None` means that all commands fail, even reads.
    let (error, locked): (_, Option<HashSet<Bytes>>) = match locked {
        Ok(locked) => {
            link.locked_keys.extend(locked.iter().cloned());
            (error::locked_row(), Some(locked))
        }
        Err(error) if error::is_lock_timeout(&error) => (error::locked_table(error), None),
        // An earlier statement is still waiting, or has used up the time.
        Err(error) if error.fault == StoreFault::Busy => (error, None),
        Err(_) => return false,
    };

    let error = MySqlError {
        maybe_executed,
        ..error
    };
    let failed = pending.extract_if(.., |(command, _)| match &locked {
        Some(keys) => waits_for_row(command) && keys.contains(command.key),
        None => true,
    });
    for (_, result) in failed {
        *result = Some(Err(error.clone()));
    }
    true
}

fn waits_for_row(command: &Command<'_>) -> bool {
    !matches!(command.action, Action::Read { .. })
}
