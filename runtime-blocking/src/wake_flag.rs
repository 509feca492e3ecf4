//! Wakes threads that are in `poll(2)`.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The wake flags of the threads that wait on a socket. Each thread has its own flag, because the
/// first thread that sees a flag clears it. A thread that has lost its read permit may still be in
/// `poll(2)` when the next one begins to wait.
#[derive(Debug, Default)]
pub(crate) struct WakeFlags(Mutex<WakeFlagPool>);

#[derive(Debug, Default)]
struct WakeFlagPool {
    all: Vec<Arc<WakeFlag>>,
    idle: Vec<Arc<WakeFlag>>,
    is_closed: bool,
}

impl WakeFlags {
    /// Returns a flag for a thread that begins to wait.
    ///
    /// # Errors
    /// The system has no sockets left, or the connection is no longer used.
    pub(crate) fn take(&self) -> io::Result<Arc<WakeFlag>> {
        let mut inner = self.inner();
        if inner.is_closed {
            return Err(io::ErrorKind::NotConnected.into());
        }
        if let Some(wake_flag) = inner.idle.pop() {
            return Ok(wake_flag);
        }
        let wake_flag = Arc::new(WakeFlag::new()?);
        inner.all.push(Arc::clone(&wake_flag));
        Ok(wake_flag)
    }

    /// Takes back the flag of a thread that no longer waits.
    pub(crate) fn return_flag(&self, wake_flag: Arc<WakeFlag>) {
        self.inner().idle.push(wake_flag);
    }

    /// Wakes all waiting threads, and refuses new ones.
    pub(crate) fn wake_all(&self) {
        let mut inner = self.inner();
        inner.is_closed = true;
        inner.all.iter().for_each(|wake_flag| wake_flag.set());
    }

    fn inner(&self) -> MutexGuard<'_, WakeFlagPool> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Wakes a thread that is in `poll(2)`. It is a pair of sockets, which every Unix has.
#[derive(Debug)]
pub(crate) struct WakeFlag {
    sender: UnixStream,
    receiver: UnixStream,
}

impl WakeFlag {
    pub(crate) fn new() -> io::Result<WakeFlag> {
        let (sender, receiver) = UnixStream::pair()?;
        sender.set_nonblocking(true)?;
        receiver.set_nonblocking(true)?;
        Ok(WakeFlag { sender, receiver })
    }

    /// Wakes the thread that waits for this flag. If the socket is full, the flag is already set.
    pub(crate) fn set(&self) {
        let _ = (&self.sender).write(&[1]);
    }

    pub(crate) fn clear(&self) {
        while (&self.receiver).read(&mut [0; 64]).is_ok_and(|n| n == 64) {}
    }
}

impl AsFd for WakeFlag {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.receiver.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_set(wake_flag: &WakeFlag) -> bool {
        (&wake_flag.receiver).read(&mut [0]).is_ok()
    }

    #[test]
    fn each_waiting_thread_has_its_own_wake_flag() {
        let wake_flags = WakeFlags::default();
        let (one, two) = (wake_flags.take().unwrap(), wake_flags.take().unwrap());
        one.set();
        two.clear();
        assert!(is_set(&one) && !is_set(&two));
        // There are never more flags than threads that wait at the same time.
        wake_flags.return_flag(two);
        let three = wake_flags.take().unwrap();
        assert_eq!(wake_flags.inner().all.len(), 2);
        wake_flags.wake_all();
        assert!(is_set(&one) && is_set(&three));
        assert!(wake_flags.take().is_err());
    }
}
