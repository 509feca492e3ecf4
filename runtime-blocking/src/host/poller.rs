//! Finds out which sockets of the host are ready, so that a step reads no idle one.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Wake, Waker};
use std::time::{Duration, Instant};
use std::{io, mem};

use mio::{Events, Registry, Token};

use crate::driver_thread::lock;
use crate::raw_socket::{INTEREST, RawSocket};

const WAKER: Token = Token(usize::MAX);
const MAX_EVENTS: usize = 256;
/// The steps right after a sleep need no further system call. This is far below any timeout.
const FRESH_FOR: Duration = Duration::from_micros(50);

pub(super) struct Poller {
    poll: mio::Poll,
    events: Events,
    sockets: Arc<Sockets>,
    pub(super) waker: Waker,
    /// Whether the waker was called since the last sleep.
    is_woken: bool,
    polled_at: Instant,
    /// Whether another poller watches this one. That may not report the same events again.
    is_watched: Cell<bool>,
}

/// The sockets that a poller watches.
pub(super) struct Sockets {
    registry: Registry,
    /// By the token of each socket.
    flags: Mutex<Vec<Weak<Readiness>>>,
}

/// What the events of one socket have said.
#[derive(Default)]
pub(super) struct Readiness {
    pub(super) has_had_event: AtomicBool,
    /// A writable socket must not set this. On Windows, each empty read causes such an event.
    pub(super) is_readable: AtomicBool,
}

struct Alarm(mio::Waker);

impl Wake for Alarm {
    fn wake(self: Arc<Alarm>) {
        // After a failure, the sleep still ends with the driver's next timeout.
        let _ = self.0.wake();
    }
}

impl Poller {
    pub(super) fn new() -> io::Result<Poller> {
        let poll = mio::Poll::new()?;
        let sockets = Sockets {
            registry: poll.registry().try_clone()?,
            flags: Mutex::default(),
        };
        Ok(Poller {
            waker: Arc::new(Alarm(mio::Waker::new(poll.registry(), WAKER)?)).into(),
            poll,
            events: Events::with_capacity(MAX_EVENTS),
            sockets: Arc::new(sockets),
            is_woken: false,
            polled_at: Instant::now(),
            is_watched: Cell::new(false),
        })
    }

    pub(super) fn sockets(&self) -> Arc<Sockets> {
        Arc::clone(&self.sockets)
    }

    /// Returns the descriptor for another poller.
    #[cfg(unix)]
    pub(super) fn watch(&self) -> std::os::fd::RawFd {
        self.is_watched.set(true);
        std::os::fd::AsRawFd::as_raw_fd(&self.poll)
    }

    pub(super) fn refresh(&mut self) {
        if self.is_watched.get() || self.polled_at.elapsed() >= FRESH_FOR {
            while !self.take_events(Duration::ZERO) {}
        }
    }

    pub(super) fn sleep(&mut self, at_most: Duration) {
        let was_woken = mem::take(&mut self.is_woken);
        if !self.take_events(if was_woken { Duration::ZERO } else { at_most }) {
            while !self.take_events(Duration::ZERO) {}
        }
        self.is_woken = false;
    }

    /// Returns whether it has taken all events.
    fn take_events(&mut self, at_most: Duration) -> bool {
        let result = self.poll.poll(&mut self.events, Some(at_most));
        self.polled_at = Instant::now();
        let flags = lock(&self.sockets.flags);
        let mut count = 0;
        for event in &self.events {
            count += 1;
            self.is_woken |= event.token() == WAKER;
            if let Some(flag) = flags.get(event.token().0).and_then(Weak::upgrade) {
                let is_readable = event.is_readable() || event.is_read_closed() || event.is_error();
                flag.is_readable.fetch_or(is_readable, Ordering::Relaxed);
                flag.has_had_event.store(true, Ordering::Relaxed);
            }
        }
        // After the process was stopped, the call is interrupted although replies have arrived.
        count < MAX_EVENTS && !result.is_err_and(|it| it.kind() == io::ErrorKind::Interrupted)
    }
}

impl Sockets {
    pub(super) fn add(&self, socket: &mut RawSocket) -> io::Result<Arc<Readiness>> {
        let mut flags = lock(&self.flags);
        let free = flags.iter().position(|it| it.strong_count() == 0);
        let token = free.unwrap_or(flags.len());
        if free.is_none() {
            flags.push(Weak::new());
        }
        self.registry
            .register(socket.source(), Token(token), INTEREST)?;
        let flag = Arc::default();
        flags[token] = Arc::downgrade(&flag);
        Ok(flag)
    }
}
