//! The lock of a running request.

use std::pin::Pin;
use std::task::{Context, Poll};

use tenure_client::{Error, Lock, WaitLost};

/// Holds the lock, and notices when it is lost.
#[derive(Debug)]
pub(crate) struct ResponseGuard {
    lost: WaitLost,
    lock: Lock,
}

impl ResponseGuard {
    pub(crate) fn new(lock: Lock) -> ResponseGuard {
        ResponseGuard {
            lost: lock.lost(),
            lock,
        }
    }

    /// Ready once the lock is lost.
    pub(crate) fn poll_lost(&mut self, cx: &mut Context<'_>) -> Poll<Error> {
        if let Poll::Ready(lost) = Pin::new(&mut self.lost).poll(cx) {
            return Poll::Ready(Error::Lost(lost));
        }
        // After a pause of the process this may be polled before the client has noticed the loss.
        match self.check() {
            Ok(()) => Poll::Pending,
            Err(error) => Poll::Ready(error),
        }
    }

    /// Returns an error if the lock is lost, or if its lease has expired by the clock.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.lock.check()
    }
}
