//! Delivers bytes between clients and servers, and applies the faults of their links.

use std::fmt::Write as _;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use tenure_core::time::Tick;

use super::{ScheduledEvent, WorldState};
use crate::clock::EventId;
use crate::network::connection::{Direction, Pipe};
use crate::network::link::Link;
use crate::network::tap::{SendTime, TapEvent};
use crate::server::command::SentCommand;
use crate::server::encode::{encode, encode_push};
use crate::server::keys::ServerReply;
use crate::server::tracking::Push;

/// The longest time that a server needs to find an expired key. Real servers search ten times per
/// second. On a busy server, 130 ms were measured.
const MAX_SWEEP_DELAY: Duration = Duration::from_millis(130);

impl WorldState {
    pub(crate) fn schedule(&mut self, at: Tick, event: ScheduledEvent) -> EventId {
        self.sequence += 1;
        self.events.insert((at, self.sequence), event);
        (at, self.sequence)
    }

    /// Removes a scheduled event. Timers call this at every poll, so each timer has at most one
    /// event.
    pub(crate) fn cancel(&mut self, event_id: &mut Option<EventId>) {
        if let Some(event_id) = event_id.take() {
            self.events.remove(&event_id);
        }
    }

    pub(crate) fn handle_event(&mut self, event: ScheduledEvent) -> Vec<Waker> {
        match event {
            ScheduledEvent::Wake(waker) => vec![waker],
            ScheduledEvent::Arrive {
                connection,
                direction,
                bytes,
            } => self.arrive(connection, direction, bytes),
            ScheduledEvent::End {
                connection,
                direction,
            } => self.ended(connection, direction),
            ScheduledEvent::Replicated { server } => {
                self.replicated(server);
                Vec::new()
            }
            ScheduledEvent::Sweep { server } => {
                self.sweep(server);
                Vec::new()
            }
        }
    }

    pub(crate) fn link(&self, client: usize, server: usize) -> Link {
        self.links
            .get(&(client, server))
            .cloned()
            .unwrap_or_default()
    }

    pub(crate) fn latency(&mut self, client: usize, server: usize) -> Duration {
        let (min, max) = self.link(client, server).latency;
        min + self.rng.duration_up_to(max.saturating_sub(min))
    }

    /// Sends bytes in chunks that arrive in order.
    pub(crate) fn send(&mut self, id: usize, direction: Direction, bytes: &[u8]) {
        let client = self.connections[id].client;
        let server = self.connections[id].server;
        let link = self.link(client, server);
        for chunk in bytes.chunks(link.max_chunk.max(1)) {
            let latency = self.latency(client, server);
            let arrival = (self.now + latency).as_micros();
            let pipe = self.pipe(id, direction);
            pipe.in_flight += chunk.len();
            if link.silent
                || (link.holds_replies && direction == Direction::ToClient)
                || !pipe.held_back.is_empty()
            {
                pipe.held_back.push_back(chunk.to_vec());
                continue;
            }
            pipe.last_arrival = arrival.max(pipe.last_arrival);
            let at = Tick::from_micros(pipe.last_arrival);
            self.schedule(
                at,
                ScheduledEvent::Arrive {
                    connection: id,
                    direction,
                    bytes: chunk.to_vec(),
                },
            );
        }
    }

    fn arrive(&mut self, id: usize, direction: Direction, bytes: Vec<u8>) -> Vec<Waker> {
        let connection = &self.connections[id];
        let gone = if direction == Direction::ToServer {
            connection.dropped
        } else {
            connection.aborted
        };
        let pipe = self.pipe(id, direction);
        pipe.in_flight = pipe.in_flight.saturating_sub(bytes.len());
        let mut wakers: Vec<Waker> = pipe.writer.take().into_iter().collect();
        if gone {
            return wakers;
        }
        if direction == Direction::ToServer {
            // Only the count is needed, because the bytes were parsed when the client wrote them.
            self.connections[id].written.arrived += bytes.len() as u64;
            self.serve(id);
        } else {
            pipe.inbox.extend(bytes);
            wakers.extend(pipe.reader.take());
            wakers.extend(pipe.caller.take());
        }
        wakers
    }

    /// Delivers the end of the stream to the reader.
    fn ended(&mut self, id: usize, direction: Direction) -> Vec<Waker> {
        let pipe = self.pipe(id, direction);
        pipe.closed = true;
        let mut wakers: Vec<Waker> = pipe.reader.take().into_iter().collect();
        wakers.extend(pipe.caller.take());
        if direction == Direction::ToServer {
            let connection = &mut self.connections[id];
            connection.dropped = true;
            let server = &mut self.servers[connection.server].1;
            server.keys.tracking.turn_off(id);
        } else {
            wakers.extend(self.connections[id].up.writer.take());
        }
        wakers
    }

    /// Closes one direction gracefully. The reader sees the end after all bytes in flight.
    pub(crate) fn end(&mut self, id: usize, direction: Direction) {
        let client = self.connections[id].client;
        let server = self.connections[id].server;
        let latency = self.latency(client, server);
        let arrival = (self.now + latency).as_micros();
        let pipe = self.pipe(id, direction);
        if !pipe.held_back.is_empty() {
            pipe.closes_after_held_back = true;
            return;
        }
        pipe.last_arrival = arrival.max(pipe.last_arrival);
        let at = Tick::from_micros(pipe.last_arrival);
        self.schedule(
            at,
            ScheduledEvent::End {
                connection: id,
                direction,
            },
        );
    }

    /// Resets a connection from the client's side. Its bytes in flight are discarded, unless
    /// [`Link::late_commands`] is set.
    pub(crate) fn abort(&mut self, id: usize) {
        if std::mem::replace(&mut self.connections[id].aborted, true) {
            return;
        }

        // Take back what has not reached the server: the scheduled chunks, then those held back.
        let link = self.link(self.connections[id].client, self.connections[id].server);
        let is_in_flight = |event: &ScheduledEvent| match event {
            ScheduledEvent::Arrive {
                connection,
                direction,
                ..
            } => *connection == id && *direction == Direction::ToServer,
            _ => false,
        };
        let keys: Vec<_> = self
            .events
            .iter()
            .filter(|(_, what)| is_in_flight(what))
            .map(|(key, _)| *key)
            .collect();
        let mut late: Vec<Vec<u8>> = Vec::new();
        for key in keys {
            if let Some(ScheduledEvent::Arrive { bytes, .. }) = self.events.remove(&key) {
                late.push(bytes);
            }
        }
        late.extend(self.connections[id].up.held_back.drain(..));

        let Some(delay) = link.late_commands else {
            self.end(id, Direction::ToServer);
            return;
        };

        // The chunks arrive late but in order, and the end of the stream follows them.
        let mut at = self.now + delay;
        for bytes in late {
            self.schedule(
                at,
                ScheduledEvent::Arrive {
                    connection: id,
                    direction: Direction::ToServer,
                    bytes,
                },
            );
            at = at + Duration::from_micros(1);
        }
        self.schedule(
            at,
            ScheduledEvent::End {
                connection: id,
                direction: Direction::ToServer,
            },
        );
    }

    pub(crate) fn change_link(
        &mut self,
        client: usize,
        server: usize,
        change: impl FnOnce(&mut Link),
    ) {
        let link = self.links.entry((client, server)).or_default();
        change(link);
        let silent = link.silent;
        let holds_replies = link.holds_replies;
        // Send the chunks that were held back, in order.
        for id in 0..self.connections.len() {
            let connection = &self.connections[id];
            if connection.client != client || connection.server != server {
                continue;
            }
            for direction in [Direction::ToServer, Direction::ToClient] {
                if silent || (holds_replies && direction == Direction::ToClient) {
                    continue;
                }
                let held_back = std::mem::take(&mut self.pipe(id, direction).held_back);
                for chunk in held_back {
                    self.pipe(id, direction).in_flight -= chunk.len();
                    self.send(id, direction, &chunk);
                }
                if std::mem::take(&mut self.pipe(id, direction).closes_after_held_back) {
                    self.end(id, direction);
                }
            }
        }
    }

    fn pipe(&mut self, id: usize, direction: Direction) -> &mut Pipe {
        let connection = &mut self.connections[id];
        if direction == Direction::ToServer {
            &mut connection.up
        } else {
            &mut connection.down
        }
    }

    pub(crate) fn serve_all(&mut self, server: usize) {
        for id in 0..self.connections.len() {
            if self.connections[id].server == server {
                self.serve(id);
            }
        }
    }

    /// Parses the bytes that a client sends. The server and the tap share the resulting commands.
    pub(crate) fn record_sent(&mut self, id: usize, bytes: &[u8]) {
        let connection = &mut self.connections[id];
        let client = connection.client;
        let client_time = Tick::from_micros(self.clients[client].clock.read(self.now));
        self.stamp += 1 << 16;
        let first_byte = SendTime {
            stamp: self.stamp,
            at: self.now,
            client_time,
        };
        let tap = &mut self.tap;
        connection
            .written
            .write((client, id), bytes, first_byte, |command| {
                if let Some(tap) = tap {
                    tap.push(TapEvent::Sent(Arc::clone(command)));
                }
            });
    }

    /// Executes the complete commands that have arrived on a connection, and sends the replies.
    fn serve(&mut self, id: usize) {
        loop {
            let connection = &mut self.connections[id];
            let server = &mut self.servers[connection.server].1;
            if server.frozen || server.down || connection.dropped {
                return;
            }

            let now = self.now;
            let tap = &mut self.tap;
            let mut on_executed = |command: &Arc<SentCommand>, reply: &ServerReply| {
                if let Some(tap) = tap {
                    tap.push(TapEvent::Executed(Arc::clone(command), reply.clone(), now));
                }
            };

            // A `WAIT` blocks the later commands of its connection until it has a reply.
            let (command, reply) = if let Some(wait) = &connection.pending_wait {
                let Some(reply) = wait.reply(server, now) else {
                    return;
                };
                let command = Arc::clone(&wait.command);
                connection.pending_wait = None;
                on_executed(&command, &reply);
                (command, reply)
            } else {
                let Some(command) = connection.written.next_command() else {
                    return;
                };
                self.counts.late_commands += u64::from(connection.aborted);
                match server.wait(now, &command, connection.last_change) {
                    Some(Ok(wait)) => {
                        // The next round checks whether the wait is already satisfied.
                        let until = wait.until();
                        let server = connection.server;
                        connection.pending_wait = Some(wait);
                        if until > now && until != Tick::MAX {
                            self.schedule(until, ScheduledEvent::Replicated { server });
                        }
                        continue;
                    }
                    Some(Err(refused)) => {
                        on_executed(&command, &refused);
                        (command, refused)
                    }
                    None => {
                        let before = server.keys.changes;
                        let resp3 = &mut connection.resp3;
                        let reply = server.handle_command(
                            now,
                            &command,
                            resp3,
                            &mut self.counts,
                            on_executed,
                        );

                        // A later `WAIT` on this connection waits for this change.
                        let after = server.keys.changes;
                        let at = connection.server;
                        if after != before {
                            connection.last_change = after;
                            self.replicate(at);
                        }
                        (command, reply)
                    }
                }
            };

            self.send_reply(id, command, reply);
        }
    }

    /// Records that a server has answered a command, and sends the reply and any notifications.
    fn send_reply(&mut self, id: usize, command: Arc<SentCommand>, reply: ServerReply) {
        let connection = &self.connections[id];
        let bytes = encode(&reply, connection.resp3);
        if self.trace.is_some() {
            let line = format!("{command} -> {reply:?}");
            self.log(&line);
        }

        let done = (self.now, command, reply);
        let at = self.connections[id].server;
        self.tap_removals(at);
        let server = &mut self.servers[at].1;
        server.executed.push(done);

        if server.keys.tracking.is_idle() {
            self.send(id, Direction::ToClient, &bytes);
            return;
        }
        let late = server.keys.tracking.take_after_reply();
        self.send_notifications(at);
        self.send(id, Direction::ToClient, &bytes);
        self.send_pushes(late);
    }

    /// Sends the pending notifications of a server, and schedules its next sweep.
    pub(crate) fn send_notifications(&mut self, server: usize) {
        self.tap_removals(server);
        let this = &mut self.servers[server].1;
        if this.keys.tracking.is_idle() || this.frozen || this.down {
            return;
        }
        let pushes = this.keys.tracking.take_before_reply();
        self.send_pushes(pushes);
        self.schedule_sweep(server);
    }

    /// Passes the recorded removals of a server to the tap.
    fn tap_removals(&mut self, server: usize) {
        let removals = self.servers[server].1.keys.removals.as_mut();
        if let (Some(tap), Some(removals)) = (&mut self.tap, removals) {
            let now = self.now;
            tap.extend(
                removals
                    .drain(..)
                    .map(|removals| TapEvent::Removal(removals, now)),
            );
        }
    }

    fn send_pushes(&mut self, pushes: Vec<Push>) {
        for push in pushes {
            let connection = &self.connections[push.to];
            // RESP2 has no pushes, so the notification is lost.
            if connection.dropped || !connection.resp3 {
                continue;
            }
            if self.trace.is_some() {
                let key = push.key.as_deref().unwrap_or(b"(all)").escape_ascii();
                let line = format!("push to connection {}: {key}", push.to);
                self.log(&line);
            }
            self.send(push.to, Direction::ToClient, &encode_push(&push));
        }
    }

    /// Schedules a sweep for a random time shortly after the next tracked key expires.
    fn schedule_sweep(&mut self, server: usize) {
        let this = &self.servers[server].1;
        let Some(due) = this.keys.next_expiry() else {
            return;
        };
        if this.next_sweep.is_some_and(|(planned, _)| planned <= due) {
            return;
        }
        let expired = this.clock.when(self.now, due * 1_000);
        let at = expired + self.rng.duration_up_to(MAX_SWEEP_DELAY);
        self.cancel_sweep(server);
        let event_id = self.schedule(at, ScheduledEvent::Sweep { server });
        self.servers[server].1.next_sweep = Some((due, event_id));
    }

    /// Cancels the scheduled sweep, for example because the server's clock was set.
    pub(crate) fn cancel_sweep(&mut self, server: usize) {
        if let Some((_, event_id)) = self.servers[server].1.next_sweep.take() {
            self.cancel(&mut Some(event_id));
        }
    }

    fn sweep(&mut self, server: usize) {
        let now = self.now;
        let this = &mut self.servers[server].1;
        this.next_sweep = None;
        // A frozen server schedules a new sweep when it is thawed.
        if !this.frozen && !this.down {
            let now_ms = this.now_ms(now);
            this.keys.sweep(now_ms);
            self.send_notifications(server);
        }
    }

    pub(crate) fn pause(&mut self, client: usize, paused: bool) {
        let now = self.now;
        let machine = &mut self.clients[client];
        if machine.paused && !paused {
            machine.resumed = Some(now);
        }
        machine.paused = paused;
    }

    pub(crate) fn log(&mut self, line: &str) {
        let now = self.now;
        if let Some(trace) = &mut self.trace {
            let _ = writeln!(trace, "{now:?} {line}");
        }
    }
}
