//! The host of the step driver on Linux, macOS and Windows.

mod poller;
mod socket;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, UNIX_EPOCH};
use std::{fmt, mem};

use tenure_client::internal::{
    AnyStream, Encryption, Opening, encryption, invalid_input, is_tls_refusal, step_driver_with_tls,
};
use tenure_client::runtime::Endpoint;
use tenure_client::system::{Clock, entropy};
use tenure_client::{Config, Error, Reason};
use tenure_core::redis::{NodeAddress, NodeId};
use tenure_core::{Driver, Host, Sleep};

use poller::Poller;

/// A system call for each request would take a tenth of its time.
const SECRETS_PER_CALL: usize = 64;
const TLS_REFUSAL: ErrorKind = ErrorKind::InvalidData;

/// Creates a step driver for a program that has its own event loop. `config` can name one server,
/// sentinels or a cluster, also with TLS. Nothing is sent before the first step.
///
/// ```
/// use std::time::Duration;
/// use tenure_core::{LeaseConfig, Options, Step, Wait};
///
/// // No server listens on this port, so the request fails.
/// let config = tenure_blocking::Config::from_url("redis://127.0.0.1:1")?;
/// let mut driver = tenure_blocking::step_driver(&config)?;
/// driver.acquire("a", LeaseConfig::new(Duration::from_secs(30)), Wait::Now, Options::NONE)?;
/// while !driver.is_idle() {
///     match driver.step() {
///         Step::Sleep(sleep) => driver.host_mut().sleep(sleep),
///         event => println!("{event:?}"),
///     }
/// }
/// # Ok::<(), tenure_blocking::Error>(())
/// ```
///
/// # Errors
/// [`Error::Misconfigured`] for the reasons of [`Config::step_driver`], apart from TLS. Also if a file
/// for TLS cannot be used, or if the system has no poller or no random bytes.
pub fn step_driver(config: &Config) -> Result<Driver<SystemHost>, Error> {
    let server = config.endpoint().cloned();
    let server = server.ok_or_else(|| invalid_input("the step driver needs Redis or Valkey"))?;
    let refused = |error: io::Error| Error::Misconfigured(Reason::System(error.to_string().into()));
    entropy(&mut [0]).map_err(refused)?;
    let host = SystemHost {
        poller: Poller::new().map_err(refused)?,
        encryption: encryption(config, &server)?,
        clock: Clock::new(),
        secrets: Vec::new(),
        first: Connection::new(server),
        nodes: BTreeMap::new(),
        selected: None,
    };
    step_driver_with_tls(config, host)
}

/// The [`Host`] of [`step_driver`]: the system's clock, random bytes and sockets. It starts a thread
/// only while it looks up a name.
///
/// After [`Step::Sleep`](tenure_core::Step::Sleep), a loop has three ways to wait:
/// - Call [`sleep`](SystemHost::sleep).
/// - Go on with its frame, and take steps again in the next one.
/// - On Unix, watch the host's descriptor (`AsRawFd`) for reading in its own poller, for
///   [`at_most`](Sleep::at_most).
pub struct SystemHost {
    poller: Poller,
    encryption: Encryption,
    clock: Clock,
    secrets: Vec<[u8; 16]>,
    /// The server of the URL.
    first: Connection,
    nodes: BTreeMap<NodeId, Connection>,
    selected: Option<NodeId>,
}

struct Connection {
    endpoint: Endpoint,
    state: State,
}

enum State {
    Closed,
    Opening(Opening),
    Open(Box<dyn AnyStream>),
}

impl Connection {
    fn new(endpoint: Endpoint) -> Connection {
        let state = State::Closed;
        Connection { endpoint, state }
    }
}

impl SystemHost {
    /// Sleeps as the driver has asked, or until the [`waker`](SystemHost::waker) is called.
    pub fn sleep(&mut self, sleep: Sleep) {
        self.poller.sleep(sleep.at_most);
    }

    /// Returns a waker with which another thread ends the current or the next sleep.
    pub fn waker(&self) -> Waker {
        self.poller.waker.clone()
    }

    fn selected(&mut self) -> &mut Connection {
        match self.selected {
            Some(id) => self.nodes.get_mut(&id).expect("`select` has added it"),
            None => &mut self.first,
        }
    }

    fn with_stream<T>(
        &mut self,
        act: impl FnOnce(&mut dyn AnyStream) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        let State::Open(stream) = &mut self.selected().state else {
            return Poll::Ready(Err(ErrorKind::NotConnected.into()));
        };
        match act(&mut **stream) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Poll::Pending,
            result => Poll::Ready(result),
        }
    }
}

impl Host for SystemHost {
    type Error = io::Error;

    const ROUTES: bool = true;

    fn select(&mut self, node: Option<(NodeId, &NodeAddress)>) {
        self.selected = node.map(|(id, address)| {
            self.nodes.entry(id).or_insert_with(|| {
                let (host, port) = (address.host.to_string(), address.port);
                Connection::new(Endpoint::Tcp { host, port })
            });
            id
        });
    }

    fn begin_step(&mut self) {
        self.poller.refresh();
    }

    fn uptime(&mut self) -> Duration {
        self.clock.uptime()
    }

    fn random(&mut self) -> [u8; 16] {
        if self.secrets.is_empty() {
            self.secrets.resize(SECRETS_PER_CALL, [0; 16]);
            let result = entropy(self.secrets.as_flattened_mut());
            result.expect("the system has given random bytes before");
        }
        self.secrets.pop().expect("it was just filled")
    }

    fn connect(&mut self) -> Poll<io::Result<()>> {
        if let State::Closed = self.selected().state {
            let endpoint = self.selected().endpoint.clone();
            let dial = socket::dial(self.poller.sockets(), endpoint.clone());
            self.selected().state = State::Opening(self.encryption.open(&endpoint, dial));
        }
        let waker = self.waker();
        let Connection { endpoint, state } = self.selected();
        if let State::Opening(opening) = state {
            let result = ready!(opening.as_mut().poll(&mut Context::from_waker(&waker)));
            *state = State::Closed;
            let name = |error: io::Error| {
                let kind = if is_tls_refusal(&error) {
                    TLS_REFUSAL
                } else {
                    ErrorKind::Other
                };
                io::Error::new(kind, format!("{endpoint}: {error}"))
            };
            *state = State::Open(result.map_err(name)?);
        }
        Poll::Ready(Ok(()))
    }

    fn is_tls_refusal(error: &io::Error) -> bool {
        error.kind() == TLS_REFUSAL
    }

    fn read(&mut self, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        self.with_stream(|stream| stream.try_read(buffer))
    }

    fn write(&mut self, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.with_stream(|stream| stream.try_write(bytes))
    }

    fn flush(&mut self) -> Poll<io::Result<()>> {
        match &mut self.selected().state {
            State::Open(stream) if !stream.is_flushed() => {
                stream.poll_write_ready(&mut Context::from_waker(Waker::noop()))
            }
            _ => Poll::Ready(Ok(())),
        }
    }

    fn abort(&mut self) {
        if let State::Open(stream) = mem::replace(&mut self.selected().state, State::Closed) {
            stream.abort_boxed();
        }
        if let Some(id) = self.selected.take() {
            self.nodes.remove(&id);
        }
    }

    fn unix_time(&mut self) -> Option<Duration> {
        UNIX_EPOCH.elapsed().ok()
    }
}

#[cfg(unix)]
impl std::os::fd::AsRawFd for SystemHost {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.poller.watch()
    }
}

impl fmt::Debug for SystemHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SystemHost").finish_non_exhaustive()
    }
}
