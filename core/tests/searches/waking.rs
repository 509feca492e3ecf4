//! Checks every interleaving of notifications, up to a maximum number of steps. Two processes have
//! three requests for the same lock. Another client deletes or replaces the key, and connections
//! close. When the key changes, the server notifies each process that has subscribed to it.
//!
//! Only notifications can wake a waiter, because the processes do not poll and do not know when a
//! lease expires.
//!
//! In each state in which no message is on its way, the search checks two rules. First, no request
//! waits for a lock that is free. Second, if a request holds a lock, the key has the token of this
//! request. A separate test adds bugs to the simulated server and driver, and checks that the
//! search finds them.
//!
//! As in `leases.rs`, the search stores each state as the steps that lead to it. Two states count
//! as equal if their debug output is the same.

use std::collections::{HashSet, VecDeque};
use std::fmt::Write as _;
use std::hash::Hasher as _;
use std::time::Duration;

use tenure_core::commands::{Capabilities, Exchange, PartialReply};
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::connection::{Response, ServerInfo};
use tenure_core::error::{ConnectionFault, Failure};
use tenure_core::lease::State;
use tenure_core::leases::{LeaseId, LeaseRequest, LeaseTable, Options};
use tenure_core::names::Names;
use tenure_core::resp::{Arg, Value};
use tenure_core::time::{Deadline, DeadlineReason, Tick};

const KEY: &[u8] = b"lock:a";
const CONNECTION_CLOSED: Failure = Failure::Connection(ConnectionFault::Closed);
/// The search fires a timer only if it is due within this time.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(110);
/// For each request, the index of its process.
const PROCESS_OF_REQUEST: [usize; 3] = [0, 1, 1];

/// The limits of a search.
#[derive(Clone, Copy, Debug)]
struct SearchLimits {
    name: &'static str,
    depth: usize,
    /// The maximum number of times that another client deletes or replaces the key, or a caller
    /// drops its request.
    interferences: u8,
    /// The maximum number of connections that close.
    disconnects: u8,
    /// Whether the server is an older version, which does not return the holder's token when it
    /// refuses a request.
    is_server_old: bool,
    bug: Option<Bug>,
}

/// A bug in the simulated driver or server. The search must find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// The server does not subscribe the client to a key that the client reads.
    ReadDoesNotSubscribe,
    /// The driver ignores notifications.
    IgnoresNotifications,
    /// The driver does not report a reconnect to the table.
    UnreportedReconnect,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The server executes the next command of this process.
    Execute(usize),
    /// This process receives the next message.
    Receive(usize),
    /// The timer of this process fires.
    FireTimer(usize),
    /// The caller of this request releases the lock.
    Release(usize),
    /// The caller of this request drops the future.
    DropRequest(usize),
    /// Another client deletes the key.
    DeleteKey,
    /// Another client stores its own token.
    ReplaceToken,
    /// After `ReplaceToken`, the other client releases the lock.
    ReleaseByOther,
    Disconnect(usize),
    Reconnect(usize),
}

#[derive(Clone, Debug)]
enum ReplyValue {
    Null,
    Ok,
    Int(i64),
    Bulk(Vec<u8>),
    SyntaxError,
}

/// A message from the server.
#[derive(Debug)]
enum Message {
    /// The exchange to which the reply belongs, the number of replies that follow for this
    /// exchange, and the value.
    Reply(Exchange, u8, ReplyValue),
    /// The notification that the key has changed.
    KeyChanged,
}

/// The arguments of a command, the exchange to which it belongs, and the number of commands that
/// follow in this exchange.
type Command = (Vec<Vec<u8>>, Exchange, u8);

struct Process {
    leases: LeaseTable,
    capabilities: Capabilities,
    partial_reply: PartialReply,
    is_connected: bool,
    /// Exchanges that have no complete reply yet, in the order in which they were sent.
    exchanges: VecDeque<Exchange>,
    to_server: VecDeque<Command>,
    to_client: VecDeque<Message>,
    /// Whether the server will notify this process of the next change of the key.
    is_subscribed: bool,
    /// Whether the process subscribes to the key that it reads with the next command.
    next_read_subscribes_client: bool,
}

struct World {
    now: Tick,
    processes: [Process; 2],
    requests: [LeaseId; 3],
    released: [bool; 3],
    key: Option<Vec<u8>>,
    /// The number of interferences that can still occur.
    interferences: u8,
    /// The number of connections that can still close.
    disconnects: u8,
    /// Whether a process has reported a missed notification.
    missed_notification: bool,
    limits: SearchLimits,
}

impl World {
    fn state_after(steps: &[Step], limits: SearchLimits) -> World {
        let mut processes = [1, 2].map(|seed| {
            let names = Names::new("lock:", "p").expect("names");
            let mut capabilities = Capabilities::of(&ServerInfo::default());
            capabilities.start_tracking();
            capabilities.set_tracking(true);
            Process {
                leases: LeaseTable::new(names, seed).with_max_poll_interval(Duration::MAX),
                capabilities,
                partial_reply: PartialReply::default(),
                is_connected: true,
                exchanges: VecDeque::new(),
                to_server: VecDeque::new(),
                to_client: VecDeque::new(),
                is_subscribed: false,
                next_read_subscribes_client: false,
            }
        });
        let now = Tick::from_micros(1_000_000);
        let lease = LeaseConfig::new(Duration::from_hours(1));
        let timing = lease.build().expect("terms");
        let mut secret = 0;
        let requests = PROCESS_OF_REQUEST.map(|process| {
            secret += 1;
            let request = LeaseRequest {
                name: b"a",
                timing,
                wait: Wait::Forever,
                secret: [secret; 16],
                options: Options::default(),
                requested_at_ms: 0,
            };
            let leases = &mut processes[process].leases;
            leases.acquire(now, &request).expect("a good name")
        });
        let mut world = World {
            now,
            processes,
            requests,
            released: [false; 3],
            key: None,
            interferences: limits.interferences,
            disconnects: limits.disconnects,
            missed_notification: false,
            limits,
        };
        world.run_driver();
        steps.iter().for_each(|step| world.apply(*step));
        world
    }

    fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        for (index, process) in self.processes.iter().enumerate() {
            if !process.to_server.is_empty() {
                steps.push(Step::Execute(index));
            }
            if !process.to_client.is_empty() {
                steps.push(Step::Receive(index));
            }
            if self.next_timer(index).is_some() {
                steps.push(Step::FireTimer(index));
            }
            if process.is_connected && self.disconnects > 0 {
                steps.push(Step::Disconnect(index));
            }
            if !process.is_connected {
                steps.push(Step::Reconnect(index));
            }
        }
        for request in 0..PROCESS_OF_REQUEST.len() {
            match self.state(request) {
                Some(state) if state.is_held() && !self.released[request] => {
                    steps.push(Step::Release(request));
                }
                Some(State::Backoff | State::Acquiring) if self.interferences > 0 => {
                    steps.push(Step::DropRequest(request));
                }
                _ => {}
            }
        }
        if self.interferences > 0 && self.key.is_some() {
            steps.extend([Step::DeleteKey, Step::ReplaceToken]);
        }
        if self.key.as_deref() == Some(b"theirs") {
            steps.push(Step::ReleaseByOther);
        }
        steps
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Execute(index) => self.execute(index),
            Step::Receive(index) => self.receive(index),
            Step::FireTimer(index) => {
                self.now = self.next_timer(index).expect("one was due");
                self.processes[index].leases.handle_timeout(self.now);
            }
            Step::Release(request) => {
                self.released[request] = true;
                let process = &mut self.processes[PROCESS_OF_REQUEST[request]];
                process.leases.release(self.now, self.requests[request]);
            }
            Step::DropRequest(request) => {
                self.interferences -= 1;
                let process = &mut self.processes[PROCESS_OF_REQUEST[request]];
                process.leases.drop_guard(self.now, self.requests[request]);
            }
            Step::DeleteKey => {
                self.interferences -= 1;
                self.write_key(None);
            }
            Step::ReplaceToken => {
                self.interferences -= 1;
                self.write_key(Some(b"theirs".to_vec()));
            }
            // This needs no limit, because the other client has acquired the lock by
            // `ReplaceToken`, which is limited.
            Step::ReleaseByOther => self.write_key(None),
            Step::Disconnect(index) => {
                self.disconnects -= 1;
                let now = self.now;
                let process = &mut self.processes[index];
                (
                    process.is_connected,
                    process.is_subscribed,
                    process.next_read_subscribes_client,
                ) = (false, false, false);
                process.to_server.clear();
                process.to_client.clear();
                let Process {
                    leases,
                    partial_reply,
                    exchanges,
                    ..
                } = process;
                for exchange in exchanges.drain(..) {
                    exchange.handle_no_reply(now, leases, partial_reply, true, CONNECTION_CLOSED);
                }
                *partial_reply = PartialReply::default();
                process.leases.handle_connection_down(now);
            }
            Step::Reconnect(index) => {
                let process = &mut self.processes[index];
                process.is_connected = true;
                if self.limits.bug != Some(Bug::UnreportedReconnect) {
                    process.leases.handle_connection_up(self.now);
                }
            }
        }
        self.run_driver();
    }

    /// Sends all pending operations, as a driver does after each call.
    fn run_driver(&mut self) {
        let now = self.now;
        for process in &mut self.processes {
            while process.leases.poll_cancelled_op().is_some() {}
            while process.leases.poll_event().is_some() {}
            self.missed_notification |= process.leases.take_missed_notification();
            while process.is_connected {
                let Some(op) = process.leases.poll_op(now) else {
                    break;
                };
                let exchange = Exchange::new(&process.capabilities, op);
                process.send(exchange);
            }
        }
        // If the lock is lost, the caller drops its guard.
        for (request, process) in PROCESS_OF_REQUEST.into_iter().enumerate() {
            if self.state(request) == Some(State::Lost) {
                let process = &mut self.processes[process];
                process.leases.drop_guard(now, self.requests[request]);
            }
        }
    }

    fn execute(&mut self, index: usize) {
        let (arguments, exchange, remaining_replies) = self.processes[index]
            .to_server
            .pop_front()
            .expect("a command");
        let argument = |at: usize| arguments[at].clone();
        let value_or_null =
            |key: &Option<Vec<u8>>| key.clone().map_or(ReplyValue::Null, ReplyValue::Bulk);
        let has_option = |word: &[u8]| arguments.iter().any(|other| other == word);
        let reply_value = match &arguments[0][..] {
            b"SET" if self.limits.is_server_old && (has_option(b"GET") || has_option(b"IFEQ")) => {
                ReplyValue::SyntaxError
            }
            b"SET" if has_option(b"NX") => {
                let old_value = value_or_null(&self.key);
                if self.key.is_none() {
                    self.write_key(Some(argument(2)));
                }
                match (has_option(b"GET"), old_value) {
                    (true, old_value) => old_value,
                    (false, ReplyValue::Null) => ReplyValue::Ok,
                    (false, _) => ReplyValue::Null,
                }
            }
            b"SET" => {
                let old_value = value_or_null(&self.key);
                if self.key.as_ref() == Some(&arguments[4]) {
                    self.write_key(Some(argument(2)));
                }
                old_value
            }
            // The client sends these scripts to older servers. A script compares the token, and
            // then renews, replaces or deletes the key.
            b"EVAL" | b"EVALSHA" => match self.key.clone() {
                Some(key) if key == arguments[4] => {
                    let is_renewal = arguments.len() == 6;
                    let is_token_replacement = arguments.len() == 7;
                    let new_value = if is_token_replacement {
                        Some(argument(6))
                    } else {
                        is_renewal.then(|| argument(4))
                    };
                    self.write_key(new_value);
                    ReplyValue::Int(1)
                }
                _ if arguments.len() == 5 => ReplyValue::Int(0),
                key => value_or_null(&key),
            },
            b"DELEX" => {
                let is_own_token = self.key.as_ref() == Some(&arguments[3]);
                if is_own_token {
                    self.write_key(None);
                }
                ReplyValue::Int(i64::from(is_own_token))
            }
            // The reply says that the key never expires, so the processes do not know when the
            // lease ends.
            b"PTTL" if self.key.is_some() => self.read_key(index, ReplyValue::Int(-1)),
            b"PTTL" => self.read_key(index, ReplyValue::Int(-2)),
            b"GET" if arguments[1] == KEY => {
                let key = value_or_null(&self.key);
                self.read_key(index, key)
            }
            b"GET" => ReplyValue::Null,
            b"CLIENT" => ReplyValue::Ok,
            other => panic!("{}", other.escape_ascii()),
        };
        let process = &mut self.processes[index];
        process.next_read_subscribes_client = arguments[0] == b"CLIENT";
        let reply = Message::Reply(exchange, remaining_replies, reply_value);
        // If the command itself has caused a notification, the notification comes after the reply.
        match process.to_client.back() {
            Some(Message::KeyChanged)
                if !matches!(&arguments[0][..], b"PTTL" | b"GET" | b"CLIENT") =>
            {
                let notification = process.to_client.pop_back();
                process.to_client.push_back(reply);
                process.to_client.extend(notification);
            }
            _ => process.to_client.push_back(reply),
        }
    }

    fn read_key(&mut self, index: usize, reply_value: ReplyValue) -> ReplyValue {
        let process = &mut self.processes[index];
        process.is_subscribed |= process.next_read_subscribes_client
            && self.limits.bug != Some(Bug::ReadDoesNotSubscribe);
        reply_value
    }

    fn write_key(&mut self, value: Option<Vec<u8>>) {
        self.key = value;
        for process in &mut self.processes {
            if std::mem::take(&mut process.is_subscribed) {
                process.to_client.push_back(Message::KeyChanged);
            }
        }
    }

    fn receive(&mut self, index: usize) {
        let (now, bug) = (self.now, self.limits.bug);
        let process = &mut self.processes[index];
        match process.to_client.pop_front().expect("a message") {
            Message::KeyChanged if bug == Some(Bug::IgnoresNotifications) => {}
            Message::KeyChanged => process.leases.handle_key_changed(now, KEY),
            Message::Reply(exchange, remaining_replies, reply_value) => {
                let value = match &reply_value {
                    ReplyValue::Null => Value::Null,
                    ReplyValue::Ok => Value::Simple(b"OK"),
                    ReplyValue::Int(n) => Value::Int(*n),
                    ReplyValue::Bulk(bytes) => Value::Bulk(bytes),
                    ReplyValue::SyntaxError => Value::Error(b"ERR syntax error"),
                };
                let reply = Response {
                    tag: exchange,
                    value,
                    sent_at: now,
                    remaining_replies,
                };
                if remaining_replies == 0 {
                    process.exchanges.pop_front();
                }
                let next_exchange = Exchange::handle_reply(
                    &reply,
                    now,
                    &mut process.leases,
                    &mut process.capabilities,
                    &mut process.partial_reply,
                );
                if let Some(exchange) = next_exchange {
                    process.send(exchange);
                }
            }
        }
    }

    /// Returns the time of the next timer of this process, if the timer is due soon.
    fn next_timer(&self, index: usize) -> Option<Tick> {
        match self.processes[index].leases.timer() {
            Deadline::At(
                at,
                DeadlineReason::Retry | DeadlineReason::CleanUpRetry | DeadlineReason::KeyReadDue,
            ) if at <= self.now + MAX_TIMER_DELAY => Some(at),
            _ => None,
        }
    }

    fn state(&self, request: usize) -> Option<State> {
        let lease = self.processes[PROCESS_OF_REQUEST[request]]
            .leases
            .lease(self.requests[request])?;
        Some(lease.state())
    }

    fn is_idle(&self) -> bool {
        (0..2).all(|index| {
            let process = &self.processes[index];
            let has_no_messages = process.to_server.is_empty() && process.to_client.is_empty();
            process.is_connected && has_no_messages && self.next_timer(index).is_none()
        })
    }

    /// If no message is on its way, checks the rules.
    fn check(&self) -> Result<(), String> {
        if !self.is_idle() {
            return Ok(());
        }
        for (request, process) in PROCESS_OF_REQUEST.into_iter().enumerate() {
            let id = self.requests[request];
            let leases = &self.processes[process].leases;
            match self.state(request) {
                Some(State::Backoff) if self.key.is_none() => {
                    return Err(format!("request {request} waits for a free name"));
                }
                Some(state) if state.is_held() => {
                    let key = self.key.as_deref().unwrap_or_default();
                    let attempt = leases
                        .tokens(id)
                        .and_then(|tokens| tokens.own_attempt_number(key));
                    if attempt.is_none() {
                        return Err(format!("request {request} holds what is not its own"));
                    }
                }
                _ => {}
            }
        }
        if self.missed_notification {
            return Err("a wake-up is said to have been missed".to_owned());
        }
        Ok(())
    }

    fn state_hash(&self) -> u64 {
        let mut hash = crate::HashWriter::default();
        for process in &self.processes {
            let Process {
                leases,
                partial_reply,
                is_connected,
                exchanges,
                to_server,
                to_client,
                is_subscribed,
                next_read_subscribes_client,
                capabilities,
            } = process;
            write!(
                hash,
                "{leases:?}{partial_reply:?}{is_connected}{exchanges:?}{to_server:?}{to_client:?}{is_subscribed}{next_read_subscribes_client}{capabilities:?}"
            )
            .expect("hashing");
        }
        let World {
            released,
            key,
            interferences,
            disconnects,
            ..
        } = self;
        write!(hash, "{released:?}{key:?}{interferences}{disconnects}").expect("hashing");
        hash.0.finish()
    }
}

impl Process {
    fn send(&mut self, exchange: Exchange) {
        let mut commands = Vec::new();
        let Some(command) = self.leases.command(&exchange.op) else {
            return;
        };
        exchange.commands(&command, |args| {
            commands.push(args.iter().map(Arg::to_vec).collect::<Vec<_>>());
        });
        if commands.is_empty() {
            return;
        }
        self.exchanges.push_back(exchange);
        let last_index = commands.len() - 1;
        for (index, arguments) in commands.into_iter().enumerate() {
            self.to_server
                .push_back((arguments, exchange, (last_index - index) as u8));
        }
    }
}

/// A description of the violation, and the steps that led to it.
type Violation = (String, Vec<Step>);

fn search(limits: SearchLimits) -> Option<Violation> {
    let (mut transitions, mut idle_states) = (0_u64, 0_u64);
    let mut visited = HashSet::new();
    let mut unexplored: VecDeque<Vec<Step>> = VecDeque::from([Vec::new()]);
    let mut violation = None;
    'search: while let Some(steps) = unexplored.pop_front() {
        for step in World::state_after(&steps, limits).steps() {
            transitions += 1;
            let mut next_steps = steps.clone();
            next_steps.push(step);
            let world = World::state_after(&next_steps, limits);
            if !visited.insert(world.state_hash()) {
                continue;
            }
            if let Err(problem) = world.check() {
                violation = Some((problem, next_steps));
                break 'search;
            }
            idle_states += u64::from(world.is_idle());
            if next_steps.len() < limits.depth {
                unexplored.push_back(next_steps);
            }
        }
    }
    let SearchLimits { name, bug, .. } = limits;
    println!(
        "{name} {bug:?}: {} states, of which {idle_states} with nothing on its way, {transitions} transitions",
        visited.len()
    );
    violation
}

const BASE_LIMITS: SearchLimits = SearchLimits {
    name: "calm",
    depth: 60,
    interferences: 0,
    disconnects: 0,
    is_server_old: false,
    bug: None,
};

const SEARCH_LIMITS: &[SearchLimits] = &[
    BASE_LIMITS,
    SearchLimits {
        name: "an older server",
        depth: 24,
        is_server_old: true,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "one death",
        depth: 15,
        disconnects: 1,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "meddled with",
        depth: 14,
        interferences: 1,
        ..BASE_LIMITS
    },
    SearchLimits {
        name: "a death, and meddled with twice",
        depth: 9,
        interferences: 2,
        disconnects: 1,
        ..BASE_LIMITS
    },
];

#[test]
fn rule_s9_no_interleaving_leaves_a_waiter_waiting_for_a_free_lock() {
    for limits in SEARCH_LIMITS {
        if let Some((problem, steps)) = search(*limits) {
            panic!("{}: {problem}, after {steps:#?}", limits.name);
        }
    }
}

/// This search goes four steps deeper than the usual test. To run it, use
/// `cargo test --release -p tenure-core --test searches -- --ignored --nocapture waking::`.
#[test]
#[ignore = "minutes, in a release build"]
fn rule_s9_no_interleaving_leaves_a_waiter_waiting_for_a_free_lock_in_a_deeper_search() {
    for limits in SEARCH_LIMITS {
        let deeper_limits = SearchLimits {
            depth: limits.depth + 4,
            ..*limits
        };
        if let Some((problem, steps)) = search(deeper_limits) {
            panic!("{}: {problem}, after {steps:#?}", limits.name);
        }
    }
}

#[test]
fn search_with_notifications_finds_simulated_bugs() {
    for (bug, interferences, disconnects) in [
        (Bug::ReadDoesNotSubscribe, 0, 0),
        (Bug::IgnoresNotifications, 0, 0),
        (Bug::UnreportedReconnect, 0, 1),
    ] {
        let limits = SearchLimits {
            bug: Some(bug),
            interferences,
            disconnects,
            ..BASE_LIMITS
        };
        assert!(search(limits).is_some(), "{bug:?} was not found");
    }
}
