//! Executes any mix of commands in one round trip. The commands for each key keep their order.
//!
//! A message first [locks the rows](crate::row_locks) of its keys. Then it executes the first
//! command for each key, then the second, and so on. Commands whose rows another transaction has
//! locked take a second round trip, which waits for these rows.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use tenure_client::engine::{Action, AfterRelease, Command, Reply};

use crate::decode::integer;
use crate::error::{Cause, PostgresError};
use crate::message::{self, Message, Rows, list};
use crate::row_locks::{self, Waiting};
use crate::table::PostgresTable;
use crate::{fair, plain, shared};

/// The wait for locked rows when a longer one would delay other commands for no good reason.
pub(crate) const SHORT_LOCK_TIMEOUT: Duration = Duration::from_millis(100);

/// A key of this many bytes fits into an index entry together with any token. A longer key fits
/// only because the server compresses it.
const ALWAYS_FITS: usize = 2_400;

/// The weakest setting with which a commit survives a crash. `on` would hang without its standby,
/// but on Neon that standby is the disk.
macro_rules! local_disk {
    () => {
        "case current_setting('synchronous_standby_names') when 'walproposer' then 'on' else 'local' end"
    };
}

/// The last statement of a message of commands. The commit waits for the disk only if a statement has
/// granted, renewed or kept a lock, and then even if the server would not. At worst, a crash undoes a
/// release, and the lock is free when its lease ends.
///
/// The value of `synchronous_commit` at the start of the commit decides. Recovery replays the WAL
/// in commit order, so it cannot keep a grant and lose the release before it.
/// <https://www.postgresql.org/docs/15/wal-async-commit.html>
pub(crate) const CHOOSE_DISK: &str = concat!(
    "select set_config('synchronous_commit', case when current_setting('tenure.durable', true) = 'on' then ", local_disk!(), " else 'off' end, true)
    where current_setting('tenure.durable', true) is distinct from 'on' or current_setting('synchronous_commit') in ('off', 'local')"
);

/// The same for a message that always has to survive a crash.
pub(crate) const WAIT_FOR_DISK: &str = concat!(
    "select set_config('synchronous_commit', ",
    local_disk!(),
    ", true) where current_setting('synchronous_commit') in ('off', 'local')"
);

/// Tells the waiting clients that these locks end earlier than their leases, and skips the disk.
pub(crate) const NOTIFY: &str = "select set_config('synchronous_commit', 'off', true), pg_notify('tenure_released', encode(key, 'hex')) from unnest(KEYS) key";

/// A key, and the positions of its commands in the batch.
type KeyCommands<'a> = (&'a [u8], Vec<usize>);

/// The result of each command. `None` if its row stayed locked, so that it was not executed.
pub(crate) type Replies = Vec<Option<Result<Reply, PostgresError>>>;

/// Executes commands. `lock_timeout` says how long to wait for locked rows.
pub(crate) fn execute(
    table: &PostgresTable<'_>,
    commands: &[Command<'_>],
    lock_timeout: Duration,
) -> Replies {
    let mut batch = Batch {
        table,
        commands,
        until: Instant::now() + table.timeout,
        replies: vec![None; commands.len()],
    };
    let mut by_key: BTreeMap<&[u8], Vec<usize>> = BTreeMap::new();
    for (at, command) in commands.iter().enumerate() {
        by_key.entry(command.key).or_default().push(at);
    }
    let mut keys: Vec<KeyCommands<'_>> = by_key.into_iter().collect();

    // The first round trip. With several keys, it skips locked rows, so that one of them does not
    // delay the commands for the others.
    if keys.len() == 1 {
        // The wait delays no other command.
        let lock_timeout = lock_timeout.min(batch.time_left() / 4 * 3);
        let has_timed_out = batch.send(std::slice::from_ref(&keys), Waiting::OrFail, lock_timeout);
        if has_timed_out {
            return batch.replies;
        }
    } else {
        let parts = split_into_transactions(commands, keys);
        batch.send(&parts, Waiting::Skip, batch.short_lock_timeout());
        keys = parts.into_iter().flatten().collect();
    }

    // The second round trip waits for the rows of the commands that have no result yet. A command
    // with an error is not sent again, because it may have been executed (rule S5).
    keys.retain(|(_, positions)| batch.replies[positions[0]].is_none());
    if !keys.is_empty() {
        keys.sort_unstable();
        let waiting = Waiting::OrSkip(lock_timeout.min(batch.time_left() / 2));
        batch.send(&[keys], waiting, batch.short_lock_timeout());
    }
    batch.replies
}

/// Returns the keys of each transaction. They keep their order within it.
fn split_into_transactions<'a>(
    commands: &[Command<'_>],
    keys: Vec<KeyCommands<'a>>,
) -> Vec<Vec<KeyCommands<'a>>> {
    let (long_keys, short_keys): (Vec<_>, Vec<_>) = keys
        .into_iter()
        .partition(|(key, _)| key.len() > ALWAYS_FITS);

    // Releases get a transaction of their own. From its first notification to its commit, a
    // transaction blocks all others that notify. So it should not wait for the disk, as a minimum
    // hold does.
    let is_release = |at: &usize| {
        matches!(commands[*at].action, Action::Release { .. }) && !is_minimum_hold(&commands[*at])
    };
    let (releases, others) = short_keys
        .into_iter()
        .partition(|(_, positions)| positions.iter().all(is_release));
    let mut parts: Vec<Vec<_>> = vec![releases, others];

    // The server may refuse a very long key. This must not fail the other commands.
    parts.extend(long_keys.into_iter().map(|key| vec![key]));
    parts
}

fn is_minimum_hold(command: &Command<'_>) -> bool {
    matches!(
        command.action,
        Action::Release {
            after_release: AfterRelease::KeepLocked(_),
            ..
        }
    )
}

/// Commands that are being executed, and the replies that they have got so far.
struct Batch<'a> {
    table: &'a PostgresTable<'a>,
    commands: &'a [Command<'a>],
    /// The deadline for all round trips together.
    until: Instant,
    replies: Replies,
}

impl<'a> Batch<'a> {
    fn time_left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }

    fn short_lock_timeout(&self) -> Duration {
        SHORT_LOCK_TIMEOUT.min(self.time_left() / 8)
    }

    /// Sends a message for each part, in one round trip, and stores the replies. Returns whether a
    /// message has failed because a row or a table stayed locked.
    fn send(
        &mut self,
        parts: &[Vec<KeyCommands<'_>>],
        waiting: Waiting,
        lock_timeout: Duration,
    ) -> bool {
        let table = self.table;
        let mut messages = Vec::new();
        let mut layouts = Vec::new();
        for keys in parts.iter().filter(|keys| !keys.is_empty()) {
            let mut message = Message::new(table.connection, lock_timeout);
            layouts.push(Layout::write(&mut message, self.commands, keys, waiting));
            messages.push(message);
        }
        messages.extend(self.notification_of_minimum_holds(parts, lock_timeout));

        table.clock.record_send_time();
        let results = message::execute_all(table.connection, self.time_left(), &messages);

        let mut has_timed_out = false;
        for (layout, result) in layouts.iter().zip(results) {
            match result {
                // A single command has not found its token. Its grant may still be committing, so
                // the second round trip waits for the row.
                Ok(rows) if layout.marks.is_none() && rows[0].is_empty() => {}
                Ok(rows) => {
                    let server_time = layout.read(self.commands, &rows, &mut self.replies);
                    table.clock.handle_reply(server_time);
                }
                // The server has rolled the message back, so its commands get no result.
                Err(error) if error.cause == Cause::Locked => has_timed_out = true,
                Err(error) => {
                    for at in layout.keys.iter().flat_map(|(_, positions)| positions) {
                        self.replies[*at] = Some(Err(error.clone()));
                    }
                }
            }
        }
        has_timed_out
    }

    /// Returns the message that notifies for the minimum holds, whose own commit waits for the disk.
    /// Nobody reads its reply: at worst, a waiter tries once too often, or at the end of the lease.
    fn notification_of_minimum_holds(
        &self,
        parts: &[Vec<KeyCommands<'_>>],
        lock_timeout: Duration,
    ) -> Option<Message<'a>> {
        let positions = parts.iter().flatten().flat_map(|(_, positions)| positions);
        let commands = positions.map(|at| &self.commands[*at]);
        let mut holds = commands.filter(|it| is_minimum_hold(it)).peekable();
        holds.peek()?;
        let mut message = Message::new(self.table.connection, lock_timeout);
        message.add_unprepared(NOTIFY, &[list("KEYS", holds.map(|it| Some(it.key)))]);
        Some(message)
    }
}

/// Says where the reply to a message has the rows of each command.
struct Layout<'a> {
    keys: &'a [KeyCommands<'a>],
    /// The statement that says which rows are locked. `None` if the message locks none.
    marks: Option<usize>,
    /// For each key, the rows of each of its commands.
    outputs: Vec<Vec<Output>>,
}

enum Output {
    /// These rows of this statement, which is one of [`plain`].
    Plain(usize, Range<usize>),
    /// The rows from this statement on, which is one of [`fair`] or [`shared`].
    FairAcquire(usize),
    FairRelease(usize),
    SharedRenewal(usize),
}

impl<'a> Layout<'a> {
    /// Writes the statements for the commands of these sorted keys.
    fn write(
        message: &mut Message<'_>,
        commands: &[Command<'_>],
        keys: &'a [KeyCommands<'a>],
        waiting: Waiting,
    ) -> Layout<'a> {
        debug_assert!(
            keys.is_sorted_by(|one, next| one.0 < next.0),
            "rows are locked in the order of their keys"
        );
        let marks = add_row_locks(message, commands, keys, waiting);

        // Each round writes the next command of every key that has one left, so the commands for a
        // key keep their order. A place is the position of a key in `keys`.
        let mut outputs: Vec<Vec<Output>> = keys.iter().map(|_| Vec::new()).collect();
        let mut places: Vec<usize> = (0..keys.len()).collect();
        while !places.is_empty() {
            let mut replacements = Vec::new();
            let mut ranges = Vec::new();
            for &place in &places {
                let (_, positions) = &keys[place];
                let command = &commands[positions[outputs[place].len()]];
                if let Some(output) = add_own_statements(message, command, place) {
                    outputs[place].push(output);
                } else {
                    let start = replacements.len();
                    replacements.extend(plain::replacements(command, place));
                    ranges.push((place, start..replacements.len()));
                }
            }

            // One statement replaces the tokens of the whole round.
            if !replacements.is_empty() {
                let statement = match marks {
                    Some(_) => plain::add_replacements(message, &replacements),
                    None => plain::add_single_command(message, &replacements),
                };
                for (place, range) in ranges {
                    outputs[place].push(Output::Plain(statement, range));
                }
            }
            places.retain(|place| outputs[*place].len() < keys[*place].1.len());
        }

        message.add(CHOOSE_DISK, &[]);
        Layout {
            keys,
            marks,
            outputs,
        }
    }

    /// Stores the replies for each key whose commands all have one. Returns the time of the server.
    fn read(&self, commands: &[Command<'_>], rows: &[Rows], replies: &mut Replies) -> i64 {
        let (bits, time) = match self.marks.map(|statement| &rows[statement][0]) {
            Some(marks) => (
                marks.get("locked").unwrap_or_default(),
                integer(marks.get("now_us")),
            ),
            None => ("0", plain::time(&rows[0][0])),
        };
        for (((_, positions), outputs), bit) in
            self.keys.iter().zip(&self.outputs).zip(bits.bytes())
        {
            let reply = |(at, output): (&usize, &Output)| {
                let command = &commands[*at];
                match output {
                    Output::Plain(statement, range) => {
                        plain::reply(command, &rows[*statement][range.clone()], bit == b'1')
                    }
                    _ if bit != b'1' => None,
                    Output::FairAcquire(statement) => {
                        fair::acquire_reply(command, rows[*statement].first()?)
                    }
                    Output::FairRelease(first) => fair::release_reply(command, &rows[*first..]),
                    Output::SharedRenewal(statement) => {
                        Some(shared::renewal_reply(command, rows[*statement].first()?))
                    }
                }
            };
            let found: Option<Vec<Reply>> = positions.iter().zip(outputs).map(reply).collect();
            for (at, reply) in positions.iter().zip(found.into_iter().flatten()) {
                replies[*at] = Some(Ok(reply));
            }
        }
        time
    }
}

/// Adds the statements that lock the rows of these sorted keys. Returns the position of the one
/// that says which rows are locked, or `None` if the message needs no row locks.
fn add_row_locks(
    message: &mut Message<'_>,
    commands: &[Command<'_>],
    keys: &[KeyCommands<'_>],
    waiting: Waiting,
) -> Option<usize> {
    // One statement is atomic without locks, and takes half the time.
    let is_one_statement = matches!(commands, [command] if plain::has_short_statement(command));
    if is_one_statement && waiting == Waiting::OrFail {
        return None;
    }

    // A plain attempt or a read changes nothing while the lock is held, so it then needs no row
    // lock. The second round trip asks for every row, because it is the last one.
    let only_reads_held_lock = |at: &usize| {
        matches!(
            commands[*at].action,
            Action::Acquire { queue: None, .. } | Action::Read { .. }
        ) && !matches!(waiting, Waiting::OrSkip(_))
    };
    let needs = keys
        .iter()
        .map(|(key, positions)| (*key, !positions.iter().all(only_reads_held_lock)));
    Some(row_locks::add(message, &needs.collect::<Vec<_>>(), waiting))
}

/// Adds the statements of a command whose key has this place in the message. `None` for a command
/// that only replaces a token, which shares one statement with others.
fn add_own_statements(
    message: &mut Message<'_>,
    command: &Command<'_>,
    place: usize,
) -> Option<Output> {
    let key = || row_locks::key_if_locked(command.key, place);
    let output = match command.action {
        Action::Acquire {
            attempt,
            queue: Some(queue),
        } => Output::FairAcquire(fair::add_acquire(message, key(), command, attempt, queue)),
        Action::Release {
            attempts,
            after_release: AfterRelease::HandOver { next_request, .. },
            ..
        } => {
            let next_request = next_request.as_ref();
            let first = fair::add_release(message, key(), command, attempts, next_request);
            Output::FairRelease(first)
        }
        Action::Swap {
            old_attempt,
            new_attempt,
        } if command.sharing.is_shared() => {
            let attempts = [old_attempt, new_attempt];
            Output::SharedRenewal(shared::add_renewal(message, key(), command, attempts))
        }
        Action::Read { attempt } => Output::Plain(plain::add_read(message, command, attempt), 0..1),
        Action::Release { attempts: [], .. } => {
            Output::Plain(plain::add_read(message, command, 0), 0..1)
        }
        _ => return None,
    };
    Some(output)
}
