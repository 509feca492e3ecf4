//! The engine: leases in a table. A command is normally one message, which can contain many statements.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::thread;
use std::time::{Duration, Instant};

use tenure_client::StoreFault;
use tenure_client::engine::{
    Bytes, Command, Engine, KeyInfo, PollingSettings, Reply, ServerClock, StoreError,
};
use tenure_core::fence;
use tenure_core::store::{Action, AfterRelease, KeyHolder, KeyState, QueueOptions};

use crate::address::Address;
use crate::connection::{MAX_ROW_WAIT, MySqlConnection};
use crate::error;
use crate::fair::{self, MySqlAttemptOutcome};
use crate::shared;
use crate::table::{MySqlKeyRow, MySqlRenewal, MySqlTable, micros};
use crate::watch::WatchedKeys;

/// The largest number of commands in one round trip.
const BATCH: usize = 1_000;
/// How often a command is repeated if the server has rolled it back, or if another client changed the lock at the same time.
const TRIES: usize = 20;
/// How many calls are executed between two deletions of old rows.
const SWEEP_EVERY: usize = 10_000;
/// How long the connection must have been unused before a check for changes sends an empty statement.
const KEEP_ALIVE_AFTER: Duration = Duration::from_millis(250);
/// After a command has timed out on a locked row, other commands do not wait for their rows for this long. Otherwise, each locked row would
/// delay all renewals by another second.
const AVOID_LOCKED_ROWS_FOR: Duration = Duration::from_secs(5);
/// How long a command still waits for its row in that time. Other clients of Tenure lock a row only for a moment.
const SHORT_ROW_WAIT: Duration = Duration::from_millis(20);

/// The store in a MySQL or MariaDB database.
pub(crate) struct MySql {
    server: Address,
    /// The connection, or the reason why there is none. Jobs that were queued after a failed attempt to connect return this error.
    connection: Result<MySqlConnection, StoreError>,
    clock: ServerClock,
    watch: WatchedKeys,
    /// How many calls remain until old rows are deleted again.
    until_sweep: usize,
}

impl MySql {
    pub(crate) fn new(server: Address) -> MySql {
        // Start with a random value. So if 10,000 processes send one command each, about one of them deletes old rows.
        let random = RandomState::new().hash_one(());
        MySql {
            server,
            connection: Err(error::closed()),
            clock: ServerClock::default(),
            watch: WatchedKeys::default(),
            until_sweep: random as usize % SWEEP_EVERY,
        }
    }

    fn table(&mut self, timeout: Duration) -> Result<MySqlTable<'_>, StoreError> {
        Ok(MySqlTable {
            connection: open_connection(&mut self.connection)?,
            clock: &self.clock,
            timeout,
        })
    }

    /// Executes statements, and closes the connection if it has failed.
    fn query<T>(
        &mut self,
        timeout: Duration,
        is_repeatable: bool,
        query: impl Fn(&mut MySqlTable<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let result = self.query_or_reconnect(timeout, is_repeatable, query);
        result.inspect_err(|error| self.handle_error(error))
    }

    /// Closes a connection that has failed, so that the next commands fail at once instead of waiting for their own timeouts.
    fn handle_error(&mut self, error: &StoreError) {
        if error.fault == StoreFault::Io {
            self.connection = Err(error.clone());
        }
    }

    /// Executes statements. If the connection ended while it was idle, uses a new one.
    ///
    /// The database driver notices the end of a connection only when it sends something. Statements that may be executed twice are sent at
    /// once, and repeated if necessary. Before other statements, an empty one tests the connection.
    fn query_or_reconnect<T>(
        &mut self,
        timeout: Duration,
        is_repeatable: bool,
        query: impl Fn(&mut MySqlTable<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let until = Instant::now() + timeout;
        let left = || until.saturating_duration_since(Instant::now());
        let is_idle = self.connection.as_ref().is_ok_and(MySqlConnection::is_idle);
        let mut table = self.table(timeout)?;
        if is_repeatable || !is_idle {
            let answer = query(&mut table);
            if answer.is_ok() || !is_idle || table.connection.is_open() {
                return answer;
            }
        } else {
            // The result does not matter, only whether the connection is still open.
            let _ = table.query("do 0".to_owned());
        }
        let connected = match table.connection.is_open() {
            true => Ok(()),
            false => self.open(left()),
        };
        let answer = connected.and_then(|()| query(&mut self.table(left())?));
        // The server may have executed the statements once before it closed the first connection.
        answer.map_err(|error| StoreError {
            maybe_executed: error.maybe_executed || is_repeatable,
            ..error
        })
    }

    /// Sends an empty statement, unless the connection was used recently. A client with only shared locks then notices a broken connection
    /// soon, and does not have to test the connection before a release.
    fn keep_alive(&mut self, timeout: Duration) -> Result<(), StoreError> {
        let mut table = self.table(timeout)?;
        if table.connection.idle_time() < KEEP_ALIVE_AFTER {
            return Ok(());
        }
        let result = table.query("do 0".to_owned()).map(drop);
        result.inspect_err(|error| self.handle_error(error))
    }

    /// Returns whether a command should fail at once, because its row is locked and another command has just waited in vain.
    fn should_skip(&mut self, command: &Command<'_>, timeout: Duration) -> bool {
        let connection = self.connection.as_ref().ok();
        let blocked_at = connection.and_then(MySqlConnection::blocked_at);
        let was_blocked = blocked_at.is_some_and(|at| at.elapsed() < AVOID_LOCKED_ROWS_FOR);
        // A holder depends on its renewals, and a read does not wait for the row.
        if !was_blocked || matches!(command.action, Action::Swap { .. } | Action::Read { .. }) {
            return false;
        }
        let is_locked = self.query(timeout, true, |table| {
            if !table.is_row_locked(command.key)? {
                return Ok(false);
            }
            thread::sleep(SHORT_ROW_WAIT);
            table.is_row_locked(command.key)
        });
        // `Busy` means that the whole table is locked, or that an earlier statement is still waiting.
        is_locked.unwrap_or_else(|error| error.fault == StoreFault::Busy)
    }

    fn execute_one(
        &mut self,
        command: &Command<'_>,
        timeout: Duration,
    ) -> Result<Reply, StoreError> {
        let until = Instant::now() + timeout;
        if self.should_skip(command, timeout) {
            return Err(error::locked_row());
        }
        // A release that is executed twice would report that the lock was lost.
        let is_repeatable = !matches!(command.action, Action::Release { .. });
        let mut maybe_executed = false;
        for _ in 0..TRIES {
            let left = until.saturating_duration_since(Instant::now());
            match self.query(left, is_repeatable, |table| try_to_execute(table, command)) {
                Ok(Some(reply)) => {
                    self.watch.handle_reply(command, &reply);
                    return Ok(reply);
                }
                Ok(None) => {}
                Err(error) => {
                    maybe_executed |= error.maybe_executed;
                    if !error::is_undone(&error) || left.is_zero() {
                        return Err(StoreError {
                            maybe_executed,
                            ..error
                        });
                    }
                }
            }
        }
        let text = "too many clients are changing this lock; try again";
        Err(StoreError {
            maybe_executed,
            ..StoreError::new(StoreFault::Busy, text)
        })
    }

    /// Renews several locks, which are either all shared or all exclusive. Returns the tokens of those that are still held.
    fn renew(
        &mut self,
        commands: &[Command<'_>],
        timeout: Duration,
    ) -> Result<HashSet<Bytes>, StoreError> {
        let renewals = commands.iter().map(|command| MySqlRenewal {
            key: command.key.into(),
            token: new_token(command),
            ttl: command.ttl,
        });
        let renewals: Vec<MySqlRenewal> = renewals.collect();
        let is_shared = commands.iter().any(|command| command.sharing.is_shared());
        self.query(timeout, true, |table| match is_shared {
            true => shared::renew(table, &renewals),
            false => table.renew(&renewals),
        })
    }

    fn execute_group(
        &mut self,
        group: &[Command<'_>],
        timeout: Duration,
    ) -> Vec<Result<Reply, StoreError>> {
        // A renewal must wait long enough to tell a locked row from a broken connection, even if its lease is short.
        let timeout = match group.iter().all(is_renewal) {
            true => timeout.max(MAX_ROW_WAIT),
            false => timeout,
        };
        let renewed = match group.len() {
            0 | 1 => Ok(HashSet::new()),
            _ => self.renew(group, timeout),
        };
        match renewed {
            Ok(renewed) => {
                let reply = |command| self.reply_after_batch(command, &renewed, timeout);
                group.iter().map(reply).collect()
            }
            Err(error) if error.fault == StoreFault::Busy => {
                self.renew_unlocked_rows(group, timeout, &error)
            }
            Err(error) => vec![Err(error); group.len()],
        }
    }

    /// One locked row makes all renewals of a group fail with `error`. Renews the other locks, without waiting for the locked rows again.
    fn renew_unlocked_rows(
        &mut self,
        group: &[Command<'_>],
        timeout: Duration,
        error: &StoreError,
    ) -> Vec<Result<Reply, StoreError>> {
        let keys: Vec<&[u8]> = group.iter().map(|command| command.key).collect();
        let unlocked = match self.query(timeout, true, |table| table.unlocked_rows(&keys)) {
            // The whole table is locked, for example by a backup.
            Err(error) if error.fault == StoreFault::Busy => Some(HashSet::new()),
            // After a deadlock, rows are locked only for a moment.
            unlocked => unlocked.ok().filter(|_| !error::is_undone(error)),
        };
        let is_unlocked = |command: &Command<'_>| {
            unlocked
                .as_ref()
                .is_none_or(|keys| keys.contains(command.key))
        };
        let retried: Vec<Command<'_>> = group.iter().copied().filter(is_unlocked).collect();
        let renewed = match retried.len() {
            0 | 1 => HashSet::new(),
            _ => match self.renew(&retried, timeout) {
                // The rows are free, so another table is locked. Renewing the locks one by one would not help.
                Err(error) if unlocked.is_some() && !error::is_undone(&error) => {
                    return vec![Err(error); group.len()];
                }
                renewed => renewed.unwrap_or_default(),
            },
        };
        let reply = |command| match is_unlocked(command) {
            true => self.reply_after_batch(command, &renewed, timeout),
            false => Err(error.clone()),
        };
        group.iter().map(reply).collect()
    }

    /// Returns the reply to a command. If its token is not in `renewed`, executes the command alone.
    fn reply_after_batch(
        &mut self,
        command: &Command<'_>,
        renewed: &HashSet<Bytes>,
        timeout: Duration,
    ) -> Result<Reply, StoreError> {
        if !renewed.contains(&new_token(command)) {
            return self.execute_one(command, timeout);
        }
        let reply = Reply::Granted { fence: None };
        self.watch.handle_reply(command, &reply);
        Ok(reply)
    }
}

/// Returns the connection, or why there is none. In that case, nothing was executed.
fn open_connection(
    connection: &mut Result<MySqlConnection, StoreError>,
) -> Result<&mut MySqlConnection, StoreError> {
    connection.as_mut().map_err(|error| StoreError {
        maybe_executed: false,
        ..error.clone()
    })
}

impl Engine for MySql {
    fn open(&mut self, timeout: Duration) -> Result<(), StoreError> {
        let started_at = Instant::now();
        self.connection = Err(error::closed());
        self.connection = MySqlConnection::open(&mut self.server, timeout);
        let left = timeout.saturating_sub(started_at.elapsed());
        let prepared = self.table(left)?.prepare();
        if let Err(error) = &prepared {
            self.connection = Err(error.clone());
        }
        prepared
    }

    fn max_batch_size(&self) -> usize {
        BATCH
    }

    fn execute(
        &mut self,
        commands: &[Command<'_>],
        timeout: Duration,
    ) -> Vec<Result<Reply, StoreError>> {
        self.until_sweep = self.until_sweep.checked_sub(1).unwrap_or(SWEEP_EVERY);
        if self.until_sweep == 0 {
            // If this fails, a later call deletes the rows.
            let _ = self.query(timeout, true, |table| table.sweep());
        }
        let mut replies = Vec::with_capacity(commands.len());
        // Commands for the same key must be executed one after the other.
        let mut keys = HashSet::new();
        let joins = |one: &Command<'_>, other: &Command<'_>| {
            keys.insert(one.key.to_vec());
            is_renewal(one) && is_renewal(other) && keys.insert(other.key.to_vec())
        };
        for group in commands.chunk_by(joins) {
            // Shared locks use another table. Renew them separately, so that a problem with that table does not cost exclusive locks.
            let is_shared = |command: &Command<'_>| command.sharing.is_shared();
            let (shared, exclusive): (Vec<_>, Vec<_>) = group.iter().copied().partition(is_shared);
            let mut exclusive = self.execute_group(&exclusive, timeout).into_iter();
            let mut shared = self.execute_group(&shared, timeout).into_iter();
            replies.extend(group.iter().filter_map(|command| match is_shared(command) {
                true => shared.next(),
                false => exclusive.next(),
            }));
        }
        replies
    }

    fn inspect(&mut self, keys: &[Bytes], timeout: Duration) -> Result<Vec<KeyInfo>, StoreError> {
        let (mut states, holders) = self.query(timeout, true, |table| {
            let keys: Vec<&[u8]> = keys.iter().map(|key| &**key).collect();
            let states = table.inspect(&keys, "false")?;
            let mut several = states.iter().filter(|(_, state, _)| state.is_shared());
            let holders = match several.next() {
                Some(_) => shared::holders(table, &keys)?,
                None => Vec::new(),
            };
            Ok((states, holders))
        })?;
        let info = |key: &Bytes| {
            let at = states.iter().position(|(name, ..)| name == key);
            let state = at.map(|at| states.swap_remove(at).1).unwrap_or_default();
            let is_this = |(name, _): &&(Bytes, Bytes)| name == key;
            KeyInfo {
                fence: (state.fence > 0).then(|| unsigned(state.fence)),
                remaining: remaining(&state).filter(|_| state.is_held()),
                tokens: match state.is_shared() {
                    true => {
                        let holders = holders.iter().filter(is_this);
                        holders.map(|(_, token)| token.clone()).collect()
                    }
                    false if state.is_held() => state.token.into_iter().collect(),
                    false => Vec::new(),
                },
            }
        };
        Ok(keys.iter().map(info).collect())
    }

    fn list(&mut self, start: &[u8], timeout: Duration) -> Result<Vec<Bytes>, StoreError> {
        self.query(timeout, true, |table| table.list(start))
    }

    fn force_release(
        &mut self,
        key: &[u8],
        by: &str,
        expected_token: Option<&[u8]>,
        timeout: Duration,
    ) -> Result<Option<Bytes>, StoreError> {
        let by = format!("{by}.");
        self.query(timeout, false, |table| {
            let by = by.as_bytes();
            match table.force_release(key, by, expected_token)? {
                None => shared::force_release(table, key, by, expected_token),
                removed => Ok(removed),
            }
        })
    }

    fn changes(&mut self, timeout: Duration) -> Result<Option<Vec<Bytes>>, StoreError> {
        let mut changed = self.watch.take_expired();
        let (keys, admits) = self.watch.locks_to_check();
        if keys.is_empty() {
            self.keep_alive(timeout)?;
            return Ok((!changed.is_empty()).then_some(changed));
        }
        let mut table = MySqlTable {
            connection: open_connection(&mut self.connection)?,
            clock: &self.clock,
            timeout,
        };
        let states = table.inspect(&keys, &admits);
        let states = states.inspect_err(|error| self.handle_error(error))?;
        changed.extend(self.watch.compare(states));
        Ok(Some(changed))
    }

    fn polling_settings(&self) -> PollingSettings {
        PollingSettings {
            reports_all_changed_keys: true,
            ..PollingSettings::default()
        }
    }

    fn facts(&mut self, timeout: Duration) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.query(timeout, true, |table| table.facts())
    }

    fn unix_time_us(&self) -> u64 {
        unsigned(self.clock.now_us())
    }
}

/// Executes a command. `None` if another client changed the lock at the same time, and the command must be repeated.
fn try_to_execute(
    table: &mut MySqlTable<'_>,
    command: &Command<'_>,
) -> Result<Option<Reply>, StoreError> {
    let Command {
        key,
        tokens,
        ttl,
        fence: floor,
        ..
    } = *command;
    Ok(match command.action {
        Action::Acquire {
            attempt,
            queue: None,
        } => {
            let token = tokens.token(attempt);
            let state = table.acquire(key, token.as_bytes(), ttl, floor)?;
            answer(state, token.as_bytes(), floor)
        }
        Action::Acquire {
            attempt,
            queue: Some(queue),
        } => acquire_fair(table, command, attempt, queue)?,
        Action::Swap {
            old_attempt: old,
            new_attempt: new,
        } if command.sharing.is_shared() => {
            let (old, new) = (tokens.token(old), tokens.token(new));
            let pair = [old.as_bytes(), new.as_bytes()];
            Some(match shared::swap(table, key, pair, ttl)? {
                (_, true) => Reply::Granted { fence: None },
                (state, false) => Reply::Refused(key_state_for_other(state)),
            })
        }
        Action::Read { attempt } if command.sharing.is_shared() => {
            let own = tokens.token(attempt);
            let (state, has_place) = shared::read(table, key, own.as_bytes())?;
            let mut found = key_state_for_other(state);
            if has_place {
                found.holder = KeyHolder::Token(own.as_bytes().into());
            }
            Some(Reply::Refused(found))
        }
        Action::Swap {
            old_attempt: old,
            new_attempt: new,
        } => {
            let (old, new) = (tokens.token(old), tokens.token(new));
            let pair = [old.as_bytes(), new.as_bytes()];
            let state = table.swap(key, pair, ttl, floor)?;
            match state.token.as_deref() == Some(old.as_bytes()) && old.as_bytes() != new.as_bytes()
            {
                true => fence_error(&state, floor),
                false if state.token.as_deref() == Some(new.as_bytes()) => {
                    Some(granted(&state, floor))
                }
                false => Some(Reply::Refused(key_state(state, |_| false))),
            }
        }
        Action::Read { attempt } => {
            let own = tokens.token(attempt);
            let state = table.read(key)?;
            Some(Reply::Refused(key_state(state, |token| {
                token == own.as_bytes()
            })))
        }
        Action::Release {
            attempts,
            holder_token_count,
            after_release,
        } => {
            let own = written(command, attempts);
            Some(release(
                table,
                command,
                &own,
                holder_token_count,
                after_release,
            )?)
        }
    })
}

fn acquire_fair(
    table: &mut MySqlTable<'_>,
    command: &Command<'_>,
    attempt: u32,
    queue: QueueOptions,
) -> Result<Option<Reply>, StoreError> {
    let (token, waiting) = (command.tokens.token(attempt), command.tokens.waiter_token());
    let request = fair::AttemptParameters {
        key: command.key,
        token: token.as_bytes(),
        ttl_us: micros(command.ttl),
        floor: command.fence,
        sharing: command.sharing,
        waiter: queue.waiter.map(|waiter| (waiting.as_bytes(), waiter)),
        max_waiters: queue.max_waiters,
    };
    let outcome = match command.sharing.is_shared() {
        true => shared::acquire(
            table,
            &request,
            &written(command, command.unanswered_attempts),
        )?,
        false => fair::acquire(table, &request)?,
    };
    Ok(match outcome {
        MySqlAttemptOutcome {
            is_granted: true,
            state,
            ..
        } => Some(granted(&state, command.fence)),
        MySqlAttemptOutcome {
            is_turn: true,
            state,
            ..
        } => fence_error(&state, command.fence),
        MySqlAttemptOutcome { state, is_full, .. } => {
            let found = key_state(state, |_| false);
            Some(match is_full {
                true => Reply::QueueFull(found),
                false => Reply::Refused(found),
            })
        }
    })
}

/// Returns the tokens of these attempts.
fn written(command: &Command<'_>, attempts: &[u32]) -> Vec<Bytes> {
    let token = |own: &u32| command.tokens.token(*own).as_bytes().into();
    attempts.iter().map(token).collect()
}

fn release(
    table: &mut MySqlTable<'_>,
    command: &Command<'_>,
    own: &[Bytes],
    holder_token_count: usize,
    after_release: AfterRelease<'_>,
) -> Result<Reply, StoreError> {
    let (key, tokens) = (command.key, &command.tokens);
    let placeholder = tokens.placeholder();
    let mut was_held = false;
    let state = match after_release {
        AfterRelease::Delete => table.release(key, (own, holder_token_count), None)?,
        AfterRelease::KeepLocked(rest) => {
            let keep = (placeholder.as_bytes(), rest);
            let state = table.release(key, (own, holder_token_count), Some(keep))?;
            // An earlier message has already replaced the token, but its reply was lost.
            was_held = state.is_held() && state.token.as_deref() == Some(placeholder.as_bytes());
            state
        }
        AfterRelease::HandOver {
            next_request: next, ..
        } => {
            let next = next.map(|(tokens, waiter)| (tokens.waiter_token(), waiter));
            let next = next
                .as_ref()
                .map(|(token, waiter)| (token.as_bytes(), *waiter));
            let waiting = tokens.waiter_token();
            let leaving = waiting.as_bytes();
            match command.sharing.is_shared() {
                true => {
                    let (state, was_shared) =
                        shared::release(table, key, (own, holder_token_count), leaving, next)?;
                    was_held = was_shared;
                    state
                }
                false => {
                    let state = fair::release(table, key, own, leaving, next)?;
                    if state.is_shared() && state.is_held() {
                        // The request was only waiting. Without it, the waiters behind it may be able to share the lock.
                        let _ = shared::admit(table, key);
                    }
                    state
                }
            }
        }
    };
    let at = own
        .iter()
        .position(|token| Some(token) == state.token.as_ref());
    Ok(Reply::Released {
        was_held: was_held || at.is_some_and(|at| at < holder_token_count),
        force_release_marker: state.note,
    })
}

fn is_renewal(command: &Command<'_>) -> bool {
    command.fence.is_none()
        && matches!(command.action, Action::Swap { old_attempt: old, new_attempt: new } if old == new)
}

/// Returns the token that the key has after a renewal.
fn new_token(command: &Command<'_>) -> Bytes {
    match command.action {
        Action::Swap {
            new_attempt: new, ..
        } => command.tokens.token(new).as_bytes().into(),
        _ => Bytes::default(),
    }
}

/// Returns the reply to an attempt to write `token`, depending on the state of the key. `None` if the key has become free.
fn answer(state: MySqlKeyRow, token: &[u8], floor: Option<u64>) -> Option<Reply> {
    if state.token.as_deref() == Some(token) {
        return Some(granted(&state, floor));
    }
    match state.is_held() {
        true => Some(Reply::Refused(key_state(state, |_| false))),
        false => fence_error(&state, floor),
    }
}

fn granted(state: &MySqlKeyRow, floor: Option<u64>) -> Reply {
    Reply::Granted {
        fence: floor.map(|_| unsigned(state.fence)),
    }
}

/// The end of a token that never expires. Only other programs write such a token.
const ENDLESS: i64 = i64::MAX;

/// Describes who holds the lock. A token whose lease has ended still counts for its owner, because nobody has replaced it.
fn key_state(state: MySqlKeyRow, is_own: impl Fn(&[u8]) -> bool) -> KeyState {
    let (is_held, is_shared) = (state.is_held(), state.is_shared());
    let remaining = remaining(&state);
    let token = state.token.filter(|token| is_held || is_own(token));
    let holder = match token {
        Some(_) if is_shared => KeyHolder::SharedHolders,
        Some(token) => KeyHolder::Token(token),
        None => KeyHolder::Nobody,
    };
    KeyState {
        // For a shared lock, the end of the last lease does not say when another request can join.
        remaining: remaining.filter(|_| !is_shared && holder != KeyHolder::Nobody),
        force_release_marker: state.note,
        ..KeyState::new(holder)
    }
}

/// Describes the lock for a request that no longer holds a share of it.
fn key_state_for_other(state: MySqlKeyRow) -> KeyState {
    let is_shared = state.is_shared();
    let mut found = key_state(state, |_| false);
    if is_shared {
        found.holder = KeyHolder::Nobody;
    }
    found
}

/// Returns how long the last token remains valid. `None` if it never expires, or if there is none.
fn remaining(state: &MySqlKeyRow) -> Option<Duration> {
    let left = unsigned(state.until_us.saturating_sub(state.now_us));
    (state.token.is_some() && state.until_us != ENDLESS).then(|| Duration::from_micros(left))
}

/// Returns the reply if the lock is free but no fencing token can be issued. `None` if one can be issued.
fn fence_error(state: &MySqlKeyRow, floor: Option<u64>) -> Option<Reply> {
    let counter = Some(unsigned(state.fence));
    fence::new_fence(unsigned(state.now_us), counter, floor?)
        .err()
        .map(Reply::from)
}

fn unsigned(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}
