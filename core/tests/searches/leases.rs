//! Checks every interleaving of two lease tables, up to a maximum number of steps. This search
//! works like the one in `lease.rs`, but with whole tables instead of single leases.
//!
//! One of the two processes has two requests for the same lock, to test its local queue. The server
//! can restart and return errors, even for a command that it has executed. At any time, a caller
//! can release or abandon its lock, drop its guard, or close the client.
//!
//! The search stores each state as the steps that lead to it, and repeats these steps to restore
//! the state. Two states count as equal if their debug output is the same.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use tenure_core::config::{LeaseConfig, Timing, Wait};
use tenure_core::error::{ConnectionFault, Failure, ServerError};
use tenure_core::lease::{OpKind, Outcome};
use tenure_core::leases::{EventKind, LeaseId, LeaseRequest, LeaseTable, LockEvent, Op, Options};
use tenure_core::names::Names;
use tenure_core::time::{Deadline, Tick};

use crate::state_hash;

const MS: Duration = Duration::from_millis(1);
const LEASE: Duration = Duration::from_millis(1_000);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
const DEFAULT_REPLY_TIMEOUT: Duration = Duration::from_millis(100);
const START: Tick = Tick::from_micros(1_000_000);
const CONNECTION_CLOSED: Failure = Failure::Connection(ConnectionFault::Closed);
/// For each request, the index of its process and its maximum wait.
const REQUESTS: [(usize, Wait); 3] = [(0, Wait::Forever), (0, Wait::Forever), (1, Wait::Forever)];

/// The limits of a search. Most of them are maximum numbers of faults.
#[derive(Clone, Copy, Debug)]
struct SearchLimits {
    name: &'static str,
    /// The maximum number of steps from the start to a state.
    depth: u16,
    /// The maximum number of connections that close. Their commands can still arrive later.
    disconnects: u8,
    /// The maximum number of commands that the server executes twice.
    double_executions: u8,
    /// The maximum number of times that the clock advances while a message is on its way or a
    /// process is disconnected.
    delays: u8,
    /// The maximum number of deadlines that pass while a process is paused.
    pauses: u8,
    /// The maximum number of error replies. The server can execute a command before it returns an
    /// error.
    errors: u8,
    /// The maximum number of restarts of the server, with or without its data.
    restarts: u8,
    /// The maximum number of calls that abandon a lock, renew a lock explicitly or close a client.
    rare_calls: u8,
    bug: Option<Bug>,
}

/// A bug in the simulated driver or server. The search must find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// If a script fails after its write, the driver reports that the server has not executed the
    /// script.
    FailedReportedUnexecuted,
    /// The driver does not report to the table that a connection has closed.
    UnreportedDisconnect,
    /// The server deletes the key without comparing the token.
    DeletesAnyToken,
    /// The driver reports commands as unsent, although it has sent some of their bytes.
    SentReportedUnsent,
}

#[derive(Clone, Debug)]
struct Command {
    request: usize,
    op: Op,
    /// The attempts whose tokens a clean-up deletes.
    attempts_to_clear: Vec<u32>,
    sent_at: Tick,
}

/// The caller of a request, with a record of its calls and events.
#[derive(Debug, Default)]
struct Caller {
    id: Option<LeaseId>,
    /// The number of events that reported a grant.
    grants: u8,
    /// The number of events that reported the failure of the request.
    request_failures: u8,
    /// The number of events that reported the end of a held lock.
    ended_locks: u8,
    has_dropped_guard: bool,
    has_released: bool,
    has_abandoned: bool,
    /// Whether the server has executed a command of this request twice, or after the connection had
    /// closed.
    had_late_command: bool,
}

#[derive(Debug)]
struct Process {
    leases: LeaseTable,
    is_connected: bool,
    is_closed: bool,
    sent: VecDeque<Command>,
    replies: VecDeque<(Command, Outcome)>,
}

#[derive(Clone, Debug)]
struct Key {
    request: usize,
    attempt: u32,
    expires_at: Tick,
}

#[derive(Debug)]
struct World {
    now: Tick,
    processes: [Process; 2],
    callers: [Caller; 3],
    key: Option<Key>,
    /// Commands that will arrive late: commands of closed connections, and second copies of
    /// commands.
    late_commands: Vec<Command>,
    /// The numbers of faults and calls that can still occur.
    remaining: SearchLimits,
    /// Whether the server has lost its data.
    has_lost_data: bool,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The caller requests the lock.
    Start(usize),
    /// The server executes the next command.
    Execute(usize),
    /// The server executes the next command now, and a second time later.
    ExecuteTwice(usize),
    /// The server executes one of the late commands.
    ExecuteLate(usize),
    /// The server returns an error without executing the command.
    FailWithoutExecution(usize),
    /// The server executes the command, and then returns an error.
    FailAfterExecution(usize),
    /// The process receives the next reply.
    Receive(usize),
    /// The connection closes. Commands on their way are lost.
    Disconnect(usize),
    /// The connection closes. Commands on their way arrive later.
    DisconnectWithLateCommands(usize),
    Reconnect(usize),
    FireTimer(usize),
    Release(usize),
    DropGuard(usize),
    Abandon(usize),
    RenewNow(usize),
    Close(usize),
    Restart {
        with_data: bool,
    },
    /// Time passes until the next timer fires or the key expires.
    AdvanceClock,
}

type CheckResult = Result<(), String>;

impl World {
    /// Returns the state after these steps.
    fn state_after(steps: &[Step], limits: &SearchLimits) -> Result<World, String> {
        let process = |seed| {
            let names = Names::new("lock:", "me").map_err(|error| error.to_string())?;
            Ok::<_, String>(Process {
                leases: LeaseTable::new(names, seed)
                    .with_timeouts(CONNECT_TIMEOUT, DEFAULT_REPLY_TIMEOUT),
                is_connected: true,
                is_closed: false,
                sent: VecDeque::new(),
                replies: VecDeque::new(),
            })
        };
        let mut world = World {
            now: START,
            processes: [process(1)?, process(2)?],
            callers: Default::default(),
            key: None,
            late_commands: Vec::new(),
            remaining: *limits,
            has_lost_data: false,
        };
        world.apply(Step::Start(0))?;
        for step in steps {
            world.apply(*step)?;
        }
        Ok(world)
    }

    /// Returns every step that can come next.
    fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        for (index, caller) in self.callers.iter().enumerate() {
            let Some(id) = caller.id else {
                steps.push(Step::Start(index));
                continue;
            };
            if caller.has_dropped_guard || !self.lease_exists(id, index) {
                continue;
            }
            steps.push(Step::DropGuard(index));
            let is_holding = caller.grants == 1 && caller.ended_locks == 0;
            if is_holding && !caller.has_released && !caller.has_abandoned {
                steps.push(Step::Release(index));
                if self.remaining.rare_calls > 0 {
                    steps.extend([Step::Abandon(index), Step::RenewNow(index)]);
                }
            }
        }
        for (index, process) in self.processes.iter().enumerate() {
            if !process.sent.is_empty() {
                steps.push(Step::Execute(index));
                if self.remaining.double_executions > 0 {
                    steps.push(Step::ExecuteTwice(index));
                }
                if self.remaining.errors > 0 {
                    steps.extend([
                        Step::FailWithoutExecution(index),
                        Step::FailAfterExecution(index),
                    ]);
                }
            }
            if !process.replies.is_empty() {
                steps.push(Step::Receive(index));
            }
            // If the table is empty, closing the connection has no effect, so the search omits this
            // step.
            if process.is_connected && self.remaining.disconnects > 0 && !process.leases.is_empty()
            {
                steps.push(Step::Disconnect(index));
                if !process.sent.is_empty() {
                    steps.push(Step::DisconnectWithLateCommands(index));
                }
            }
            if !process.is_connected && !process.leases.is_empty() {
                steps.push(Step::Reconnect(index));
            }
            if process.is_due(self.now) {
                steps.push(Step::FireTimer(index));
            }
            if self.remaining.rare_calls > 0 && !process.is_closed && !process.leases.is_empty() {
                steps.push(Step::Close(index));
            }
        }
        steps.extend((0..self.late_commands.len()).map(Step::ExecuteLate));
        if self.remaining.restarts > 0 && self.key.is_some() {
            steps.extend([true, false].map(|with_data| Step::Restart { with_data }));
        }
        let due_processes = self
            .processes
            .iter()
            .filter(|process| process.is_due(self.now));
        let may_advance_clock = due_processes.count() <= usize::from(self.remaining.pauses.min(1));
        let is_anything_delayed = self.processes.iter().any(Process::is_io_pending);
        if may_advance_clock
            && (self.remaining.delays > 0 || !is_anything_delayed)
            && self.next_instant().is_some()
        {
            steps.push(Step::AdvanceClock);
        }
        steps
    }

    fn lease_exists(&self, id: LeaseId, request: usize) -> bool {
        self.processes[REQUESTS[request].0]
            .leases
            .lease(id)
            .is_some()
    }

    /// Returns the next time at which a timer fires or the key expires.
    fn next_instant(&self) -> Option<Tick> {
        let timers = self
            .processes
            .iter()
            .filter_map(|process| match process.leases.timer() {
                Deadline::At(at, _) => Some(at),
                _ => None,
            });
        let key_expiry = self.key.as_ref().map(|key| key.expires_at);
        timers.chain(key_expiry).filter(|at| *at > self.now).min()
    }

    fn apply(&mut self, step: Step) -> CheckResult {
        let now = self.now;
        match step {
            Step::Start(index) => {
                let (process, wait) = REQUESTS[index];
                let request = LeaseRequest {
                    name: b"n",
                    timing: timing()?,
                    wait,
                    secret: [index as u8 + 1; 16],
                    options: Options::default(),
                    requested_at_ms: 0,
                };
                let id = self.processes[process].leases.acquire(now, &request);
                self.callers[index].id = Some(id.map_err(|error| error.to_string())?);
                self.run_driver(process)
            }
            Step::Execute(index) | Step::ExecuteTwice(index) => {
                let Some(command) = self.processes[index].sent.pop_front() else {
                    return Ok(());
                };
                if matches!(step, Step::ExecuteTwice(_)) {
                    self.remaining.double_executions -= 1;
                    self.late_commands.push(command.clone());
                }
                let outcome = self.execute(&command);
                self.processes[index].replies.push_back((command, outcome));
                Ok(())
            }
            Step::FailWithoutExecution(index) | Step::FailAfterExecution(index) => {
                self.remaining.errors -= 1;
                let Some(command) = self.processes[index].sent.pop_front() else {
                    return Ok(());
                };
                let is_executed = matches!(step, Step::FailAfterExecution(_));
                let failure = match is_executed {
                    true => ServerError::Other,
                    false => ServerError::Loading,
                };
                if is_executed {
                    let _ = self.execute(&command);
                }
                let outcome = Outcome::Failed {
                    failure: Failure::Server(failure),
                    maybe_executed: is_executed
                        && self.remaining.bug != Some(Bug::FailedReportedUnexecuted),
                };
                self.processes[index].replies.push_back((command, outcome));
                Ok(())
            }
            Step::ExecuteLate(at) => {
                let command = self.late_commands.remove(at);
                self.callers[command.request].had_late_command = true;
                let _ = self.execute(&command);
                Ok(())
            }
            Step::Receive(index) => {
                let process = &mut self.processes[index];
                let Some((command, outcome)) = process.replies.pop_front() else {
                    return Ok(());
                };
                let Op { id, seq, .. } = command.op;
                process.leases.handle_outcome(now, id, seq, outcome);
                self.run_driver(index)
            }
            Step::Disconnect(index) | Step::DisconnectWithLateCommands(index) => {
                self.remaining.disconnects -= 1;
                self.disconnect(index, matches!(step, Step::DisconnectWithLateCommands(_)))
            }
            Step::Reconnect(index) => {
                self.processes[index].is_connected = true;
                self.processes[index].leases.handle_connection_up(now);
                self.run_driver(index)
            }
            Step::FireTimer(index) => {
                self.processes[index].leases.handle_timeout(now);
                match self.processes[index].is_due(now) {
                    true => Err("a timeout left something due".to_owned()),
                    false => self.run_driver(index),
                }
            }
            Step::Release(_) | Step::DropGuard(_) | Step::Abandon(_) | Step::RenewNow(_) => {
                self.call(step)
            }
            Step::Close(index) => {
                self.remaining.rare_calls -= 1;
                self.processes[index].is_closed = true;
                self.processes[index].leases.close(now);
                self.run_driver(index)
            }
            Step::Restart { with_data } => {
                self.remaining.restarts -= 1;
                if !with_data {
                    self.key = None;
                    self.has_lost_data = true;
                }
                // Commands that were sent before the restart never arrive.
                self.late_commands.clear();
                for index in 0..2 {
                    if self.processes[index].is_connected {
                        self.disconnect(index, false)?;
                    }
                }
                Ok(())
            }
            Step::AdvanceClock => {
                let is_io_pending = self.processes.iter().any(Process::is_io_pending);
                let is_paused = self.processes.iter().any(|process| process.is_due(now));
                // `check_all_leases_end` also advances the clock if no delays are left, so the
                // number can already be zero.
                self.remaining.delays = self
                    .remaining
                    .delays
                    .saturating_sub(u8::from(is_io_pending));
                self.remaining.pauses = self.remaining.pauses.saturating_sub(u8::from(is_paused));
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

    /// Makes a call on behalf of a caller: release, drop, abandon or renew.
    fn call(&mut self, step: Step) -> CheckResult {
        let now = self.now;
        let (Step::Release(index)
        | Step::DropGuard(index)
        | Step::Abandon(index)
        | Step::RenewNow(index)) = step
        else {
            return Ok(());
        };
        let (process, _) = REQUESTS[index];
        let caller = &mut self.callers[index];
        let Some(id) = caller.id else {
            return Ok(());
        };
        let leases = &mut self.processes[process].leases;
        match step {
            Step::Release(_) => {
                caller.has_released = true;
                leases.release(now, id);
            }
            Step::Abandon(_) => {
                self.remaining.rare_calls -= 1;
                caller.has_abandoned = true;
                leases.abandon(now, id);
            }
            Step::RenewNow(_) => {
                self.remaining.rare_calls -= 1;
                leases.renew_now(now, id);
            }
            _ => {
                caller.has_dropped_guard = true;
                leases.drop_guard(now, id);
            }
        }
        self.run_driver(process)
    }

    fn disconnect(&mut self, index: usize, arrives_late: bool) -> CheckResult {
        let now = self.now;
        let process = &mut self.processes[index];
        process.is_connected = false;
        if arrives_late {
            self.late_commands.extend(process.sent.iter().cloned());
        }
        let mut unanswered_commands: Vec<Command> = Vec::new();
        unanswered_commands.extend(process.replies.drain(..).map(|(command, _)| command));
        unanswered_commands.extend(process.sent.drain(..));
        if self.remaining.bug != Some(Bug::UnreportedDisconnect) {
            for Command { op, .. } in unanswered_commands {
                let outcome = Outcome::Unanswered {
                    maybe_executed: true,
                    failure: CONNECTION_CLOSED,
                };
                process.leases.handle_outcome(now, op.id, op.seq, outcome);
            }
            process.leases.handle_connection_down(now);
        }
        self.run_driver(index)
    }

    /// Executes a command on the server, in one step.
    fn execute(&mut self, command: &Command) -> Outcome {
        let (sender, now) = (command.request, self.now);
        let granted = Outcome::Granted {
            sent_at: command.sent_at,
        };
        let new_key = |attempt| Key {
            request: sender,
            attempt,
            expires_at: now + LEASE,
        };
        let has_token = |key: &Key, attempt: u32| key.request == sender && key.attempt == attempt;
        let refused = |key: &Key| Outcome::Refused {
            own_attempt: (key.request == sender).then_some(key.attempt),
            remaining: Some(key.expires_at.saturating_since(now)),
            will_notify: false,
        };
        match (command.op.kind, &mut self.key) {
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
            (OpKind::Renew { attempt }, Some(key)) if has_token(key, attempt) => {
                key.expires_at = now + LEASE;
                granted
            }
            (
                OpKind::ReplaceOldToken { .. } | OpKind::RotateToken { .. } | OpKind::Renew { .. },
                Some(key),
            ) => refused(key),
            (OpKind::Release, key) => {
                let stored_key = key.as_ref();
                let matching_index = stored_key.and_then(|key| {
                    command
                        .attempts_to_clear
                        .iter()
                        .position(|attempt| has_token(key, *attempt))
                });
                if matching_index.is_some() || self.remaining.bug == Some(Bug::DeletesAnyToken) {
                    *key = None;
                }
                Outcome::Released {
                    was_held: matching_index == Some(0),
                }
            }
        }
    }

    /// Processes all output of a table, as a driver does after each call.
    fn run_driver(&mut self, index: usize) -> CheckResult {
        let now = self.now;
        let World {
            processes,
            callers,
            remaining,
            ..
        } = self;
        let Process {
            leases,
            is_connected,
            sent,
            ..
        } = &mut processes[index];
        // IDs are unique only within one table, so the process must match too.
        let request_of = |callers: &[Caller; 3], id: Option<LeaseId>| {
            (0..callers.len()).find(|at| REQUESTS[*at].0 == index && callers[*at].id == id)
        };
        loop {
            while let Some(LockEvent { id, kind }) = leases.poll_event() {
                // An event with an unknown ID belongs to a request for which `acquire` has not
                // returned yet.
                let request = request_of(callers, Some(id)).or_else(|| request_of(callers, None));
                let request = request.ok_or("event for an unknown request")?;
                callers[request].record_event(&kind)?;
            }
            if let Some(op) = leases.poll_cancelled_op() {
                // All operations are sent immediately, so only a buggy driver reports an operation
                // as unsent.
                if remaining.bug == Some(Bug::SentReportedUnsent) {
                    leases.handle_unsent_op(now, op);
                }
                continue;
            }
            if !*is_connected {
                return Ok(());
            }
            let Some(op) = leases.poll_op(now) else {
                return Ok(());
            };
            let request = request_of(callers, Some(op.id)).ok_or("an operation of nobody")?;
            let attempts_to_clear = match op.kind {
                OpKind::Release => {
                    let lease = leases.lease(op.id).ok_or("an operation of no lease")?;
                    lease.attempts_to_clean_up().as_slice().to_vec()
                }
                _ => Vec::new(),
            };
            callers[request].check_op(op.kind)?;
            if let OpKind::Acquire { .. } = op.kind {
                let others_acquire = sent.iter().any(|command| {
                    let acquires = matches!(command.op.kind, OpKind::Acquire { .. });
                    acquires
                        && command.request != request
                        && leases
                            .lease(command.op.id)
                            .is_some_and(|lease| lease.awaits_reply(command.op.seq))
                });
                if others_acquire {
                    return Err("two of one process make attempts at once".to_owned());
                }
            }
            sent.push_back(Command {
                request,
                op,
                attempts_to_clear,
                sent_at: now,
            });
        }
    }

    /// Checks the rules that must be true in every state.
    fn check(&self) -> CheckResult {
        if self.has_lost_data {
            // If the server has lost its data, two clients can hold the lock.
            return Ok(());
        }
        let held_locks = self
            .callers
            .iter()
            .enumerate()
            .filter_map(|(index, caller)| {
                let leases = &self.processes[REQUESTS[index].0].leases;
                let id = caller.id.filter(|id| leases.is_held_at(*id, self.now))?;
                Some((index, leases.lease(id)?.valid_until()?))
            });
        let held_locks: Vec<(usize, Tick)> = held_locks.collect();
        if held_locks.len() > 1 {
            return Err(format!("held by {held_locks:?}"));
        }
        for (index, until) in held_locks {
            match &self.key {
                Some(key) if key.request != index => {
                    return Err(format!("{index} holds the key of {}", key.request));
                }
                Some(key) if key.expires_at < until => {
                    return Err(format!("{index} holds longer than the key"));
                }
                Some(_) => {}
                None => return Err(format!("{index} holds what is gone")),
            }
        }
        for (index, caller) in self.callers.iter().enumerate() {
            let Some(id) = caller.id else { continue };
            if self.lease_exists(id, index) {
                continue;
            }
            let process = &self.processes[REQUESTS[index].0];
            let is_own = |command: &Command| command.request == index;
            let has_no_commands =
                !process.sent.iter().any(is_own) && !self.late_commands.iter().any(is_own);
            let key_remains = self.key.as_ref().is_some_and(|key| key.request == index);
            if has_no_commands && !caller.had_late_command && !caller.has_abandoned && key_remains {
                return Err(format!("{index} is done and left its key behind"));
            }
            if !caller.has_dropped_guard && caller.request_failures + caller.ended_locks != 1 {
                return Err(format!("{index} is done without a word"));
            }
        }
        Ok(())
    }

    /// Checks that all leases end if no more faults occur and every caller drops its guard. The
    /// search does this in every state.
    fn check_all_leases_end(mut self) -> CheckResult {
        let started_at = self.now;
        while !self.late_commands.is_empty() {
            self.apply(Step::ExecuteLate(0))?;
        }
        for index in 0..self.callers.len() {
            if self.callers[index].id.is_some() && !self.callers[index].has_dropped_guard {
                self.apply(Step::DropGuard(index))?;
            }
        }
        loop {
            for index in 0..2 {
                if !self.processes[index].is_connected {
                    self.apply(Step::Reconnect(index))?;
                }
                if self.processes[index].is_due(self.now) {
                    self.apply(Step::FireTimer(index))?;
                }
                while self.processes[index].is_io_pending() {
                    self.apply(Step::Execute(index))?;
                    self.apply(Step::Receive(index))?;
                }
            }
            if self
                .processes
                .iter()
                .all(|process| process.leases.is_empty())
            {
                let may_leave_key =
                    |caller: &Caller| caller.had_late_command || caller.has_abandoned;
                let key_may_remain = self.callers.iter().any(may_leave_key);
                return match self.key {
                    Some(key) if !key_may_remain => {
                        Err(format!("{key:?} is left when everybody is done"))
                    }
                    _ => Ok(()),
                };
            }
            // After a connection has closed, the table repeats clean-ups until the duration of one
            // lease and one safety margin has passed.
            let is_too_late = self.now.saturating_since(started_at) > LEASE * 11 / 10 + MS * 2;
            if is_too_late || self.next_instant().is_none() {
                return Err("no end within a lease, though everything is well".to_owned());
            }
            self.apply(Step::AdvanceClock)?;
        }
    }

    fn is_finished(&self) -> bool {
        let is_empty = |process: &Process| process.leases.is_empty();
        let has_started = |caller: &Caller| caller.id.is_some();
        self.late_commands.is_empty()
            && self.callers.iter().all(has_started)
            && self.processes.iter().all(is_empty)
    }
}

impl Process {
    fn is_io_pending(&self) -> bool {
        let is_disconnected = !self.is_connected && !self.leases.is_empty();
        is_disconnected || !self.sent.is_empty() || !self.replies.is_empty()
    }

    fn is_due(&self, now: Tick) -> bool {
        self.leases.timer().is_due(now)
    }
}

impl Caller {
    fn record_event(&mut self, kind: &EventKind) -> CheckResult {
        if self.has_dropped_guard {
            return Err(format!("event after the drop: {kind:?}"));
        }
        match kind {
            EventKind::Acquired { .. } => self.grants += 1,
            EventKind::HeldByOther(_) | EventKind::TimedOut(_) | EventKind::Failed(_) => {
                self.request_failures += 1
            }
            EventKind::Lost { .. } | EventKind::Released { .. } | EventKind::Abandoned => {
                self.ended_locks += 1
            }
            EventKind::Renewed { .. } | EventKind::RenewalFailed(_) | EventKind::NoLongerHeld => {}
        }
        match self.grants + self.request_failures > 1 || self.ended_locks > self.grants {
            true => Err(format!("a second end: {kind:?}")),
            false => Ok(()),
        }
    }

    fn check_op(&self, kind: OpKind) -> CheckResult {
        let allows_only_cleanup = self.has_dropped_guard
            || self.has_released
            || self.request_failures + self.ended_locks > 0;
        match kind {
            _ if self.has_abandoned => Err(format!("{kind:?} for what was abandoned")),
            OpKind::Release
                if self.ended_locks == 1 && !self.has_dropped_guard && !self.has_released =>
            {
                Err("cleared before the guard was gone".to_owned())
            }
            OpKind::Release => Ok(()),
            _ if allows_only_cleanup => Err(format!("{kind:?} after the end")),
            _ => Ok(()),
        }
    }
}

fn timing() -> Result<Timing, String> {
    LeaseConfig::new(LEASE)
        .renew_every(MS * 450)
        .give_up_after(MS * 800)
        .build()
        .map_err(|error| error.to_string())
}

/// A description of the violation, and the steps that led to it.
type Violation = (String, Vec<Step>);

fn search(limits: &SearchLimits) -> Option<Violation> {
    let started_at = Instant::now();
    let (mut transitions, mut states_at_limits, mut finished_states) = (0_u64, 0_u64, 0_u64);
    let mut visited = HashSet::new();
    let mut unexplored: VecDeque<Vec<Step>> = VecDeque::from([Vec::new()]);
    let mut violation = None;
    'search: while let Some(steps) = unexplored.pop_front() {
        let world = match World::state_after(&steps, limits) {
            Ok(world) => world,
            Err(problem) => {
                violation = Some((problem, steps));
                break;
            }
        };
        for step in world.steps() {
            transitions += 1;
            let mut next_steps = steps.clone();
            next_steps.push(step);
            let violated_rule = match World::state_after(&next_steps, limits).and_then(|world| {
                world.check()?;
                Ok(world)
            }) {
                Err(problem) => Some(problem),
                Ok(world) if !visited.insert(state_hash(&world)) => continue,
                Ok(world) if world.is_finished() => {
                    finished_states += 1;
                    world.check_all_leases_end().err()
                }
                Ok(world) => {
                    if next_steps.len() < usize::from(limits.depth) {
                        unexplored.push_back(next_steps.clone());
                    } else {
                        states_at_limits += 1;
                    }
                    world.check_all_leases_end().err()
                }
            };
            if let Some(problem) = violated_rule {
                violation = Some((problem, next_steps));
                break 'search;
            }
        }
    }
    println!(
        "{}{}: {} states, {transitions} transitions, {finished_states} ends, {states_at_limits} at the bounds, {:.1} s",
        limits.name,
        limits
            .bug
            .map_or(String::new(), |bug| format!(" with {bug:?}")),
        visited.len(),
        started_at.elapsed().as_secs_f64()
    );
    violation
}

const BASE_LIMITS: SearchLimits = SearchLimits {
    name: "calm",
    depth: 8,
    disconnects: 0,
    double_executions: 0,
    delays: 1,
    pauses: 0,
    errors: 0,
    restarts: 0,
    rare_calls: 0,
    bug: None,
};

const SEARCH_LIMITS: &[SearchLimits] = &[
    BASE_LIMITS,
    SearchLimits {
        name: "one death",
        depth: 7,
        disconnects: 1,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "executed twice",
        depth: 7,
        double_executions: 1,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "one restart",
        depth: 7,
        restarts: 1,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "two errors",
        depth: 7,
        errors: 2,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "slept through",
        depth: 7,
        pauses: 1,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "abandoned, renewed by hand, closed",
        depth: 7,
        rare_calls: 2,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "a death, an error and a whim",
        depth: 6,
        disconnects: 1,
        errors: 1,
        rare_calls: 1,
        ..BASE_LIMITS
    },
];

fn check_rules(limits: &SearchLimits) {
    if let Some((problem, steps)) = search(limits) {
        panic!("{}: {problem}, after {steps:#?}", limits.name);
    }
}

#[test]
fn every_interleaving_of_two_lease_tables_keeps_the_rules() {
    for limits in SEARCH_LIMITS {
        check_rules(limits);
    }
}

/// This search goes two steps deeper than the usual test. To run it, use
/// `cargo test --release -p tenure-core --test searches -- --ignored --nocapture leases::`.
#[test]
#[ignore = "minutes, in a release build"]
fn every_interleaving_of_two_lease_tables_keeps_the_rules_in_a_deeper_search() {
    for limits in SEARCH_LIMITS {
        check_rules(&SearchLimits {
            depth: limits.depth + 2,
            ..*limits
        });
    }
}

/// Adds bugs to the simulated driver and server, and checks that the search finds them.
#[test]
fn search_with_lease_tables_finds_simulated_bugs() {
    for (bug, limits) in [
        (
            Bug::FailedReportedUnexecuted,
            SearchLimits {
                errors: 1,
                ..BASE_LIMITS
            },
        ),
        (
            Bug::UnreportedDisconnect,
            SearchLimits {
                disconnects: 1,
                ..BASE_LIMITS
            },
        ),
        (Bug::DeletesAnyToken, BASE_LIMITS),
        (Bug::SentReportedUnsent, BASE_LIMITS),
    ] {
        let limits = SearchLimits {
            bug: Some(bug),
            ..limits
        };
        match search(&limits) {
            Some((problem, steps)) => println!("{bug:?}: {problem}, after {steps:?}"),
            None => panic!("{bug:?} is not found"),
        }
    }
}
