//! A fake server whose replies are chosen by the test.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::net::sockopt::set_socket_linger;

use crate::Model;
use crate::frames::take_command;

/// A server on a free port that performs the given handshake, and calls a closure for every other
/// reply.
///
/// It records all commands. Dropping it joins all of its threads.
#[derive(Debug)]
pub struct ScriptedServer {
    shared: Arc<Shared>,
    address: SocketAddr,
    acceptor: Option<JoinHandle<()>>,
}

/// A command that the server has received.
#[derive(Clone, Debug)]
pub struct ReceivedCommand {
    /// The index of its connection, counted from 0.
    pub connection: usize,
    /// Whether the connection speaks RESP3.
    pub resp3: bool,
    /// The time at which it was completely received.
    pub at: Instant,
    /// The command and its arguments.
    pub args: Vec<Vec<u8>>,
}

/// How the server reacts to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScriptedReply {
    /// Sends these bytes unchanged. If there are none, the connection stalls: see [`Self::stall`].
    Bytes(Vec<u8>),
    /// Sends these bytes, then closes the connection.
    Last(Vec<u8>),
    /// Closes the connection.
    Close,
    /// Resets the connection.
    Reset,
}

/// The settings for the replies to `HELLO`, `AUTH`, `CLIENT` and `SELECT`. These commands do not
/// reach the closure.
#[derive(Clone, Debug)]
pub struct Handshake {
    /// The reaction to `HELLO`.
    pub hello: Hello,
    /// The required user and password, if any.
    pub credentials: Option<(String, String)>,
    /// The server name in the reply to `HELLO`.
    pub server: String,
    /// The version in the reply to `HELLO`.
    pub version: String,
}

/// How the server reacts to `HELLO`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hello {
    /// It supports RESP2 and RESP3.
    Accepted,
    /// It does not know the command.
    Unknown,
    /// It supports only RESP2.
    NoProto,
    /// The user has no permission for the command.
    NotPermitted,
}

/// A server that does not speak RESP. It reacts in the same way to any input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtherProtocol {
    /// A web server, which replies `400 Bad Request`.
    Http,
    /// A TLS server, which replies with a fatal alert.
    Tls,
    /// An SSH server, which sends its version.
    Ssh,
    /// A server that accepts connections and never replies.
    Silent,
}

impl ScriptedServer {
    /// Starts a server that gets its replies from the closure.
    ///
    /// # Errors
    /// If no port is available.
    pub fn start<A: Into<ScriptedReply>>(
        handshake: Handshake,
        mut reply: impl FnMut(&ReceivedCommand) -> A + Send + 'static,
    ) -> io::Result<Self> {
        Self::launch(Behaviour::Scripted(
            handshake,
            Mutex::new(Box::new(move |command| reply(command).into())),
        ))
    }

    /// Starts a server that gets its replies from the model.
    ///
    /// # Errors
    /// If no port is available.
    pub fn model(handshake: Handshake, mut model: Model) -> io::Result<Self> {
        Self::start(handshake, move |command| model.reply(command))
    }

    /// Starts a server that does not speak RESP.
    ///
    /// # Errors
    /// If no port is available.
    pub fn other_protocol(protocol: OtherProtocol) -> io::Result<Self> {
        Self::launch(Behaviour::OtherProtocol(protocol))
    }

    /// Returns the address of the server.
    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.address
    }

    /// A URL of [`Self::addr`].
    #[must_use]
    pub fn url(&self) -> String {
        format!("redis://{}/", self.address)
    }

    /// Returns all received commands in order, including those of the handshake.
    #[must_use]
    pub fn commands(&self) -> Vec<ReceivedCommand> {
        self.shared.lock().calls.clone()
    }

    /// Returns the number of accepted connections.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.shared.lock().accepted
    }

    /// Waits until `count` received commands meet the condition. Returns `false` on timeout.
    #[must_use]
    pub fn wait_for(
        &self,
        count: usize,
        within: Duration,
        condition: impl Fn(&ReceivedCommand) -> bool,
    ) -> bool {
        let until = Instant::now() + within;
        let mut state = self.shared.lock();
        while state
            .calls
            .iter()
            .filter(|command| condition(command))
            .count()
            < count
        {
            let Some(left) = until.checked_duration_since(Instant::now()) else {
                return false;
            };
            let waited = self.shared.changed.wait_timeout(state, left);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        true
    }

    /// Sends unsolicited bytes on every open connection.
    pub fn push(&self, bytes: &[u8]) {
        for stream in &self.shared.lock().open {
            (&**stream).write_all(bytes).ok();
        }
    }

    /// Closes every connection.
    pub fn close_all(&self) {
        for stream in self.shared.lock().open.drain(..) {
            stream.shutdown(Shutdown::Both).ok();
        }
    }

    fn launch(behaviour: Behaviour) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared {
            behaviour,
            state: Mutex::default(),
            changed: Condvar::new(),
        });
        let acceptor = thread::spawn({
            let shared = Arc::clone(&shared);
            move || accept(&shared, &listener)
        });
        Ok(Self {
            shared,
            address,
            acceptor: Some(acceptor),
        })
    }
}

impl Drop for ScriptedServer {
    fn drop(&mut self) {
        self.shared.lock().stopped = true;
        // Wakes the acceptor, after which there are no new connections.
        TcpStream::connect(self.address).ok();
        if let Some(acceptor) = self.acceptor.take() {
            acceptor.join().ok();
        }
        self.close_all();
        let handles = std::mem::take(&mut self.shared.lock().handles);
        for handle in handles {
            handle.join().ok();
        }
    }
}

impl ReceivedCommand {
    /// The command's name, in upper case.
    #[must_use]
    pub fn name(&self) -> String {
        self.arg(0).to_ascii_uppercase()
    }

    /// Returns whether the command has this name, ignoring case.
    #[must_use]
    pub fn is(&self, name: &str) -> bool {
        self.args
            .first()
            .is_some_and(|arg| arg.eq_ignore_ascii_case(name.as_bytes()))
    }

    /// Returns whether any argument equals `word`, ignoring case.
    #[must_use]
    pub fn has(&self, word: &str) -> bool {
        let mut arguments = self.args.iter().skip(1);
        arguments.any(|arg| arg.eq_ignore_ascii_case(word.as_bytes()))
    }

    /// Returns an argument as text, or an empty string if it is missing.
    #[must_use]
    pub fn arg(&self, index: usize) -> String {
        let bytes = self.args.get(index).map_or(&[][..], Vec::as_slice);
        String::from_utf8_lossy(bytes).into_owned()
    }
}

impl ScriptedReply {
    /// `+OK`
    #[must_use]
    pub fn ok() -> Self {
        Self::simple("OK")
    }

    /// `+text`
    #[must_use]
    pub fn simple(text: &str) -> Self {
        Self::Bytes(format!("+{text}\r\n").into_bytes())
    }

    /// `-text`, such as `READONLY You can't write against a read only replica.`
    #[must_use]
    pub fn error(text: &str) -> Self {
        Self::Bytes(format!("-{text}\r\n").into_bytes())
    }

    /// `:number`
    #[must_use]
    pub fn int(number: i64) -> Self {
        Self::Bytes(format!(":{number}\r\n").into_bytes())
    }

    /// A bulk string.
    #[must_use]
    pub fn bulk(bytes: &[u8]) -> Self {
        let mut reply = format!("${}\r\n", bytes.len()).into_bytes();
        reply.extend_from_slice(bytes);
        reply.extend_from_slice(b"\r\n");
        Self::Bytes(reply)
    }

    /// The null of the protocol in use.
    #[must_use]
    pub fn null(command: &ReceivedCommand) -> Self {
        let null: &[u8] = if command.resp3 { b"_\r\n" } else { b"$-1\r\n" };
        Self::Bytes(null.to_vec())
    }

    /// No reply to this command, or to any later command on its connection.
    #[must_use]
    pub const fn stall() -> Self {
        Self::Bytes(Vec::new())
    }
}

impl From<Vec<u8>> for ScriptedReply {
    fn from(bytes: Vec<u8>) -> Self {
        Self::Bytes(bytes)
    }
}

impl From<&str> for ScriptedReply {
    fn from(text: &str) -> Self {
        Self::Bytes(text.as_bytes().to_vec())
    }
}

impl Default for Handshake {
    fn default() -> Self {
        Self {
            hello: Hello::Accepted,
            credentials: None,
            server: "redis".into(),
            version: "7.0.15".into(),
        }
    }
}

impl Handshake {
    /// Returns a handshake with this reaction to `HELLO`.
    #[must_use]
    pub fn with_hello(hello: Hello) -> Self {
        Self {
            hello,
            ..Self::default()
        }
    }

    /// Returns a handshake that requires this user and password.
    #[must_use]
    pub fn with_password(user: &str, password: &str) -> Self {
        Self {
            credentials: Some((user.to_owned(), password.to_owned())),
            ..Self::default()
        }
    }

    /// Returns the reply to a handshake command, or `NOAUTH` if a required password was not sent
    /// yet. Otherwise returns `None`.
    fn reply(
        &self,
        command: &mut ReceivedCommand,
        is_authenticated: &mut bool,
    ) -> Option<ScriptedReply> {
        if command.is("HELLO") {
            return Some(self.greet(command, is_authenticated));
        }
        if command.is("AUTH") {
            let given = match command.args.len() {
                2 => ("default".to_owned(), command.arg(1)),
                _ => (command.arg(1), command.arg(2)),
            };
            return Some(self.check(&given, is_authenticated));
        }
        if self.credentials.is_some() && !*is_authenticated {
            return Some(ScriptedReply::error("NOAUTH Authentication required."));
        }
        if command.is("CLIENT") && command.has("ID") {
            return Some(ScriptedReply::int(
                i64::try_from(command.connection).unwrap_or(0) + 1,
            ));
        }
        (command.is("CLIENT") || command.is("SELECT")).then(ScriptedReply::ok)
    }

    fn greet(&self, command: &mut ReceivedCommand, is_authenticated: &mut bool) -> ScriptedReply {
        match self.hello {
            Hello::Accepted => {}
            Hello::NoProto => {
                return ScriptedReply::error("NOPROTO unsupported protocol version");
            }
            Hello::Unknown => {
                return ScriptedReply::error(
                    "ERR unknown command `HELLO`, with args beginning with: `3`, ",
                );
            }
            Hello::NotPermitted => {
                return ScriptedReply::error(
                    "NOPERM User default has no permissions to run the 'hello' command",
                );
            }
        }
        let auth = command
            .args
            .iter()
            .position(|arg| arg.eq_ignore_ascii_case(b"AUTH"));
        if let Some(at) = auth {
            let reply = self.check(
                &(command.arg(at + 1), command.arg(at + 2)),
                is_authenticated,
            );
            if reply != ScriptedReply::ok() {
                return reply;
            }
        }
        if self.credentials.is_some() && !*is_authenticated {
            return ScriptedReply::error(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> \
                 AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol \
                 version at the same time",
            );
        }
        match command.arg(1).as_str() {
            "3" => command.resp3 = true,
            "2" => command.resp3 = false,
            "" => {}
            _ => return ScriptedReply::error("NOPROTO unsupported protocol version"),
        }
        let (head, proto) = if command.resp3 { ("%7", 3) } else { ("*14", 2) };
        let (server, version) = (&self.server, &self.version);
        let id = command.connection + 1;
        ScriptedReply::Bytes(
            format!(
                "{head}\r\n+server\r\n+{server}\r\n+version\r\n+{version}\r\n+proto\r\n:{proto}\r\n+id\r\n:{id}\r\n\
                 +mode\r\n+standalone\r\n+role\r\n+master\r\n+modules\r\n*0\r\n"
            )
            .into_bytes(),
        )
    }

    fn check(&self, given: &(String, String), is_authenticated: &mut bool) -> ScriptedReply {
        match &self.credentials {
            None => ScriptedReply::error(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your \
                 configuration is correct?",
            ),
            Some(wanted) if wanted == given => {
                *is_authenticated = true;
                ScriptedReply::ok()
            }
            Some(_) => ScriptedReply::error(
                "WRONGPASS invalid username-password pair or user is disabled.",
            ),
        }
    }
}

type Script = Box<dyn FnMut(&ReceivedCommand) -> ScriptedReply + Send>;

enum Behaviour {
    Scripted(Handshake, Mutex<Script>),
    OtherProtocol(OtherProtocol),
}

struct Shared {
    behaviour: Behaviour,
    state: Mutex<State>,
    changed: Condvar,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Shared").field(&self.state).finish()
    }
}

#[derive(Debug, Default)]
struct State {
    calls: Vec<ReceivedCommand>,
    open: Vec<Arc<TcpStream>>,
    handles: Vec<JoinHandle<()>>,
    accepted: usize,
    stopped: bool,
}

fn accept(shared: &Arc<Shared>, listener: &TcpListener) {
    loop {
        let Ok((stream, _)) = listener.accept() else {
            continue;
        };
        let mut state = shared.lock();
        if state.stopped {
            return;
        }
        stream.set_nodelay(true).ok();
        let stream = Arc::new(stream);
        let connection = state.accepted;
        state.accepted += 1;
        state.open.push(Arc::clone(&stream));
        let shared = Arc::clone(shared);
        state.handles.push(thread::spawn(move || {
            serve(&shared, &stream, connection);
            // A reset is sent only when the last reference to the socket is dropped.
            let other = |open: &Arc<TcpStream>| !Arc::ptr_eq(open, &stream);
            shared.lock().open.retain(other);
        }));
    }
}

fn serve(shared: &Shared, mut stream: &TcpStream, connection: usize) {
    let (mut is_authenticated, mut resp3, mut stalled) = (false, false, false);
    let mut buffer = Vec::new();
    let mut bytes = vec![0; 16 * 1024];
    loop {
        let length = match stream.read(&mut bytes) {
            Ok(length) if length > 0 => length,
            _ => return,
        };
        let (handshake, script) = match &shared.behaviour {
            Behaviour::Scripted(handshake, script) => (handshake, script),
            Behaviour::OtherProtocol(OtherProtocol::Silent) => continue,
            Behaviour::OtherProtocol(protocol) => {
                stream.write_all(protocol.reply_bytes()).ok();
                return;
            }
        };
        buffer.extend_from_slice(&bytes[..length]);
        loop {
            let args = match take_command(&mut buffer) {
                Ok(Some(args)) => args,
                Ok(None) => break,
                Err(why) => {
                    let error = format!("-ERR Protocol error: {why}\r\n");
                    stream.write_all(error.as_bytes()).ok();
                    return;
                }
            };
            let mut command = ReceivedCommand {
                connection,
                resp3,
                at: Instant::now(),
                args,
            };
            shared.lock().calls.push(command.clone());
            shared.changed.notify_all();
            let reply = handshake.reply(&mut command, &mut is_authenticated);
            resp3 = command.resp3;
            let reply = reply.unwrap_or_else(|| {
                let mut script = script.lock().unwrap_or_else(PoisonError::into_inner);
                script(&command)
            });
            let (bytes, last) = match reply {
                ScriptedReply::Bytes(bytes) => (bytes, false),
                ScriptedReply::Last(bytes) => (bytes, true),
                ScriptedReply::Close => return,
                ScriptedReply::Reset => {
                    set_socket_linger(stream, Some(Duration::ZERO)).ok();
                    return;
                }
            };
            stalled |= bytes.is_empty();
            if (!stalled && stream.write_all(&bytes).is_err()) || last {
                return;
            }
        }
    }
}

impl OtherProtocol {
    const fn reply_bytes(self) -> &'static [u8] {
        match self {
            Self::Http => {
                b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/html\r\nContent-Length: 11\r\n\
                  Connection: close\r\n\r\nBad Request"
            }
            // Alert, TLS 1.2, two bytes: fatal, unexpected message.
            Self::Tls => &[0x15, 0x03, 0x03, 0x00, 0x02, 0x02, 0x0a],
            Self::Ssh => b"SSH-2.0-OpenSSH_9.9\r\n",
            Self::Silent => b"",
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
