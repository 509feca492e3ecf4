//! The engine: leases in a table. A command normally takes one round trip, but a refused attempt takes more.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tenure_client::StoreFault;
use tenure_client::engine::{
    Bytes, ChangeNotifier, Command, Engine, KeyInfo, PollingSettings, Reply, ServerClock,
    StoreError,
};
use tenure_core::fence;
use tenure_core::store::{Action, AfterRelease, KeyHolder, KeyState, QueueOptions};

use crate::address::Address;
use crate::batch;
use crate::connection::PostgresConnection;
use crate::error;
use crate::facts;
use crate::fair::{self, PostgresAttemptOutcome};
use crate::login::Listener;
use crate::message;
use crate::schema;
use crate::shared;
use crate::table::{PostgresKeyRow, PostgresTable};

/// The largest number of commands in one round trip.
const BATCH: usize = 1_000;
/// How often a command is repeated if another client changed the lock at the same time.
const TRIES: usize = 20;
/// How many commands are executed between two deletions of old rows.
const SWEEP_EVERY: usize = 10_000;
/// How often to check for free locks if a pooler does not forward notifications.
const POLL_EVERY: Duration = Duration::from_millis(50);
/// How often to check for notifications that were not reported to the client. There should be none.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After a command has timed out on a locked row, attempts and releases wait only briefly for their rows for this long. Otherwise, each
/// locked row would delay all renewals by another second.
const AVOID_LOCKED_ROWS_FOR: Duration = Duration::from_secs(5);

/// The store in a PostgreSQL database.
pub(crate) struct Postgres {
    address: Address,
    creates_tables: bool,
    /// Whether `tenure_locks` was missing at the last check, and this client has not created it.
    lacks_table: bool,
    /// The connection, or the reason why there is none.
    connection: Result<PostgresConnection, StoreError>,
    /// Whether the connection goes through a pooler, which does not forward notifications.
    is_pooled: bool,
    /// Whether a statement has ever got no reply. The server may still be executing that statement.
    has_lost_reply: bool,
    pub(crate) listener: Listener,
    clock: ServerClock,
    /// How many commands remain until old rows are deleted again.
    until_sweep: usize,
    /// When a command last timed out after a full wait for a locked row.
    blocked_at: Option<Instant>,
}

impl Postgres {
    pub(crate) fn new(address: Address, creates_tables: bool) -> Postgres {
        // Start with a random value. So if 10,000 processes send one command each, about one of them deletes old rows.
        let random = RandomState::new().hash_one(());
        Postgres {
            address,
            creates_tables,
            lacks_table: false,
            connection: Err(error::closed()),
            is_pooled: false,
            has_lost_reply: false,
            listener: Listener {
                awaited: Arc::default(),
                change_notifier: ChangeNotifier::new(|| ()),
            },
            clock: ServerClock::default(),
            until_sweep: random as usize % SWEEP_EVERY,
            blocked_at: None,
        }
    }

    pub(crate) fn table(&self, timeout: Duration) -> Result<PostgresTable<'_>, StoreError> {
        match &self.connection {
            Ok(connection) => Ok(PostgresTable {
                connection,
                clock: &self.clock,
                timeout,
            }),
            Err(error) => Err(StoreError {
                maybe_executed: false,
                ..error.clone()
            }),
        }
    }

    /// Connects, creates the tables if they are missing, and subscribes to notifications.
    fn connect(&mut self, timeout: Duration) -> Result<PostgresConnection, StoreError> {
        let until = Instant::now() + timeout;
        let mut connection =
            PostgresConnection::open(&mut self.address, self.listener.clone(), timeout)?;
        let table = PostgresTable {
            connection: &connection,
            clock: &self.clock,
            timeout: until.saturating_duration_since(Instant::now()),
        };
        let mut greeting = table.greet()?;
        if greeting.is_read_only {
            return Err(error::read_only());
        }
        self.is_pooled = connection.is_pooled(greeting.process);
        let path = self.address.search_path();
        if let Some(path) = path.filter(|_| self.is_pooled) {
            schema::check_behind_pooler(&table, path)?;
        } else if let Some(path) = self.address.url.setting("search_path") {
            schema::select(&table, path)?;
            greeting = table.greet()?;
        }
        // `$user` is another schema for each user.
        let is_schema_named = path.is_some_and(|path| !path.contains("$user"));
        self.lacks_table = !self.creates_tables && !greeting.has_locks_table;
        if self.lacks_table {
            schema::check_without_tables(&table, is_schema_named)?;
        } else if self.creates_tables && !greeting.has_tables {
            schema::create_tables(&table, is_schema_named)?;
        }
        if !self.is_pooled {
            table.listen()?;
            connection.prepared = Some(Arc::default());
        }
        Ok(connection)
    }

    /// Closes the connection after most errors. The client opens the store again, and commands before that fail at once instead of after a
    /// timeout.
    fn handle_error(&mut self, error: &StoreError) {
        self.has_lost_reply |= error.maybe_executed;
        if self.connection.is_ok() && !matches!(error.fault, StoreFault::Busy | StoreFault::Full) {
            self.connection = Err(error.clone());
        }
    }

    fn set_blocked(&mut self, was_blocked: bool) {
        if let Ok(connection) = &mut self.connection {
            connection.was_blocked = was_blocked;
        }
    }

    /// Runs `query`, and closes the connection if it has failed.
    fn query<T>(
        &mut self,
        timeout: Duration,
        query: impl FnOnce(PostgresTable<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let result = query(self.table(timeout)?);
        result.inspect_err(|error| self.handle_error(error))
    }

    /// Returns whether the table of the locks is still missing.
    fn still_lacks_table(&mut self, timeout: Duration) -> Result<bool, StoreError> {
        if self.lacks_table {
            self.lacks_table = !self.query(timeout, |table| table.greet())?.has_locks_table;
        }
        Ok(self.lacks_table)
    }

    /// Subscribes to notifications of releases after a lock was refused. Returns whether the subscription is new. Then a release may have
    /// been missed since the refusal, so the lock must be checked again.
    pub(crate) fn subscribe_to_releases(&self, timeout: Duration) -> Result<bool, StoreError> {
        let is_new = match self.is_pooled {
            true => Ok(false),
            false => self
                .table(timeout)
                .and_then(|table| table.set_release_subscription(true)),
        };
        // The commands before it were executed.
        is_new.map_err(|error| StoreError {
            maybe_executed: true,
            ..error
        })
    }

    fn execute_one(&self, command: &Command<'_>, timeout: Duration) -> Result<Reply, StoreError> {
        let until = Instant::now() + timeout;
        for _ in 0..TRIES {
            let left = until.saturating_duration_since(Instant::now());
            if let Some(reply) = self.try_to_execute(command, left)? {
                return Ok(reply);
            }
        }
        Err(StoreError::new(
            StoreFault::Busy,
            "too many clients are changing this lock; try again",
        ))
    }

    /// Executes a command. `None` if another client changed the lock at the same time, and the command must be repeated.
    fn try_to_execute(
        &self,
        command: &Command<'_>,
        timeout: Duration,
    ) -> Result<Option<Reply>, StoreError> {
        let table = self.table(timeout)?;
        let Command {
            key,
            tokens,
            ttl,
            fence: floor,
            ..
        } = *command;
        let granted = |fence: i64| Reply::Granted {
            fence: floor.map(|_| unsigned(fence)),
        };
        Ok(match command.action {
            Action::Acquire { queue: None, .. } => match self.acquire(&[command], timeout)?.pop() {
                Some((_, reply)) => Some(reply),
                None => {
                    let state = table.read(key, None)?;
                    match state.until_us > state.now_us {
                        true if self.subscribe_to_releases(timeout)? => None,
                        true => Some(Reply::Refused(key_state(state, |_| false))),
                        false => fence_error(&state, floor),
                    }
                }
            },
            Action::Acquire {
                attempt,
                queue: Some(queue),
            } => self.acquire_fair(command, attempt, queue, timeout)?,
            Action::Swap { .. } if command.sharing.is_shared() => {
                match self.renew_shared(&[command], timeout)?.pop() {
                    Some((_, reply)) => Some(reply),
                    None => Some(Reply::Refused(key_state_for_other(
                        table.read(key, None)?,
                        command,
                    ))),
                }
            }
            Action::Swap {
                old_attempt: old,
                new_attempt: new,
            } => {
                let (old, new) = (tokens.token(old), tokens.token(new));
                let is_old = |token: &[u8]| token == old.as_bytes();
                match table.swap(key, [old.as_bytes(), new.as_bytes()], ttl, floor)? {
                    Some(fence) => Some(granted(fence)),
                    None => {
                        let state = table.read(key, None)?;
                        match state.token.as_deref().is_some_and(is_old) {
                            true => fence_error(&state, floor),
                            false => Some(Reply::Refused(key_state_for_other(state, command))),
                        }
                    }
                }
            }
            Action::Read { attempt } => {
                let own = tokens.token(attempt);
                let state = table.read(key, Some(own.as_bytes()))?;
                let is_own = |token: &[u8]| token == own.as_bytes();
                Some(Reply::Refused(
                    match state.token.as_deref().is_some_and(is_own) {
                        true => key_state(state, is_own),
                        false => key_state_for_other(state, command),
                    },
                ))
            }
            Action::Release {
                attempts,
                holder_token_count,
                after_release,
            } => {
                Some(match after_release {
                    AfterRelease::HandOver {
                        next_request: next, ..
                    } => {
                        let (place, note) = fair::release(
                            table.connection,
                            timeout,
                            command,
                            attempts,
                            next.as_ref(),
                        )?;
                        released(place.is_some_and(|place| place < holder_token_count), note)
                    }
                    AfterRelease::Delete | AfterRelease::KeepLocked(_) => {
                        let mut reply = self.release(&[command], timeout)?.pop();
                        if reply.is_none() && self.has_lost_reply {
                            // A release cannot see a grant that is not committed yet. Locking the row waits for that commit.
                            let values = [message::bytes("KEY", Some(key))];
                            message::execute(table.connection, timeout, &[message::LOCK], &values)?;
                            reply = self.release(&[command], timeout)?.pop();
                        }
                        match reply {
                            Some((_, reply)) => reply,
                            None => {
                                let state = table.read(key, None)?;
                                // An earlier message has already replaced the token, but its reply was lost.
                                let placeholder = tokens.placeholder();
                                let is_kept = matches!(after_release, AfterRelease::KeepLocked(_))
                                    && state.until_us > state.now_us
                                    && state.token.as_deref() == Some(placeholder.as_bytes());
                                released(is_kept, state.note)
                            }
                        }
                    }
                })
            }
        })
    }

    fn acquire_fair(
        &self,
        command: &Command<'_>,
        attempt: u32,
        queue: QueueOptions,
        timeout: Duration,
    ) -> Result<Option<Reply>, StoreError> {
        let table = self.table(timeout)?;
        let waiting = command.tokens.waiter_token();
        let awaited = &self.listener.awaited;
        awaited.add(command.key, Some(waiting.as_bytes()));
        Ok(
            match fair::acquire(table.connection, timeout, command, attempt, queue)? {
                PostgresAttemptOutcome::Granted { fence } => {
                    awaited.remove(command.key, Some(waiting.as_bytes()));
                    Some(Reply::Granted {
                        fence: command.fence.map(|_| unsigned(fence)),
                    })
                }
                PostgresAttemptOutcome::NoFence(state) => fence_error(&state, command.fence),
                PostgresAttemptOutcome::Refused { .. }
                    if self.subscribe_to_releases(timeout)? =>
                {
                    None
                }
                PostgresAttemptOutcome::Refused { state, is_full } => {
                    let found = key_state(state, |_| false);
                    Some(match is_full {
                        true => Reply::QueueFull(found),
                        false => Reply::Refused(found),
                    })
                }
            },
        )
    }
}

impl Engine for Postgres {
    fn open(&mut self, timeout: Duration) -> Result<(), StoreError> {
        // Close the old connection first.
        self.connection = Err(error::closed());
        self.connection = self.connect(timeout);
        self.table(timeout).map(drop)
    }

    fn max_batch_size(&self) -> usize {
        BATCH
    }

    fn execute(
        &mut self,
        commands: &[Command<'_>],
        timeout: Duration,
    ) -> Vec<Result<Reply, StoreError>> {
        let mut replies = Vec::with_capacity(commands.len());
        let was_blocked = self
            .blocked_at
            .is_some_and(|at| at.elapsed() < AVOID_LOCKED_ROWS_FOR);
        let mut is_batch_blocked = false;
        while replies.len() < commands.len() {
            self.set_blocked(is_batch_blocked || was_blocked);
            let rest = &commands[replies.len()..];
            let together = &rest[..batch::independent(rest)];
            let done = self.execute_together(together, timeout);
            for (command, done) in together.iter().zip(done) {
                // A holder depends on its renewals, so an earlier batch does not shorten their wait.
                let is_renewal = matches!(command.action, Action::Swap { .. });
                self.set_blocked(is_batch_blocked || (was_blocked && !is_renewal));
                let reply = done.unwrap_or_else(|| self.execute_one(command, timeout));
                if let Err(error) = &reply {
                    self.handle_error(error);
                    is_batch_blocked = error.fault == StoreFault::Busy;
                    if is_batch_blocked && !was_blocked {
                        self.blocked_at = Some(Instant::now());
                    }
                }
                replies.push(reply);
            }
        }
        self.set_blocked(false);
        match self.until_sweep.checked_sub(commands.len()) {
            Some(left) => self.until_sweep = left,
            None => {
                self.until_sweep = SWEEP_EVERY;
                let _ = self.table(timeout).map(|table| table.sweep());
            }
        }
        replies
    }

    fn inspect(&mut self, keys: &[Bytes], timeout: Duration) -> Result<Vec<KeyInfo>, StoreError> {
        if self.still_lacks_table(timeout)? {
            return Ok(keys.iter().map(|_| KeyInfo::default()).collect());
        }
        let states = self.query(timeout, |table| table.inspect(keys))?;
        let info = |(state, tokens): (PostgresKeyRow, Vec<Bytes>)| KeyInfo {
            remaining: state.remaining().filter(|_| !tokens.is_empty()),
            fence: (state.fence > 0).then(|| unsigned(state.fence)),
            tokens,
        };
        Ok(states.into_iter().map(info).collect())
    }

    fn list(&mut self, start: &[u8], timeout: Duration) -> Result<Vec<Bytes>, StoreError> {
        if self.still_lacks_table(timeout)? {
            return Ok(Vec::new());
        }
        self.query(timeout, |table| table.list(start))
    }

    fn force_release(
        &mut self,
        key: &[u8],
        by: &str,
        expected_token: Option<&[u8]>,
        timeout: Duration,
    ) -> Result<Option<Bytes>, StoreError> {
        if self.still_lacks_table(timeout)? {
            return Ok(None);
        }
        self.query(timeout, |table| {
            shared::force_release(table.connection, timeout, key, by, expected_token)
        })
    }

    fn facts(&mut self, timeout: Duration) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let mut facts = self.query(timeout, |table| facts::read(&table))?;
        facts.extend(self.table(timeout)?.connection.facts());
        let notifies: &[u8] = if self.is_pooled { b"no" } else { b"yes" };
        facts.push(("notifications".into(), notifies.into()));
        Ok(facts)
    }

    fn changes(&mut self, timeout: Duration) -> Result<Option<Vec<Bytes>>, StoreError> {
        let table = self.table(timeout)?;
        // A request that still waits for one of these keys makes a new attempt, and is then recorded again.
        let mut changed = self.listener.awaited.take_inactive();
        while let Some(key) = table.connection.next_change()? {
            changed.push(key);
        }
        let keys = self.listener.awaited.all();
        if keys.is_empty() {
            self.query(timeout, |table| table.set_release_subscription(false))?;
        } else if self.is_pooled {
            changed.extend(self.query(timeout, |table| table.freed(keys))?);
            let awaited = &self.listener.awaited;
            changed.iter().for_each(|key| awaited.remove_all(key));
        }
        Ok((!changed.is_empty()).then_some(changed))
    }

    fn polling_settings(&self) -> PollingSettings {
        PollingSettings {
            interval_while_waiting: match self.is_pooled {
                true => POLL_EVERY,
                false => CHECK_INTERVAL,
            },
            reports_all_changed_keys: true,
            ..PollingSettings::default()
        }
    }

    fn set_change_notifier(&mut self, change_notifier: ChangeNotifier) {
        self.listener.change_notifier = change_notifier;
    }

    fn unix_time_us(&self) -> u64 {
        unsigned(self.clock.now_us())
    }
}

pub(crate) fn released(was_held: bool, note: Option<Bytes>) -> Reply {
    Reply::Released {
        was_held,
        force_release_marker: note,
    }
}

/// Describes who holds the lock. A token whose lease has ended still counts for its owner, because nobody has replaced it.
pub(crate) fn key_state(state: PostgresKeyRow, is_own: impl Fn(&[u8]) -> bool) -> KeyState {
    let is_held = state.until_us > state.now_us;
    let (is_shared, remaining) = (state.is_shared(), state.remaining());
    let token = state.token.filter(|token| is_held || is_own(token));
    KeyState {
        remaining: remaining.filter(|_| token.is_some() && !is_shared),
        force_release_marker: state.note,
        ..KeyState::new(match token {
            Some(_) if is_shared => KeyHolder::SharedHolders,
            Some(token) => KeyHolder::Token(token),
            None => KeyHolder::Nobody,
        })
    }
}

/// Describes the lock for a request whose token it does not have. If the request shares the lock, the other holders do not matter.
fn key_state_for_other(mut state: PostgresKeyRow, command: &Command<'_>) -> KeyState {
    if state.is_shared() && command.sharing.is_shared() {
        state.token = None;
    }
    key_state(state, |_| false)
}

/// Returns the reply if the lock is free but no fencing token can be issued. `None` if one can be issued.
fn fence_error(state: &PostgresKeyRow, floor: Option<u64>) -> Option<Reply> {
    let counter = Some(unsigned(state.fence));
    fence::new_fence(unsigned(state.now_us), counter, floor?)
        .err()
        .map(Reply::from)
}

pub(crate) fn unsigned(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}
