//! A simulation of one client, a network and a server in virtual time.

use core::assert_matches;
use core::time::Duration;
use std::collections::VecDeque;
use std::string::String;
use std::vec::Vec;

use super::server::{Server, take_command};
use crate::config::{LeaseConfig, Timing, Wait};
use crate::leases::{ErrorReport, EventKind, LeaseId, LeaseRequest, Options};
use crate::names::Names;
use crate::queries::{Answer, Query, QueryId, QueryResult};
use crate::redis::{ConnectionEvent, Output, RedisClient, RedisConfig};
use crate::rng::Rng;
use crate::time::{Deadline, Tick};

pub(super) const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub(super) fn timing(lease: Duration) -> Timing {
    LeaseConfig::new(lease).build().expect("terms")
}

/// What happens when the client tries to connect.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ConnectResult {
    /// The attempt succeeds after one round trip.
    Succeeds,
    /// The attempt fails after one round trip.
    Refused,
    /// The attempt never ends.
    Hangs,
    /// The attempt succeeds after this time.
    SucceedsAfter(Duration),
}

/// How the simulated driver calls the client.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum DriverMode {
    /// The driver makes exactly the calls that are necessary.
    MakesOnlyNecessaryCalls,
    /// The driver calls `handle_timeout` and `poll_output` even when nothing is due.
    MakesUnnecessaryCalls,
    /// The driver sometimes processes the output of the client late.
    DelayedOutput,
}

/// An open connection. It stores the bytes in transit and their arrival times.
#[derive(Default)]
struct Connection {
    to_server: VecDeque<(Tick, Vec<u8>)>,
    to_client: VecDeque<(Tick, Vec<u8>)>,
    /// Commands that the server has received but not executed yet, in encoded form.
    pending_command_bytes: Vec<u8>,
    /// The time until which a command blocks this connection. `None` if the connection is not
    /// blocked.
    blocked_until: Option<Tick>,
    /// Whether the connection has lost bytes in an outage. A broken connection never delivers bytes
    /// again.
    is_broken: bool,
}

/// How the server replies on a connection.
struct ReplyMode {
    latency: Duration,
    loses_replies: bool,
    max_replies: usize,
    sends_replies_separately: bool,
}

impl ReplyMode {
    /// Executes the received commands in order. Stops at a command that blocks the connection.
    fn answer_commands(&self, connection: &mut Connection, server: &mut Server, now: Tick) {
        let mut replies = Vec::new();
        let mut count = 0;
        while let Some(args) = take_command(&mut connection.pending_command_bytes) {
            let mut reply = server.execute_and_notify(now.as_micros(), &args);
            if let Some(error) = server.next_reply_error.take() {
                reply = ["-", error, "\r\n"].concat().into_bytes();
            }
            let block_duration_us = core::mem::take(&mut server.block_duration_us);
            if block_duration_us > 0 {
                // The server sends the earlier replies before the command blocks the connection.
                self.send(connection, now, core::mem::take(&mut replies));
                let unblocked_at = now + Duration::from_micros(block_duration_us);
                connection.blocked_until = Some(unblocked_at);
                self.send(connection, unblocked_at, reply);
                return;
            }
            count += 1;
            let is_cut_off = count > self.max_replies;
            if !is_cut_off && (!self.loses_replies || args[0] == b"HELLO") {
                replies.extend(reply);
            }
            if self.sends_replies_separately {
                self.send(connection, now, core::mem::take(&mut replies));
            }
        }
        self.send(connection, now, replies);
    }

    fn send(&self, connection: &mut Connection, now: Tick, reply: Vec<u8>) {
        if !reply.is_empty() {
            connection.to_client.push_back((now + self.latency, reply));
        }
    }
}

/// The simulation: one client, its connection and the server.
pub(super) struct World {
    pub(super) now: Tick,
    pub(super) client: RedisClient,
    pub(super) server: Server,
    /// The one-way delay of the network.
    pub(super) latency: Duration,
    pub(super) connect_result: ConnectResult,
    /// Whether the network drops all bytes in both directions. Once a connection has lost any
    /// bytes, it never works again.
    pub(super) loses_all_bytes: bool,
    /// Whether the replies to all commands except `HELLO` are lost. The server still executes the
    /// commands.
    pub(super) loses_replies: bool,
    /// How many replies to each batch of commands the client receives.
    pub(super) max_replies: usize,
    /// Whether the client receives each reply in a separate read.
    pub(super) sends_replies_separately: bool,
    /// The maximum number of bytes that the transport accepts in one write.
    pub(super) max_bytes_per_write: usize,
    /// If set, commands in transit survive a disconnect and reach the server after this delay. If
    /// `None`, they are lost.
    pub(super) delivery_delay_after_disconnect: Option<Duration>,
    pub(super) events: Vec<(Tick, LeaseId, EventKind)>,
    pub(super) query_results: Vec<(Tick, QueryResult)>,
    pub(super) connection_events: Vec<(Tick, ConnectionEvent)>,
    pub(super) connect_attempts: u32,
    pub(super) driver_mode: DriverMode,
    rng: Rng,
    /// The source of random bytes for new tokens. `None` simulates a system that cannot provide
    /// random bytes.
    pub(super) entropy: Option<Rng>,
    /// Whether the driver still has to process some output of the client.
    is_output_delayed: bool,
    connection: Option<Connection>,
    /// Commands that are still in transit after their connection has closed, with their arrival
    /// times.
    late_commands: VecDeque<(Tick, Vec<u8>)>,
    /// The time at which the attempt to connect ends, and whether it succeeds.
    connect_attempt: Option<(Tick, bool)>,
    last_token_secret: u8,
}

impl World {
    /// Returns a simulation in which the client polls and does not use notifications.
    pub(super) fn new(server: Server) -> World {
        World::with_seed(server, 1)
    }

    pub(super) fn with_seed(server: Server, seed: u64) -> World {
        let mut config = RedisConfig::new(Names::new("lock:", "me").expect("names"));
        config.notifications = false;
        World::with_config(config, server, seed)
    }

    /// Returns a simulation in which the client uses notifications.
    pub(super) fn with_notifications(server: Server, seed: u64) -> World {
        let config = RedisConfig::new(Names::new("lock:", "me").expect("names"));
        World::with_config(config, server, seed)
    }

    pub(super) fn with_config(config: RedisConfig, server: Server, seed: u64) -> World {
        World {
            now: Tick::from_micros(1_000_000),
            client: RedisClient::new(config, seed),
            server,
            latency: Duration::from_micros(500),
            connect_result: ConnectResult::Succeeds,
            loses_all_bytes: false,
            loses_replies: false,
            max_replies: usize::MAX,
            sends_replies_separately: false,
            max_bytes_per_write: usize::MAX,
            delivery_delay_after_disconnect: None,
            events: Vec::new(),
            query_results: Vec::new(),
            connection_events: Vec::new(),
            connect_attempts: 0,
            driver_mode: DriverMode::MakesOnlyNecessaryCalls,
            rng: Rng::new(seed),
            entropy: Some(Rng::new(seed + 0x5eed)),
            is_output_delayed: false,
            connection: None,
            late_commands: VecDeque::new(),
            connect_attempt: None,
            last_token_secret: 0,
        }
    }

    pub(super) fn acquire(&mut self, name: &str, timing: Timing, wait: Wait) -> LeaseId {
        self.acquire_with(Options::default(), name, timing, wait)
    }

    /// Requests a lock. If `fence_above` is set, the lock gets a fence above this number.
    pub(super) fn acquire_with_fence(
        &mut self,
        fence_above: Option<u64>,
        name: &str,
        timing: Timing,
        wait: Wait,
    ) -> LeaseId {
        let options = Options {
            fence_above,
            ..Options::default()
        };
        self.acquire_with(options, name, timing, wait)
    }

    pub(super) fn acquire_with(
        &mut self,
        options: Options,
        name: &str,
        timing: Timing,
        wait: Wait,
    ) -> LeaseId {
        self.last_token_secret += 1;
        let request = LeaseRequest {
            name: name.as_bytes(),
            timing,
            wait,
            secret: [self.last_token_secret; 16],
            options,
            requested_at_ms: 7,
        };
        let id = self
            .client
            .leases_mut()
            .acquire(self.now, &request)
            .expect("a good name");
        self.drive();
        id
    }

    /// Returns a copy of the process. The copy has no connection, and uses a different random seed.
    pub(super) fn clone_process(&self) -> World {
        let config = RedisConfig::new(Names::new("lock:", "me").expect("names"));
        let mut clone = World::with_config(config, self.server.clone(), 2);
        clone.now = self.now;
        clone.client = self.client.clone();
        clone.last_token_secret = self.last_token_secret;
        clone.client.handle_disconnected(clone.now);
        clone
    }

    pub(super) fn query(&mut self, query: &Query) -> QueryId {
        let id = self
            .client
            .start_query(self.now, query)
            .expect("a good name");
        self.drive();
        id
    }

    /// Returns the result of a query, and the time at which the result arrived. Panics unless there
    /// is exactly one result.
    pub(super) fn query_result(&self, id: QueryId) -> (Tick, &Result<Answer, ErrorReport>) {
        let mut results = self
            .query_results
            .iter()
            .filter(|(_, result)| result.id == id);
        let (tick, result) = results.next().expect("an answer");
        assert_eq!(results.next(), None);
        (*tick, &result.result)
    }

    /// Requests a free lock, and waits until it is held.
    pub(super) fn acquire_and_assert_held(&mut self, name: &str, timing: Timing) -> LeaseId {
        let id = self.acquire(name, timing, Wait::Forever);
        self.run(ms(30));
        assert!(self.is_held(id), "{:?}", self.events_of(id));
        id
    }

    pub(super) fn is_held(&self, id: LeaseId) -> bool {
        self.client.leases().is_held_at(id, self.now)
    }

    pub(super) fn release(&mut self, id: LeaseId) {
        self.client.leases_mut().release(self.now, id);
        self.drive();
    }

    pub(super) fn drop_guard(&mut self, id: LeaseId) {
        self.client.leases_mut().drop_guard(self.now, id);
        self.drive();
    }

    /// Returns the events of a lease, except `Renewed`, `RenewalFailed` and `NoLongerHeld`.
    pub(super) fn events_of(&self, id: LeaseId) -> Vec<&EventKind> {
        let events = self
            .events
            .iter()
            .filter(|(_, event_id, _)| *event_id == id);
        events
            .map(|(.., kind)| kind)
            .filter(|kind| {
                !matches!(
                    kind,
                    EventKind::Renewed { .. }
                        | EventKind::RenewalFailed(_)
                        | EventKind::NoLongerHeld
                )
            })
            .collect()
    }

    /// Returns the last event of request `id`, and the time of that event. Ignores `Renewed`,
    /// `RenewalFailed` and `NoLongerHeld`.
    pub(super) fn last_event(&self, id: LeaseId) -> (Tick, &EventKind) {
        let mut events = self.events.iter().filter(|(_, event_id, kind)| {
            *event_id == id
                && !matches!(
                    kind,
                    EventKind::Renewed { .. }
                        | EventKind::RenewalFailed(_)
                        | EventKind::NoLongerHeld
                )
        });
        let (tick, _, kind) = events.next_back().expect("an event");
        (*tick, kind)
    }

    /// Returns the token that the server stores for this lock.
    pub(super) fn stored_token(&mut self, name: &str) -> Option<String> {
        let now = self.now.as_micros();
        let value = self.server.get(now, &std::format!("lock:{name}"))?;
        Some(String::from_utf8_lossy(&value).into_owned())
    }

    /// Closes the connection. All replies in transit are lost. Commands in transit are lost too,
    /// unless `delivery_delay_after_disconnect` is set.
    pub(super) fn disconnect(&mut self) {
        if let Some(connection) = &mut self.connection {
            connection.to_client.clear();
        }
        self.close_connection();
        self.client.handle_disconnected(self.now);
        self.drive();
    }

    pub(super) fn run(&mut self, span: Duration) {
        self.run_until(self.now + span);
    }

    pub(super) fn run_until(&mut self, end: Tick) {
        self.drive();
        while let Some(mut next_event_at) = self.next_event_at().filter(|time| *time <= end) {
            if self.is_output_delayed {
                next_event_at = next_event_at
                    .max(self.now + Duration::from_micros(100))
                    .min(end);
            }
            if next_event_at <= self.now && self.is_output_delayed {
                self.is_output_delayed = false;
            } else if self.driver_mode == DriverMode::MakesUnnecessaryCalls
                && next_event_at > self.now
            {
                let time_left = next_event_at.saturating_since(self.now) - Duration::from_micros(1);
                let unnecessary_call_at = self.now + self.rng.duration_up_to(time_left);
                self.client.handle_timeout(unnecessary_call_at);
                self.client.handle_timeout(unnecessary_call_at);
                assert_matches!(self.client.poll_output(unnecessary_call_at), Output::Idle);
            }
            self.now = self.now.max(next_event_at);
            self.drive();
        }
        self.now = self.now.max(end);
        self.drive();
    }

    /// Pauses the client's process. The server continues, but the client reads nothing, and its
    /// timers do not fire. The next call of `drive` processes everything that has arrived.
    pub(super) fn pause(&mut self, span: Duration) {
        let end = self.now + span;
        while let Some(next_arrival) = self
            .next_arrival()
            .filter(|next_arrival| *next_arrival <= end)
        {
            self.now = self.now.max(next_arrival);
            self.run_server();
            if self
                .connection
                .as_ref()
                .is_none_or(|connection| connection.to_server.is_empty())
            {
                break;
            }
        }
        self.now = end;
        self.run_server();
    }

    fn next_arrival(&self) -> Option<Tick> {
        self.connection
            .as_ref()?
            .to_server
            .front()
            .map(|(tick, _)| *tick)
    }

    /// Returns the next time at which something happens in the simulation.
    fn next_event_at(&self) -> Option<Tick> {
        let connection = self.connection.as_ref();
        [
            self.client.deadline().at(self.now),
            self.connect_attempt.map(|(tick, _)| tick),
            self.late_commands.front().map(|(tick, _)| *tick),
            connection.and_then(|connection| connection.to_server.front().map(|(tick, _)| *tick)),
            connection.and_then(|connection| connection.blocked_until),
            connection.and_then(|connection| connection.to_client.front().map(|(tick, _)| *tick)),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Lets the server execute everything that has arrived by now.
    fn run_server(&mut self) {
        while let Some((tick, bytes)) = self.late_commands.front().cloned() {
            if tick > self.now {
                break;
            }
            self.late_commands.pop_front();
            let mut bytes = bytes;
            while let Some(args) = take_command(&mut bytes) {
                self.server.execute(tick.as_micros(), &args);
            }
        }
        let (now, loses_all_bytes) = (self.now, self.loses_all_bytes);
        let Some(connection) = &mut self.connection else {
            return;
        };
        let reply_mode = ReplyMode {
            latency: self.latency,
            loses_replies: self.loses_replies,
            max_replies: self.max_replies,
            sends_replies_separately: self.sends_replies_separately,
        };
        let (latency, loses_replies) = (reply_mode.latency, reply_mode.loses_replies);
        if let Some(until) = connection.blocked_until.take_if(|until| *until <= now) {
            reply_mode.answer_commands(connection, &mut self.server, until);
        }
        while connection
            .to_server
            .front()
            .is_some_and(|(tick, _)| *tick <= now)
        {
            let Some((tick, bytes)) = connection.to_server.pop_front() else {
                break;
            };
            connection.is_broken |= loses_all_bytes;
            if connection.is_broken {
                continue;
            }
            connection.pending_command_bytes.extend(bytes);
            if connection.blocked_until.is_none() {
                reply_mode.answer_commands(connection, &mut self.server, tick);
            }
        }
        self.server.delete_expired_keys(now.as_micros());
        let unsent_notifications = core::mem::take(&mut self.server.unsent_notifications);
        if !unsent_notifications.is_empty() && !loses_replies && !connection.is_broken {
            connection
                .to_client
                .push_back((now + latency, unsent_notifications));
        }
    }

    /// Does what a driver does at the current time: connects, reads, writes, and fires the timers
    /// that are due.
    pub(super) fn drive(&mut self) {
        self.run_server();
        if let Some((tick, succeeds)) = self.connect_attempt
            && tick <= self.now
        {
            self.connect_attempt = None;
            if succeeds {
                self.connection = Some(Connection::default());
                self.client.handle_connected(self.now);
            } else {
                self.client.handle_connect_failed(self.now, "");
            }
        }
        while let Some(connection) = &mut self.connection {
            if connection
                .to_client
                .front()
                .is_none_or(|(tick, _)| *tick > self.now)
            {
                break;
            }
            let Some((_, bytes)) = connection.to_client.pop_front() else {
                break;
            };
            connection.is_broken |= self.loses_all_bytes;
            if !connection.is_broken {
                let mut unread = &bytes[..];
                while !unread.is_empty() {
                    let space = self.client.receive_buffer();
                    let len = unread.len().min(space.len());
                    space[..len].copy_from_slice(&unread[..len]);
                    self.client.received(self.now, len);
                    unread = &unread[len..];
                }
            }
        }
        self.client.handle_timeout(self.now);
        if self.driver_mode == DriverMode::DelayedOutput
            && !self.is_output_delayed
            && self.rng.next_u64().is_multiple_of(4)
        {
            self.is_output_delayed = true;
            return;
        }
        self.is_output_delayed = false;
        loop {
            self.provide_random_bytes();
            match self.client.poll_output(self.now) {
                Output::Lease(event) => self.events.push((self.now, event.id, event.kind)),
                Output::Query(answer) => self.query_results.push((self.now, answer)),
                Output::Connection(event) => self.connection_events.push((self.now, event)),
                Output::Disconnect => {
                    self.connect_attempt = None;
                    self.close_connection();
                }
                Output::Connect => {
                    self.connect_attempts += 1;
                    let round_trip_end = self.now + self.latency * 2;
                    self.connect_attempt = match self.connect_result {
                        _ if self.loses_all_bytes => None,
                        ConnectResult::Hangs => None,
                        ConnectResult::Succeeds => Some((round_trip_end, true)),
                        ConnectResult::SucceedsAfter(after) => Some((self.now + after, true)),
                        ConnectResult::Refused => Some((round_trip_end, false)),
                    };
                }
                Output::Transmit(bytes) => {
                    let len = bytes.len().min(self.max_bytes_per_write);
                    if len == 0 {
                        return;
                    }
                    let bytes = bytes[..len].to_vec();
                    if let Some(connection) = &mut self.connection {
                        connection
                            .to_server
                            .push_back((self.now + self.latency, bytes));
                    }
                    self.client.handle_transmitted(self.now, len);
                }
                Output::Idle => {
                    let deadline = self.client.deadline();
                    // The driver has handled all timers and output, so the next deadline must be in
                    // the future.
                    assert!(!deadline.is_due(self.now), "{deadline:?} at {:?}", self.now);
                    assert_eq!(deadline, self.client.deadline());
                    assert_ne!(deadline, Deadline::Now);
                    return;
                }
            }
        }
    }

    fn provide_random_bytes(&mut self) {
        if self.client.is_up() && self.client.leases().needs_random_bytes() {
            let random_bytes = self.entropy.as_mut().map(|rng| {
                let numbers = [rng.next_u64(), rng.next_u64()];
                core::array::from_fn(|index| numbers[index / 8].to_le_bytes()[index % 8])
            });
            self.client.leases_mut().provide_random_bytes(random_bytes);
        }
    }

    fn close_connection(&mut self) {
        if let (Some(delay), Some(connection)) =
            (self.delivery_delay_after_disconnect, self.connection.take())
        {
            let arrives_at = self.now + delay;
            let bytes = connection
                .to_server
                .into_iter()
                .map(|(_, bytes)| (arrives_at, bytes));
            self.late_commands.extend(bytes);
        }
        self.connection = None;
    }
}
