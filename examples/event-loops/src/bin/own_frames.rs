//! Leases over a client of the application's that is built on the crate `redis-protocol`, as `fred` is.
//!
//! The commands leave as frames of that crate, and `read_frame` turns its replies into those that an `Exchange` takes.
//!
//! `cargo run -p tenure-event-loops --bin own_frames -- 127.0.0.1:6379 NAME` holds the lock until its input ends.

#![forbid(unsafe_code)]

use std::error::Error;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::ExitCode;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use bytes::BytesMut;
use redis_protocol::resp2::{decode::decode_bytes_mut, encode::extend_encode, types::BytesFrame};
use tenure_client::system::Clock;
use tenure_core::commands::{Capabilities, Exchange, PartialReply};
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::connection::{Response, ServerInfo};
use tenure_core::error::{ConnectionFault, Failure};
use tenure_core::leases::{EventKind, LeaseRequest, LeaseTable, Options};
use tenure_core::names::Names;
use tenure_core::resp::read_frame;
use tenure_event_loops::{abort, arguments, secret, unix_ms};

const LEASE: Duration = Duration::from_secs(3);
/// The longest sleep: a timeout does not count the time that the machine was suspended.
const CLOCK_CHECK: Duration = Duration::from_millis(50);

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let [address, name] = arguments("ADDRESS NAME")?;
    let address = address.parse()?;
    let clock = Clock::new();
    let mut leases = LeaseTable::new(Names::new("lock:", "the frames example")?, unix_ms());
    let timing = LeaseConfig::new(LEASE).build()?;
    let request = LeaseRequest {
        name: name.as_bytes(),
        timing,
        wait: Wait::Forever,
        secret: secret()?,
        options: Options::default(),
        requested_at_ms: unix_ms(),
    };
    let lease = leases.acquire(clock.now(), &request)?;
    let (open, input) = channel::<()>();
    std::thread::spawn(move || {
        io::copy(&mut io::stdin().lock(), &mut io::sink()).ok();
        drop(open);
    });
    let mut client = None;
    let mut is_lost = false;
    loop {
        leases.handle_timeout(clock.now());
        if let Err(error) = drive(&mut client, address, &mut leases, &clock) {
            eprintln!("{error}");
        }
        while let Some(event) = leases.poll_event() {
            match event.kind {
                EventKind::Acquired { .. } => println!("held"),
                EventKind::Renewed { .. } => println!("renewed"),
                EventKind::Lost { lost, .. } => {
                    println!("lost: {}", lost.cause);
                    is_lost = true;
                }
                kind => println!("{kind:?}"),
            }
        }
        if leases.is_finished() {
            return Ok(ExitCode::from(u8::from(is_lost)));
        }
        let ended = match input.recv_timeout(CLOCK_CHECK) {
            Err(RecvTimeoutError::Disconnected) => {
                std::thread::sleep(CLOCK_CHECK);
                true
            }
            _ => is_lost,
        };
        if ended {
            leases.drop_guard(clock.now(), lease);
            leases.close(clock.now());
        }
    }
}

/// Carries out every operation that is due, on a new connection if there is none.
fn drive(
    client: &mut Option<Client>,
    address: SocketAddr,
    leases: &mut LeaseTable,
    clock: &Clock,
) -> io::Result<()> {
    let connected = match client {
        Some(client) => client,
        None => {
            let connected = Client::connect(address).inspect_err(|error| {
                let why = error.to_string();
                let failure = Failure::Connection(ConnectionFault::ConnectFailed);
                leases.handle_connection_failed(clock.now(), failure, why.as_bytes());
            })?;
            leases.handle_connection_up(clock.now());
            client.insert(connected)
        }
    };
    while let Some(op) = leases.poll_op(clock.now()) {
        let mut next = Some(Exchange::new(&connected.capabilities, op));
        while let Some(exchange) = next.take() {
            match connected.execute(exchange, leases, clock) {
                Ok(again) => next = again,
                Err(error) => {
                    // Nobody knows whether the server has executed it.
                    let (now, failure) =
                        (clock.now(), Failure::Connection(ConnectionFault::Closed));
                    exchange.handle_no_reply(now, leases, &mut connected.partial, true, failure);
                    leases.handle_connection_down(now);
                    abort(&connected.socket);
                    *client = None;
                    return Err(error);
                }
            }
        }
    }
    // Nothing that is no longer wanted can be withdrawn: it has been executed.
    while leases.poll_cancelled().is_some() {}
    Ok(())
}

/// What an application has already: a socket, and the frames of `redis-protocol`.
struct Client {
    socket: TcpStream,
    received: BytesMut,
    capabilities: Capabilities,
    partial: PartialReply,
}

impl Client {
    fn connect(address: SocketAddr) -> io::Result<Client> {
        let socket = TcpStream::connect_timeout(&address, LEASE / 12)?;
        socket.set_nodelay(true)?;
        Ok(Client {
            socket,
            received: BytesMut::new(),
            capabilities: Capabilities::of(&ServerInfo::default()),
            partial: PartialReply::default(),
        })
    }

    /// Sends the commands of a call and hands over the replies. Returns the call that is to be sent next.
    fn execute(
        &mut self,
        exchange: Exchange,
        leases: &mut LeaseTable,
        clock: &Clock,
    ) -> io::Result<Option<Exchange>> {
        let Some(command) = leases.command(&exchange.op) else {
            return Ok(None);
        };
        let (mut commands, mut encoded) = (BytesMut::new(), Ok(0));
        let replies = exchange.commands(&command, |words| {
            let words = words.iter().map(|word| word.to_vec().into());
            let frame = BytesFrame::Array(words.map(BytesFrame::BulkString).collect());
            encoded = extend_encode(&mut commands, &frame, false);
        });
        encoded.map_err(io::Error::other)?;
        // Before the first byte leaves: validity counts from here.
        let sent_at = clock.now();
        self.socket.write_all(&commands)?;
        let (mut scratch, mut again) = (Vec::new(), None);
        for remaining_replies in (0..replies).rev() {
            let frame = self.receive(leases, clock)?;
            let reply = Response {
                tag: exchange,
                value: read_frame(&frame, &mut scratch),
                sent_at,
                remaining_replies,
            };
            let now = clock.now();
            again = Exchange::handle_reply(
                &reply,
                now,
                leases,
                &mut self.capabilities,
                &mut self.partial,
            );
        }
        Ok(again)
    }

    fn receive(&mut self, leases: &LeaseTable, clock: &Clock) -> io::Result<BytesFrame> {
        loop {
            let decoded = decode_bytes_mut(&mut self.received).map_err(io::Error::other)?;
            if let Some((frame, ..)) = decoded {
                return Ok(frame);
            }
            // No longer than until the lease has something else to do, which may be to give up.
            let now = clock.now();
            let due = leases.timer().at(now).unwrap_or(now + LEASE / 6);
            let limit = due.saturating_since(now).min(LEASE / 6);
            self.socket
                .set_read_timeout(Some(limit.max(Duration::from_millis(4))))?;
            let mut room = [0; 1024];
            match self.socket.read(&mut room)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                count => self.received.extend_from_slice(&room[..count]),
            }
        }
    }
}
