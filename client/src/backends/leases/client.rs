//! The client for stores that implement `Engine`, such as files and databases. It passes commands
//! from the `LeaseTable` to the store, and passes the replies back.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use tenure_core::commands::Risk;
use tenure_core::connection::ServerInfo;
use tenure_core::error::{ConfigError, ConnectionFault, Failure, StoreFault};
use tenure_core::internal::{
    extend_later_reads, has_sent_removal, keeps_connection, note_connection_error, note_failure,
    unescaped_text,
};
use tenure_core::lease::OpKind;
use tenure_core::leases::{LeaseId, LeaseRequest, LeaseTable, Op};
use tenure_core::names::Names;
use tenure_core::queries::{Queries, Query, QueryId, QueryReply, QueryStep};
use tenure_core::redis::ConnectionEvent;
use tenure_core::store::{ErrorText, Reply};
use tenure_core::time::Tick;

use super::awaited_keys::AwaitedKeys;
use super::engine_trait::{Bytes, Description, Engine, PollingSettings, Progress};
use super::failed_writes::FailedWrites;
use super::login_gate::LoginGate;
use super::pending::{Call, Try};
use super::policy::Policy;
use super::postponed::Postponements;
use super::queue::{CallQueue, CallResult, FinishedCall};
use crate::api::locks::Locks;
use crate::backends::assemble::open;
use crate::config::Config;
use crate::config::timeouts::Timeouts;
use crate::observers::clock_comparison::ClockComparison;
use crate::os::runtime::Runtime;
use crate::state::backend::{Backend, BackendEvent, CallRunner, ReceiveResult};
use crate::state::create_shared_state;
use crate::state::driver::Driver;
use crate::types::capabilities::Capabilities;
use crate::types::error::Error;
use crate::types::store_error::StoreError;

/// Creates a client whose locks are stored by `engine`. The caller must run the returned driver.
///
/// # Errors
/// Returns [`Error::Misconfigured`] if the prefix, the label, a timeout or a default option is
/// invalid.
pub fn open_with<R: Runtime, E: Engine>(
    runtime: R,
    config: &Config,
    engine: E,
) -> Result<(Locks, Driver), Error> {
    open_with_runner(runtime, config, engine, None, |calls| calls)
}

/// Like [`open_with`], for an engine whose connections pass `logins`.
///
/// # Errors
/// Same as `open_with`.
pub fn open_with_logins<R: Runtime, E: Engine>(
    runtime: R,
    config: &Config,
    engine: E,
    logins: LoginGate,
) -> Result<(Locks, Driver), Error> {
    open_with_runner(runtime, config, engine, Some(logins), |calls| calls)
}

/// Like [`open_with`]. `runner` says who executes the calls of the queue.
pub(super) fn open_with_runner<R: Runtime, E: Engine>(
    runtime: R,
    config: &Config,
    engine: E,
    logins: Option<LoginGate>,
    runner: impl FnOnce(Arc<CallQueue<E>>) -> Arc<dyn CallRunner>,
) -> Result<(Locks, Driver), Error> {
    #[cfg(feature = "_tls")]
    if config.tls.is_some() && config.database().is_some() {
        return Err(Error::invalid_input(
            "Config::tls works only with Redis and Valkey; for a database, add tls=verify-full to \
             the URL",
        ));
    }

    let labelled = config.or_label(runtime.default_label());
    let settings = Settings {
        names: labelled.check_shared_settings()?,
        timeouts: config.timeouts,
        notifications: config.redis.notifications,
    };

    let runtime = Arc::new(runtime);
    let clock = Arc::clone(&runtime);
    let now = Box::new(move || clock.now());

    // Ask the engine about itself before the queue takes it.
    let description = engine.description();
    // The interface of an engine has no way to wait for replicas.
    let capabilities = Capabilities {
        replicas: false,
        ..engine.capabilities()
    };
    let calls = CallQueue::new(engine, settings.names.clone(), now);
    let runner = runner(Arc::clone(&calls));

    // A provider of credentials runs in the background task of the client.
    let task = |gate: &LoginGate| {
        gate.logins
            .task(Arc::clone(&runtime), settings.timeouts.connect)
    };
    let provider_task = logins.as_ref().and_then(task);

    let create_client = |seed| {
        let mut client =
            EngineClient::new(settings, seed, calls, runner, capabilities, description);
        client.logins = logins;
        client
    };
    let shared = create_shared_state(runtime, config, create_client)?;
    shared.start_with(provider_task);
    open(config, capabilities, shared, None)
}

struct Settings {
    names: Names,
    timeouts: Timeouts,
    notifications: bool,
}

/// The state of a client of a file or a database: its locks, its requests and its queued calls to
/// the store.
pub(super) struct EngineClient<E: Engine> {
    leases: LeaseTable,
    queries: Queries,
    failed_writes: FailedWrites,
    postponements: Postponements,
    calls: Arc<CallQueue<E>>,
    runner: Arc<dyn CallRunner>,
    policy: Policy,
    /// An error that has ended two connections in a row, such as that of a read-only server. A new
    /// login does not show that it is over.
    lasting_error: Option<(Failure, ErrorText)>,
    settings: Settings,
    /// Results and events that have not been reported yet.
    unreported_events: VecDeque<BackendEvent>,
    /// The latest result of [`Engine::polling_settings`].
    polling_settings: PollingSettings,
    /// The requests that are waiting because their lock was taken. The client uses this set only if
    /// the store cannot report exactly which keys have changed. Whenever another client changes any
    /// key, all these requests try again.
    waiters_in_backoff: HashSet<LeaseId>,
    /// When the client last checked for changes by other clients. `None` while a
    /// [`Call::CheckForChanges`] is queued or running.
    last_checked_at: Option<Tick>,
    clock_comparison: ClockComparison,
    capabilities: Capabilities,
    /// Whether the locks belong to a database session.
    has_session_locks: bool,
    /// Empty unless they do.
    awaited_keys: AwaitedKeys,
    has_rights_per_lock: bool,
    reported_risk: Option<Risk>,
    logins: Option<LoginGate>,
}

impl<E: Engine> EngineClient<E> {
    fn new(
        settings: Settings,
        seed: u64,
        calls: Arc<CallQueue<E>>,
        runner: Arc<dyn CallRunner>,
        capabilities: Capabilities,
        description: Description,
    ) -> EngineClient<E> {
        let timeout = settings.timeouts.connect + settings.timeouts.reply;
        EngineClient {
            leases: LeaseTable::new(settings.names.clone(), seed)
                .with_timeouts(settings.timeouts.connect, settings.timeouts.reply)
                .with_max_poll_interval(settings.timeouts.max_poll_interval),
            queries: Queries::new(settings.names.clone(), timeout),
            failed_writes: FailedWrites::default(),
            postponements: Postponements::default(),
            calls,
            runner,
            policy: Policy::new(description.connection, settings.timeouts, seed),
            lasting_error: None,
            settings,
            unreported_events: VecDeque::new(),
            polling_settings: PollingSettings::default(),
            waiters_in_backoff: HashSet::new(),
            last_checked_at: Some(Tick::ZERO),
            clock_comparison: ClockComparison::default(),
            capabilities,
            has_session_locks: description.has_session_locks(),
            awaited_keys: AwaitedKeys::default(),
            has_rights_per_lock: description.has_rights_per_lock,
            reported_risk: None,
            logins: None,
        }
    }

    /// Queues a [`Call`] for each operation and query that is due. Removes queued calls that are no
    /// longer needed.
    fn queue_calls(&mut self, now: Tick) {
        // Have the store leave the server's queue for keys that no request waits for.
        if self.has_session_locks {
            let is_poll_due = self.change_poll_due_at().is_some_and(|due| due <= now);
            self.awaited_keys
                .report_ended(is_poll_due, &self.leases, &self.calls);
        }

        if (self.postponements.resume_at.take_if(|at| *at <= now)).is_some() {
            self.calls.resume();
        }

        // Other calls can be queued right behind the one that opens the store. After that, they
        // wait until the store is open.
        if let Some(timeout) = self.policy.poll_open(now, &self.leases) {
            if let Some(logins) = &self.logins {
                logins.set_timeout(timeout);
            }
            self.calls.push(Call::Open, timeout);
        } else if !self.policy.is_open() {
            return self.remove_cancelled_calls(now);
        }

        // Withdraw cancelled operations before each poll, because an attempt that was never sent
        // needs no release.
        let timeout = self.policy.call_timeout(now, &self.leases);
        loop {
            self.remove_cancelled_calls(now);
            let Some(op) = self.leases.poll_op(now) else {
                break;
            };
            if let Some(command) = self.leases.command(&op) {
                let call = Call::Execute(op, Box::new(command.to_owned()));
                self.calls
                    .push(call, self.policy.op_timeout(now, &op, &self.leases));
            }
        }

        // If the connection to the store has failed, hold back the queries until the client has
        // reconnected.
        while (self.policy.is_open() || self.policy.is_healthy())
            && self.calls.has_room_for_queries()
        {
            let Some(id) = self.queries.next_ready_query() else {
                break;
            };
            if self.failed_writes.defer(now, id, &self.queries) {
                continue;
            }
            if let Some(step) = self.queries.step(id).cloned() {
                self.calls
                    .push(Call::of_step(id, step, Try::First), timeout);
            }
        }

        // Repeated writes get calls of their own, so that they cannot make new ones fail.
        for &id in self.failed_writes.poll(now, &self.queries) {
            if let Some(step) = self.queries.step(id).cloned() {
                self.calls
                    .push(Call::of_step(id, step, Try::AfterFailure), timeout);
            }
        }

        // A notification queues a check without the client, so the queue needs these times.
        let waits_until = self.leases.has_waiters_in_backoff();
        let waits_until = waits_until.then(|| self.leases.timer().at(now).unwrap_or(Tick::MAX));
        self.calls.set_times(waits_until, timeout);

        if self.change_poll_due_at().is_some_and(|due| due <= now) {
            self.last_checked_at = None;
            self.calls.push(Call::CheckForChanges, timeout);
        }
    }

    /// Removes cancelled operations from the queue of calls to the store. Calls that have already
    /// started are not affected.
    fn remove_cancelled_calls(&mut self, now: Tick) {
        while let Some(op) = self.leases.poll_cancelled_op() {
            let is_cancelled = |call: &Call| matches!(call, Call::Execute(queued, ..) if queued.id == op.id && queued.seq == op.seq);
            if self.calls.withdraw(is_cancelled) {
                self.leases.handle_unsent_op(now, op);
            }
        }
    }

    /// Returns when to check for changes by other clients, or `None` if no check is needed.
    fn change_poll_due_at(&self) -> Option<Tick> {
        // If `poll_while_idle` is set, the store relies on calls to `Engine::changes` to release
        // expired locks. So the client must call it even if notifications are disabled.
        let polling = &self.polling_settings;
        let is_enabled = self.settings.notifications || polling.poll_while_idle;
        if !is_enabled || !self.policy.is_open() {
            return None;
        }

        let last_checked_at = self.last_checked_at?;
        let checks_without_waiters = self.leases.holds_any_lock() || polling.poll_while_idle;
        let interval = match (self.leases.has_waiters_in_backoff(), checks_without_waiters) {
            (true, _) => polling.interval_while_waiting,
            (false, true) => {
                Duration::max(polling.interval_while_waiting, polling.interval_while_held)
            }
            (false, false) => return None,
        };
        Some(last_checked_at + interval)
    }

    /// Makes denials temporary while a new login may mend them.
    fn doubt_denials(&mut self, now: Tick, result: &mut CallResult) {
        if self.has_session_locks || self.has_rights_per_lock {
            return;
        }
        // Before the first login, a denial is the refusal of that login.
        let Some(logins) = self.logins.as_ref().filter(|it| it.has_logged_in()) else {
            return;
        };
        for error in result.errors_mut() {
            let is_denial = matches!(error.fault, StoreFault::Denied | StoreFault::ResultsDenied);
            if is_denial && logins.can_change() {
                error.fault = logins.handle_denial(error.fault);
                self.policy.handle_denial(now);
            }
        }
    }

    /// Passes the result of a call to the locks and queries that wait for it, and to the observers.
    ///
    /// The result can be much older than `now`, because it may have waited in the queue.
    fn handle_finished_call(&mut self, now: Tick, mut call: FinishedCall) {
        self.polling_settings = call.polling_settings;

        // A lock's validity counts from the clock reading before the call. The store cannot have
        // begun the lease earlier, however long the call took (rule S1).
        let readings = call.clock_readings;
        let (sent_at, ..) = readings;

        // If the store's clock has jumped, the stored expiry times are wrong. Renew every lock to
        // correct them, as after a new connection (rule S12).
        let margin = || self.leases.shortest_margin();
        if let Some(step) = self.clock_comparison.detect_step(readings, margin) {
            self.report(BackendEvent::ClockStepped(step));
            self.leases.handle_connection_up(now);
        }

        // A denial can end a request for good. So decide whether a new login may mend it before
        // any request sees the error (rule S10).
        self.doubt_denials(now, &mut call.result);

        // Any call may have tried to log in, for example to open a second connection. If that one
        // is optional, the call succeeds all the same, so the observers hear of the failure here.
        // If the store has failed to open, `reopen` tells them.
        let failed_login = self.logins.as_ref().and_then(LoginGate::take_failure);
        let login_fault = failed_login.as_ref().map(|(fault, _)| *fault);
        if let Some((fault, text)) = failed_login.or_else(|| self.take_provider_failure()) {
            let has_failed_to_open = matches!(call.result, CallResult::Opened(Err(_)));
            if !has_failed_to_open {
                let text = Some(text);
                let event = ConnectionEvent::ConnectFailed { fault, text };
                self.report(BackendEvent::Connection(event));
            }
        }

        match call.result {
            CallResult::Opened(Ok(risk)) => self.handle_opened(now, risk),
            CallResult::Opened(Err(error)) => {
                // The gate returns `Io` for missing credentials and for a refusal that may pass.
                // Its own fault names the real cause (rule S10).
                let fault = match login_fault {
                    Some(fault) if error.fault.is_io() => fault,
                    _ => ConnectionFault::Store(error.fault),
                };
                self.reopen(now, fault, error);
            }
            CallResult::ChangesChecked(changed) => self.handle_changes(now, changed),
            // Commands for locks.
            CallResult::Executed(replies) => self.handle_executed(now, sent_at, replies),
            // Reads and writes of the results of `once`.
            CallResult::ResultsFinished(ids, replies) => {
                self.handle_results(now, sent_at, ids, replies)
            }
            CallResult::QueriesFinished(replies) => {
                for (id, step, reply) in replies {
                    match reply {
                        Ok(reply) => self.handle_query_reply(now, id, step, reply),
                        Err(error) => self.handle_query_error(now, id, error),
                    }
                }
            }
        }
    }

    /// Returns the last error of the provider of credentials, but only once.
    fn take_provider_failure(&self) -> Option<(ConnectionFault, ErrorText)> {
        let text = self.logins.as_ref()?.logins.take_error()?;
        Some((ConnectionFault::NoCredentials, unescaped_text(None, &text)))
    }

    /// Handles a store that has opened. `risk` is what it has found in the server's settings.
    fn handle_opened(&mut self, now: Tick, risk: Option<Risk>) {
        // After a denial, the client opens a store that is still open. Observers saw no outage.
        if !self.policy.is_open() {
            let up = ConnectionEvent::Up(ServerInfo::default());
            self.report(BackendEvent::Connection(up));
        }
        self.policy.handle_opened();

        // Do not repeat the same warning with each connection.
        let known = std::mem::replace(&mut self.reported_risk, risk.clone());
        if let Some(risk) = risk.filter(|risk| known.as_ref() != Some(risk)) {
            self.report(BackendEvent::Connection(ConnectionEvent::Risk(risk)));
        }

        // Holders renew at once, to make up for the outage (rule S7), and waiters try again. A
        // login does not show that a lasting error is over. So a waiter that gets no reply in time
        // still reports that error (rule S10).
        self.leases.handle_connection_up(now);
        if let Some((failure, text)) = self.lasting_error.take() {
            note_failure(&mut self.leases, now, failure, &text);
        }
        self.queries.handle_connection_up();
    }

    /// Handles the result of [`Engine::changes`]. `Ok(None)` means that nothing has changed.
    fn handle_changes(&mut self, now: Tick, changed: Result<Option<Vec<Bytes>>, StoreError>) {
        // Even a failed check counts, because no further one is due without this time.
        self.last_checked_at = Some(now);

        match changed {
            Ok(Some(keys)) => {
                // If the store cannot name all changed keys, any change may have freed the lock of
                // any waiter (rule S9).
                for id in std::mem::take(&mut self.waiters_in_backoff) {
                    self.leases.handle_key_changed_for_lease(now, id);
                }
                for key in keys {
                    self.leases.handle_key_changed(now, &key);
                }
            }
            Ok(None) => {}
            // A busy store keeps its connection. The next check asks again.
            Err(error) if error.fault == StoreFault::Busy => {}
            Err(error) => self.handle_broken_connection(now, error),
        }
    }

    /// Handles the outcomes of a batch of commands that was sent at `sent_at`.
    fn handle_executed(
        &mut self,
        now: Tick,
        sent_at: Tick,
        replies: Vec<(Op, Result<Progress, StoreError>)>,
    ) {
        let mut errors = Vec::new();
        for (op, reply) in replies {
            match reply {
                Ok(Progress::Done(reply)) => self.handle_reply(now, &op, sent_at, reply),
                // The queue keeps the command to send it again, so the lease gets no reply yet.
                Ok(Progress::Postponed(pause)) => {
                    let key = self.leases.key(op.id);
                    self.postponements
                        .add(key, now + pause, self.settings.timeouts.reply);
                }
                Err(error) => {
                    self.handle_error(now, &op, sent_at, &error);
                    errors.push(error);
                }
            }
        }

        // Faults come last, because the table must have all outcomes before it hears that the
        // connection is down. A fault concerns all leases, so a run of equal ones counts once.
        errors.dedup_by_key(|error| error.fault);
        for error in errors {
            self.handle_fault(now, error);
        }
    }

    /// Handles a batch that has read or changed stored results. It succeeds or fails as a whole.
    fn handle_results(
        &mut self,
        now: Tick,
        sent_at: Tick,
        ids: Vec<QueryId>,
        replies: Result<Vec<QueryReply>, StoreError>,
    ) {
        match replies {
            Ok(replies) => {
                self.policy.handle_reply();
                if let Some(first) = ids.iter().min() {
                    extend_later_reads(&mut self.queries, now, *first);
                }
                for (id, reply) in ids.into_iter().zip(replies) {
                    // `failed_writes` goes first, because it looks up the step of the query.
                    self.failed_writes.handle_reply(id, &self.queries);
                    self.queries.handle_reply(now, id, reply);
                }
            }
            Err(error) => {
                // One key may have failed the whole batch. Its halves are then sent again, so that
                // the other queries do not get the error.
                let will_repeat =
                    self.failed_writes
                        .handle_error(now, sent_at, &ids, error.fault, &self.queries);
                if will_repeat {
                    return;
                }
                for id in ids {
                    self.handle_query_error(now, id, error.clone());
                }
            }
        }
    }

    fn handle_query_reply(&mut self, now: Tick, id: QueryId, step: QueryStep, reply: QueryReply) {
        self.policy.handle_reply();
        if let (QueryStep::ForceRelease(release), QueryReply::ForceRelease(Some(_))) =
            (step, &reply)
        {
            // This client may itself be holding or waiting for the lock. Notify its requests that
            // the key has changed.
            self.leases.handle_key_changed(now, &release.key);
        }
        self.queries.handle_reply(now, id, reply);
    }

    fn handle_query_error(&mut self, now: Tick, id: QueryId, error: StoreError) {
        let fault = ConnectionFault::Store(error.fault);
        let text = error.escaped_text();
        let queries = &mut self.queries;
        match error.fault {
            // A retry, by the client or by its caller, could remove the next holder (rule S5). A
            // permanent fault invites no retry, and keeps its kind, such as a missing permission.
            _ if error.maybe_executed && fault.is_temporary() && has_sent_removal(queries, id) => {
                queries.finish_with_error(id, Failure::OutcomeUnknown, text)
            }
            // The client reopens the store and retries the query.
            _ if error.fault.is_io() => queries.handle_no_reply(id, error.maybe_executed, fault),
            _ => queries.finish_with_error(id, Failure::Connection(fault), text),
        }
        self.handle_fault(now, error);
    }

    fn report(&mut self, event: BackendEvent) {
        self.unreported_events.push_back(event);
    }

    fn handle_reply(&mut self, now: Tick, op: &Op, sent_at: Tick, mut reply: Reply) {
        self.policy.handle_reply();
        if let (Reply::Granted { .. }, Some(lease)) = (&reply, self.leases.lease(op.id)) {
            self.policy.handle_grant(now, lease.timing(), &self.leases);
        }

        // The client finds changes for the waiter. If the store cannot name the changed keys, the
        // waiter tries again after any change (rule S9).
        if let Reply::Refused(key_state) | Reply::QueueFull(key_state) = &mut reply {
            if is_attempt(op) {
                self.postponements.handle_refusal(self.leases.key(op.id));
            }
            key_state.will_notify = self.settings.notifications;
            let is_waiter = op.waits && is_attempt(op);
            if is_waiter && !self.polling_settings.reports_all_changed_keys {
                // Only a change by another client empties the set, and none may ever come.
                if self.waiters_in_backoff.len() > 2 * self.leases.len() {
                    self.waiters_in_backoff
                        .retain(|id| self.leases.lease(*id).is_some());
                }
                self.waiters_in_backoff.insert(op.id);
            }
        }

        // A store with session locks can wait for a refused key in the server's queue.
        if self.has_session_locks && is_attempt(op) {
            let key = self.leases.key(op.id);
            if matches!(reply, Reply::Granted { .. }) {
                self.awaited_keys.handle_grant(key);
            } else {
                let may_wait = self.settings.notifications;
                self.awaited_keys
                    .handle_refusal(key.into(), may_wait, &self.leases, &self.calls);
            }
        }

        self.leases.handle_reply(now, op, sent_at, reply);
    }

    fn handle_error(&mut self, now: Tick, op: &Op, sent_at: Tick, error: &StoreError) {
        let failure = Failure::Connection(ConnectionFault::Store(error.fault));
        let text = Some(error.escaped_text());
        let maybe_executed = error.maybe_executed;

        // `Reply::Unanswered` repeats a command as soon as the client has reconnected. This is
        // right for every release (rule S6). It is also right if the command was the first to
        // notice a connection that had ended while the client was idle.
        let needs_reconnect = error.fault.is_io()
            && (op.kind == OpKind::Release
                || !op.waits && is_attempt(op) && self.policy.is_healthy());

        // A command that may have been executed is neither a success nor a failure (rule S5).
        let reply = if maybe_executed || needs_reconnect {
            Reply::Unanswered {
                failure,
                text,
                maybe_executed,
            }
        } else {
            Reply::Failed {
                failure,
                text,
                maybe_executed,
            }
        };
        self.leases.handle_reply(now, op, sent_at, reply);
    }

    fn handle_fault(&mut self, now: Tick, error: StoreError) {
        let is_denied_for_one = error.fault == StoreFault::Denied && self.has_rights_per_lock;
        if !keeps_connection(error.fault) && !is_denied_for_one {
            self.handle_broken_connection(now, error);
        } else if error.fault.is_temporary() || is_denied_for_one {
            // The store is open, but unusable for now. Treat this like a lost connection, so that
            // the client stops retrying a failed release once the lock has expired.
            self.leases.handle_connection_down(now);
        }
    }

    /// Handles an error after which the connection is unusable, unless it is already closed.
    fn handle_broken_connection(&mut self, now: Tick, error: StoreError) {
        let fails_alone = error.fault == StoreFault::Denied && self.policy.handle_denial(now);
        if self.policy.is_open() && !fails_alone {
            self.reopen(now, ConnectionFault::Store(error.fault), error);
        }
    }

    /// Marks the store as closed after an error, and schedules the next attempt to open it.
    fn reopen(&mut self, now: Tick, fault: ConnectionFault, error: StoreError) {
        let was_open = self.policy.is_open();
        let text = error.escaped_text();
        let failure = Failure::Connection(fault);

        // If the store has not replied since the last failure, a new connection has not helped.
        let is_repeated = was_open && !self.policy.is_healthy();
        self.lasting_error = is_repeated.then(|| (failure, text.clone()));
        self.policy.handle_failure(now, &self.leases);

        // Queued calls have not started, so the store has certainly not executed them.
        for call in self.calls.withdraw_requests() {
            match call {
                Call::Execute(op, ..) => {
                    let reply = Reply::Unanswered {
                        failure,
                        text: None,
                        maybe_executed: false,
                    };
                    self.leases.handle_reply(now, &op, now, reply);
                }
                Call::Query(id, _) | Call::Result(id, ..) => {
                    self.failed_writes.handle_no_reply(id);
                    self.queries.handle_no_reply(id, false, fault)
                }
                Call::Open | Call::CheckForChanges => {}
            }
        }

        // For each lock, set the deadline after which the client stops retrying a release. Do this
        // even if the store failed to open. Queuing a renewal clears the deadline, and the client
        // may have queued one while it was opening the store.
        self.leases.handle_connection_down(now);
        self.queries.handle_connection_failed(failure, text.clone());
        if !was_open || !fault.is_temporary() {
            self.leases.handle_connection_failed(now, failure, text);
        } else {
            // A read-only server may accept every login, so that no attempt to open it fails.
            note_connection_error(&mut self.leases, failure, text);
        }

        let text = Some(error.whole_text());
        let event = if was_open {
            ConnectionEvent::Down(fault)
        } else {
            ConnectionEvent::ConnectFailed { fault, text }
        };
        self.report(BackendEvent::Connection(event));
    }
}

fn is_attempt(op: &Op) -> bool {
    matches!(op.kind, OpKind::Acquire { .. })
}

/// Removes the pending step of a query from the queue `calls`. Returns `false` if that step has
/// already started to run.
fn withdraw_query<E: Engine>(calls: &CallQueue<E>, id: QueryId) -> bool {
    let is_call_of_query = |call: &Call| matches!(call, Call::Query(queued, _) | Call::Result(queued, ..) if *queued == id);
    calls.withdraw(is_call_of_query)
}

impl<E: Engine> Backend for EngineClient<E> {
    fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    fn leases_mut(&mut self) -> &mut LeaseTable {
        &mut self.leases
    }

    fn acquire(&mut self, now: Tick, request: &LeaseRequest<'_>) -> Result<LeaseId, Error> {
        self.capabilities.check(request, self.has_session_locks)?;
        Ok(self.leases.acquire(now, request)?)
    }

    fn start_query(&mut self, now: Tick, query: &Query) -> Result<QueryId, ConfigError> {
        self.queries.start_query(now, query)
    }

    fn cancel_query(&mut self, id: QueryId) {
        self.queries
            .cancel_query(id, withdraw_query(&self.calls, id));
    }

    fn is_connected(&self) -> bool {
        self.policy.is_open()
    }

    fn close(&mut self, now: Tick) {
        self.leases.close(now);
        self.queries.close(|id| withdraw_query(&self.calls, id));
    }

    fn handle_timeout(&mut self, now: Tick) {
        self.postponements.extend_waits(now, &mut self.leases);
        self.leases.handle_timeout(now);
        self.queries
            .handle_timeout(now, |id| withdraw_query(&self.calls, id));
    }

    fn deadline(&self, now: Tick) -> Tick {
        let reopen_at = self.policy.opens_at(&self.leases);
        let leases = self.leases.timer().at(now);
        let queries = self.queries.timer().at(now);
        let writes = if self.policy.is_open() {
            self.failed_writes.due_at()
        } else {
            None
        };
        let times = [
            reopen_at,
            self.change_poll_due_at(),
            leases,
            queries,
            writes,
            self.postponements.resume_at,
        ];
        times.into_iter().flatten().min().unwrap_or(Tick::MAX)
    }

    fn poll_backend_event(&mut self, now: Tick) -> Option<BackendEvent> {
        self.queue_calls(now);
        let event = self.leases.poll_event().map(BackendEvent::Lease);
        let query_result = || self.queries.poll_result().map(BackendEvent::Query);
        event
            .or_else(query_result)
            .or_else(|| self.unreported_events.pop_front())
    }

    fn receive(&mut self, cx: Option<&mut Context<'_>>) -> ReceiveResult {
        if let Some(cx) = cx {
            self.calls.register_driver_waker(cx);
        }
        let mut received_at = None;
        while let Some(call) = self.calls.next_finished() {
            let now = self.calls.now();
            received_at = Some(now);
            self.handle_finished_call(now, call);
        }
        ReceiveResult {
            received_at,
            may_have_more: false,
        }
    }

    fn shut_down(&mut self) {
        self.calls.stop();
    }

    fn call_runner(&self) -> Option<Arc<dyn CallRunner>> {
        Some(Arc::clone(&self.runner))
    }

    fn longest_overrun(&self) -> Duration {
        self.policy.longest_overrun()
    }
}

impl<E: Engine> Drop for EngineClient<E> {
    fn drop(&mut self) {
        self.calls.stop();
    }
}
