//! The engine: leases in a table.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::iter;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tenure_client::engine::{
    Action, Bytes, ChangeNotifier, Command, Engine, KeyInfo, PollingSettings, Progress, QueueInfo,
    Reply, ResultChange, ServerClock, StoreError,
};
use tenure_client::internal::{dial, search_path};
use tenure_client::{Capabilities, Risk, StoreFault};
use tenure_core::internal::keeps_connection;

use crate::address::Address;
use crate::batch::{self, SHORT_LOCK_TIMEOUT};
use crate::connection::PostgresConnection;
use crate::decode::unsigned;
use crate::error::{self, Cause, PostgresError};
use crate::login::Listener;
use crate::message::{self, MAX_LOCK_TIMEOUT};
use crate::table::PostgresTable;
use crate::{facts, results, row_security, schema, shared, sweep};

/// The largest number of commands in one round trip.
const MAX_BATCH_SIZE: usize = 1_000;
/// How often to check for free locks if a pooler does not forward notifications.
const POLL_EVERY: Duration = Duration::from_millis(50);
/// How often to check for notifications that were not reported to the client. There should be none.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After a command has timed out on a locked row, commands wait only briefly for their rows for
/// this long. Otherwise, each locked row would delay all other commands by another second.
const AVOID_LOCKED_ROWS_FOR: Duration = Duration::from_secs(5);
/// If the tables vanish, the client waits this long before it creates them again. A restore drops
/// them, and fails if they exist later.
const RECREATE_AFTER: Duration = Duration::from_secs(10);

/// The store in a PostgreSQL database.
pub(crate) struct Postgres {
    address: Address,
    creates_tables: bool,
    /// Whether `tenure_locks` was missing at the last check, and this client has not created it.
    lacks_table: bool,
    /// Since when `tenure_results` has been missing, or since the last attempt to create it.
    lacks_results_since: Option<Instant>,
    /// Whether row-level security hid results at the last check.
    hides_results: bool,
    /// The connection, or the reason why there is none.
    connection: Result<PostgresConnection, PostgresError>,
    /// Whether the connection goes through a pooler, which does not forward notifications.
    is_pooled: bool,
    /// Whether commits were waiting for a synchronous standby when the client connected.
    lacks_standby: bool,
    /// Whether a commit has missed its standby since the last grant or renewal. The server lists a
    /// silent standby for another minute, so only this shows it.
    has_missed_standby: bool,
    has_connected: bool,
    /// Where the first login has found the tables, if a later one can have another search path: as
    /// another user from a provider of credentials, or in a session of a pooler.
    first_schema: Option<String>,
    /// Since when the tables have been missing or incomplete.
    incomplete_since: Option<Instant>,
    listener: Listener,
    clock: ServerClock,
    /// How many commands remain until old rows are deleted again.
    until_sweep: usize,
    /// When a command last timed out after a full wait for a locked row, and the keys whose rows
    /// have stayed locked since then.
    blocked: Option<(Instant, HashSet<Bytes>)>,
    /// When the client last looked for requests that may no longer wait.
    pruned_at: Instant,
}

impl Postgres {
    pub(crate) fn new(address: Address, creates_tables: bool) -> Postgres {
        // Start with a random value. So if 1,000 processes send one command each, about one of them
        // deletes old rows.
        let random = RandomState::new().hash_one(());
        Postgres {
            address,
            creates_tables,
            lacks_table: false,
            lacks_results_since: None,
            hides_results: false,
            connection: Err(error::closed()),
            is_pooled: false,
            lacks_standby: false,
            has_missed_standby: false,
            has_connected: false,
            first_schema: None,
            incomplete_since: None,
            listener: Listener {
                awaited: Arc::default(),
                change_notifier: ChangeNotifier::new(|| ()),
            },
            clock: ServerClock::default(),
            until_sweep: random as usize % sweep::EVERY,
            blocked: None,
            pruned_at: Instant::now(),
        }
    }

    fn table(&self, timeout: Duration) -> Result<PostgresTable<'_>, PostgresError> {
        match &self.connection {
            Ok(connection) => Ok(PostgresTable {
                connection,
                clock: &self.clock,
                timeout,
            }),
            Err(error) => Err(PostgresError {
                maybe_executed: false,
                ..error.clone()
            }),
        }
    }

    fn had_tables(&self) -> bool {
        self.address.learnt.had_tables.load(Ordering::Relaxed)
    }

    /// Since 1.22, PgBouncer can report a missing database after the login. If this client has used
    /// that database, a restore may be replacing it.
    fn allow_for_restore(&self, error: &mut PostgresError) {
        if error.cause == Cause::NoDatabase && self.had_tables() {
            error.fault = StoreFault::Io;
        }
    }

    /// Connects, creates the tables if they are missing, and subscribes to notifications.
    fn connect(&mut self, timeout: Duration) -> Result<PostgresConnection, PostgresError> {
        let until = Instant::now() + timeout;
        let mut connection =
            PostgresConnection::open(&self.address, self.listener.clone(), timeout)?;
        let table = PostgresTable {
            connection: &connection,
            clock: &self.clock,
            timeout: until.saturating_duration_since(Instant::now()),
        };

        let url = &self.address.url;
        let greeting = schema::select(&table, url, self.first_schema.as_deref());
        let mut greeting = greeting.map_err(|mut error| {
            self.allow_for_restore(&mut error);
            error
        })?;
        if greeting.is_read_only {
            return Err(error::read_only());
        }
        self.is_pooled = connection.is_pooled(greeting.process);
        self.has_missed_standby &= greeting.names_standby;
        self.lacks_standby =
            greeting.names_standby && facts::lacks_standby(&table).unwrap_or(false);

        self.hides_results = greeting.has_row_security && row_security::check_locks(&table)?;

        // `$user` is another schema for each user.
        let is_schema_named = search_path(url).is_some_and(|path| !path.contains("$user"));
        self.lacks_table = !self.creates_tables && !greeting.has_locks_table;
        if self.lacks_table {
            schema::check_without_tables(&table, is_schema_named)?;
        } else if self.creates_tables && !greeting.has_tables {
            // Tables that have vanished may be in the middle of a restore.
            let is_recent = |since: &mut Instant| since.elapsed() < RECREATE_AFTER;
            if self.had_tables()
                && is_recent(self.incomplete_since.get_or_insert_with(Instant::now))
            {
                return Err(error::missing_tables());
            }
            let created = schema::create_tables(&table, is_schema_named);
            created.map_err(|mut error| {
                if self.had_tables() {
                    // A restore may still bring them back.
                    error.fault = StoreFault::Io;
                }
                error
            })?;
            greeting = table.greet()?;
        }

        let may_change_path = self.is_pooled || self.address.logins.has_provider();
        if may_change_path && self.first_schema.is_none() && !self.lacks_table {
            self.first_schema = greeting.schema;
        }

        // Only a new client adds the table at once. If it vanishes later, a restore may be running.
        let has_results_table = greeting.has_results_table
            || self.creates_tables && !self.has_connected && schema::create_results_table(&table);
        self.lacks_results_since = (!has_results_table).then(Instant::now);
        self.has_connected = true;
        (self.address.learnt.had_tables).fetch_or(self.creates_tables, Ordering::Relaxed);

        // Only a direct connection keeps its session, and with it settings and prepared statements.
        if !self.is_pooled {
            table.set_up_session()?;
            connection.prepared = Some(Default::default());
        } else if self.creates_tables
            && message::end_stuck_commits(&connection, table.timeout).unwrap_or(false)
        {
            return Err(error::no_standby());
        }
        Ok(connection)
    }

    /// Closes the connection after most errors. The client opens the store again, and commands
    /// before that fail at once instead of after a timeout.
    fn handle_error(&mut self, error: &mut PostgresError) {
        self.has_missed_standby |= error.cause == Cause::NoStandby;
        if self.is_pooled {
            self.allow_for_restore(error);
            error::explain_for_pooler(error);
        }
        if error.cause == Cause::IncompleteTables {
            self.incomplete_since.get_or_insert_with(Instant::now);
        } else if error.fault == StoreFault::Denied
            && self.had_tables()
            && self.incomplete_since.is_some()
        {
            // A restore grants the privileges last.
            error.fault = StoreFault::Io;
        }
        let stays_open = keeps_connection(error.fault) || error.fault == StoreFault::Denied;
        if self.connection.is_ok() && !stays_open {
            self.connection = Err(error.clone());
        }
    }

    /// Runs `query`, and closes the connection if it has failed.
    fn query<T>(
        &mut self,
        timeout: Duration,
        query: impl FnOnce(PostgresTable<'_>) -> Result<T, PostgresError>,
    ) -> Result<T, PostgresError> {
        let result = query(self.table(timeout)?);
        result.map_err(|mut error| {
            self.handle_error(&mut error);
            error
        })
    }

    /// Runs a query of `tenure_results`. If only this table is missing, the connection stays open
    /// for the locks.
    fn query_results<T>(
        &mut self,
        timeout: Duration,
        query: impl Fn(&PostgresTable<'_>) -> Result<T, PostgresError>,
    ) -> Result<T, PostgresError> {
        if self.hides_results {
            self.query(timeout, |table| row_security::check_results(&table))?;
            self.hides_results = false;
        }
        let creates_tables = self.creates_tables;
        let mut since = self.lacks_results_since.take();
        let is_restoring = self.incomplete_since.is_some();
        let result = self.query(timeout, |table| match query(&table) {
            Err(error) if error.cause == Cause::IncompleteTables => {
                let greeting = table.greet()?;
                if greeting.has_results_table || creates_tables && !greeting.has_tables {
                    return Err(error);
                }
                let since = since.get_or_insert_with(Instant::now);
                if creates_tables && since.elapsed() >= RECREATE_AFTER {
                    *since = Instant::now();
                    if schema::create_results_table(&table) {
                        return query(&table);
                    }
                }
                Err(results::no_table())
            }
            Err(error) if !is_restoring => Err(results::explain(error)),
            result => result,
        });
        self.lacks_results_since = if result.is_err() { since } else { None };
        result
    }

    /// Returns whether the table of the locks is still missing.
    fn still_lacks_table(&mut self, timeout: Duration) -> Result<bool, PostgresError> {
        if self.lacks_table {
            self.lacks_table = !self.query(timeout, |table| table.greet())?.has_locks_table;
        }
        Ok(self.lacks_table)
    }

    /// Returns how long these commands may wait for locked rows.
    fn lock_timeout(&mut self, commands: &[Command<'_>]) -> Duration {
        self.blocked
            .take_if(|(at, _)| at.elapsed() >= AVOID_LOCKED_ROWS_FOR);
        let Some((_, keys)) = &self.blocked else {
            return MAX_LOCK_TIMEOUT;
        };
        // A holder depends on its renewals, so only their own rows shorten their wait.
        let is_renewal_of_other_key = |command: &Command<'_>| {
            matches!(command.action, Action::Swap { .. }) && !keys.contains(command.key)
        };
        if commands.iter().all(is_renewal_of_other_key) {
            MAX_LOCK_TIMEOUT
        } else {
            SHORT_LOCK_TIMEOUT
        }
    }

    /// Executes commands, and explains why rows have stayed locked.
    fn execute_batch(
        &mut self,
        commands: &[Command<'_>],
        timeout: Duration,
    ) -> Result<Vec<Result<Reply, PostgresError>>, PostgresError> {
        let until = Instant::now() + timeout;
        let lock_timeout = self.lock_timeout(commands);
        let replies = batch::execute(&self.table(timeout)?, commands, lock_timeout);
        let mut cause = None;
        if replies.iter().any(Option::is_none) {
            let (_, keys) = self
                .blocked
                .get_or_insert_with(|| (Instant::now(), HashSet::new()));
            let blocked = commands
                .iter()
                .zip(&replies)
                .filter(|(_, reply)| reply.is_none());
            keys.extend(blocked.map(|(command, _)| Bytes::from(command.key)));
            // A commit keeps its rows locked while it waits for a standby.
            let table = self.table(until.saturating_duration_since(Instant::now()))?;
            if facts::lacks_standby(&table).unwrap_or(false) {
                cause = Some(PostgresError {
                    fault: StoreFault::Busy,
                    maybe_executed: false,
                    cause: Cause::Other,
                    ..error::no_standby()
                });
            }
        }
        let blocked = || Err(cause.clone().unwrap_or_else(error::locked));
        Ok(replies
            .into_iter()
            .map(|reply| reply.unwrap_or_else(blocked))
            .collect())
    }

    /// Resets the connection if an attempt or a renewal is unanswered. It must not arrive late, and
    /// after a normal close the kernel would continue to send it.
    fn reset_if_unanswered(
        &self,
        commands: &[Command<'_>],
        replies: &[Result<Reply, PostgresError>],
    ) {
        let Ok(connection) = &self.connection else {
            return;
        };
        for (command, reply) in iter::zip(commands, replies) {
            let Err(error) = reply else { continue };
            if dial::needs_reset(command, &error.clone().into()) {
                connection.reset();
                return;
            }
        }
    }

    /// Removes the requests that may no longer wait, and returns their keys. Does so only once a
    /// second, because it reads all requests.
    fn take_inactive(&mut self) -> Vec<Bytes> {
        if self.pruned_at.elapsed() < CHECK_INTERVAL {
            return Vec::new();
        }
        self.pruned_at = Instant::now();
        self.listener.awaited.take_inactive()
    }
}

impl Engine for Postgres {
    fn open(&mut self, timeout: Duration) -> Result<(), StoreError> {
        // Close the old connection first.
        self.connection = Err(error::closed());
        self.connection = self.connect(timeout);
        if let (Err(error), true) = (&mut self.connection, self.is_pooled) {
            error::explain_for_pooler(error);
        }
        self.table(timeout)?;
        Ok(())
    }

    fn max_batch_size(&self) -> usize {
        MAX_BATCH_SIZE
    }

    fn execute(
        &mut self,
        commands: &[Command<'_>],
        timeout: Duration,
    ) -> Vec<Result<Progress, StoreError>> {
        // Register the attempts first, so that a release right after a refusal is not missed.
        self.listener.awaited.add_attempts(commands);
        let mut replies = match self.execute_batch(commands, timeout) {
            Ok(replies) => replies,
            Err(error) => vec![Err(error); commands.len()],
        };
        let has_waiters = self.listener.awaited.remove_finished(commands, &replies);

        for reply in replies.iter().flatten() {
            // A success shows that the tables are complete again.
            self.incomplete_since = None;
            // Releases and refusals do not wait for the standby.
            if matches!(reply, Reply::Granted { .. }) {
                self.has_missed_standby = false;
            }
        }

        // This must come first, because `handle_error` closes the connection.
        self.reset_if_unanswered(commands, &replies);
        for reply in &mut replies {
            if let Err(error) = reply {
                self.handle_error(error);
            }
        }
        let replies = replies
            .into_iter()
            .map(|reply| reply.map(Progress::Done).map_err(StoreError::from))
            .collect();

        let Ok(connection) = &self.connection else {
            return replies;
        };
        // `changes` subscribes to releases, and forgets old requests.
        if has_waiters
            && (!self.is_pooled && !connection.is_subscribed()
                || self.pruned_at.elapsed() > 2 * CHECK_INTERVAL)
        {
            self.listener.change_notifier.notify();
        }

        if commands.len() > self.until_sweep {
            sweep::start(connection, self.lacks_results_since.is_none());
            self.until_sweep = sweep::EVERY;
        } else {
            self.until_sweep -= commands.len();
        }
        replies
    }

    fn inspect(&mut self, keys: &[Bytes], timeout: Duration) -> Result<Vec<KeyInfo>, StoreError> {
        if self.still_lacks_table(timeout)? {
            return Ok(keys.iter().map(|_| KeyInfo::default()).collect());
        }
        Ok(self.query(timeout, |table| table.inspect(keys))?)
    }

    fn inspect_queues(
        &mut self,
        keys: &[Bytes],
        timeout: Duration,
    ) -> Result<Vec<QueueInfo>, StoreError> {
        Ok(self.query(timeout, |table| table.inspect_queues(keys))?)
    }

    fn list(&mut self, start: &[u8], timeout: Duration) -> Result<Vec<Bytes>, StoreError> {
        if self.still_lacks_table(timeout)? {
            return Ok(Vec::new());
        }
        Ok(self.query(timeout, |table| table.list(start))?)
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
        Ok(self.query(timeout, |table| {
            shared::force_release(table.connection, timeout, key, by, expected_token)
        })?)
    }

    fn read_results(
        &mut self,
        keys: &[Bytes],
        timeout: Duration,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        Ok(self.query_results(timeout, |table| results::read(table, keys))?)
    }

    fn change_results(
        &mut self,
        changes: &[(Bytes, ResultChange)],
        timeout: Duration,
    ) -> Result<Vec<bool>, StoreError> {
        Ok(self.query_results(timeout, |table| results::change(table, changes))?)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::LEASES
    }

    fn facts(&mut self, timeout: Duration) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let mut facts = self.query(timeout, |table| facts::read(&table))?;
        facts.extend(self.table(timeout)?.connection.facts());
        let notifies: &[u8] = if self.is_pooled { b"no" } else { b"yes" };
        facts.push(("notifications".into(), notifies.into()));
        if self.has_missed_standby {
            facts.push(("synchronous_standby".into(), "missing".into()));
        }
        Ok(facts)
    }

    fn risk(&self) -> Option<Risk> {
        (self.lacks_standby || self.has_missed_standby).then_some(Risk::MissingStandby)
    }

    fn changes(&mut self, timeout: Duration) -> Result<Option<Vec<Bytes>>, StoreError> {
        // A request that still waits for one of these keys makes a new attempt, and is then
        // recorded again.
        let mut changed = self.take_inactive();
        let connection = self.table(timeout)?.connection;
        while let Some(key) = connection.next_change()? {
            changed.push(key);
        }
        let awaited = Arc::clone(&self.listener.awaited);
        let has_waiters = !awaited.is_empty();
        if self.is_pooled && has_waiters {
            changed.extend(self.query(timeout, |table| table.freed(&awaited.all()))?);
            changed.iter().for_each(|key| awaited.remove_all(key));
        } else if connection.is_subscribed() != has_waiters {
            self.query(timeout, |table| {
                table.connection.set_subscribed(timeout, has_waiters)
            })?;
            // Their locks may have been released before the subscription.
            changed.extend(awaited.all().into_iter().map(|(key, _)| key));
        }
        Ok((!changed.is_empty()).then_some(changed))
    }

    fn polling_settings(&self) -> PollingSettings {
        PollingSettings {
            interval_while_waiting: if self.is_pooled {
                POLL_EVERY
            } else {
                CHECK_INTERVAL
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
