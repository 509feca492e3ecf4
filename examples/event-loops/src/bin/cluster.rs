//! Holds thirty leases on a Redis Cluster, with one thread and `mio`.
//!
//! The router in the client says which nodes to connect to, and what to send to each of them. The
//! loop only moves bytes. It never waits for one socket, so a node that fails delays no lease on
//! another node. Read `thousand.rs` first.
//!
//! `cargo run -p tenure-event-loops --bin cluster -- 127.0.0.1:7000` ends after sixty renewals.

#![forbid(unsafe_code)]

use std::collections::HashMap;
use std::error::Error;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::fd::AsRawFd;
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use tenure_client::system::Clock;
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::leases::{EventKind, LeaseId, LeaseRequest, Options};
use tenure_core::names::Names;
use tenure_core::redis::{
    NodeAddress, NodeId, NodeOutput, Output, RedisClient, RedisConfig, Routing,
};
use tenure_event_loops::{abort, arguments, secret, unix_ms};

const LEASES: usize = 30;
const RENEWALS: usize = 2 * LEASES;
const LEASE: Duration = Duration::from_secs(3);
/// The maximum time between two readings of the clock. Timeouts do not count the time for which the
/// machine is suspended.
const CLOCK_CHECK: Duration = Duration::from_secs(1);

fn main() -> Result<(), Box<dyn Error>> {
    let [address] = arguments("ADDRESS")?;
    let address: SocketAddr = address.parse()?;
    // One node is enough. The router learns the others from it.
    let routing = Routing::cluster([NodeAddress::new(&address.ip().to_string(), address.port())]);
    let config = RedisConfig::new(Names::new("lock:", "the cluster example")?);
    let mut app = Cluster {
        clock: Clock::new(),
        redis: RedisClient::new(config, unix_ms()).with_routing(routing),
        poll: Poll::new()?,
        sockets: HashMap::new(),
        nodes: HashMap::new(),
        held: Vec::new(),
        renewed: 0,
        released: 0,
    };
    for number in 0..LEASES {
        let name = format!("cluster:{number}");
        let request = LeaseRequest {
            name: name.as_bytes(),
            timing: LeaseConfig::new(LEASE).build()?,
            wait: Wait::Now,
            secret: secret()?,
            options: Options::default(),
            requested_at_ms: unix_ms(),
        };
        app.redis.leases_mut().acquire(app.clock.now(), &request)?;
    }
    let mut events = Events::with_capacity(64);
    loop {
        for event in &events {
            app.handle_ready(event.token());
        }
        app.redis.handle_timeout(app.clock.now());
        app.write()?;
        if app.redis.is_finished() {
            println!("{} released", app.released);
            return Ok(());
        }
        let now = app.clock.now();
        let until = app.redis.deadline().at(now);
        let timeout = until.map_or(CLOCK_CHECK, |until| until.saturating_since(now));
        match app.poll.poll(&mut events, Some(timeout.min(CLOCK_CHECK))) {
            Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error.into()),
            _ => {}
        }
    }
}

struct Cluster {
    clock: Clock,
    redis: RedisClient,
    poll: Poll,
    sockets: HashMap<NodeId, Socket>,
    /// The node of each socket.
    nodes: HashMap<Token, NodeId>,
    held: Vec<LeaseId>,
    renewed: usize,
    released: usize,
}

struct Socket {
    stream: TcpStream,
    is_connecting: bool,
}

impl Cluster {
    /// Finishes connecting, and reads until the socket would block.
    fn handle_ready(&mut self, token: Token) -> Option<()> {
        let id = *self.nodes.get(&token)?;
        let socket = self.sockets.get_mut(&id)?;
        if socket.is_connecting {
            let (node, now) = (self.redis.node(id)?, self.clock.now());
            match (socket.stream.take_error(), socket.stream.peer_addr()) {
                (Ok(None), Ok(_)) => node.handle_connected(now),
                (Ok(None), Err(error)) if error.kind() == ErrorKind::NotConnected => return None,
                (Ok(Some(error)) | Err(error), _) | (_, Err(error)) => {
                    node.handle_connect_failed(now, &error.to_string());
                    return None;
                }
            }
            socket.is_connecting = false;
        }
        self.redis.node(id)?.handle_writable();
        loop {
            // Each reply can make the router give up the node, so ask for it every time.
            let read = socket.stream.read(self.redis.node(id)?.receive_buffer());
            let (node, now) = (self.redis.node(id)?, self.clock.now());
            match read {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Some(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Ok(0) | Err(_) => {
                    node.handle_disconnected(now);
                    return None;
                }
                Ok(n) => node.received(now, n),
            }
        }
    }

    /// Handles the outputs of the client until it is idle.
    fn write(&mut self) -> io::Result<()> {
        loop {
            let now = self.clock.now();
            match self.redis.poll_node_output(now) {
                NodeOutput::Connect(id, address) => {
                    let address = address.clone();
                    let started = self.start_connect(id, &address);
                    if let (Err(error), Some(node)) = (started, self.redis.node(id)) {
                        node.handle_connect_failed(now, &error.to_string());
                    }
                }
                NodeOutput::Disconnect(id) => self.disconnect(id),
                NodeOutput::Transmit(id, bytes) => {
                    let socket = self.sockets.get_mut(&id);
                    let written = socket.map_or(Ok(0), |socket| socket.stream.write(bytes));
                    let Some(node) = self.redis.node(id) else {
                        continue;
                    };
                    match written {
                        // Go on with the other nodes. `mio` reports when this one is writable
                        // again.
                        Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                        Err(error) if error.kind() == ErrorKind::Interrupted => {
                            node.handle_writable();
                        }
                        Ok(0) | Err(_) => node.handle_disconnected(now),
                        Ok(n) => node.handle_transmitted(now, n),
                    }
                }
                NodeOutput::Client(Output::Idle) => return Ok(()),
                NodeOutput::Client(Output::Lease(event)) => {
                    self.handle_event(event.id, &event.kind)?;
                }
                output => eprintln!("{output:?}"),
            }
        }
    }

    fn start_connect(&mut self, id: NodeId, address: &NodeAddress) -> io::Result<()> {
        self.disconnect(id);
        // This blocks if the nodes announce host names. A real program resolves those on another
        // thread.
        let mut addresses = (&*address.host, address.port).to_socket_addrs()?;
        let mut stream = TcpStream::connect(addresses.next().ok_or(ErrorKind::NotFound)?)?;
        stream.set_nodelay(true)?;
        let (token, interest) = (token_of(&stream), Interest::READABLE | Interest::WRITABLE);
        self.poll
            .registry()
            .register(&mut stream, token, interest)?;
        self.nodes.insert(token, id);
        let socket = Socket {
            stream,
            is_connecting: true,
        };
        self.sockets.insert(id, socket);
        Ok(())
    }

    fn disconnect(&mut self, id: NodeId) {
        if let Some(socket) = self.sockets.remove(&id) {
            self.nodes.remove(&token_of(&socket.stream));
            abort(socket.stream);
        }
    }

    /// The events of a lease are the same as with one server.
    fn handle_event(&mut self, id: LeaseId, kind: &EventKind) -> io::Result<()> {
        match kind {
            EventKind::Acquired { .. } => {
                self.held.push(id);
                if self.held.len() == LEASES {
                    println!("{LEASES} held");
                }
            }
            EventKind::Renewed { .. } => self.renewed += 1,
            // The lock is still held, and the client retries.
            EventKind::RenewalFailed(report) => eprintln!("{report}"),
            EventKind::Released { confirmed } => self.released += usize::from(*confirmed),
            kind => return Err(io::Error::other(format!("{kind:?}"))),
        }
        if self.renewed >= RENEWALS && self.held.len() == LEASES {
            let now = self.clock.now();
            for id in self.held.drain(..) {
                self.redis.leases_mut().release(now, id);
            }
            self.redis.close(now);
        }
        Ok(())
    }
}

fn token_of(stream: &TcpStream) -> Token {
    Token(stream.as_raw_fd().unsigned_abs() as usize)
}
