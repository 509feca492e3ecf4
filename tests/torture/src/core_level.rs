//! Random histories that test `RedisClient` directly against a simulated server, without futures,
//! tasks or a network.
//!
//! These histories run about ten times as fast as those of complete clients, and reach more edge
//! cases. Bytes are sent and received in chunks of any size and at any time, and the state machine
//! is polled late. The commands are checked against the same rules. Only this level can clone a
//! process with its memory.

mod faults;
mod machine;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;
use std::time::Duration;

use tenure_core::config::{DEFAULT_WAITER_LEASE, Sharing, Wait};
use tenure_core::lease::Cause;
use tenure_core::leases::{EventKind, LeaseId, LeaseRequest, Options};
use tenure_core::names::{Names, Token};
use tenure_core::redis::Output;
use tenure_core::rng::Rng;
use tenure_core::time::Tick;
use tenure_sim::ServerModel;
use tenure_sim::internal::{
    CommandStream, MachineClock, Push, SendTime, Server, encode, encode_push,
};

use crate::checker::{Assumption, Assumptions, Ledger, RequestSpec, secret};
use crate::history::{Fault, MIN_EVENTS, Report, sharing, waiter_lease};
use machine::ReplayableClient;

pub use faults::FAULTS;

/// One in this many histories has ten times as many steps.
const LONG_ONE_IN: u64 = 100;
/// One in this many histories has requests for shared locks.
const SHARED_ONE_IN: u64 = 3;
const NAMES: [&str; 2] = ["a", "b"];
/// The range of lease lengths, in milliseconds.
const LEASE_RANGE_MS: (u64, u64) = (50, 2_050);

struct History {
    rng: Rng,
    now: Tick,
    server: Server,
    nodes: Vec<Node>,
    /// Commands of aborted connections that can still arrive, and the node that sent them.
    late_commands: Vec<(CommandStream, usize)>,
    /// Tokens that existed when their process was cloned, so both clones know them.
    cloned_tokens: BTreeSet<Vec<u8>>,
    ledger: Ledger,
    assumed: Assumptions,
    is_healed: bool,
    has_shared_locks: bool,
    /// A counter that orders commands and the actions of callers.
    stamp: u64,
    connections: usize,
    /// How far the server's clock was stepped back, in milliseconds.
    clock_behind_ms: i64,
    report: Report,
    recording: bool,
    /// A reusable buffer for the bytes that are being sent.
    send_buffer: Vec<u8>,
}

struct Node {
    /// The client ID in the ledger. Clones of a process have the same ID.
    client: usize,
    machine: ReplayableClient,
    clock: MachineClock,
    connection: Option<CoreConnection>,
    is_connecting: bool,
    leases: BTreeMap<u64, ActiveLease>,
}

struct CoreConnection {
    number: usize,
    /// The commands that the node has sent.
    up: CommandStream,
    down: VecDeque<u8>,
    resp3: bool,
}

#[derive(Clone)]
struct ActiveLease {
    id: LeaseId,
    /// The request ID in the ledger.
    request: u64,
    phase: RequestPhase,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RequestPhase {
    Requested,
    Held,
    Releasing,
    /// The loss was reported, but the guard still exists.
    Lost,
}

/// The arguments of [`History::flush`].
#[derive(Clone, Copy)]
struct Flush {
    /// Whether the socket accepts all bytes. Otherwise it accepts one write of at most 100 bytes.
    whole: bool,
    /// Whether the state machine has just handled its timeouts.
    timeouts_handled: bool,
}

/// Runs the core-level history of `seed`. If `record` is set, the report contains a trace.
pub fn run(seed: u64, record: bool) -> Report {
    let mut rng = Rng::new(seed ^ 0xc0de_1e7e_1000);
    let server_model = ServerModel::ALL[(rng.next_u64() % ServerModel::ALL.len() as u64) as usize];
    let start = Tick::from_micros(0);
    let epoch = Duration::from_secs(1_700_000_000);
    let assumed = faults::draw_assumptions(&mut rng);

    // The drift is either within the margin, or can be far beyond it.
    let max: i64 = if assumed.has(Assumption::A2) {
        40_000
    } else {
        400_000
    };
    let nodes = 2 + rng.next_u64() % 2;
    let nodes = (0..nodes as usize).map(|client| {
        let names = Names::new("lock:", &format!("c{client}")).expect("a good label");
        let drift = (rng.next_u64() % (2 * max as u64 + 1)) as i64 - max;
        Node {
            client,
            machine: ReplayableClient::new(names, rng.next_u64(), !assumed.has(Assumption::A5)),
            clock: MachineClock::new(start, Duration::ZERO, drift),
            connection: None,
            is_connecting: false,
            leases: BTreeMap::new(),
        }
    });

    let mut history = History {
        nodes: nodes.collect(),
        now: start,
        server: Server::new(server_model, MachineClock::new(start, epoch, 0)),
        late_commands: Vec::new(),
        cloned_tokens: BTreeSet::new(),
        ledger: Ledger::new(assumed, 0),
        assumed,
        is_healed: false,
        has_shared_locks: seed.is_multiple_of(SHARED_ONE_IN),
        stamp: 0,
        connections: 0,
        clock_behind_ms: 0,
        report: Report::default(),
        recording: record,
        send_buffer: Vec::new(),
        rng,
    };
    history.ledger.allow_partial_writes();
    if !assumed.has(Assumption::A2) {
        history.record_fault(Fault::Drift);
    }

    history.run();
    history.report
}

impl History {
    fn run(&mut self) {
        self.report.clients = self.nodes.len();
        let steps = MIN_EVENTS + self.below(40);
        let steps = steps * if self.below(LONG_ONE_IN) == 0 { 10 } else { 1 };
        while self.report.events < steps || self.report.faults.is_empty() {
            self.step();
            if self.has_violations() {
                return;
            }
        }
        self.shut_down();
        self.has_violations();
    }

    fn step(&mut self) {
        self.report.events += 1;
        let node = self.below(self.nodes.len() as u64) as usize;
        match self.below(100) {
            0..=24 => self.advance_up_to(3),
            25..=29 => self.advance_up_to(300),
            30..=34 => {
                // Advance exactly to the next deadline, but by at most 1 s.
                let clock = &self.nodes[node].clock;
                let due = self.nodes[node].machine.redis().deadline();
                if let Some(due) = due.at(self.local(node)) {
                    let at = clock.when(self.now, due.as_micros());
                    self.now = self.now.max(at.min(self.now + Duration::from_secs(1)));
                }
            }
            35..=59 => self.drive(node),
            60..=74 => self.serve(node),
            75..=84 => self.start_request(node),
            85..=94 => self.use_random_lease(node),
            _ => self.inject_fault(node),
        }
        if self.report.events.is_multiple_of(4) {
            self.check();
        }
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.rng.next_u64() % bound
    }

    fn advance(&mut self, duration: Duration) {
        self.now = self.now + duration;
    }

    fn advance_up_to(&mut self, millis: u64) {
        let micros = self.below(millis * 1_000);
        self.advance(Duration::from_micros(micros));
    }

    fn local(&self, node: usize) -> Tick {
        Tick::from_micros(self.nodes[node].clock.read(self.now))
    }

    /// Returns a stamp that is higher than that of every command sent so far, even in part.
    fn stamp(&mut self) -> u64 {
        self.stamp += 1 << 16;
        self.stamp
    }

    /// Runs the driver once: connects, receives some bytes, handles timeouts, and sends some bytes.
    fn drive(&mut self, node: usize) {
        let now = self.local(node);
        let is_healed = self.is_healed;
        if std::mem::take(&mut self.nodes[node].is_connecting) {
            if is_healed || self.below(5) > 0 {
                self.connections += 1;
                let this = &mut self.nodes[node];
                this.connection = Some(CoreConnection {
                    number: self.connections,
                    up: CommandStream::default(),
                    down: VecDeque::new(),
                    resp3: false,
                });
                this.machine.connected(now);
            } else {
                self.record_fault(Fault::Refuse);
                self.nodes[node].machine.connect_failed(now);
            }
        }
        let whole = is_healed || self.below(2) == 0;
        let part = 1 + self.below(200) as usize;
        let this = &mut self.nodes[node];
        if let Some(connection) = &mut this.connection {
            let mut left = if whole { usize::MAX } else { part };
            while left > 0 && !connection.down.is_empty() {
                left -= this.machine.receive(now, &mut connection.down, left);
            }
        }
        this.machine.timeout(now);
        let flush = Flush {
            whole,
            timeouts_handled: true,
        };
        self.flush(node, flush);
    }

    /// Handles the outputs of the state machine. If timeouts were just handled, checks that an idle
    /// machine has no overdue deadline.
    fn flush(&mut self, node: usize, flush: Flush) {
        let now = self.local(node);
        let part = 1 + self.below(100) as usize;
        loop {
            let redis = self.nodes[node].machine.redis();
            if redis.is_up() && redis.leases().needs_random_bytes() {
                let halves = [self.rng.next_u64(), self.rng.next_u64()];
                let fresh = u128::from(halves[0]) << 64 | u128::from(halves[1]);
                // Sometimes the system fails to provide random bytes.
                let fresh = (self.below(10) > 0).then_some(fresh.to_le_bytes());
                self.nodes[node].machine.provide_random_bytes(fresh);
            }

            match self.nodes[node].machine.poll(now) {
                Output::Lease(event) => self.handle_event(node, event.id, &event.kind),
                Output::Query(_) => {}
                Output::Connection(event) => {
                    self.log(|| format!("node {node} connection {event:?}"))
                }
                Output::Disconnect => self.abort(node),
                Output::Connect => self.nodes[node].is_connecting = true,
                Output::Transmit(bytes) => {
                    let n = if flush.whole {
                        bytes.len()
                    } else {
                        bytes.len().min(part)
                    };
                    let mut send_buffer = std::mem::take(&mut self.send_buffer);
                    send_buffer.clear();
                    send_buffer.extend_from_slice(&bytes[..n]);
                    self.record_sent(node, &send_buffer);
                    self.send_buffer = send_buffer;
                    if !flush.whole {
                        return;
                    }
                }
                Output::Idle => {
                    let deadline = self.nodes[node].machine.redis().deadline();
                    if flush.timeouts_handled && deadline.is_due(now) {
                        self.report_violation(format!(
                            "idle at {now:?} with a deadline of {deadline:?}"
                        ));
                    }
                    return;
                }
            }
        }
    }

    /// Sends bytes, and splits them into commands for the server and the ledger.
    fn record_sent(&mut self, node: usize, bytes: &[u8]) {
        let client_time = self.local(node);
        let time = SendTime {
            stamp: self.stamp(),
            at: self.now,
            client_time,
        };
        self.log(|| format!("node {node} writes {}", bytes.escape_ascii()));
        let this = &mut self.nodes[node];
        let Some(connection) = &mut this.connection else {
            this.machine.disconnected(client_time);
            return;
        };
        let from = (this.client, connection.number);
        let ledger = &mut self.ledger;
        let up = &mut connection.up;
        up.write(from, bytes, time, |command| {
            ledger.sent(command);
        });
        up.arrived += bytes.len() as u64;
        this.machine.handle_transmitted(client_time, bytes.len());
    }

    fn abort(&mut self, node: usize) {
        let Some(connection) = self.nodes[node].connection.take() else {
            return;
        };
        self.server.keys.tracking.turn_off(connection.number);
        if !self.is_healed && self.below(2) == 0 {
            self.late_commands.push((connection.up, node));
        }
    }

    fn handle_event(&mut self, node: usize, id: LeaseId, kind: &EventKind) {
        let now = self.local(node);
        let stamp = self.stamp();
        self.log(|| format!("node {node} lease {} reports {kind:?}", id.to_bits()));
        let Some(active) = self.nodes[node].leases.get_mut(&id.to_bits()) else {
            // The caller has already dropped the request.
            return;
        };

        // Each phase of a request allows only certain events (rule S8).
        let request = active.request;
        let phase = active.phase;
        let is_expected = match (kind, phase) {
            (EventKind::Acquired { fence, .. }, RequestPhase::Requested) => {
                active.phase = RequestPhase::Held;
                self.report.grants += 1;
                self.ledger.granted(request, self.now);
                if let Err(broken) = self.ledger.check_fence(request, *fence) {
                    self.report_violation(broken);
                }
                self.check();
                return;
            }
            (
                EventKind::HeldByOther(_) | EventKind::TimedOut(_) | EventKind::Failed(_),
                RequestPhase::Requested,
            ) => {
                self.ledger.end(request, stamp, self.now);
                self.nodes[node].leases.remove(&id.to_bits());
                return;
            }
            (
                EventKind::Renewed { .. } | EventKind::RenewalFailed(_) | EventKind::NoLongerHeld,
                RequestPhase::Held,
            ) => true,
            (EventKind::Lost { lost, .. }, RequestPhase::Held) => {
                active.phase = RequestPhase::Lost;
                self.ledger.lost(request, stamp);
                self.report.losses += 1;
                if matches!(lost.cause, Cause::Expired { .. }) {
                    let left = lost.stop_by.saturating_since(now);
                    let result = self.ledger.check_give_up(request, left);
                    result.unwrap_or_else(|text| self.report_violation(text));
                }
                true
            }
            (EventKind::Released { .. } | EventKind::Lost { .. }, RequestPhase::Releasing) => {
                self.nodes[node].leases.remove(&id.to_bits());
                return;
            }
            // The event was already queued when the release began.
            (
                EventKind::Renewed { .. } | EventKind::RenewalFailed(_) | EventKind::NoLongerHeld,
                RequestPhase::Releasing,
            ) => true,
            _ => false,
        };
        if !is_expected {
            self.report_violation(format!("S8 unexpected event {kind:?} in phase {phase:?}"));
        }
    }

    /// Lets the server execute some of the commands that a node has sent.
    fn serve(&mut self, node: usize) {
        if !self.is_healed && self.below(6) == 0 {
            return;
        }
        let max = if self.is_healed {
            u64::MAX
        } else {
            // An attempt needs two commands, or three if it is the first on its connection.
            1 + self.below(8)
        };
        for _ in 0..max {
            let Some(mut connection) = self.nodes[node].connection.take() else {
                return;
            };
            let reply = self.execute(&mut connection.up, &mut connection.resp3);
            self.nodes[node].connection = Some(connection);
            let late = self.server.keys.tracking.take_after_reply();
            self.send_notifications();
            let Some(reply) = reply else {
                return;
            };
            if let Some(connection) = &mut self.nodes[node].connection {
                connection.down.extend(reply);
            }
            self.send_pushes(late);
        }
    }

    /// Sends pending notifications. Before that, the server may remove expired keys, overflow its
    /// tracking table, or lose this table.
    fn send_notifications(&mut self) {
        if self.server.keys.tracking.is_idle() {
            return;
        }
        match self.below(64) {
            0..16 => {
                let now_ms = self.server.now_ms(self.now);
                self.server.keys.sweep(now_ms);
            }
            16..22 if !self.is_healed => {
                self.server.keys.tracking.overflow();
                self.record_fault(Fault::OverflowTracking);
            }
            22 if !self.is_healed => {
                self.server.keys.tracking.lose();
                self.record_fault(Fault::LoseTracking);
            }
            _ => {}
        }
        let pushes = self.server.keys.tracking.take_before_reply();
        self.send_pushes(pushes);
    }

    fn send_pushes(&mut self, pushes: Vec<Push>) {
        for push in pushes {
            self.log(|| format!("push {push:?}"));
            let mut connections = self
                .nodes
                .iter_mut()
                .filter_map(|node| node.connection.as_mut());
            if let Some(to) = connections.find(|to| to.number == push.to && to.resp3) {
                to.down.extend(encode_push(&push));
            }
        }
    }

    /// Executes the next command of a connection, and returns the encoded reply.
    fn execute(&mut self, up: &mut CommandStream, resp3: &mut bool) -> Option<Vec<u8>> {
        let command = up.next_command()?;
        let now = self.now;
        let ledger = &mut self.ledger;
        let counts = &mut self.report.counts;
        let reply = self
            .server
            .handle_command(now, &command, resp3, counts, |command, reply| {
                ledger.executed(command, reply, now, now);
            });
        self.report.commands += 1;
        self.log(|| format!("{command} -> {reply:?}"));
        Some(encode(&reply, *resp3))
    }

    fn start_request(&mut self, node: usize) {
        let now = self.local(node);
        let name = NAMES[self.below(NAMES.len() as u64) as usize];
        let lease = Duration::from_millis(
            LEASE_RANGE_MS.0 + self.below(LEASE_RANGE_MS.1 - LEASE_RANGE_MS.0),
        );
        let renew = self.below(10) > 0;
        let wait = match self.below(5) {
            0 | 1 => Wait::Now,
            2 | 3 => Wait::For(Duration::from_micros(1 + self.below(1_500_000))),
            _ => Wait::Forever,
        };

        // The lease is random, so it also decides the sharing, the fairness and the fence.
        let sharing = if self.has_shared_locks {
            sharing(lease.as_millis() / 27)
        } else {
            Sharing::Exclusive
        };
        let asks_for_fairness = (lease.as_millis() / 3).is_multiple_of(3);
        let is_fair = sharing.is_shared() || asks_for_fairness;
        let limits_waiters = asks_for_fairness && (lease.as_millis() / 9).is_multiple_of(2);
        let spec = RequestSpec {
            lease,
            wait,
            renew,
            max_hold: None,
            fenced: lease.as_millis().is_multiple_of(3),
            fair: is_fair.then_some(waiter_lease(lease)),
            rotate_token: self.below(3) == 0,
            min_hold: match self.below(5) {
                0 if !sharing.is_shared() => lease * 3 / 2,
                _ => Duration::ZERO,
            },
            max_waiters: limits_waiters.then_some(1),
            // The server has no replicas at this level.
            replicas: None,
            sharing,
        };

        let mut secret = [0; 16];
        secret[..8].copy_from_slice(&self.rng.next_u64().to_le_bytes());
        let client = self.nodes[node].client;
        let (request, _, timing) = self.ledger.register(client, name, spec);
        self.report.requests += 1;
        self.report.fair_grants_and_overtakes = self.ledger.fair_grants_and_overtakes();
        let acquire = LeaseRequest {
            name: name.as_bytes(),
            timing,
            wait,
            secret,
            options: Options {
                fence_above: spec.fenced.then_some(0),
                fair_waiter_lease: spec.fair,
                max_waiters: spec.max_waiters,
                replicas: None,
                rotate_token: spec.rotate_token,
                sharing,
            },
            requested_at_ms: 0,
        };

        if let Some(id) = self.nodes[node].machine.acquire(now, &acquire) {
            self.log(|| {
                let lease = id.to_bits();
                format!("node {node} requests {name} as lease {lease}, request {request}: {wait:?}")
            });
            let active = ActiveLease {
                id,
                request,
                phase: RequestPhase::Requested,
            };
            self.nodes[node].leases.insert(id.to_bits(), active);
        }
        self.flush_sometimes(node);
    }

    /// Picks a random lease of a node, and may release, abandon, renew or drop it.
    fn use_random_lease(&mut self, node: usize) {
        let now = self.local(node);
        let true_now = self.now;
        let stamp = self.stamp();
        let count = self.nodes[node].leases.len() as u64;
        if count == 0 {
            return;
        }

        let at = self.below(count) as usize;
        let what = self.below(10);
        let this = &mut self.nodes[node];
        let Some((&bits, active)) = this.leases.iter_mut().nth(at) else {
            return;
        };
        let id = active.id;
        let request = active.request;

        let action = match (active.phase, what) {
            (RequestPhase::Held, 0..=3) => {
                active.phase = RequestPhase::Releasing;
                self.ledger.guard_ended(request, false, stamp, true_now);
                this.machine.release(now, id);
                if this.machine.redis().leases().is_held_at(id, now) {
                    self.report_violation("S4 still held after its release began".to_owned());
                }
                "releases"
            }
            (RequestPhase::Held, 4) => {
                this.leases.remove(&bits);
                self.ledger.guard_ended(request, true, stamp, true_now);
                this.machine.abandon(now, id);
                "abandons"
            }
            (RequestPhase::Held, 5 | 6) => {
                this.machine.renew_now(now, id);
                "renews"
            }
            (RequestPhase::Held | RequestPhase::Requested | RequestPhase::Releasing, 7)
            | (RequestPhase::Lost, _) => {
                this.leases.remove(&bits);
                self.ledger.guard_ended(request, false, stamp, true_now);
                this.machine.drop_guard(now, id);
                "drops"
            }
            _ => return,
        };

        self.log(|| format!("node {node} {action} lease {bits}"));
        self.flush_sometimes(node);
    }

    fn flush_sometimes(&mut self, node: usize) {
        if self.below(2) == 0 {
            let flush = Flush {
                whole: true,
                timeouts_handled: false,
            };
            self.flush(node, flush);
        }
    }

    /// S1: a name has no more holders than allowed, and the server keeps their tokens until the
    /// validity ends.
    fn check(&mut self) {
        let mut held = Vec::new();
        let mut rotated = BTreeMap::new();
        let mut broken = Vec::new();

        for (number, node) in self.nodes.iter().enumerate() {
            let now = Tick::from_micros(node.clock.read(self.now));
            let leases = node.machine.redis().leases();
            for active in node.leases.values() {
                if !leases.is_held_at(active.id, now) {
                    continue;
                }
                if active.phase != RequestPhase::Held && active.phase != RequestPhase::Requested {
                    broken.push(format!(
                        "S1 node {number} holds a lock in phase {:?}",
                        active.phase
                    ));
                }

                let valid_until = leases
                    .lease(active.id)
                    .and_then(|lease| lease.valid_until());
                let valid_until = valid_until.unwrap_or(now);
                let request = active.request;

                // Clones share their requests. After a rotation, only one of them may hold.
                if self.ledger.rotates(request)
                    && self.has_rotated_token(node, active.id)
                    && rotated.insert(request, number).is_some()
                {
                    broken.push(format!(
                        "A5 two clones hold the lock of request {request}, although both have \
                         rotated their token"
                    ));
                }

                let key = leases.key(active.id);
                let on_server = self.server.tokens(self.now, key);
                let validity_end = node.clock.when(self.now, valid_until.as_micros());
                let result = self
                    .ledger
                    .find_validity_start(request, valid_until, self.now);
                let result = result.and_then(|confirmed| {
                    if confirmed.is_strict {
                        self.ledger.check_token_on_server(
                            request,
                            &confirmed,
                            &on_server,
                            validity_end,
                        )?;
                    }
                    Ok(confirmed.is_strict)
                });
                match result {
                    Ok(is_strict) => held.push((key.to_vec(), is_strict, request)),
                    Err(text) => broken.push(format!("{text} (node {number})")),
                }
            }
        }

        broken.extend(self.ledger.check_holders(&mut held));
        broken
            .into_iter()
            .for_each(|text| self.report_violation(text));
    }

    /// Returns whether a lease has a token from a rotation that no clone of its process knows.
    fn has_rotated_token(&self, node: &Node, id: LeaseId) -> bool {
        let leases = node.machine.redis().leases();
        let own = leases
            .lease(id)
            .and_then(|lease| lease.own_token_attempt_numbers().next());
        let token = own.and_then(|own| leases.tokens(id).map(|tokens| tokens.token(own)));

        // Only a token from a rotation counts. Both clones may have written a token with the
        // original secret.
        let acquired = leases.tokens(id).map(|tokens| tokens.token(1));
        let secret = |token: &Token| secret(token.as_bytes()).to_vec();
        token.is_some_and(|token| {
            acquired.as_ref().map(secret) != Some(secret(&token))
                && !self.cloned_tokens.contains(token.as_bytes())
        })
    }

    /// Ends all faults and drops all requests. Checks that every state machine finishes and that no
    /// lock stays on the server.
    fn shut_down(&mut self) {
        self.log(|| "all faults end, and all requests are dropped".to_owned());
        self.heal();
        for node in 0..self.nodes.len() {
            let now = self.local(node);
            let true_now = self.now;
            let stamp = self.stamp();
            let this = &mut self.nodes[node];
            for active in std::mem::take(&mut this.leases).into_values() {
                self.ledger
                    .guard_ended(active.request, false, stamp, true_now);
                this.machine.drop_guard(now, active.id);
            }
            this.machine.close(now);
        }

        // Run for longer than any lease, in steps that are small enough to handle deadlines on
        // time.
        for _ in 0..1_500 {
            for node in 0..self.nodes.len() {
                self.drive(node);
                self.serve(node);
            }
            if self
                .nodes
                .iter()
                .all(|node| node.machine.redis().is_finished())
            {
                break;
            }
            self.advance(Duration::from_millis(5));
        }
        for node in 0..self.nodes.len() {
            let redis = self.nodes[node].machine.redis();
            if !redis.is_finished() {
                let left = redis.leases().len();
                self.report_violation(format!("S6 {left} leases of node {node} do not end"));
            }
        }

        // Wait for the longest minimum hold time. The ledger may have added 1 ms per request to
        // make a lease unique.
        self.advance(Duration::from_millis(LEASE_RANGE_MS.1 + self.report.requests) * 3 / 2);
        if self.has_shared_locks {
            // A dead waiter keeps its place for one waiter lease. If the lock is handed over to it,
            // the key stays for another one.
            self.advance(2 * DEFAULT_WAITER_LEASE);
        }

        let now_ms = self.server.now_ms(self.now);
        self.server.keys.expire(now_ms);
        // Fence counters stay for a day.
        let is_counter = |key: &[u8]| key.ends_with(b"}:fence");
        if self.server.keys.iter().any(|(key, _)| !is_counter(key)) {
            self.report_violation(
                "S6 a key still exists one lease after all requests ended".to_owned(),
            );
        }
    }

    /// Moves the violations of the ledger to the report, and returns whether the report has any.
    fn has_violations(&mut self) -> bool {
        for text in std::mem::take(&mut self.ledger.violations) {
            self.report_violation(text);
        }
        !self.report.violations.is_empty()
    }

    fn report_violation(&mut self, text: String) {
        self.log(|| format!("VIOLATION {text}"));
        let now = self.now;
        self.report.violations.push(format!("{now:?} {text}"));
    }

    fn log(&mut self, line: impl FnOnce() -> String) {
        if self.recording {
            let _ = writeln!(self.report.trace, "{:?} {}", self.now, line());
        }
    }
}
