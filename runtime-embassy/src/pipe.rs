//! The driver's host: two queues of bytes, which the transport fills and empties.
//!
//! The driver cannot wait for a read or a write, and TLS breaks if one is cancelled halfway. With
//! the queues between them, neither has to give way.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::string::String;
use core::task::{Poll, Waker};
use core::time::Duration;

use embassy_time::Instant;
use tenure_core::driver::Host;

/// A queue takes no more bytes once it has this many. It starts small, and grows as needed.
pub(crate) const QUEUE_LIMIT: usize = 2048;

#[derive(PartialEq)]
pub(crate) enum Link {
    Down,
    Requested,
    Connecting,
    Open,
    /// The transport has ended, and the driver has not aborted it yet.
    Ended {
        /// `None` if it has ended without an error.
        error: Option<String>,
    },
}

pub(crate) struct Pipe {
    pub(crate) link: Link,
    pub(crate) incoming: VecDeque<u8>,
    pub(crate) outgoing: VecDeque<u8>,
    /// The task that runs both the driver and the transport.
    pub(crate) task: Waker,
    random: Box<dyn FnMut() -> [u8; 16]>,
}

impl Pipe {
    pub(crate) fn new(random: Box<dyn FnMut() -> [u8; 16]>) -> Pipe {
        Pipe {
            link: Link::Down,
            incoming: VecDeque::new(),
            outgoing: VecDeque::new(),
            task: Waker::noop().clone(),
            random,
        }
    }

    /// Returns whether the driver has given up the transport's last connection.
    pub(crate) fn is_aborted(&self) -> bool {
        matches!(self.link, Link::Down | Link::Requested)
    }

    /// Records the end of the transport's connection. `None` does not replace an earlier error.
    pub(crate) fn end(&mut self, error: Option<String>) {
        let is_explained = error.is_none() && matches!(self.link, Link::Ended { .. });
        if !self.is_aborted() && !is_explained {
            self.link = Link::Ended { error };
        }
    }

    fn moved(&self, count: usize) -> Poll<Result<usize, String>> {
        let result = match &self.link {
            Link::Open if count == 0 => return Poll::Pending,
            Link::Ended { error: Some(text) } if count == 0 => Err(text.clone()),
            _ => Ok(count),
        };
        self.task.wake_by_ref();
        Poll::Ready(result)
    }
}

impl Host for Pipe {
    type Error = String;

    fn uptime(&mut self) -> Duration {
        Duration::from_micros(Instant::now().as_micros())
    }

    fn random(&mut self) -> [u8; 16] {
        (self.random)()
    }

    fn connect(&mut self) -> Poll<Result<(), String>> {
        match &mut self.link {
            Link::Down => {
                self.link = Link::Requested;
                self.task.wake_by_ref();
                Poll::Pending
            }
            Link::Requested | Link::Connecting => Poll::Pending,
            Link::Open => Poll::Ready(Ok(())),
            Link::Ended { error } => Poll::Ready(Err(error.take().unwrap_or_default())),
        }
    }

    fn read(&mut self, buffer: &mut [u8]) -> Poll<Result<usize, String>> {
        let count = take(&mut self.incoming, buffer);
        self.moved(count)
    }

    fn write(&mut self, bytes: &[u8]) -> Poll<Result<usize, String>> {
        let count = bytes.len().min(QUEUE_LIMIT - self.outgoing.len());
        self.outgoing.extend(&bytes[..count]);
        self.moved(count)
    }

    fn abort(&mut self) {
        self.link = Link::Down;
        self.incoming.clear();
        self.outgoing.clear();
        self.task.wake_by_ref();
    }
}

/// Moves as many bytes as fit from the queue to the buffer, and returns their number.
pub(crate) fn take(queue: &mut VecDeque<u8>, buffer: &mut [u8]) -> usize {
    let count = queue.len().min(buffer.len());
    for (place, byte) in buffer.iter_mut().zip(queue.drain(..count)) {
        *place = byte;
    }
    count
}
