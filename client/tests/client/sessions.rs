//! Tests of session locks on a simulated database server, whose sessions end and whose replies get
//! lost. Each test controls the clock.

mod server;

use std::assert_matches;
use std::iter;
use std::sync::mpsc;
use std::time::Duration;

use tenure_client::engine::{
    Action, Bytes, ChangeNotifier, Command, Engine as _, Progress, Reply, SessionLocks,
    TokenFactory,
};
use tenure_client::{Config, StoreFault};
use tenure_core::config::{LeaseConfig, Sharing, Wait};
use tenure_core::error::{ConnectionFault, Failure};
use tenure_core::internal::wait_ends;
use tenure_core::lease::Cause;
use tenure_core::leases::{EventKind, LeaseId, LeaseRequest, LeaseTable, Options};
use tenure_core::names::Names;
use tenure_core::store::AfterRelease;
use tenure_core::time::Tick;

use server::{FakeSession, Server, StatementFault};

const LEASE: Duration = Duration::from_secs(10);
const MILLISECOND: Duration = Duration::from_millis(1);

/// A process with a client. Each method does one step of the driver's work, so that a test controls
/// the order of the steps.
struct Process<const POLLS: bool = false> {
    server: Server,
    leases: LeaseTable,
    engine: SessionLocks<FakeSession<POLLS>>,
    request_count: u8,
    /// The timeout of each call to the engine.
    timeout: Duration,
}

impl Process {
    fn new(server: &Server) -> Process {
        Process::on(server)
    }
}

impl<const POLLS: bool> Process<POLLS> {
    fn on(server: &Server) -> Self {
        Process::with_engine(server, SessionLocks::new(FakeSession::on(server)))
    }

    fn with_engine(server: &Server, mut engine: SessionLocks<FakeSession<POLLS>>) -> Self {
        engine.open(LEASE).unwrap();
        Process {
            server: server.clone(),
            leases: LeaseTable::new(Names::new("", "me").unwrap(), 1),
            engine,
            request_count: 0,
            timeout: LEASE,
        }
    }

    fn now(&self) -> Tick {
        self.server.state().now
    }

    fn request(&mut self, name: &str, wait: Wait) -> LeaseId {
        self.request_with_lease(name, wait, LEASE)
    }

    fn request_with_lease(&mut self, name: &str, wait: Wait, lease: Duration) -> LeaseId {
        let id = self.add_request(name, wait, lease);
        self.execute_due_commands();
        id
    }

    fn add_request(&mut self, name: &str, wait: Wait, lease: Duration) -> LeaseId {
        self.request_count = self.request_count.wrapping_add(1);
        let request = LeaseRequest {
            name: name.as_bytes(),
            timing: LeaseConfig::new(lease).build().unwrap(),
            wait,
            options: Options::default(),
            secret: [self.request_count; 16],
            requested_at_ms: 0,
        };
        self.leases.acquire(self.now(), &request).unwrap()
    }

    fn acquire(&mut self, name: &str) -> LeaseId {
        let id = self.request(name, Wait::Now);
        assert!(self.holds(id));
        id
    }

    fn holds(&self, id: LeaseId) -> bool {
        self.leases.is_held_at(id, self.now())
    }

    /// Executes all commands that are due.
    fn execute_due_commands(&mut self) {
        let now = self.now();
        self.leases.handle_timeout(now);
        while let Some(op) = self.leases.poll_op(now) {
            let Some(command) = self.leases.command(&op) else {
                continue;
            };
            let reply = self
                .engine
                .execute(&[command], self.timeout)
                .remove(0)
                .map(reply_of);
            let error = reply.as_ref().err().cloned();
            let reply = reply.unwrap_or_else(|error| {
                let failure = Failure::Connection(ConnectionFault::Store(error.fault));
                match error.maybe_executed {
                    true => Reply::Unanswered {
                        failure,
                        text: None,
                        maybe_executed: true,
                    },
                    false => Reply::Failed {
                        failure,
                        text: None,
                        maybe_executed: false,
                    },
                }
            });
            self.leases.handle_reply(now, &op, now, reply);
            if error.is_some_and(|error| error.fault == StoreFault::Io) {
                self.reopen();
            }
        }
    }

    fn reopen(&mut self) {
        self.engine.open(LEASE).unwrap();
        self.leases.handle_connection_up(self.now());
    }

    /// Checks for changes, as the client does 40 times per second.
    fn check_changes(&mut self) {
        let now = self.now();
        match self.engine.changes(self.timeout) {
            Ok(changed) => {
                for key in changed.unwrap_or_default() {
                    self.leases.handle_key_changed(now, &key);
                }
            }
            Err(_) => self.reopen(),
        }
        self.execute_due_commands();
    }

    /// Tells the engine whether a request still waits for this name, as the client does.
    fn report_awaited(&mut self, name: &str) {
        let end = wait_ends(&self.leases, name.as_bytes()).max();
        let time_left = end.map(|end| end.saturating_since(self.now()));
        self.engine.set_awaited(name.as_bytes(), time_left);
    }

    /// Advances the clock in small steps. After each step, the client can renew its leases.
    fn advance(&mut self, time: Duration) {
        let until = self.now() + time;
        while self.now() < until {
            self.server.advance(LEASE / 100);
            self.check_changes();
        }
    }

    fn take_events(&mut self) -> Vec<EventKind> {
        std::iter::from_fn(|| self.leases.poll_event())
            .map(|event| event.kind)
            .collect()
    }
}

#[test]
fn requests_of_one_process_exclude_each_other() {
    let server = Server::new();
    let mut process = Process::new(&server);
    let held = process.acquire("a");
    let waiter = process.request("a", Wait::Forever);
    let attempt = process.request("a", Wait::Now);
    assert!(process.holds(held) && !process.holds(waiter) && !process.holds(attempt));
    process.leases.drop_guard(process.now(), held);
    process.execute_due_commands();
    // The waiter acquires the lock at once, without checking for changes.
    assert!(process.holds(waiter));
    // The server ends a session that holds a lock and has been idle for the duration of one lease.
    // A session without locks can stay idle forever.
    let now = process.now();
    assert_eq!(server.state().sessions[&1], now + LEASE);
    process.leases.drop_guard(process.now(), waiter);
    process.execute_due_commands();
    assert!(!server.is_locked(b"a"));
    assert_eq!(server.state().sessions[&1], Tick::MAX);
}

#[test]
fn fresh_reply_replaces_the_check_unless_the_session_has_ended() {
    let server = Server::new();
    server.state().round_trip = 200 * MILLISECOND;
    let mut process = Process::new(&server);
    let held = process.acquire("a");
    process.check_changes();
    assert_eq!(server.state().statements_executed, 1);
    server.advance(200 * MILLISECOND);
    process.check_changes();
    assert_eq!(server.state().statements_executed, 2);
    process.acquire("b");
    server.kill(1);
    process.check_changes();
    assert!(!process.holds(held));
}

/// Returns a process whose request stands in the server's queue, and a function that lets the
/// server grant the lock to it.
fn process_in_queue(server: &Server) -> (Process, LeaseId, impl FnOnce()) {
    join_queue(Process::new(server), Process::new(server), Duration::ZERO)
}

/// Like `process_in_queue`, for a request that has already waited for `waited`.
fn join_queue(
    mut holder: Process,
    mut process: Process,
    waited: Duration,
) -> (Process, LeaseId, impl FnOnce()) {
    let (notify, notified) = mpsc::channel();
    let notifier = ChangeNotifier::new(move || _ = notify.send(()));
    process.engine.set_change_notifier(notifier);
    let held = holder.acquire("a");
    let waiter = process.request("a", Wait::Forever);
    holder.advance(waited);
    process.engine.set_awaited(b"a", Some(Duration::MAX));
    process.check_changes();
    let grant = move || {
        holder.leases.drop_guard(holder.now(), held);
        holder.execute_due_commands();
        notified.recv().unwrap();
    };
    (process, waiter, grant)
}

#[test]
fn limits_of_a_wait_follow_from_the_settings_however_long_it_has_lasted() {
    let config = |more| Config::from_url(&format!("mysql://h/d?mode=session{more}")).unwrap();
    for (config, seconds) in [
        (config(""), [15, 5]),
        (config("&keep_place_for=60m&reply_timeout=9s"), [3_600, 9]),
        (config("").keep_place_for(Duration::MAX), [86_400, 5]),
    ] {
        let server = Server::new();
        let engine = SessionLocks::with_config(FakeSession::new(&server), &config);
        let process = Process::with_engine(&server, engine);
        let (_process, _, grant) = join_queue(Process::new(&server), process, 100 * LEASE);
        grant();
        let [limit, timeout] = seconds.map(Duration::from_secs);
        assert_eq!(server.state().waits, [(limit, timeout)]);
    }
}

#[test]
fn check_every_sets_how_often_the_server_is_asked() {
    for (url, interval_ms, checks) in [
        ("mysql://h/d?mode=session", 500, 3),
        ("mysql://h/d?mode=session&check_every=100ms", 100, 15),
        ("postgres://h/d?mode=session&check_every=1s", 500, 2),
        ("sqlserver://u:p@h/d?check_every=10s", 500, 1),
        ("oracle://u:p@h/d?check_every=10s", 500, 1),
    ] {
        let (server, config) = (Server::new(), Config::from_url(url).unwrap());
        let engine = SessionLocks::with_config(FakeSession::new(&server), &config);
        let mut process = Process::with_engine(&server, engine);
        let held = process.acquire("a");
        let interval = process.engine.polling_settings().interval_while_held;
        assert_eq!(interval, interval_ms * MILLISECOND);
        for _ in 0..1_500 / interval_ms {
            server.advance(interval);
            process.check_changes();
        }
        assert_eq!(server.state().statements_executed, 1 + checks, "{url}");
        server.kill(1);
        process.advance(LEASE / 5);
        assert!(!process.holds(held));
    }
}

/// Returns a process that has one lock in session 2, and one in session 3.
fn process_with_two_sessions(server: &Server) -> (Process, [LeaseId; 2]) {
    let (mut process, first, grant) = process_in_queue(server);
    let second = process.acquire("b");
    grant();
    process.check_changes();
    process.timeout = LeaseConfig::new(LEASE).build().unwrap().reply_timeout();
    (process, [first, second])
}

#[test]
fn locks_survive_replies_that_take_longer_than_the_timeout_of_a_renewal() {
    let server = Server::new();
    let (mut process, [first, second]) = process_with_two_sessions(&server);
    server.state().reply_time = LEASE / 10;
    assert!(process.timeout < LEASE / 10);
    process.advance(3 * LEASE);
    assert!(process.holds(first) && process.holds(second));
    process.leases.drop_guard(process.now(), first);
    process.advance(3 * LEASE);
    assert!(!server.is_locked(b"a") && process.holds(second));
}

#[test]
fn silent_session_delays_the_others_by_an_eighth_of_their_lease() {
    let server = Server::new();
    let (mut process, _) = process_with_two_sessions(&server);
    let held = ["c", "d"].map(|name| process.acquire(name));
    server.state().silent = Some(3);
    let (now, leases) = (process.now(), &mut process.leases);
    leases.renew_now(now, held[0]);
    leases.release(now, held[1]);
    let ops: Vec<_> = std::iter::from_fn(|| leases.poll_op(now)).collect();
    let commands: Vec<_> = ops.iter().map(|op| leases.command(op).unwrap()).collect();
    let replies = process.engine.execute(&commands, process.timeout);
    assert_matches!(replies[..], [Err(_), Err(_)]);
    assert_eq!(process.now(), now + LEASE / 8);
}

#[test]
fn wait_on_the_only_session_gets_the_lock() {
    let server = Server::new();
    let (mut process, waiter, grant) = process_in_queue(&server);
    let attempt = process.request("a", Wait::Now);
    assert!(!process.holds(attempt));
    grant();
    process.check_changes();
    process.advance(LEASE * 2);
    assert!(process.holds(waiter) && server.is_locked(b"a"));
    assert_eq!(server.state().sessions_opened, 2);
}

#[test]
fn rule_s1_grant_that_has_ended_while_the_process_was_frozen_is_not_used() {
    let server = Server::new();
    let (mut process, waiter, grant) = process_in_queue(&server);
    grant();
    server.advance(LEASE);
    let mut other = Process::new(&server);
    other.acquire("a");
    process.check_changes();
    assert!(!process.holds(waiter));
}

#[test]
fn lock_that_is_granted_after_a_cancellation_is_released() {
    let server = Server::new();
    let (mut process, waiter, grant) = process_in_queue(&server);
    process.leases.cancel(process.now(), waiter);
    process.engine.set_awaited(b"a", None);
    grant();
    assert!(server.is_locked(b"a"));
    process.check_changes();
    assert!(!server.is_locked(b"a"));
}

#[test]
fn rule_s1_grant_of_a_wait_is_not_used_after_an_unlock_without_a_reply() {
    let server = Server::new();
    let (mut process, waiter, grant) = process_in_queue(&server);
    grant();
    // With this lock, the session outlasts an error.
    let other = process.acquire("other");
    process.leases.cancel(process.now(), waiter);
    process.engine.set_awaited(b"a", None);
    server.state().fault = Some(StatementFault::ExecutedWithError);
    process.check_changes();
    assert!(process.holds(other) && !server.is_locked(b"a"));

    let next = process.request("a", Wait::Now);
    assert_eq!(process.holds(next), server.is_locked(b"a"));
}

#[test]
fn rule_s6_lock_that_a_poll_may_have_got_is_claimed_or_released() {
    use StatementFault::{ExecutedWithError, NotExecuted};
    for fault in [None, Some(ExecutedWithError), Some(NotExecuted)] {
        for is_cancelled in [false, true] {
            let server = Server::new();
            let mut holder = Process::new(&server);
            let held = holder.acquire("a");
            let mut process = Process::<true>::on(&server);
            // With this lock, the session outlasts an error.
            let other = process.acquire("other");
            let waiter = process.request("a", Wait::Forever);
            process.report_awaited("a");
            process.check_changes();

            holder.leases.drop_guard(holder.now(), held);
            holder.execute_due_commands();
            server.state().fault = fault;
            let changed = process.engine.changes(LEASE).unwrap();
            assert_eq!(changed, Some(vec![Bytes::from("a")]), "{fault:?}");

            if is_cancelled {
                process.leases.cancel(process.now(), waiter);
                process.report_awaited("a");
            }
            process.leases.handle_key_changed(process.now(), b"a");
            process.advance(LEASE / 50);
            assert!(process.holds(other));
            assert_eq!(process.holds(waiter), !is_cancelled, "{fault:?}");
            assert_eq!(server.is_locked(b"a"), !is_cancelled, "{fault:?}");
        }
    }
}

#[test]
fn waiter_asks_for_the_holder_again_when_its_answer_is_15_s_old() {
    let server = Server::new();
    server.state().locked.insert("a".into(), (u32::MAX, 1));
    let mut process = Process::<true>::on(&server);
    process.request_with_lease("a", Wait::Forever, 10 * LEASE);
    // An attempt takes one statement, and the question for the holder a second one.
    for (seconds, statements) in [(1, 1), (13, 1), (1, 2), (14, 1), (1, 2)] {
        server.advance(Duration::from_secs(seconds));
        server.state().statements_executed = 0;
        process.execute_due_commands();
        assert_eq!(server.state().statements_executed, statements);
    }
}

#[test]
fn long_lease_of_a_waiter_does_not_extend_a_lock_that_the_same_statement_grants() {
    let server = Server::new();
    server.state().locked.insert("a".into(), (u32::MAX, 1));
    let mut process = Process::<true>::on(&server);
    process.request_with_lease("a", Wait::Forever, 100 * LEASE);
    server.advance(Duration::from_secs(1));
    process.add_request("b", Wait::Now, LEASE);

    let now = process.now();
    process.leases.handle_timeout(now);
    let ops = Vec::from_iter(iter::from_fn(|| process.leases.poll_op(now)));
    let commands = Vec::from_iter(ops.iter().filter_map(|op| process.leases.command(op)));
    assert_eq!(process.engine.execute(&commands, LEASE).len(), 2);
    assert!(server.is_locked(b"b"));

    // The process freezes.
    server.advance(10 * LEASE);
    assert!(!server.is_locked(b"b"));
}

#[test]
fn long_lease_of_a_refused_attempt_does_not_extend_a_held_lock() {
    for names_owners in [false, true] {
        let server = Server::new();
        server.state().names_owners = names_owners;
        server.state().locked.insert("a".into(), (u32::MAX, 1));
        let mut process = Process::new(&server);
        process.acquire("b");
        process.request_with_lease("a", Wait::Now, 100 * LEASE);

        // The process freezes.
        server.advance(LEASE);
        assert!(!server.is_locked(b"b"), "{names_owners}");
    }
}

#[test]
fn new_session_does_not_hide_the_losses_of_the_old_one() {
    let server = Server::new();
    let mut process = Process::new(&server);
    let [renewed, other] = ["a", "b"].map(|name| process.acquire(name));
    server.kill(1);
    process.leases.renew_now(process.now(), renewed);
    process.execute_due_commands();
    process.request("c", Wait::Now);
    process.check_changes();
    assert!(!process.holds(renewed) && !process.holds(other));
}

#[test]
fn extra_session_loses_only_its_own_locks_and_is_closed_when_idle() {
    let server = Server::new();
    let (mut process, waiter, grant) = process_in_queue(&server);
    let other_lock = process.acquire("b");
    grant();
    process.check_changes();
    assert!(process.holds(waiter));
    server.kill(2);
    // Another client can have the lock now, so the holder must not wait for its next renewal.
    process.check_changes();
    assert!(!process.holds(waiter));
    process.advance(LEASE);
    assert!(process.holds(other_lock));

    let server = Server::new();
    let (mut process, waiter, grant) = process_in_queue(&server);
    let other_lock = process.acquire("b");
    grant();
    process.check_changes();
    process.leases.drop_guard(process.now(), waiter);
    process.advance(LEASE * 2);
    assert!(process.holds(other_lock));
    // The first session belongs to the earlier holder.
    assert!(server.state().sessions.keys().eq(&[1, 3]));
}

#[test]
fn ended_session_is_reported_as_loss_and_its_locks_are_not_reacquired() {
    let server = Server::new();
    let mut process = Process::new(&server);
    let held = [process.acquire("a"), process.acquire("b")];
    process.take_events();
    server.kill(1);
    process.check_changes();
    let is_loss = |kind: &EventKind| matches!(kind, EventKind::Lost { lost, .. } if lost.cause == Cause::Gone);
    let events = process.take_events();
    assert!(
        events.len() == 2 && events.iter().all(is_loss),
        "{events:?}"
    );
    process.advance(LEASE);
    assert!(!held.into_iter().any(|id| process.holds(id)));
    assert!(!server.is_locked(b"a") && !server.is_locked(b"b"));
    assert_eq!(server.state().sessions_opened, 2);
    process.acquire("c");
}

#[test]
fn acquire_without_a_reply_leaves_nothing_locked() {
    for fault in [
        StatementFault::ExecutedWithError,
        StatementFault::NotExecuted,
        StatementFault::SessionKilled,
    ] {
        for has_other_lock in [false, true] {
            let server = Server::new();
            let mut process = Process::new(&server);
            let other_lock = has_other_lock.then(|| process.acquire("kept"));
            server.state().fault = Some(fault);
            let id = process.request("a", Wait::Now);
            // If a session ends while it has no locks, the client opens a new session without
            // reporting an error.
            let is_session_replaced = fault == StatementFault::SessionKilled && !has_other_lock;
            assert_eq!(process.holds(id), is_session_replaced);
            process.leases.drop_guard(process.now(), id);
            process.execute_due_commands();
            process.check_changes();
            process.check_changes();
            assert!(!server.is_locked(b"a"), "{fault:?}");
            // The other lock stays held unless its session has ended.
            let is_kept = has_other_lock && fault != StatementFault::SessionKilled;
            assert_eq!(other_lock.is_some_and(|id| process.holds(id)), is_kept);
            let sessions_opened = server.state().sessions_opened;
            assert_eq!(
                sessions_opened,
                2 - u32::from(is_kept),
                "{fault:?} {has_other_lock}"
            );
            process.acquire("a");
        }
    }
}

#[test]
fn abandoned_session_lock_stays_taken_until_its_lease_ends() {
    let server = Server::new();
    let mut process = Process::new(&server);
    let held = process.acquire("a");
    process.leases.abandon(process.now(), held);
    process.advance(LEASE - LEASE / 50);
    assert!(server.is_locked(b"a") && process.engine.polling_settings().poll_while_idle);
    process.advance(LEASE / 50);
    assert!(!server.is_locked(b"a") && !process.engine.polling_settings().poll_while_idle);
}

#[test]
fn commands_of_the_same_kind_share_one_sql_statement() {
    let server = Server::new();
    let mut process = Process::new(&server);
    let timing = LeaseConfig::new(LEASE).build().unwrap();
    let now = process.now();
    let leases = &mut process.leases;
    let mut acquire = |name: u8| {
        let request = LeaseRequest {
            name: &[name],
            timing,
            wait: Wait::Now,
            options: Options::default(),
            secret: [name; 16],
            requested_at_ms: 0,
        };
        leases.acquire(now, &request).unwrap()
    };
    let held: Vec<LeaseId> = (0..100).map(&mut acquire).collect();
    let mut execute = |leases: &mut LeaseTable| {
        let ops: Vec<_> = std::iter::from_fn(|| leases.poll_op(now)).collect();
        let commands: Vec<_> = ops.iter().map(|op| leases.command(op).unwrap()).collect();
        let replies = process.engine.execute(&commands, LEASE);
        for (op, reply) in ops.iter().zip(replies) {
            leases.handle_reply(now, op, now, reply_of(reply.unwrap()));
        }
        std::mem::take(&mut server.state().statements_executed)
    };
    assert_eq!(execute(leases), 1);
    held.iter().for_each(|id| leases.renew_now(now, *id));
    assert_eq!(execute(leases), 1);
    assert!(held.iter().all(|id| leases.is_held_at(*id, now)));
    held.iter().for_each(|id| leases.release(now, *id));
    assert_eq!(execute(leases), 1);
    assert!(server.state().locked.is_empty());
}

#[test]
fn attempts_that_repeat_a_name_need_no_further_statements() {
    let server = Server::new();
    let (mut other, mut process) = (Process::new(&server), Process::new(&server));
    other.acquire("0");
    let (names, secrets) = (
        Names::new("", "me").unwrap(),
        Vec::from_iter((0..60).map(|number| [number; 16])),
    );
    // Twenty attempts for the taken name, and two in a row for each free one.
    let keys = Vec::from_iter((0..60_u8).map(|number| (number / 2).saturating_sub(9).to_string()));
    let commands = keys.iter().zip(&secrets).map(|(key, secret)| Command {
        key: key.as_bytes(),
        tokens: TokenFactory::new(&names, secret, 1),
        ttl: LEASE,
        is_renewed: true,
        fence: None,
        sharing: Sharing::Exclusive,
        unanswered_attempts: &[],
        action: Action::Acquire {
            attempt: 1,
            queue: None,
        },
    });
    server.state().statements_executed = 0;
    let replies = process.engine.execute(&Vec::from_iter(commands), LEASE);
    let is_granted = |at: &usize| matches!(replies[*at], Ok(Progress::Done(Reply::Granted { .. })));
    assert!((0..60).filter(is_granted).eq((20..60).step_by(2)));
    // One statement locks the names, and one asks who holds the taken one.
    assert_eq!(server.state().statements_executed, 2);
}

#[test]
fn release_and_attempt_for_one_name_get_their_own_replies() {
    let server = Server::new();
    let mut process = Process::new(&server);
    let names = Names::new("", "me").unwrap();
    let command = |secret, action| Command {
        key: b"a",
        tokens: TokenFactory::new(&names, secret, 1),
        ttl: LEASE,
        is_renewed: true,
        fence: None,
        sharing: Sharing::Exclusive,
        unanswered_attempts: &[],
        action,
    };
    let attempt = Action::Acquire {
        attempt: 1,
        queue: None,
    };
    let release = Action::Release {
        attempts: &[1],
        holder_token_count: 1,
        after_release: AfterRelease::Delete,
    };
    let (first, second) = (&[1; 16], &[2; 16]);
    let batch = [
        (first, attempt),
        (second, attempt),
        (first, release),
        (second, attempt),
    ];
    let replies = process.engine.execute(
        &batch.map(|(secret, action)| command(secret, action)),
        LEASE,
    );
    let replies = Vec::from_iter(replies.into_iter().map(|reply| reply.map(reply_of)));
    assert_matches!(replies[1], Ok(Reply::Refused(_)), "{replies:?}");
    assert_matches!(
        replies[2],
        Ok(Reply::Released { was_held: true, .. }),
        "{replies:?}"
    );
    assert_matches!(replies[3], Ok(Reply::Granted { .. }), "{replies:?}");
}

/// Several processes lock and release a few names, while statements fail, sessions end, and one
/// process at a time is frozen. The test checks that each lock has at most one holder, and that the
/// server has locked the name of every held lock.
#[test]
fn held_locks_exist_on_the_server_despite_random_failures() {
    check_random_failures::<false>();
    check_random_failures::<true>();
}

fn check_random_failures<const POLLS: bool>() {
    const NAME_COUNT: u64 = 3;
    for seed in 1..60_u64 {
        let server = Server::new();
        let mut processes: Vec<Process<POLLS>> = (0..3).map(|_| Process::on(&server)).collect();
        let mut requests: Vec<(usize, LeaseId, u64)> = Vec::new();
        let mut random = seed;
        let mut random_below = |end: u64| {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (random >> 33) % end
        };
        // The index of the frozen process, or 3 if no process is frozen.
        let mut frozen_index = 3;
        for _ in 0..200 {
            if random_below(20) == 0 {
                frozen_index = random_below(4) as usize;
            }
            let (index, name) = (random_below(3) as usize, random_below(NAME_COUNT));
            if index == frozen_index {
                continue;
            }
            let faults = [
                StatementFault::ExecutedWithError,
                StatementFault::NotExecuted,
                StatementFault::SessionKilled,
            ];
            let process = &mut processes[index];
            match random_below(8) {
                0 => server.state().fault = Some(faults[random_below(3) as usize]),
                1..=3 => {
                    let wait = if random_below(2) == 0 {
                        Wait::Now
                    } else {
                        Wait::Forever
                    };
                    requests.push((index, process.request(&name.to_string(), wait), name));
                }
                4..=5 => {
                    let request = requests.iter().position(|(owner, ..)| *owner == index);
                    if let Some(request) = request {
                        let (_, id, _) = requests.swap_remove(request);
                        process.leases.drop_guard(process.now(), id);
                        process.execute_due_commands();
                    }
                }
                _ => process.check_changes(),
            }
            if POLLS {
                (0..NAME_COUNT).for_each(|name| process.report_awaited(&name.to_string()));
            }
            server.advance(MILLISECOND * random_below(1_000) as u32);
            let running = processes.iter_mut().enumerate();
            let running = running.filter(|(index, _)| *index != frozen_index);
            running.for_each(|(_, process)| process.check_changes());
            for name in 0..NAME_COUNT {
                let holds = |(index, id, requested): &&(usize, LeaseId, u64)| {
                    *requested == name && processes[*index].holds(*id)
                };
                let holders = requests.iter().filter(holds).count();
                assert!(holders <= 1, "seed {seed}: {holders} hold {name}");
                let is_locked = server.is_locked(name.to_string().as_bytes());
                assert!(
                    is_locked || holders == 0,
                    "seed {seed}: {name} is not locked"
                );
            }
        }
        server.state().fault = None;
        for (index, id, _) in requests {
            let process = &mut processes[index];
            process.leases.drop_guard(process.now(), id);
            (0..NAME_COUNT).for_each(|name| process.report_awaited(&name.to_string()));
        }
        processes
            .iter_mut()
            .for_each(|process| process.advance(LEASE * 2));
        let locked = std::mem::take(&mut server.state().locked);
        assert!(locked.is_empty(), "seed {seed}: {locked:?}");
    }
}

fn reply_of(progress: Progress) -> Reply {
    match progress {
        Progress::Done(reply) => reply,
        Progress::Postponed(_) => panic!("a session postpones nothing"),
    }
}
