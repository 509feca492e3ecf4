//! The simulated server without a network, for comparisons with real servers.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure_core::time::Tick;

use super::encode::{encode, encode_push};
use super::keys::ServerModel;
use super::tracking::Push;
use super::{Role, Server, ServerMode};
use crate::clock::MachineClock;

/// A standalone simulated server. It executes commands and returns the bytes that each connection
/// would receive.
///
/// A [`World`](crate::World) uses the same server. A test can send the same commands to a real
/// server, and compare the replies.
///
/// ```
/// use std::time::Duration;
/// use tenure_sim::{ServerModel, FakeServer};
///
/// let mut server = FakeServer::new(ServerModel::Valkey9);
/// assert_eq!(server.execute(&["SET", "k", "mine", "NX", "PX", "50"]), b"+OK\r\n");
/// assert_eq!(server.execute(&["DELIFEQ", "k", "yours"]), b":0\r\n");
/// server.advance(Duration::from_millis(50));
/// assert_eq!(server.execute(&["GET", "k"]), b"$-1\r\n");
///
/// // A second connection, which is notified when a key that it has read changes.
/// for command in [&["HELLO", "3"][..], &["CLIENT", "TRACKING", "ON"], &["GET", "k"]] {
///     server.send(1, command);
/// }
/// server.received(1);
/// server.execute(&["SET", "k", "mine"]);
/// assert_eq!(server.received(1), b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n");
/// ```
pub struct FakeServer {
    pub(crate) server: Server,
    pub(crate) now: Tick,
    connections: BTreeMap<usize, FakeConnection>,
}

#[derive(Default)]
struct FakeConnection {
    resp3: bool,
    /// Bytes that the server has sent and `received` has not returned yet.
    down: Vec<u8>,
}

impl FakeServer {
    /// Creates an empty server. Every connection uses RESP2 until it sends `HELLO 3`.
    pub fn new(server_model: ServerModel) -> FakeServer {
        FakeServer {
            server: Server::new(
                server_model,
                MachineClock::new(Tick::ZERO, Duration::from_secs(1), 0),
            ),
            now: Tick::ZERO,
            connections: BTreeMap::new(),
        }
    }

    /// Sets the wall clock, which starts at 1 s. Existing keys keep their absolute expiry times.
    ///
    /// ```
    /// use std::time::Duration;
    /// use tenure_sim::{ServerModel, FakeServer};
    ///
    /// let mut server = FakeServer::new(ServerModel::Valkey9);
    /// server.set_clock(Duration::from_secs(1_796_000_000));
    /// assert_eq!(server.execute(&["TIME"]), b"*2\r\n$10\r\n1796000000\r\n$1\r\n0\r\n");
    /// ```
    pub fn set_clock(&mut self, unix: Duration) {
        self.server.clock = MachineClock::new(self.now, unix, 0);
    }

    /// Advances the time. The server sends the notification for an expired key only when a command
    /// accesses the key, or in [`find_expired`](FakeServer::find_expired).
    pub fn advance(&mut self, time: Duration) {
        self.now = self.now + time;
    }

    /// Executes a command on connection 0. Returns the encoded reply, together with any pushes for
    /// this connection.
    pub fn execute<A: AsRef<[u8]>>(&mut self, words: &[A]) -> Vec<u8> {
        self.send(0, words);
        self.received(0)
    }

    /// Executes a command on `connection`. The first command opens the connection.
    pub fn send<A: AsRef<[u8]>>(&mut self, connection: usize, words: &[A]) {
        let words: Vec<Vec<u8>> = words.iter().map(|word| word.as_ref().to_vec()).collect();
        let state = self.connections.entry(connection).or_default();
        let resp3 = &mut state.resp3;
        let reply = self.server.execute(self.now, connection, &words, resp3);
        let late = self.server.keys.tracking.take_after_reply();
        self.send_notifications();
        let state = self.connections.entry(connection).or_default();
        state.down.extend(encode(&reply, state.resp3));
        self.send_pushes(late);
    }

    /// Returns the replies and pushes that `connection` has received since the last call, in order.
    pub fn received(&mut self, connection: usize) -> Vec<u8> {
        let state = self.connections.get_mut(&connection);
        state.map_or_default(|state| std::mem::take(&mut state.down))
    }

    /// Closes a connection.
    pub fn close(&mut self, connection: usize) {
        self.connections.remove(&connection);
        self.server.keys.tracking.turn_off(connection);
        if let Role::Sentinel(state) = &mut self.server.role {
            state.subscribers.retain(|(id, _)| *id != connection);
        }
    }

    /// Removes expired keys and sends their notifications. Real servers do this ten times per
    /// second.
    pub fn find_expired(&mut self) {
        let now_ms = self.server.now_ms(self.now);
        self.server.keys.sweep(now_ms);
        self.send_notifications();
    }

    /// Returns the time until [`find_expired`](FakeServer::find_expired) has something to send.
    #[cfg(feature = "tokio")]
    pub(crate) fn next_expiry(&self) -> Option<Duration> {
        let at_ms = self.server.keys.next_expiry()?;
        Some(Duration::from_millis(
            at_ms.saturating_sub(self.server.now_ms(self.now)),
        ))
    }

    /// Sends the reply to a command that has blocked `connection`.
    #[cfg(feature = "tokio")]
    pub(crate) fn reply(&mut self, connection: usize, reply: &super::keys::ServerReply) {
        let state = self.connections.entry(connection).or_default();
        state.down.extend(encode(reply, state.resp3));
    }

    /// Sets the mode, which decides whether the server refuses commands with an error.
    pub fn server_mode(&mut self, server_mode: ServerMode) {
        self.server.server_mode = server_mode;
    }

    /// Sets the value that `CONFIG GET` returns for `name`.
    pub fn configure(&mut self, name: &str, value: &str) {
        let settings = &mut self.server.settings;
        settings.insert(name.to_owned(), value.to_owned());
    }

    fn send_notifications(&mut self) {
        let pushes = self.server.keys.tracking.take_before_reply();
        self.send_pushes(pushes);
    }

    fn send_pushes(&mut self, pushes: Vec<Push>) {
        for push in pushes {
            if let Some(state) = self.connections.get_mut(&push.to)
                && state.resp3
            {
                state.down.extend(encode_push(&push));
            }
        }
    }
}

impl std::fmt::Debug for FakeServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FakeServer")
            .field("server_model", &self.server.server_model)
            .field("connections", &self.connections.len())
            .finish_non_exhaustive()
    }
}
