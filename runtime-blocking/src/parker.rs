//! Blocks a thread until it is woken or, on Unix, until its socket is readable.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Instant;

#[cfg(unix)]
use crate::wake_flag::WakeFlag;

/// The thread runs. It polls its future before it waits.
const RUNNING: u8 = 0;
/// The thread was woken, but has not polled its future since.
const NOTIFIED: u8 = 1;
/// The thread is parked.
const PARKED: u8 = 2;
/// The thread is in `poll(2)`, where it waits for a socket and its wake flag.
#[cfg(unix)]
const POLLING: u8 = 3;

thread_local! {
    static PARKER: Arc<Parker> = Arc::new(Parker::new());
}

/// Wakes one thread, whether it is parked or in `poll(2)`.
pub(crate) struct Parker {
    state: AtomicU8,
    thread: Thread,
    /// The flag that wakes the thread while it is in `poll(2)`. It belongs to the socket, so it may
    /// be gone before the thread ends. The mutex is only locked for a moment.
    #[cfg(unix)]
    wake_flag: std::sync::Mutex<std::sync::Weak<WakeFlag>>,
}

impl Parker {
    /// Returns the parker of this thread.
    pub(crate) fn current() -> Arc<Parker> {
        // While the thread-local variables are destroyed, `PARKER` may already be gone.
        PARKER
            .try_with(Arc::clone)
            .unwrap_or_else(|_| Arc::new(Parker::new()))
    }

    fn new() -> Parker {
        Parker {
            state: AtomicU8::new(RUNNING),
            thread: thread::current(),
            #[cfg(unix)]
            wake_flag: std::sync::Mutex::default(),
        }
    }

    /// Parks the thread until it is woken, or until the time `until`. If it was woken before,
    /// returns at once.
    pub(crate) fn park(&self, until: Option<Instant>) {
        if self.begin(PARKED) {
            // Other code may also unpark this thread, so only the state counts.
            while self.state.load(Ordering::Acquire) == PARKED {
                let Some(until) = until else {
                    thread::park();
                    continue;
                };
                let left = until.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    break;
                }
                thread::park_timeout(left);
            }
        }
        self.end();
    }

    /// Waits until the socket is readable or this thread is woken. Returns whether the socket is
    /// readable.
    ///
    /// # Errors
    /// The system cannot wait on the socket.
    #[cfg(unix)]
    pub(crate) fn wait_on(
        &self,
        socket: &impl std::os::fd::AsFd,
        wake_flag: &Arc<WakeFlag>,
    ) -> std::io::Result<bool> {
        use rustix::event::{PollFd, PollFlags, poll};

        self.set_wake_flag(wake_flag);
        let mut readable = false;
        let mut polled = Ok(());
        if self.begin(POLLING) {
            let mut fds = [
                PollFd::new(socket, PollFlags::IN),
                PollFd::new(&**wake_flag, PollFlags::IN),
            ];
            polled = poll(&mut fds, None).map(drop);
            readable = !fds[0].revents().is_empty();
            if !fds[1].revents().is_empty() {
                wake_flag.clear();
            }
        }
        self.end();
        match polled {
            // A signal ended the wait. This counts as a wake, so the future is polled.
            Ok(()) | Err(rustix::io::Errno::INTR) => Ok(readable),
            Err(error) => Err(error.into()),
        }
    }

    #[cfg(unix)]
    fn set_wake_flag(&self, wake_flag: &Arc<WakeFlag>) {
        let mut current = self
            .wake_flag
            .lock()
            .unwrap_or_else(|lock| lock.into_inner());
        if current.as_ptr() != Arc::as_ptr(wake_flag) {
            *current = Arc::downgrade(wake_flag);
        }
    }

    /// Returns whether to wait. `false` if the thread has already been woken.
    fn begin(&self, how: u8) -> bool {
        let begun = self
            .state
            .compare_exchange(RUNNING, how, Ordering::AcqRel, Ordering::Acquire);
        begun.is_ok()
    }

    fn end(&self) {
        self.state.swap(RUNNING, Ordering::AcqRel);
    }
}

impl Wake for Parker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        match self.state.swap(NOTIFIED, Ordering::AcqRel) {
            PARKED => self.thread.unpark(),
            #[cfg(unix)]
            POLLING => {
                let wake_flag = self
                    .wake_flag
                    .lock()
                    .unwrap_or_else(|lock| lock.into_inner());
                wake_flag
                    .upgrade()
                    .iter()
                    .for_each(|wake_flag| wake_flag.set());
            }
            _ => {}
        }
    }
}

/// Blocks this thread until the future is ready.
pub(crate) fn wait<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let parker = Parker::current();
    let waker = Waker::from(Arc::clone(&parker));
    let mut cx = Context::from_waker(&waker);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut cx) {
            return output;
        }
        parker.park(None);
    }
}

/// Blocks this thread until the future is ready, or until the time `until`. Polls the future at
/// least once.
pub(crate) fn wait_until<F: Future>(mut future: Pin<&mut F>, until: Instant) -> Option<F::Output> {
    let parker = Parker::current();
    let waker = Waker::from(Arc::clone(&parker));
    let mut cx = Context::from_waker(&waker);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut cx) {
            return Some(output);
        }
        if Instant::now() >= until {
            return None;
        }
        parker.park(Some(until));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_wake_before_the_wait_is_not_missed() {
        let parker = Parker::current();
        Waker::from(Arc::clone(&parker)).wake();
        parker.park(None);
    }

    #[test]
    fn unrelated_unpark_does_not_end_the_wait() {
        let parker = Parker::current();
        let until = Instant::now() + Duration::from_millis(30);
        thread::current().unpark();
        parker.park(Some(until));
        assert!(Instant::now() >= until);
    }

    #[test]
    fn a_parked_thread_is_woken_once_for_each_wake() {
        let parker = Parker::current();
        let waker = Waker::from(Arc::clone(&parker));
        for _ in 0..200 {
            let waker = waker.clone();
            let other = thread::spawn(move || waker.wake());
            parker.park(None);
            other.join().unwrap();
        }
    }

    #[cfg(unix)]
    #[test]
    fn waiting_thread_is_woken_by_its_wake_flag_and_by_its_socket() {
        use std::io::Write;
        use std::os::unix::net::UnixStream;

        let wake_flag = Arc::new(WakeFlag::new().unwrap());
        let (socket, mut peer) = UnixStream::pair().unwrap();
        let parker = Parker::current();
        let waker = Waker::from(Arc::clone(&parker));
        for _ in 0..200 {
            let waker = waker.clone();
            let other = thread::spawn(move || waker.wake());
            // A flag that was set after the thread had seen the wake may end one more wait.
            assert!(!parker.wait_on(&socket, &wake_flag).unwrap());
            other.join().unwrap();
        }
        peer.write_all(b"x").unwrap();
        let mut tries = 0;
        while !parker.wait_on(&socket, &wake_flag).unwrap() {
            tries += 1;
            assert!(tries < 3, "the wake flag stays set");
        }
    }
}
