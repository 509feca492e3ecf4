//! Checks every interleaving of two leases for one key, up to a maximum number of steps. The search
//! also simulates faults of the network and the server.
//!
//! A state consists of both leases, the key, the messages on their way and the time. From each
//! state, the search tries every possible next step:
//!
//! - A command or a reply arrives, or the transport delays it.
//! - A connection closes. Its commands are lost, or arrive at any later time.
//! - The server executes a command twice, or loses its data.
//! - A process is paused, or time passes until the next event.
//! - A caller releases its lock or drops its guard.
//!
//! The search visits each state once. [`SearchLimits`] limits the time and the numbers of steps,
//! attempts and faults. Within these limits, the search is complete.
//!
//! `World::check` and `World::check_all_leases_end` contain the rules. A separate test adds bugs to
//! the simulated driver and server, and checks that the search finds them.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::error::{ConnectionFault, Failure};
use tenure_core::lease::{Lease, LeaseEvent, OpKind, Outcome, Seq, State};
use tenure_core::time::{Deadline, Tick};

use crate::state_hash;

const MS: Duration = Duration::from_millis(1);
const LEASE: Duration = Duration::from_millis(1_000);
/// The time limit of a `try_acquire`, from connecting to the reply.
const DEFAULT_REPLY_TIMEOUT: Duration = Duration::from_millis(300);
const START: Tick = Tick::from_micros(1_000_000);
const CONNECTION_CLOSED: Failure = Failure::Connection(ConnectionFault::Closed);

/// The limits of a search. Most of them are maximum numbers of faults.
#[derive(Clone, Copy, Debug)]
struct SearchLimits {
    name: &'static str,
    waits: [Wait; 2],
    /// The maximum number of steps from the start to a state.
    depth: u16,
    /// The maximum number of attempts per lease.
    attempts: u32,
    /// The maximum time that passes in the simulation.
    max_time: Duration,
    /// The maximum number of connections that close or cannot be opened.
    disconnects: u8,
    /// Whether commands can still arrive after their connection has closed.
    late_delivery: bool,
    /// The maximum number of commands that the server executes twice.
    double_executions: u8,
    /// The maximum number of times that the clock advances while a message is on its way or a
    /// client is disconnected.
    delays: u8,
    /// The maximum number of deadlines that pass while a process is paused.
    pauses: u8,
    /// The maximum number of restarts in which the server loses its data.
    data_losses: u8,
    /// Whether the transport can delay bytes.
    slow_transport: bool,
    bug: Option<Bug>,
}

/// A bug in the simulated driver or server. The search must find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// The validity starts when the reply arrives, and not when the command was sent.
    ValidityStartsAtReply,
    /// If the server refuses an attempt because the key has an earlier token of the same request,
    /// the driver reports a grant.
    OwnTokenReportedGranted,
    /// The server deletes the key without comparing the token.
    DeletesAnyToken,
    /// The server renews the key without comparing the token.
    RenewsAnyToken,
    /// The driver reports commands as unsent, although it has sent some of their bytes.
    SentReportedUnsent,
    /// If a command has no reply, the driver reports that the server has not executed it, even if
    /// the server has executed it.
    UnansweredReportedUnexecuted,
}

#[derive(Clone, Debug)]
struct Command {
    client: usize,
    seq: Seq,
    kind: OpKind,
    /// The attempts whose tokens a clean-up deletes.
    attempts_to_clear: Vec<u32>,
    sent_at: Tick,
}

#[derive(Clone, Debug)]
struct Client {
    lease: Lease,
    has_started: bool,
    is_connected: bool,
    /// Commands that the transport has not accepted yet.
    buffered: Vec<Command>,
    /// Commands on their way to the server.
    sent: VecDeque<Command>,
    /// Replies on their way to the client.
    replies: VecDeque<(Command, Outcome)>,
    /// The number of events that reported a grant.
    grants: u8,
    /// The number of events that reported the failure of the request.
    request_failures: u8,
    /// The number of events that reported the end of a held lock.
    ended_locks: u8,
    has_dropped_guard: bool,
    has_released: bool,
    /// The attempts whose tokens were deleted by a clean-up.
    cleaned_up_attempts: Vec<u32>,
    /// Whether the server has executed a command of this client twice, or after the connection had
    /// closed.
    had_late_command: bool,
}

#[derive(Clone, Debug)]
struct Key {
    client: usize,
    attempt: u32,
    expires_at: Tick,
}

#[derive(Clone, Debug)]
struct World {
    now: Tick,
    clients: [Client; 2],
    key: Option<Key>,
    /// Commands that will arrive late: commands of closed connections, and second copies of
    /// commands.
    late_commands: Vec<Command>,
    // The numbers of faults that can still occur. The fields have the same names as in
    // `SearchLimits`.
    disconnects: u8,
    double_executions: u8,
    delays: u8,
    pauses: u8,
    data_losses: u8,
    /// Whether the server has lost its data.
    has_lost_data: bool,
}

/// A step of the simulation. The number is the index of the client. Only in `ExecuteLate`, it is
/// the index of a late command.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// The client requests the lock.
    Start(usize),
    /// The transport sends the buffered commands.
    Flush(usize),
    /// The server executes the next command.
    Execute(usize),
    /// The server executes the next command now, and a second time later.
    ExecuteTwice(usize),
    /// The server executes one of the late commands.
    ExecuteLate(usize),
    /// The client receives the next reply.
    Receive(usize),
    /// The connection closes. Commands on their way are lost.
    Disconnect(usize),
    /// The connection closes. Commands on their way arrive later.
    DisconnectWithLateCommands(usize),
    ConnectFails(usize),
    Reconnect(usize),
    FireTimer(usize),
    Release(usize),
    DropGuard(usize),
    /// The server restarts without its data.
    RestartWithoutData,
    /// Time passes until the next timer fires or the key expires.
    AdvanceClock,
}

type CheckResult = Result<(), String>;

impl World {
    fn new(limits: &SearchLimits) -> Result<World, String> {
        let timing = LeaseConfig::new(LEASE)
            .renew_every(MS * 450)
            .give_up_after(MS * 800)
            .build()
            .map_err(|error| error.to_string())?;
        let client = |wait, seed| Client {
            lease: Lease::new(START, timing, wait, DEFAULT_REPLY_TIMEOUT, seed),
            has_started: false,
            is_connected: true,
            buffered: Vec::new(),
            sent: VecDeque::new(),
            replies: VecDeque::new(),
            grants: 0,
            request_failures: 0,
            ended_locks: 0,
            has_dropped_guard: false,
            has_released: false,
            cleaned_up_attempts: Vec::new(),
            had_late_command: false,
        };
        let [a, b] = limits.waits;
        let mut world = World {
            now: START,
            clients: [client(a, 1), client(b, 2)],
            key: None,
            late_commands: Vec::new(),
            disconnects: limits.disconnects,
            double_executions: limits.double_executions,
            delays: limits.delays,
            pauses: limits.pauses,
            data_losses: limits.data_losses,
            has_lost_data: false,
        };
        world.apply(Step::Start(0), limits)?;
        Ok(world)
    }

    /// Returns every step that can come next.
    fn steps(&self, limits: &SearchLimits) -> Vec<Step> {
        let mut steps = Vec::new();
        for (index, client) in self.clients.iter().enumerate() {
            if !client.has_started {
                steps.push(Step::Start(index));
                continue;
            }
            if !client.buffered.is_empty() {
                steps.push(Step::Flush(index));
            }
            if !client.sent.is_empty() {
                steps.push(Step::Execute(index));
                if self.double_executions > 0 {
                    steps.push(Step::ExecuteTwice(index));
                }
            }
            if !client.replies.is_empty() {
                steps.push(Step::Receive(index));
            }
            // If the lease has ended, closing the connection has no effect, so the search omits
            // this step.
            let has_ended = client.lease.state() == State::Done;
            if client.is_connected && self.disconnects > 0 && !has_ended {
                steps.push(Step::Disconnect(index));
                if limits.late_delivery && !client.sent.is_empty() {
                    steps.push(Step::DisconnectWithLateCommands(index));
                }
            }
            if !client.is_connected && !has_ended {
                steps.push(Step::Reconnect(index));
                if self.disconnects > 0 {
                    steps.push(Step::ConnectFails(index));
                }
            }
            if client.is_due(self.now) {
                steps.push(Step::FireTimer(index));
            }
            if !client.has_dropped_guard && !has_ended {
                steps.push(Step::DropGuard(index));
                if client.grants == 1 && !client.has_released && client.ended_locks == 0 {
                    steps.push(Step::Release(index));
                }
            }
        }
        for index in 0..self.late_commands.len() {
            steps.push(Step::ExecuteLate(index));
        }
        if self.data_losses > 0 && self.key.is_some() {
            steps.push(Step::RestartWithoutData);
        }
        let due_clients = self.clients.iter().filter(|client| client.is_due(self.now));
        let may_advance_clock = due_clients.count() <= usize::from(self.pauses.min(1));
        let is_anything_delayed = self.clients.iter().any(Client::is_io_pending);
        if may_advance_clock
            && (self.delays > 0 || !is_anything_delayed)
            && self.next_instant().is_some()
        {
            steps.push(Step::AdvanceClock);
        }
        steps
    }

    /// Returns the next time at which a timer fires or the key expires.
    fn next_instant(&self) -> Option<Tick> {
        let started = self.clients.iter().filter(|client| client.has_started);
        let deadlines = started.filter_map(|client| match client.lease.deadline() {
            Deadline::At(at, _) => Some(at),
            _ => None,
        });
        let key_expiry = self.key.as_ref().map(|key| key.expires_at);
        deadlines
            .chain(key_expiry)
            .filter(|at| *at > self.now)
            .min()
    }

    fn apply(&mut self, step: Step, limits: &SearchLimits) -> CheckResult {
        let now = self.now;
        match step {
            Step::Start(index) => {
                let client = &mut self.clients[index];
                client.has_started = true;
                let timing = *client.lease.timing();
                let seed = index as u64;
                client.lease = Lease::new(
                    now,
                    timing,
                    limits.waits[index],
                    DEFAULT_REPLY_TIMEOUT,
                    seed,
                );
                client.lease.start_attempts(now);
                self.run_driver(index, limits)
            }
            Step::Flush(index) => {
                let client = &mut self.clients[index];
                for mut command in client.buffered.drain(..) {
                    command.sent_at = now;
                    client.sent.push_back(command);
                }
                Ok(())
            }
            Step::Execute(index) | Step::ExecuteTwice(index) => {
                let Some(command) = self.clients[index].sent.pop_front() else {
                    return Ok(());
                };
                if matches!(step, Step::ExecuteTwice(_)) {
                    self.double_executions -= 1;
                    self.late_commands.push(command.clone());
                }
                let outcome = self.execute(&command, limits.bug);
                self.clients[index].replies.push_back((command, outcome));
                Ok(())
            }
            Step::ExecuteLate(at) => {
                let command = self.late_commands.remove(at);
                self.clients[command.client].had_late_command = true;
                let _ = self.execute(&command, limits.bug);
                Ok(())
            }
            Step::Receive(index) => {
                let client = &mut self.clients[index];
                let Some((command, mut outcome)) = client.replies.pop_front() else {
                    return Ok(());
                };
                match (limits.bug, outcome, command.kind) {
                    (Some(Bug::ValidityStartsAtReply), Outcome::Granted { .. }, _) => {
                        outcome = Outcome::Granted { sent_at: now };
                    }
                    (
                        Some(Bug::OwnTokenReportedGranted),
                        Outcome::Refused {
                            own_attempt: Some(own_attempt),
                            ..
                        },
                        OpKind::Acquire { .. },
                    ) if !client.cleaned_up_attempts.contains(&own_attempt) => {
                        outcome = Outcome::Granted {
                            sent_at: command.sent_at,
                        };
                    }
                    _ => {}
                }
                client
                    .lease
                    .record_round_trip_time(now.saturating_since(command.sent_at));
                client.lease.handle_outcome(now, command.seq, outcome);
                self.run_driver(index, limits)
            }
            Step::Disconnect(index) | Step::DisconnectWithLateCommands(index) => {
                self.disconnects -= 1;
                self.disconnect(
                    index,
                    matches!(step, Step::DisconnectWithLateCommands(_)),
                    limits,
                )
            }
            Step::ConnectFails(index) => {
                self.disconnects -= 1;
                let failure = Failure::Connection(ConnectionFault::ConnectFailed);
                self.clients[index]
                    .lease
                    .handle_connection_failed(now, failure);
                self.run_driver(index, limits)
            }
            Step::Reconnect(index) => {
                self.clients[index].is_connected = true;
                self.clients[index].lease.handle_connection_up(now);
                self.run_driver(index, limits)
            }
            Step::FireTimer(index) => {
                self.clients[index].lease.handle_timeout(now);
                self.run_driver(index, limits)?;
                match self.clients[index].lease.deadline().is_due(now) {
                    true => Err("a timeout left something due".to_owned()),
                    false => Ok(()),
                }
            }
            Step::Release(index) => {
                let client = &mut self.clients[index];
                client.has_released = true;
                client.lease.release(now);
                self.run_driver(index, limits)
            }
            Step::DropGuard(index) => {
                let client = &mut self.clients[index];
                client.lease.drop_guard(now);
                client.has_dropped_guard = true;
                self.run_driver(index, limits)
            }
            Step::RestartWithoutData => {
                self.data_losses -= 1;
                self.key = None;
                self.has_lost_data = true;
                for index in 0..2 {
                    if self.clients[index].is_connected {
                        self.disconnect(index, false, limits)?;
                    }
                }
                Ok(())
            }
            Step::AdvanceClock => {
                let is_io_pending = self.clients.iter().any(Client::is_io_pending);
                // `check_all_leases_end` also advances the clock if no delays are left, so the
                // number can already be zero.
                self.delays = self.delays.saturating_sub(u8::from(is_io_pending));
                self.pauses -= u8::from(self.clients.iter().any(|client| client.is_due(now)));
                self.now = self.next_instant().unwrap_or(now);
                if self
                    .key
                    .as_ref()
                    .is_some_and(|key| key.expires_at <= self.now)
                {
                    self.key = None;
                }
                Ok(())
            }
        }
    }

    fn disconnect(
        &mut self,
        index: usize,
        arrives_late: bool,
        limits: &SearchLimits,
    ) -> CheckResult {
        let now = self.now;
        let client = &mut self.clients[index];
        client.is_connected = false;
        let with_maybe_executed = |command: Command| {
            (
                command,
                limits.bug != Some(Bug::UnansweredReportedUnexecuted),
            )
        };
        let mut unanswered_commands: Vec<(Command, bool)> = Vec::new();
        unanswered_commands.extend(
            client
                .replies
                .drain(..)
                .map(|(command, _)| with_maybe_executed(command)),
        );
        if arrives_late {
            self.late_commands.extend(client.sent.iter().cloned());
        }
        unanswered_commands.extend(client.sent.drain(..).map(with_maybe_executed));
        unanswered_commands.extend(client.buffered.drain(..).map(|command| (command, false)));
        for (command, maybe_executed) in unanswered_commands {
            let outcome = Outcome::Unanswered {
                maybe_executed,
                failure: CONNECTION_CLOSED,
            };
            client.lease.handle_outcome(now, command.seq, outcome);
        }
        client.lease.handle_connection_down(now);
        self.run_driver(index, limits)
    }

    /// Executes a command on the server, in one step.
    fn execute(&mut self, command: &Command, bug: Option<Bug>) -> Outcome {
        let (sender, now) = (command.client, self.now);
        let granted = Outcome::Granted {
            sent_at: command.sent_at,
        };
        let new_key = |attempt| Key {
            client: sender,
            attempt,
            expires_at: now + LEASE,
        };
        let has_token = |key: &Key, attempt: u32| key.client == sender && key.attempt == attempt;
        let refused = |key: &Key| Outcome::Refused {
            own_attempt: (key.client == sender).then_some(key.attempt),
            remaining: Some(key.expires_at.saturating_since(now)),
            will_notify: false,
        };
        match (command.kind, &mut self.key) {
            (OpKind::Acquire { attempt }, key @ None) => {
                *key = Some(new_key(attempt));
                granted
            }
            (OpKind::Acquire { .. }, Some(key)) => refused(key),
            (
                OpKind::ReplaceOldToken { .. }
                | OpKind::RotateToken { .. }
                | OpKind::Renew { .. }
                | OpKind::Read { .. },
                None,
            ) => Outcome::Gone,
            (OpKind::Read { attempt }, Some(key)) => match refused(key) {
                Outcome::Refused { own_attempt, .. } if own_attempt == Some(attempt) => {
                    Outcome::StillHeld
                }
                refused => refused,
            },
            (
                OpKind::ReplaceOldToken { attempt, old } | OpKind::RotateToken { attempt, old },
                Some(key),
            ) if has_token(key, old) => {
                *key = new_key(attempt);
                granted
            }
            (OpKind::Renew { attempt }, Some(key))
                if has_token(key, attempt) || bug == Some(Bug::RenewsAnyToken) =>
            {
                key.expires_at = now + LEASE;
                granted
            }
            (
                OpKind::ReplaceOldToken { .. } | OpKind::RotateToken { .. } | OpKind::Renew { .. },
                Some(key),
            ) => refused(key),
            (OpKind::Release, key) => {
                let matching_index = key.as_ref().and_then(|key| {
                    command
                        .attempts_to_clear
                        .iter()
                        .position(|attempt| has_token(key, *attempt))
                });
                if matching_index.is_some() || bug == Some(Bug::DeletesAnyToken) {
                    *key = None;
                }
                Outcome::Released {
                    was_held: matching_index == Some(0),
                }
            }
        }
    }

    /// Processes all output of a lease, as a driver does after each call.
    fn run_driver(&mut self, index: usize, limits: &SearchLimits) -> CheckResult {
        let now = self.now;
        let client = &mut self.clients[index];
        loop {
            while let Some(event) = client.lease.poll_event() {
                client.record_event(event)?;
            }
            if let Some(op) = client.lease.poll_cancelled_op() {
                let count_before = client.buffered.len();
                client.buffered.retain(|command| command.seq != op.seq);
                if client.buffered.len() < count_before
                    || limits.bug == Some(Bug::SentReportedUnsent)
                {
                    client.lease.handle_unsent_op(now, op.kind);
                }
                continue;
            }
            if !client.is_connected {
                break;
            }
            let Some(op) = client.lease.poll_op() else {
                break;
            };
            let attempts_to_clear = match op.kind {
                OpKind::Release => client.lease.attempts_to_clean_up().as_slice().to_vec(),
                _ => Vec::new(),
            };
            client.check_op(op.kind, &attempts_to_clear)?;
            let command = Command {
                client: index,
                seq: op.seq,
                kind: op.kind,
                attempts_to_clear,
                sent_at: now,
            };
            match limits.slow_transport {
                true => client.buffered.push(command),
                false => client.sent.push_back(command),
            }
        }
        Ok(())
    }

    /// Checks the rules that must be true in every state.
    fn check(&self) -> CheckResult {
        let is_held = |client: &Client| client.lease.is_held_at(self.now);
        if self.has_lost_data {
            // If the server has lost its data, two clients can hold the lock.
            return Ok(());
        }
        if self.clients.iter().all(is_held) {
            return Err("held twice".to_owned());
        }
        for (index, client) in self.clients.iter().enumerate() {
            if let Some(valid_until) = client.lease.valid_until().filter(|_| is_held(client)) {
                match &self.key {
                    Some(key) if key.client != index => {
                        return Err(format!("{index} holds the other's key"));
                    }
                    Some(key) if key.expires_at < valid_until => {
                        return Err(format!("{index} holds longer than the key"));
                    }
                    Some(_) => {}
                    None => return Err(format!("{index} holds what is gone")),
                }
            }
            let belongs_to_client = |key: &Key| key.client == index;
            let has_late_commands = self
                .late_commands
                .iter()
                .any(|command| command.client == index);
            if client.lease.state() == State::Done {
                let has_no_commands =
                    client.sent.is_empty() && client.buffered.is_empty() && !has_late_commands;
                if has_no_commands
                    && !client.had_late_command
                    && self.key.as_ref().is_some_and(belongs_to_client)
                {
                    return Err(format!("{index} is done and left its key behind"));
                }
                if !client.has_dropped_guard && client.request_failures + client.ended_locks != 1 {
                    return Err(format!("{index} is done without a word"));
                }
            }
        }
        match &self.key {
            Some(key) if key.expires_at > self.now + LEASE => {
                Err("a key outlives a lease".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// Checks that all leases end if no more faults occur and every client drops its guard. The
    /// search does this in every state.
    fn check_all_leases_end(mut self, limits: &SearchLimits) -> CheckResult {
        let started_at = self.now;
        while !self.late_commands.is_empty() {
            self.apply(Step::ExecuteLate(0), limits)?;
        }
        for index in 0..2 {
            if !self.clients[index].has_started {
                self.apply(Step::Start(index), limits)?;
            }
            if !self.clients[index].has_dropped_guard {
                self.apply(Step::DropGuard(index), limits)?;
            }
        }
        loop {
            for index in 0..2 {
                if !self.clients[index].is_connected {
                    self.apply(Step::Reconnect(index), limits)?;
                }
                if self.clients[index].lease.deadline().is_due(self.now) {
                    self.apply(Step::FireTimer(index), limits)?;
                }
                // Process all commands and replies that are on their way.
                while !self.clients[index].buffered.is_empty()
                    || !self.clients[index].sent.is_empty()
                    || !self.clients[index].replies.is_empty()
                {
                    self.apply(Step::Flush(index), limits)?;
                    self.apply(Step::Execute(index), limits)?;
                    self.apply(Step::Receive(index), limits)?;
                }
            }
            if self
                .clients
                .iter()
                .all(|client| client.lease.state() == State::Done)
            {
                let any_late_command = self.clients.iter().any(|client| client.had_late_command);
                return match self.key {
                    Some(key) if !any_late_command => {
                        Err(format!("{key:?} is left when everybody is done"))
                    }
                    _ => Ok(()),
                };
            }
            if self.now.saturating_since(started_at) > LEASE + MS * 2
                || self.next_instant().is_none()
            {
                return Err("no end within a lease, though everything is well".to_owned());
            }
            self.apply(Step::AdvanceClock, limits)?;
        }
    }

    fn is_within_limits(&self, limits: &SearchLimits) -> bool {
        self.now <= START + limits.max_time
            && self
                .clients
                .iter()
                .all(|client| client.lease.attempt() <= limits.attempts)
    }

    fn is_finished(&self) -> bool {
        self.late_commands.is_empty()
            && self
                .clients
                .iter()
                .all(|client| client.lease.state() == State::Done)
    }
}

impl Client {
    fn is_io_pending(&self) -> bool {
        let is_disconnected = !self.is_connected && self.lease.state() != State::Done;
        is_disconnected
            || !self.sent.is_empty()
            || !self.replies.is_empty()
            || !self.buffered.is_empty()
    }

    fn is_due(&self, now: Tick) -> bool {
        self.has_started && self.lease.deadline().is_due(now)
    }

    fn record_event(&mut self, event: LeaseEvent) -> CheckResult {
        if self.has_dropped_guard {
            return Err(format!("event after the drop: {event:?}"));
        }
        match event {
            LeaseEvent::Acquired { .. } => self.grants += 1,
            LeaseEvent::HeldByOther { .. } | LeaseEvent::TimedOut | LeaseEvent::Failed(_) => {
                self.request_failures += 1
            }
            LeaseEvent::Lost(_) | LeaseEvent::Released { .. } | LeaseEvent::Abandoned => {
                self.ended_locks += 1
            }
            LeaseEvent::Renewed { .. }
            | LeaseEvent::RenewalFailed(_)
            | LeaseEvent::NoLongerHeld => {}
        }
        match self.grants + self.request_failures > 1 || self.ended_locks > self.grants {
            true => Err(format!("a second end: {event:?}")),
            false => Ok(()),
        }
    }

    fn check_op(&mut self, kind: OpKind, attempts_to_clear: &[u32]) -> CheckResult {
        let allows_only_cleanup = self.has_dropped_guard
            || self.has_released
            || self.request_failures + self.ended_locks > 0;
        match kind {
            OpKind::Release
                if self.ended_locks == 1 && !self.has_dropped_guard && !self.has_released =>
            {
                return Err("cleared before the guard was gone".to_owned());
            }
            OpKind::Release => self.cleaned_up_attempts.extend(attempts_to_clear),
            _ if allows_only_cleanup => return Err(format!("{kind:?} after the end")),
            OpKind::Renew { attempt }
            | OpKind::Acquire { attempt }
            | OpKind::ReplaceOldToken { attempt, .. }
            | OpKind::RotateToken { attempt, .. }
                if self.cleaned_up_attempts.contains(&attempt) =>
            {
                return Err(format!("{kind:?} writes what was cleared"));
            }
            _ => {}
        }
        Ok(())
    }
}

/// The result of a search.
struct SearchResult {
    state_count: usize,
    transitions: u64,
    /// The number of states from which the search did not continue because of its limits.
    states_at_limits: usize,
    /// The number of states in which all leases had ended.
    finished_states: usize,
    /// A description of the first violation, and the steps that led to it.
    violation: Option<(String, Vec<Step>)>,
}

fn search(limits: &SearchLimits) -> SearchResult {
    let started_at = Instant::now();
    let mut result = SearchResult {
        state_count: 0,
        transitions: 0,
        states_at_limits: 0,
        finished_states: 0,
        violation: None,
    };
    let start = match World::new(limits) {
        Ok(world) => world,
        Err(problem) => {
            result.violation = Some((problem, Vec::new()));
            return result;
        }
    };
    let mut visited = HashSet::from([state_hash(&start)]);
    // For each state, the index of the previous state, and the step that led from there to this
    // state. `steps_to_state` uses this to find the steps that led to a violation.
    let mut previous_states: Vec<(usize, Step)> = vec![(0, Step::AdvanceClock)];
    let mut unexplored = VecDeque::from([(0, 0, start)]);
    'search: while let Some((previous_index, depth, world)) = unexplored.pop_front() {
        for step in world.steps(limits) {
            let mut next_world = world.clone();
            let applied = next_world.apply(step, limits);
            result.transitions += 1;
            let violated_rule = match applied.and_then(|()| next_world.check()) {
                Ok(()) if !visited.insert(state_hash(&next_world)) => continue,
                Ok(()) => next_world.clone().check_all_leases_end(limits).err(),
                Err(problem) => Some(problem),
            };
            previous_states.push((previous_index, step));
            let state_index = previous_states.len() - 1;
            if let Some(problem) = violated_rule {
                result.violation = Some((problem, steps_to_state(&previous_states, state_index)));
                break 'search;
            }
            if next_world.is_finished() {
                result.finished_states += 1;
            } else if depth + 1 < limits.depth && next_world.is_within_limits(limits) {
                unexplored.push_back((state_index, depth + 1, next_world));
            } else {
                result.states_at_limits += 1;
            }
        }
    }
    result.state_count = visited.len();
    println!(
        "{}{}: {} states, {} transitions, {} ends, {} at the bounds, {:.1} s",
        limits.name,
        limits
            .bug
            .map_or(String::new(), |bug| format!(" with {bug:?}")),
        result.state_count,
        result.transitions,
        result.finished_states,
        result.states_at_limits,
        started_at.elapsed().as_secs_f64()
    );
    result
}

/// Returns the steps from the start to this state.
fn steps_to_state(previous_states: &[(usize, Step)], mut index: usize) -> Vec<Step> {
    let mut steps = Vec::new();
    while index > 0 {
        steps.push(previous_states[index].1);
        index = previous_states[index].0;
    }
    steps.reverse();
    steps
}

const BASE_LIMITS: SearchLimits = SearchLimits {
    name: "calm",
    waits: [Wait::Forever, Wait::Now],
    depth: 11,
    attempts: 3,
    max_time: Duration::from_millis(2_100),
    disconnects: 0,
    late_delivery: false,
    double_executions: 0,
    delays: 2,
    pauses: 0,
    data_losses: 0,
    slow_transport: false,
    bug: None,
};

const SEARCH_LIMITS: &[SearchLimits] = &[
    BASE_LIMITS,
    SearchLimits {
        name: "one death",
        depth: 9,
        disconnects: 1,
        late_delivery: true,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "two deaths",
        depth: 8,
        disconnects: 2,
        late_delivery: true,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "executed twice",
        depth: 9,
        double_executions: 1,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "slept through",
        depth: 10,
        pauses: 1,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "data lost",
        depth: 10,
        data_losses: 1,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "slow transport",
        depth: 11,
        slow_transport: true,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "two that wait",
        depth: 9,
        waits: [Wait::Forever, Wait::For(Duration::from_millis(200))],
        disconnects: 1,
        ..BASE_LIMITS
    },
];

fn check_rules(limits: &SearchLimits) {
    let result = search(limits);
    if let Some((problem, steps)) = result.violation {
        panic!("{}: {problem}, after {steps:#?}", limits.name);
    }
    assert!(
        result.finished_states > 0,
        "{}: nothing ever ended",
        limits.name
    );
}

#[test]
fn every_interleaving_keeps_the_rules() {
    for limits in SEARCH_LIMITS
        .iter()
        .filter(|limits| limits.disconnects == 0)
    {
        check_rules(limits);
    }
}

#[test]
fn every_interleaving_keeps_the_rules_when_connections_fail() {
    for limits in SEARCH_LIMITS.iter().filter(|limits| limits.disconnects > 0) {
        check_rules(limits);
    }
}

/// This search goes two steps deeper than the usual tests, and visits millions of states. To run
/// it, use `cargo test --release -p tenure-core --test searches -- --ignored --nocapture lease::`.
#[test]
#[ignore = "more than a minute, in a release build"]
fn every_interleaving_keeps_the_rules_in_a_deeper_search() {
    for limits in SEARCH_LIMITS {
        check_rules(&SearchLimits {
            depth: limits.depth + 2,
            ..*limits
        });
    }
}

/// Adds bugs to the simulated driver and server, and checks that the search finds them.
#[test]
fn search_finds_simulated_bugs() {
    for (bug, limits) in [
        (Bug::ValidityStartsAtReply, BASE_LIMITS),
        (
            Bug::OwnTokenReportedGranted,
            SearchLimits {
                disconnects: 1,
                waits: [Wait::Forever, Wait::Now],
                ..BASE_LIMITS
            },
        ),
        (Bug::DeletesAnyToken, BASE_LIMITS),
        (Bug::RenewsAnyToken, BASE_LIMITS),
        (Bug::SentReportedUnsent, BASE_LIMITS),
        (
            Bug::UnansweredReportedUnexecuted,
            SearchLimits {
                disconnects: 1,
                ..BASE_LIMITS
            },
        ),
    ] {
        let limits = SearchLimits {
            bug: Some(bug),
            ..limits
        };
        match search(&limits).violation {
            Some((problem, steps)) => println!("{bug:?}: {problem}, after {steps:?}"),
            None => panic!("{bug:?} is not found"),
        }
    }
}
