//! The protocol state of one connection to Redis or Valkey. This module handles the handshake, requests, replies and push messages, but
//! does no I/O.
//!
//! To receive, read from the transport into [`Connection::receive_buffer`], then pass the number of bytes to [`Connection::received`]. To
//! send, write the bytes from [`Connection::transmit`] to the transport, then pass the number of accepted bytes to
//! [`Connection::handle_transmitted`]. Both buffers are slices, so you can use them as [`BufMut`](bytes::BufMut) and [`Buf`](bytes::Buf).
//!
//! Read the clock before you call `transmit`, and pass that time as `now`. When the transport accepts the first byte of a request, the
//! connection records this `now` as the request's send time.
//!
//! Replies arrive in the order of the requests. If a reply is overdue, end the whole connection. If you continued to use the connection,
//! later replies could be assigned to the wrong requests. [`Connection::end`] reports for each unanswered request whether the server may
//! have executed it.
//!
//! ```
//! use bytes::BufMut;
//! use tenure_core::connection::{Connection, ConnectionConfig, Incoming};
//! use tenure_core::resp::encode_to;
//! use tenure_core::time::Tick;
//!
//! let now = Tick::from_micros(0);
//! let mut connection: Connection<&str> = Connection::new(ConnectionConfig::default());
//! connection.open();
//! let n = connection.transmit(now).len();       // HELLO 3
//! connection.handle_transmitted(n);
//! let receive = |connection: &mut Connection<_>, bytes: &[u8]| {
//!     connection.receive_buffer().put_slice(bytes);
//!     connection.received(bytes.len());
//! };
//! receive(&mut connection, b"%1\r\n+proto\r\n:3\r\n");
//! assert!(matches!(connection.poll(), Ok(Some(Incoming::Ready(_)))));
//!
//! connection.submit("ping", tenure_core::config::DEFAULT_REPLY_TIMEOUT, |out| {
//!     encode_to(&[b"PING".into()], out);
//!     1
//! });
//! let n = connection.transmit(now).len();
//! connection.handle_transmitted(n);
//! receive(&mut connection, b"+PO");
//! assert!(matches!(connection.poll(), Ok(None)));
//! receive(&mut connection, b"NG\r\n");
//! let Ok(Some(Incoming::Response(reply))) = connection.poll() else { panic!() };
//! assert_eq!((reply.tag, reply.value.as_bytes()), ("ping", Some(&b"PONG"[..])));
//! ```

mod info;
mod requests;
#[cfg(test)]
mod tests;

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;

use bytes::Buf as _;

use crate::config::DEFAULT_REPLY_TIMEOUT;
use crate::decimal;
use crate::error::{ConnectionFault, ServerError};
use crate::resp::{Arg, Buffer, Limits, Scanner, Value, encode_to, read};
use crate::time::{Deadline, Tick};
use info::server_info;
pub use info::{ServerInfo, ServerKind};
use requests::{AnsweredRequest, Requests};

/// The minimum length of the slice that [`Connection::receive_buffer`] returns.
const MIN_RECEIVE_BUFFER_LEN: usize = 4096;
/// An encoded empty string. It replaces every received string that exceeds the maximum length.
const ENCODED_EMPTY_STRING: &[u8] = b"$0\r\n\r\n";
/// The longest string that a server stores with its default settings.
const MAX_STRING_LENGTH: usize = 512 * 1024 * 1024;
/// The prefix of the error that a server sends if it has too many clients. A later retry can succeed, so the client reports the temporary
/// fault `ConnectionFault::Closed` instead of a permanent handshake error.
const TOO_MANY_CLIENTS: &[u8] = b"ERR max number of clients";

/// The settings for opening a connection.
#[derive(Clone, Default)]
pub struct ConnectionConfig {
    /// The user name. If only a password is set, the client logs in as the user `default`.
    pub user: Option<Box<str>>,
    /// The password. It never appears in `Debug` output.
    pub password: Option<Box<str>>,
    /// The number of the database to select. Default: 0.
    pub database: u32,
    /// The client name that `CLIENT LIST` shows. It must consist of printable characters without spaces.
    pub client_name: Option<Box<str>>,
    /// The limits on the size of the server's replies.
    pub limits: Limits,
}

impl fmt::Debug for ConnectionConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionConfig")
            .field("user", &self.user)
            .field("password", &self.password.as_ref().map(|_| "<hidden>"))
            .field("database", &self.database)
            .field("client_name", &self.client_name)
            .field("limits", &self.limits)
            .finish()
    }
}

/// Something that the server has sent.
#[derive(Debug)]
pub enum Incoming<'a, T> {
    /// The handshake is complete, so requests can be submitted.
    Ready(ServerInfo),
    /// A reply to a request.
    Response(Response<'a, T>),
    /// The reply to [`start_tracking`](Connection::start_tracking): the text of the error, or `None` if the server accepted the command.
    TrackingReply(Option<&'a [u8]>),
    /// A message that the server has sent without a request.
    Push(Value<'a>),
}

/// A reply, with the tag of its request.
#[derive(Debug)]
pub struct Response<'a, T> {
    /// The tag of the request.
    pub tag: T,
    /// The value. It borrows from the receive buffer until the next call of [`poll`](Connection::poll).
    pub value: Value<'a>,
    /// The time at which the request was sent.
    pub sent_at: Tick,
    /// The number of replies to the same request that are still to come.
    pub remaining_replies: u8,
}

/// A request that will get no reply, because the connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnansweredRequest<T> {
    /// The tag of the request.
    pub tag: T,
    /// Whether the server may have executed the request. `true` if at least one byte of the request was sent.
    pub maybe_executed: bool,
}

/// The phases of a connection. The phases between `Closed` and `Ready` are the steps of the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConnectionPhase {
    Closed,
    Hello,
    Auth,
    SetName,
    Select,
    Ready,
}

/// One connection to Redis or Valkey, without I/O. The [module](self) describes how to use it.
#[derive(Clone)]
pub struct Connection<T> {
    config: ConnectionConfig,
    phase: ConnectionPhase,
    info: ServerInfo,
    scanner: Scanner,
    received: Buffer,
    /// The number of bytes left to skip in a received string that exceeds the maximum length.
    bytes_to_skip: usize,
    /// The requests that still wait for a reply. Internal requests, such as those of the handshake, have no tag.
    requests: Requests<Option<T>>,
    fault_text: Vec<u8>,
}

impl<T: Copy> Connection<T> {
    /// Creates a connection. It starts in the closed state.
    pub fn new(config: ConnectionConfig) -> Connection<T> {
        let scanner = Scanner::new(config.limits);
        Connection {
            config,
            phase: ConnectionPhase::Closed,
            info: ServerInfo::default(),
            scanner,
            received: Buffer::new(),
            bytes_to_skip: 0,
            requests: Requests::new(),
            fault_text: Vec::new(),
        }
    }

    // ---- getters ----

    /// Whether requests can be submitted.
    pub fn is_ready(&self) -> bool {
        self.phase == ConnectionPhase::Ready
    }

    /// Whether the connection is closed. Call [`open`](Connection::open) to open it.
    pub fn is_closed(&self) -> bool {
        self.phase == ConnectionPhase::Closed
    }

    /// Returns the number of bytes that the transport has not accepted yet.
    pub fn unsent_len(&self) -> usize {
        self.requests.unsent_len()
    }

    /// Returns the number of requests that have no complete reply yet. This includes unsent requests and requests of the handshake.
    pub fn unanswered_count(&self) -> usize {
        self.requests.len()
    }

    /// Returns the error reply that ended the handshake or the connection. The text is empty if there was no error.
    pub fn fault_text(&self) -> &[u8] {
        &self.fault_text
    }

    /// Returns when to call [`is_reply_overdue`](Connection::is_reply_overdue).
    pub fn deadline(&self) -> Deadline {
        self.requests.deadline()
    }

    // ---- requests ----

    /// Starts the handshake. Call this when the transport is connected.
    pub fn open(&mut self) {
        self.reset();
        self.fault_text.clear();
        self.start_handshake_phase(ConnectionPhase::Hello);
    }

    /// Queues a request. Call this only if the connection [is ready](Connection::is_ready).
    ///
    /// `encode` appends the request to the buffer, and returns how many replies the server will send. If `encode` appends nothing, it must
    /// return 0.
    ///
    /// A reply is overdue if it has not arrived within `timeout` after the request was sent.
    pub fn submit(&mut self, tag: T, timeout: Duration, encode: impl FnOnce(&mut Buffer) -> u8) {
        self.requests.push(Some(tag), timeout, encode);
    }

    /// Sends `CLIENT TRACKING ON OPTIN NOLOOP`. After that, you can watch a key by sending `CLIENT CACHING YES` and then reading the key.
    /// The server sends a notification when another client changes a watched key.
    ///
    /// The reply arrives as [`Incoming::TrackingReply`], before the replies to later requests. Call this only if the connection [is
    /// ready](Connection::is_ready) and uses protocol 3. If the server refuses the command with a temporary error, call `start_tracking`
    /// again later.
    pub fn start_tracking(&mut self) {
        let words = ["CLIENT", "TRACKING", "ON", "OPTIN", "NOLOOP"];
        self.send_internal_request(&words.map(Arg::from));
    }

    /// Removes the unsent request whose tag matches `is_match`. Returns `false` if no request matches, or if sending has already begun.
    pub fn remove_unsent(&mut self, is_match: impl Fn(&T) -> bool) -> bool {
        self.requests
            .remove_unsent(|tag| tag.as_ref().is_some_and(&is_match))
    }

    /// Ends the connection. Calls `on_unanswered` for every request that has no complete reply, in the order in which the requests were
    /// submitted.
    pub fn end(&mut self, mut on_unanswered: impl FnMut(UnansweredRequest<T>)) {
        self.phase = ConnectionPhase::Closed;
        self.requests.end(|request| {
            if let Some(tag) = request.tag {
                let maybe_executed = request.maybe_executed;
                on_unanswered(UnansweredRequest {
                    tag,
                    maybe_executed,
                });
            }
        });
        self.reset();
    }

    // ---- inputs ----

    /// Returns the buffer for the transport to read into. It is never empty.
    pub fn receive_buffer(&mut self) -> &mut [u8] {
        // The buffer cannot grow without limit, because the scanner refuses a frame that exceeds the maximum length.
        self.received.reserve_space(MIN_RECEIVE_BUFFER_LEN)
    }

    /// Reports that the transport has filled the first `n` bytes of [`receive_buffer`](Connection::receive_buffer).
    pub fn received(&mut self, n: usize) {
        self.received.mark_as_written(n);
    }

    /// Reports that the transport has accepted the first `n` bytes from the last call of [`transmit`](Connection::transmit).
    pub fn handle_transmitted(&mut self, n: usize) {
        self.requests.handle_transmitted(n);
    }

    /// Whether a reply is overdue. If so, call [`end`](Connection::end). Before you call `is_reply_overdue`, process all bytes that have
    /// arrived, because they may contain the reply.
    pub fn is_reply_overdue(&mut self, now: Tick) -> bool {
        self.requests.is_reply_overdue(now)
    }

    // ---- outputs ----

    /// Returns the bytes to send now. The slice is empty if there is nothing to send.
    pub fn transmit(&mut self, now: Tick) -> &[u8] {
        self.requests.transmit(now)
    }

    /// Returns the next complete message from the server. Call this until it returns `None`.
    ///
    /// # Errors
    /// Fails if the server violates the protocol or refuses the handshake. After an error, call [`end`](Connection::end) and abort the
    /// transport.
    pub fn poll(&mut self) -> Result<Option<Incoming<'_, T>>, ConnectionFault> {
        match self.received.has_remaining() {
            true => self.poll_frame(),
            false => Ok(None),
        }
    }

    // ---- helpers ----

    /// Handles the next frame. For short replies, which are the most common ones, this uses a faster parser.
    fn poll_frame(&mut self) -> Result<Option<Incoming<'_, T>>, ConnectionFault> {
        let bytes = self.received.chunk();
        let value = if self.phase != ConnectionPhase::Ready {
            return self.poll_frame_slow_path();
        } else if let Some((value, len)) = self.scanner.scan_common_reply(bytes) {
            self.received.advance(len);
            value
        } else if let Some(string) = self.scanner.scan_short_string(bytes) {
            let frame = self.received.split_to(string.end + 2);
            Value::Bulk(&frame[string])
        } else {
            return self.poll_frame_slow_path();
        };
        incoming_reply(self.requests.handle_reply(), value)
    }

    #[inline(never)] // Inlining would slow down the handling of common replies.
    fn poll_frame_slow_path(&mut self) -> Result<Option<Incoming<'_, T>>, ConnectionFault> {
        let len = loop {
            let Some(len) = self.next_frame()? else {
                return Ok(None);
            };
            let is_push = || matches!(read(&self.received.chunk()[..len]), Value::Push(_));
            if self.phase == ConnectionPhase::Ready || is_push() {
                break len;
            }
            if self.handle_handshake_reply(len)? {
                return Ok(Some(Incoming::Ready(self.info)));
            }
        };
        let value = read(self.received.split_to(len));
        if let Value::Push(_) = value {
            return Ok(Some(Incoming::Push(value)));
        }
        let error = value.error();
        let answered = match_reply_to_request(&mut self.requests, error);
        if answered.is_none() {
            self.fault_text = error_text_without_password(&self.config, error);
            return Err(fault_for_unexpected_reply(
                error,
                self.requests.expects_reply(),
                self.phase,
            ));
        }
        incoming_reply(answered, value)
    }

    /// Returns the length of the next frame, or `None` if it is not complete.
    fn next_frame(&mut self) -> Result<Option<usize>, ConnectionFault> {
        loop {
            if self.phase == ConnectionPhase::Closed
                || (self.bytes_to_skip > 0 && !self.skip_oversized_string())
            {
                return Ok(None);
            }
            let bytes = self.received.chunk();
            let scan_error = match self.scanner.scan(bytes) {
                Ok(len) => return Ok(len),
                Err(scan_error) => scan_error,
            };
            self.bytes_to_skip = oversized_string_frame_len(bytes, self.config.limits.frame);
            if self.bytes_to_skip == 0 {
                return Err(ConnectionFault::Protocol(scan_error));
            }
        }
    }

    /// Discards the bytes of an oversized string as they arrive. Once the whole string has arrived, replaces it with an empty string and
    /// returns `true`. Such a string is too long to be a token, so the client does not need its content.
    fn skip_oversized_string(&mut self) -> bool {
        let skip_len = self
            .received
            .remaining()
            .min(self.bytes_to_skip - ENCODED_EMPTY_STRING.len());
        self.received.advance(skip_len);
        self.bytes_to_skip -= skip_len;
        if self.bytes_to_skip > ENCODED_EMPTY_STRING.len()
            || self.received.remaining() < ENCODED_EMPTY_STRING.len()
        {
            return false;
        }
        self.received.overwrite(ENCODED_EMPTY_STRING);
        self.scanner.reset();
        self.bytes_to_skip = 0;
        true
    }

    /// Handles a reply of the handshake and sends the next request. During the handshake, the client sends each request only after the
    /// reply to the previous one. Returns `true` when the handshake is complete.
    fn handle_handshake_reply(&mut self, len: usize) -> Result<bool, ConnectionFault> {
        let reply = read(self.received.split_to(len));
        let text = reply.error();
        let error = text.map(ServerError::of);
        let has_too_many_clients = text.is_some_and(|text| text.starts_with(TOO_MANY_CLIENTS));
        let next_phase = match (self.phase, error) {
            _ if match_reply_to_request(&mut self.requests, text).is_none() => Err(
                fault_for_unexpected_reply(text, self.requests.expects_reply(), self.phase),
            ),
            (ConnectionPhase::Hello, None) => {
                server_info(&reply).map(|info| (info, ConnectionPhase::Select))
            }
            // Fall back to RESP2 if `HELLO` is unknown or denied, or if the server does not support RESP3.
            (
                ConnectionPhase::Hello,
                Some(ServerError::NoPerm | ServerError::NoProto | ServerError::Other),
            ) if !has_too_many_clients => {
                let protocol = 2;
                let info = ServerInfo::default();
                Ok((ServerInfo { protocol, ..info }, ConnectionPhase::Auth))
            }
            (ConnectionPhase::Auth, None) => Ok((self.info, ConnectionPhase::SetName)),
            (ConnectionPhase::SetName, None) => Ok((self.info, ConnectionPhase::Select)),
            // The client name is optional, so the handshake continues if the server refuses it.
            (ConnectionPhase::SetName, Some(error)) if error != ServerError::NoAuth => {
                Ok((self.info, ConnectionPhase::Select))
            }
            (ConnectionPhase::Select, None) => Ok((self.info, ConnectionPhase::Ready)),
            (_, Some(_)) if has_too_many_clients => Err(ConnectionFault::Closed),
            (_, Some(error)) => Err(ConnectionFault::Handshake(error)),
            (ConnectionPhase::Closed | ConnectionPhase::Ready, None) => {
                Err(ConnectionFault::UnexpectedReply)
            }
        };
        match next_phase {
            Ok((info, phase)) => {
                self.info = info;
                Ok(self.start_handshake_phase(phase))
            }
            Err(fault) => {
                self.fault_text = error_text_without_password(&self.config, text);
                Err(fault)
            }
        }
    }

    /// Starts a phase of the handshake. If this phase has nothing to send, starts the next one. Returns `true` if the handshake is
    /// complete.
    fn start_handshake_phase(&mut self, phase: ConnectionPhase) -> bool {
        self.phase = phase;
        let config = self.config.clone();
        let [user, password, name] = [&config.user, &config.password, &config.client_name]
            .map(|text| text.as_deref().map(Arg::from));
        match (phase, password, name) {
            (ConnectionPhase::Hello, ..) => {
                let mut args = Vec::from(["HELLO".into(), "3".into()]);
                if let Some(password) = password {
                    args.extend(["AUTH".into(), user.unwrap_or("default".into()), password]);
                }
                args.extend(name.into_iter().flat_map(|name| ["SETNAME".into(), name]));
                self.send_internal_request(&args);
            }
            (ConnectionPhase::Auth, Some(password), _) => match user {
                Some(user) => self.send_internal_request(&["AUTH".into(), user, password]),
                None => self.send_internal_request(&["AUTH".into(), password]),
            },
            (ConnectionPhase::Auth, None, _) => {
                return self.start_handshake_phase(ConnectionPhase::SetName);
            }
            (ConnectionPhase::SetName, _, Some(name)) => {
                self.send_internal_request(&["CLIENT".into(), "SETNAME".into(), name]);
            }
            (ConnectionPhase::SetName, _, None) => {
                return self.start_handshake_phase(ConnectionPhase::Select);
            }
            (ConnectionPhase::Select, ..) if config.database > 0 => {
                self.send_internal_request(&["SELECT".into(), u64::from(config.database).into()]);
            }
            (ConnectionPhase::Select, ..) => {
                return self.start_handshake_phase(ConnectionPhase::Ready);
            }
            (ConnectionPhase::Closed | ConnectionPhase::Ready, ..) => return true,
        }
        false
    }

    /// Queues an internal request, such as a command of the handshake.
    fn send_internal_request(&mut self, args: &[Arg<'_>]) {
        self.requests.push(None, DEFAULT_REPLY_TIMEOUT, |out| {
            encode_to(args, out);
            1
        });
    }

    fn reset(&mut self) {
        self.scanner.reset();
        self.received.clear();
        self.bytes_to_skip = 0;
        self.requests.end(|_| ());
        self.info = ServerInfo::default();
    }
}

/// Finds the request to which a reply belongs. If the reply is an error, `error` is its text. Returns `None` if no request expects a reply,
/// or if the server reports a protocol error.
fn match_reply_to_request<T: Copy>(
    requests: &mut Requests<T>,
    error: Option<&[u8]>,
) -> Option<AnsweredRequest<T>> {
    match error {
        Some(text) if text.starts_with(b"ERR Protocol error") => None,
        _ => requests.handle_reply(),
    }
}

/// Returns the `ConnectionFault` to report when a reply does not match any request.
fn fault_for_unexpected_reply(
    error: Option<&[u8]>,
    expects_reply: bool,
    phase: ConnectionPhase,
) -> ConnectionFault {
    match error {
        Some(_) if expects_reply => ConnectionFault::UnexpectedReply,
        // A server that refuses a connection sends an error with the reason, and then closes the connection.
        Some(text) if phase != ConnectionPhase::Ready && !text.starts_with(TOO_MANY_CLIENTS) => {
            ConnectionFault::Handshake(ServerError::of(text))
        }
        Some(_) => ConnectionFault::Closed,
        None => ConnectionFault::UnexpectedReply,
    }
}

/// Combines a reply with the tag of its request.
fn incoming_reply<T>(
    answered: Option<AnsweredRequest<Option<T>>>,
    value: Value<'_>,
) -> Result<Option<Incoming<'_, T>>, ConnectionFault> {
    let answered = answered.ok_or(ConnectionFault::UnexpectedReply)?;
    Ok(Some(match answered.tag {
        Some(tag) => Incoming::Response(Response {
            tag,
            value,
            sent_at: answered.sent_at,
            remaining_replies: answered.remaining_replies,
        }),
        None => Incoming::TrackingReply(value.error()),
    }))
}

/// If `bytes` begins with a string of more than `limit` bytes, returns the length of the string's frame. Otherwise returns 0. Also returns
/// 0 if the string is longer than `MAX_STRING_LENGTH`, the most that a server stores by default.
fn oversized_string_frame_len(bytes: &[u8], limit: usize) -> usize {
    let Some(after_type) = bytes.strip_prefix(b"$") else {
        return 0;
    };
    let digits = after_type
        .iter()
        .take(12)
        .take_while(|b| b.is_ascii_digit());
    let digit_count = digits.count();
    if !after_type[digit_count..].starts_with(b"\r\n") || digit_count > 10 {
        return 0;
    }
    match decimal::parse::<usize>(&after_type[..digit_count]) {
        Some(len) if len > limit && len <= MAX_STRING_LENGTH => 1 + digit_count + 2 + len + 2,
        _ => 0,
    }
}

/// Returns the text of an error reply. A server can quote the arguments of a command in an error, so the text may contain the password. In
/// that case, returns only the part before the password.
fn error_text_without_password(config: &ConnectionConfig, error: Option<&[u8]>) -> Vec<u8> {
    let text = error.unwrap_or_default();
    let password = config.password.as_deref().unwrap_or_default().as_bytes();
    let password_start = text
        .windows(password.len().max(1))
        .position(|part| part == password);
    text[..password_start.unwrap_or(text.len())].to_vec()
}

// Shows only the lengths of the buffers, because the buffers contain tokens and the password.
impl<T: Copy> fmt::Debug for Connection<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("phase", &self.phase)
            .field("info", &self.info)
            .field("received", &self.received.remaining())
            .field("unsent", &self.unsent_len())
            .field("requests", &self.unanswered_count())
            .finish_non_exhaustive()
    }
}
