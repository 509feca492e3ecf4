//! Connects without blocking. A separate thread resolves host names, and the addresses are tried one after another.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::thread;

use tenure_client::runtime::Endpoint;
use tenure_client::system::CONNECT_TIMEOUT_PER_ADDRESS;

use crate::driver_thread::DriverThread;
use crate::socket::{BlockingStream, SharedSocket};

/// A connection attempt in progress.
pub(crate) struct Dial {
    driver_thread: Arc<DriverThread>,
    stage: Stage,
}

enum Stage {
    Begin(Endpoint),
    Resolving(Arc<Resolution>),
    Connecting {
        remaining: VecDeque<SocketAddr>,
        socket: Option<SharedSocket>,
        error: Option<io::Error>,
    },
}

impl Dial {
    pub(crate) fn new(driver_thread: Arc<DriverThread>, endpoint: Endpoint) -> Dial {
        let stage = Stage::Begin(endpoint);
        Dial {
            driver_thread,
            stage,
        }
    }

    fn begin(&self, endpoint: Endpoint) -> io::Result<Stage> {
        let (remaining, socket) = match endpoint {
            Endpoint::Tcp { host, port } => match host.parse::<IpAddr>() {
                Ok(ip) => ([(ip, port).into()].into(), None),
                Err(_) => {
                    return Resolution::of(&self.driver_thread, host, port).map(Stage::Resolving);
                }
            },
            #[cfg(unix)]
            Endpoint::Unix { path } => {
                let socket = SharedSocket::connect_unix(&path, &self.driver_thread)?;
                (VecDeque::new(), Some(socket))
            }
            _ => {
                return Err(io::Error::new(
                    io::ErrorKind::Unsupported,
                    "this kind of address is not supported here",
                ));
            }
        };
        let error = None;
        Ok(Stage::Connecting {
            remaining,
            socket,
            error,
        })
    }

    /// Continues with the remaining addresses.
    fn connect(&mut self) -> Poll<io::Result<SharedSocket>> {
        let Stage::Connecting {
            remaining,
            socket,
            error,
        } = &mut self.stage
        else {
            return Poll::Pending;
        };
        loop {
            if let Some(open) = socket.take() {
                match open.is_connected() {
                    Ok(true) => return Poll::Ready(Ok(open)),
                    Ok(false)
                        if remaining.is_empty()
                            || !self.driver_thread.is_address_timeout_over() =>
                    {
                        *socket = Some(open);
                        return Poll::Pending;
                    }
                    Ok(false) => *error = Some(io::ErrorKind::TimedOut.into()),
                    Err(why) => *error = Some(why),
                }
                open.watch(false, &self.driver_thread);
            }
            let Some(address) = remaining.pop_front() else {
                let none = || io::Error::new(io::ErrorKind::NotFound, "the name has no address");
                return Poll::Ready(Err(error.take().unwrap_or_else(none)));
            };
            self.driver_thread.set_address_timeout(
                (!remaining.is_empty()).then_some(CONNECT_TIMEOUT_PER_ADDRESS),
            );
            match SharedSocket::connect(address, &self.driver_thread) {
                Ok(begun) => *socket = Some(begun),
                Err(why) => *error = Some(why),
            }
        }
    }
}

impl Future for Dial {
    type Output = io::Result<BlockingStream>;

    fn poll(mut self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        if let Stage::Begin(endpoint) = &this.stage {
            this.stage = match this.begin(endpoint.clone()) {
                Ok(stage) => stage,
                Err(error) => return Poll::Ready(Err(error)),
            };
        }
        if let Stage::Resolving(resolution) = &this.stage {
            let addresses = match resolution.take() {
                None => return Poll::Pending,
                Some(addresses) => addresses?,
            };
            this.stage = Stage::Connecting {
                remaining: addresses,
                socket: None,
                error: None,
            };
        }
        this.connect()
            .map_ok(|socket| BlockingStream::new(socket, Arc::clone(&this.driver_thread)))
    }
}

impl Drop for Dial {
    fn drop(&mut self) {
        self.driver_thread.set_address_timeout(None);
        if let Stage::Connecting {
            socket: Some(socket),
            ..
        } = &self.stage
        {
            socket.watch(false, &self.driver_thread);
        }
    }
}

/// A host name that is being resolved. If this takes longer than the connect timeout, the next dial waits for the same result. So there is
/// never more than one resolving thread.
#[derive(Debug, Default)]
pub(crate) struct Resolution {
    answer: Mutex<ResolutionState>,
}

#[derive(Debug, Default)]
enum ResolutionState {
    #[default]
    Pending,
    Resolved(io::Result<VecDeque<SocketAddr>>),
    Used,
}

impl Resolution {
    fn of(
        driver_thread: &Arc<DriverThread>,
        host: String,
        port: u16,
    ) -> io::Result<Arc<Resolution>> {
        let mut resolving = driver_thread.resolving();
        if let Some(resolution) = resolving.as_ref().filter(|one| one.is_open()) {
            return Ok(Arc::clone(resolution));
        }
        let resolution = Arc::new(Resolution::default());
        let (asked, weak) = (Arc::clone(&resolution), Arc::downgrade(driver_thread));
        thread::Builder::new()
            .name("tenure-resolve".to_owned())
            .spawn(move || {
                let addresses = (host.as_str(), port)
                    .to_socket_addrs()
                    .map(Iterator::collect);
                *asked.answer() = ResolutionState::Resolved(addresses);
                if let Some(driver_thread) = weak.upgrade() {
                    driver_thread.wake();
                }
            })?;
        *resolving = Some(Arc::clone(&resolution));
        Ok(resolution)
    }

    /// Returns whether the result has not been used yet.
    fn is_open(&self) -> bool {
        !matches!(*self.answer(), ResolutionState::Used)
    }

    fn take(&self) -> Option<io::Result<VecDeque<SocketAddr>>> {
        let mut answer = self.answer();
        match std::mem::replace(&mut *answer, ResolutionState::Used) {
            ResolutionState::Resolved(addresses) => Some(addresses),
            other => {
                *answer = other;
                None
            }
        }
    }

    fn answer(&self) -> std::sync::MutexGuard<'_, ResolutionState> {
        self.answer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
