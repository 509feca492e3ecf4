//! A TCP proxy that injects network faults between a client and a real server.

use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::net::sockopt::set_socket_linger;

use crate::frames::FrameCounter;
use crate::locked;

/// Forwards every connection to one address.
///
/// Faults can be changed at any time, and apply to existing and new connections. Dropping the proxy
/// joins all of its threads.
pub struct Proxy {
    shared: Arc<Shared>,
    address: SocketAddr,
    acceptor: Option<JoinHandle<()>>,
}

/// The number of bytes at the end of a chunk that [`Proxy::trickle`] forwards one at a time.
const TRICKLED_BYTES: usize = 32;

/// Sees each chunk of one connection before it is forwarded. It can change the chunk, or block.
pub type Filter = Arc<dyn Fn(Side, &mut [u8]) + Send + Sync>;

/// The direction of traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// From the client: requests.
    ToServer = 0,
    /// From the server: replies and pushes.
    ToClient = 1,
}

/// How a connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// An orderly close.
    Fin,
    /// A reset, as after a crash.
    Reset,
}

/// The traffic of all connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Connections accepted.
    pub connections: u64,
    /// Connections that the client has reset.
    pub resets: u64,
    /// What the client sent.
    pub to_server: Flow,
    /// What the server sent.
    pub to_client: Flow,
    /// How often bytes from the server have followed bytes from a client.
    pub round_trips: u64,
}

/// The traffic in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    /// Bytes received.
    pub received: u64,
    /// Bytes forwarded.
    pub forwarded: u64,
    /// Complete commands, replies or pushes received.
    pub frames: u64,
}

impl Proxy {
    /// Starts a proxy that forwards to `upstream`.
    ///
    /// # Errors
    /// If no port is available.
    pub fn start(upstream: SocketAddr) -> io::Result<Self> {
        Self::start_on((Ipv4Addr::LOCALHOST, 0).into(), upstream)
    }

    /// Starts a proxy that listens on `address`.
    ///
    /// # Errors
    /// If the address is in use.
    pub fn start_on(address: SocketAddr, upstream: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind(address)?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared::default());
        shared.lock().upstream = Some(Box::new(move || upstream));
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

    /// Returns the address that clients connect to.
    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.address
    }

    /// The port of [`Self::addr`].
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.address.port()
    }

    /// A URL of [`Self::addr`].
    #[must_use]
    pub fn url(&self) -> String {
        format!("redis://{}/", self.address)
    }

    /// Delays the bytes in one direction, without reordering them.
    pub fn delay(&self, side: Side, delay: Duration) {
        self.control(side, |control| control.delay = delay);
    }

    /// Buffers the bytes in one direction until [`Self::release`].
    pub fn hold(&self, side: Side) {
        self.control(side, |control| control.hold = true);
    }

    /// Forwards the buffered bytes and stops buffering.
    pub fn release(&self, side: Side) {
        self.control(side, |control| control.hold = false);
    }

    /// Sets whether the bytes in one direction are discarded.
    pub fn discard(&self, side: Side, discard: bool) {
        self.control(side, |control| control.discard = discard);
    }

    /// Sets whether the bytes in both directions are discarded. Connections are still accepted.
    pub fn black_hole(&self, on: bool) {
        self.discard(Side::ToServer, on);
        self.discard(Side::ToClient, on);
    }

    /// Sets whether the bytes in one direction are forwarded one at a time.
    ///
    /// This applies only to the last 32 bytes of each chunk. Otherwise a long reply would take
    /// seconds on a busy machine.
    pub fn trickle(&self, side: Side, on: bool) {
        self.control(side, |control| control.trickle = on);
    }

    /// Makes the open connections silent for good. Not even their end arrives. New ones work.
    pub fn abandon_connections(&self) {
        let state = self.shared.lock();
        let ends = state
            .links
            .iter()
            .flat_map(|link| [&link.client, &link.server]);
        for end in ends.filter_map(Weak::upgrade) {
            end.is_abandoned.store(true, Ordering::Relaxed);
        }
    }

    /// Holds back the replies on each new connection until it has this age.
    pub fn delay_logins(&self, delay: Duration) {
        self.shared.lock().login_delay = delay;
    }

    /// Gives each new connection a filter.
    pub fn filter(&self, new: impl Fn() -> Filter + Send + 'static) {
        self.shared.lock().new_filter = Some(Box::new(new));
    }

    /// Forwards new connections to this address.
    pub fn redirect(&self, upstream: SocketAddr) {
        self.balance(move || upstream);
    }

    /// Cuts the connections, and sends new ones to `address` for now. `None` ends that.
    pub fn divert(&self, address: Option<SocketAddr>) {
        self.shared.lock().diversion = address;
        self.cut(Cut::Reset);
    }

    /// Asks `choose` for the address of each new connection.
    pub fn balance(&self, choose: impl FnMut() -> SocketAddr + Send + 'static) {
        self.shared.lock().upstream = Some(Box::new(choose));
    }

    /// Sets whether new connections are reset at once.
    pub fn refuse(&self, on: bool) {
        self.shared.lock().refuse = on;
    }

    /// Resets the existing and the new connections that come from these addresses. Each call
    /// replaces the addresses.
    pub fn shut_out(&self, sources: &[IpAddr]) {
        let mut state = self.shared.lock();
        state.shut_out = sources.to_vec();
        for link in &state.links {
            let client = link.client.upgrade();
            if client.is_some_and(|client| client.is_from(sources)) {
                kill(&link.client, Cut::Reset);
                kill(&link.server, Cut::Reset);
            }
        }
        drop(state);
        self.shared.changed.notify_all();
    }

    /// Ends every connection on both sides, and waits until they are closed. Bytes in flight are
    /// lost.
    pub fn cut(&self, how: Cut) {
        let mut state = self.shared.lock();
        let links = std::mem::take(&mut state.links);
        for link in &links {
            kill(&link.client, how);
            kill(&link.server, how);
        }
        self.shared.changed.notify_all();
        // Wait until the threads of these connections have ended. Connections made in the meantime
        // are not affected.
        let until = Instant::now() + Duration::from_secs(2);
        while links.iter().any(Link::is_open) && Instant::now() < until {
            state = self.shared.wait(state, Some(Duration::from_millis(50)));
        }
    }

    /// Returns the traffic so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.shared.lock().counts
    }

    /// Returns the number of open client connections.
    #[must_use]
    pub fn open(&self) -> usize {
        let state = self.shared.lock();
        let alive = |link: &&Link| link.client.upgrade().is_some_and(|end| !end.is_dead());
        state.links.iter().filter(alive).count()
    }

    /// Waits until the counts meet the condition. Returns `false` on timeout.
    #[must_use]
    pub fn wait_for(&self, within: Duration, condition: impl Fn(&Counts) -> bool) -> bool {
        let until = Instant::now() + within;
        let mut state = self.shared.lock();
        while !condition(&state.counts) {
            let Some(left) = until.checked_duration_since(Instant::now()) else {
                return false;
            };
            state = self.shared.wait(state, Some(left));
        }
        true
    }

    fn control(&self, side: Side, change: impl FnOnce(&mut Control)) {
        change(&mut self.shared.lock().controls[side as usize]);
        self.shared.changed.notify_all();
    }
}

impl std::fmt::Debug for Proxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "proxy at {}", self.address)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.lock().stopped = true;
        self.cut(Cut::Reset);
        // Wakes the acceptor.
        TcpStream::connect(self.address).ok();
        if let Some(acceptor) = self.acceptor.take() {
            acceptor.join().ok();
        }
        // A connection may have been accepted after the first cut.
        self.cut(Cut::Reset);
        let handles = std::mem::take(&mut self.shared.lock().handles);
        for handle in handles {
            handle.join().ok();
        }
    }
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    controls: [Control; 2],
    counts: Counts,
    last_side: Option<Side>,
    links: Vec<Link>,
    handles: Vec<JoinHandle<()>>,
    upstream: Option<Box<dyn FnMut() -> SocketAddr + Send>>,
    diversion: Option<SocketAddr>,
    new_filter: Option<Box<dyn Fn() -> Filter + Send>>,
    login_delay: Duration,
    refuse: bool,
    shut_out: Vec<IpAddr>,
    stopped: bool,
}

#[derive(Debug, Default)]
struct Control {
    delay: Duration,
    hold: bool,
    discard: bool,
    trickle: bool,
}

/// The two sockets of a connection. They exist until its threads end.
#[derive(Debug)]
struct Link {
    client: Weak<End>,
    server: Weak<End>,
}

/// One socket. A reset is sent only when the socket is closed. So it is never duplicated, and only
/// its reader and writer threads own it.
#[derive(Debug)]
struct End {
    stream: TcpStream,
    dead: Mutex<bool>,
    is_abandoned: AtomicBool,
}

/// The bytes in flight in one direction of one connection. Lock it only while the state is locked.
#[derive(Debug, Default)]
struct Queue {
    chunks: VecDeque<(Instant, Vec<u8>)>,
    ended: bool,
}

fn accept(shared: &Arc<Shared>, listener: &TcpListener) {
    loop {
        let Ok(client) = listener.accept().and_then(|(client, _)| End::new(client)) else {
            continue;
        };
        let (upstream, stopped) = {
            let mut state = shared.lock();
            let is_refused = state.refuse || client.is_from(&state.shut_out);
            let diversion = state.diversion;
            let choose = state.upstream.as_mut().filter(|_| !is_refused);
            (
                choose.map(|choose| diversion.unwrap_or_else(choose)),
                state.stopped,
            )
        };
        if stopped {
            return;
        }
        let connect = |upstream| TcpStream::connect(upstream).and_then(End::new).ok();
        let Some(server) = upstream.and_then(connect) else {
            client.kill(Cut::Reset);
            continue;
        };
        let mut state = shared.lock();
        // A refusal may have begun meanwhile, and the cut that followed it has missed this link.
        if state.refuse || client.is_from(&state.shut_out) {
            client.kill(Cut::Reset);
            continue;
        }
        state.counts.connections += 1;
        let link = Link {
            client: Arc::downgrade(&client),
            server: Arc::downgrade(&server),
        };
        state.links.retain(Link::is_open);
        state.links.push(link);
        let filter = state.new_filter.as_ref().map(|new| new());
        for (side, from, to) in [
            (Side::ToServer, &client, &server),
            (Side::ToClient, &server, &client),
        ] {
            let (from, to) = (Arc::clone(from), Arc::clone(to));
            let queue = Arc::new(Mutex::new(Queue::default()));
            let (work, filter) = (Arc::clone(&queue), filter.clone());
            spawn(shared, &mut state, move |shared| {
                receive(shared, side, &from, &work, filter);
            });
            spawn(shared, &mut state, move |shared| {
                forward(shared, side, &to, &queue);
            });
        }
        shared.changed.notify_all();
    }
}

/// Starts a thread that notifies `changed` after `work` has dropped everything it owns.
fn spawn(shared: &Arc<Shared>, state: &mut State, work: impl FnOnce(&Shared) + Send + 'static) {
    let shared = Arc::clone(shared);
    state.handles.push(thread::spawn(move || {
        work(&shared);
        shared.changed.notify_all();
    }));
}

/// Reads from a socket into the queue, without delay.
fn receive(shared: &Shared, side: Side, from: &End, queue: &Mutex<Queue>, filter: Option<Filter>) {
    let mut counter = FrameCounter::default();
    let mut frames = 0;
    let mut buffer = vec![0; 64 * 1024];
    loop {
        let length = match (&from.stream).read(&mut buffer) {
            Ok(length) if length > 0 && !from.is_dead() => length,
            Err(error)
                if side == Side::ToServer && error.kind() == io::ErrorKind::ConnectionReset =>
            {
                shared.lock().counts.resets += 1;
                break;
            }
            _ => break,
        };
        if let Some(filter) = &filter {
            filter(side, &mut buffer[..length]);
        }
        let seen = counter.feed(&buffer[..length]);
        let mut state = shared.lock();
        if state.last_side.replace(side) == Some(Side::ToServer) && side == Side::ToClient {
            state.counts.round_trips += 1;
        }
        let flow = state.counts.flow(side);
        flow.received += length as u64;
        flow.frames += seen - frames;
        frames = seen;
        // The thread that empties the queue may not run before the discarding ends.
        if !state.controls[side as usize].discard {
            let chunk = (Instant::now(), buffer[..length].to_vec());
            locked(queue).chunks.push_back(chunk);
        }
        drop(state);
        shared.changed.notify_all();
    }
    let state = shared.lock();
    locked(queue).ended = true;
    drop(state);
    shared.changed.notify_all();
}

/// Writes from the queue to a socket, and applies the faults.
fn forward(shared: &Shared, side: Side, to: &End, queue: &Mutex<Queue>) {
    let mut state = shared.lock();
    let logged_in_at = Instant::now() + state.login_delay;
    while !to.is_dead() {
        let control = &mut state.controls[side as usize];
        let login_left = logged_in_at.saturating_duration_since(Instant::now());
        let next = match side {
            _ if to.is_abandoned.load(Ordering::Relaxed) => Next::Wait(None),
            Side::ToClient if !login_left.is_zero() => Next::Wait(Some(login_left)),
            _ => locked(queue).next(control),
        };
        let (chunk, more) = match next {
            Next::Bytes(chunk, more) => (chunk, more),
            Next::End => {
                to.stream.shutdown(Shutdown::Write).ok();
                drop(state);
                shared.changed.notify_all();
                return;
            }
            Next::Wait(limit) => {
                state = shared.wait(state, limit);
                continue;
            }
        };
        let pause = control.trickle && more;
        state.counts.flow(side).forwarded += chunk.len() as u64;
        drop(state);
        to.write(&chunk);
        if pause {
            // Long enough for the other side to have read the byte.
            thread::sleep(Duration::from_micros(50));
        }
        shared.changed.notify_all();
        state = shared.lock();
    }
}

/// What to do next with a queue.
enum Next {
    /// Forward these bytes. The flag says whether their chunk has more.
    Bytes(Vec<u8>, bool),
    /// Wait for this long, or until something changes.
    Wait(Option<Duration>),
    /// The stream has ended.
    End,
}

impl Queue {
    fn next(&mut self, control: &Control) -> Next {
        if control.discard {
            self.chunks.clear();
        }
        let Some((arrived, chunk)) = self.chunks.front_mut() else {
            return if self.ended {
                Next::End
            } else {
                Next::Wait(None)
            };
        };
        if control.hold {
            return Next::Wait(None);
        }
        let delay_left = (*arrived + control.delay).saturating_duration_since(Instant::now());
        if !delay_left.is_zero() {
            return Next::Wait(Some(delay_left));
        }
        let max_length = match control.trickle {
            true => chunk.len().saturating_sub(TRICKLED_BYTES).max(1),
            false => usize::MAX,
        };
        if max_length >= chunk.len() {
            let chunk = std::mem::take(chunk);
            self.chunks.pop_front();
            return Next::Bytes(chunk, false);
        }
        let rest = chunk.split_off(max_length);
        Next::Bytes(std::mem::replace(chunk, rest), true)
    }
}

impl Link {
    fn is_open(&self) -> bool {
        self.client.strong_count() + self.server.strong_count() > 0
    }
}

fn kill(end: &Weak<End>, how: Cut) {
    if let Some(end) = end.upgrade() {
        end.kill(how);
    }
}

impl End {
    fn new(stream: TcpStream) -> io::Result<Arc<Self>> {
        stream.set_nodelay(true)?;
        // A blocked writer must check regularly whether the connection was cut.
        stream.set_write_timeout(Some(Duration::from_millis(100)))?;
        Ok(Arc::new(Self {
            stream,
            dead: Mutex::new(false),
            is_abandoned: AtomicBool::new(false),
        }))
    }

    fn is_from(&self, sources: &[IpAddr]) -> bool {
        let peer = self.stream.peer_addr();
        peer.is_ok_and(|peer| sources.contains(&peer.ip()))
    }

    fn is_dead(&self) -> bool {
        *locked(&self.dead)
    }

    fn kill(&self, how: Cut) {
        let mut dead = locked(&self.dead);
        if std::mem::replace(&mut *dead, true) {
            return;
        }
        match how {
            Cut::Fin => self.stream.shutdown(Shutdown::Both).ok(),
            Cut::Reset => {
                set_socket_linger(&self.stream, Some(Duration::ZERO)).ok();
                // This sends nothing to the peer, but wakes the reader thread. Closing the socket
                // then sends the reset.
                self.stream.shutdown(Shutdown::Read).ok()
            }
        };
    }

    fn write(&self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !self.is_dead() {
            match (&self.stream).write(bytes) {
                Ok(0) => return,
                Ok(written) => bytes = &bytes[written..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => return,
            }
        }
    }
}

impl Counts {
    const fn flow(&mut self, side: Side) -> &mut Flow {
        match side {
            Side::ToServer => &mut self.to_server,
            Side::ToClient => &mut self.to_client,
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    fn wait<'a>(
        &'a self,
        state: MutexGuard<'a, State>,
        limit: Option<Duration>,
    ) -> MutexGuard<'a, State> {
        let limit = limit.unwrap_or(Duration::from_secs(1));
        let waited = self.changed.wait_timeout(state, limit);
        waited.unwrap_or_else(PoisonError::into_inner).0
    }
}
