//! What a client needs from a runtime.

use std::fmt;
use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tenure_core::time::Tick;

/// Provides connections, timers, a clock and random bytes to a client.
///
/// The clock must never go back, and must also count the time during which the machine was
/// suspended.
pub trait Runtime: Send + Sync + 'static {
    /// An open connection.
    type Stream: Stream;
    /// A timer that can be set to a new deadline at any time.
    type Timer: Timer;

    /// Opens a connection. Each call must resolve the host name again, because its address can
    /// change. Set TCP keepalive, so that firewalls do not forget an idle connection.
    ///
    /// Dropping the future must cancel the attempt to connect. The future is polled while the mutex
    /// of the client is locked, so the future must not use the client.
    fn dial(
        &self,
        endpoint: &Endpoint,
    ) -> impl Future<Output = io::Result<Self::Stream>> + Send + 'static;

    /// Creates a timer without a deadline.
    fn timer(&self) -> Self::Timer;

    /// Returns the current time. The result must include all the time that the machine has spent
    /// suspended.
    fn now(&self) -> Tick;

    /// Returns the current time, to be recorded as the send time of a command.
    ///
    /// Unlike [`now`](Runtime::now), this method does not have to check whether the computer was
    /// recently suspended. Skipping the check is faster, but the returned time may be too early. An
    /// early send time is safe, but it shortens the lease and the timeouts of the request. So skip
    /// the check only if the last one was a moment ago. The default implementation calls
    /// [`now`](Runtime::now).
    fn now_for_sending(&self) -> Tick {
        self.now()
    }

    /// Returns a runtime for a further connection: the one for locks with
    /// [replicas](crate::LockOptions::replicas), or one to a node of a cluster or to a sentinel.
    /// The client calls this for each of them. Default: `None`, which means that it uses `self` for
    /// all.
    ///
    /// Implement this method if each instance of your runtime can handle only one connection and
    /// one timer. Even with several instances, a single driver polls all of the client's
    /// connections. It polls a node only after the node's stream or dial has called its waker.
    fn for_second_connection(&self) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// Fills `bytes` with unpredictable random bytes. This method must not call the client, because
    /// the calling thread might already hold the client's mutex.
    ///
    /// # Errors
    /// Returns an error if the system cannot provide random bytes. Requests for locks then fail.
    fn entropy(&self, bytes: &mut [u8]) -> io::Result<()>;

    /// Returns whether the process can exit without waiting for the driver, for example because the
    /// driver runs on a detached thread. Default: `false`.
    ///
    /// If this returns `true`, dropping the last [`Locks`](crate::Locks) or [`Lock`](crate::Lock)
    /// blocks the thread. The thread continues once the pending releases are certain to reach the
    /// server.
    fn driver_is_detached(&self) -> bool {
        false
    }

    /// Returns whether the calling thread is allowed to block. Must return `false` on the threads
    /// of an async executor. Default: `false`.
    ///
    /// If `true`, the calling thread itself makes the blocking calls to a file or database. If
    /// `false`, a worker thread makes these calls.
    fn may_block(&self) -> bool {
        false
    }

    /// Returns the Unix time in milliseconds. The client writes this time into each token, to show
    /// when the lock was requested. No lease depends on it.
    ///
    /// On `wasm32-unknown-unknown`, the default returns 0. Implement it there if you use
    /// [`once`](crate::Locks::once), whose periods need the date.
    fn unix_ms(&self) -> u64 {
        if !crate::os::process::HAS_CLOCK {
            return 0;
        }
        let since_epoch = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        since_epoch.as_secs() * 1_000 + u64::from(since_epoch.subsec_millis())
    }

    /// Returns the [label](crate::Config::label) of a client whose settings have none. Default:
    /// `None`, which means the host name and the process ID.
    fn default_label(&self) -> Option<String> {
        None
    }

    /// Returns whether the watchdog may do the driver's work while the driver's executor is stuck.
    /// Dials and streams must then work without that executor, and run none of the user's code.
    /// Not stable.
    #[doc(hidden)]
    fn allows_stand_in(&self) -> bool {
        false
    }

    /// Holds back the work under a lock while `tenure-sim` has stopped this process. Not stable.
    #[doc(hidden)]
    fn poll_running(&self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    /// Returns how often `tenure-sim` has paused this process. Not stable.
    #[doc(hidden)]
    fn simulated_pauses(&self) -> u32 {
        0
    }

    /// Returns the time that `tenure-sim` puts between the first check of a lock and the first step
    /// of its work, so that a pause can land there. Not stable.
    #[doc(hidden)]
    fn simulated_start_delay(&self) -> Option<Duration> {
        None
    }

    /// Tells `tenure-sim` how much time has passed under a lock. Not stable.
    #[doc(hidden)]
    fn note_locked_time(&self, _name: &[u8], _time: LockedTime) {}
}

/// Time that has passed under a lock.
#[derive(Clone, Copy, Debug)]
pub enum LockedTime {
    /// Since the first poll of work that the client runs.
    Work(Duration),
    /// From the grant to the start of the release. Around such work, this includes round trips.
    Hold(Duration),
}

/// An open connection to a server.
///
/// The driver owns the connection. Other threads can also write to it while they hold the client's
/// mutex.
pub trait Stream: Send + 'static {
    /// Reads bytes that have arrived, or registers the current task to be woken. Returns 0 at the
    /// end of the stream.
    fn poll_read(&mut self, cx: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>>;

    /// Returns whether tasks other than the driver are allowed to call
    /// [`poll_read`](Stream::poll_read). Return `true` only if new data always wakes the task that
    /// called `poll_read` most recently. A task can then read the reply to its own request, as long
    /// as no other request is in flight. Default: `false`.
    fn wakes_most_recent_reader(&self) -> bool {
        false
    }

    /// Reads bytes that have arrived, without waiting and without registering a task.
    /// [`BlockingReader`](crate::runtime::BlockingReader) uses this method.
    ///
    /// # Errors
    /// Returns `WouldBlock` if no bytes have arrived, or if only the driver can read.
    fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let _ = bytes;
        Err(io::ErrorKind::WouldBlock.into())
    }

    /// Returns whether [`try_read`](Stream::try_read) works on every thread, even after the runtime
    /// has shut down. If `true`, the client uses `try_read` at shutdown to wait until the server
    /// has confirmed the pending releases. Default: `false`.
    fn can_read_without_runtime(&self) -> bool {
        false
    }

    /// Writes as many bytes as possible without waiting. Must work on any thread, even outside a
    /// task or the runtime.
    ///
    /// # Errors
    /// If nothing can be written now, returns `WouldBlock`, never `Ok(0)`. The driver then waits
    /// for [`poll_write_ready`](Stream::poll_write_ready) and tries again.
    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize>;

    /// Returns whether all written bytes have been passed to the operating system. Default: `true`.
    ///
    /// A stream with its own buffer, such as a TLS stream, returns `false` until that buffer is
    /// empty. If the result is `false`, the driver calls
    /// [`poll_write_ready`](Stream::poll_write_ready).
    ///
    /// If your stream stores an error and reports it on the next read, return `false` until that
    /// read. The driver then reads from the stream and gets the error.
    fn is_flushed(&self) -> bool {
        true
    }

    /// Waits until all written bytes have been passed to the system, and
    /// [`try_write`](Stream::try_write) can accept more bytes. An error also ends the wait.
    fn poll_write_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Closes the connection at once, and discards written bytes that the server has not received
    /// yet. The discarded bytes must not arrive later.
    fn abort(self);
}

/// A timer that wakes the driver.
pub trait Timer: Send + 'static {
    /// Sets the timer to `deadline`, and replaces the previous deadline.
    fn set(self: Pin<&mut Self>, deadline: Tick);

    /// Waits until the deadline has passed. A timer is allowed to fire too early, because the
    /// driver checks the clock and then polls the timer again.
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()>;
}

/// The address of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Endpoint {
    /// A host name or address, and a port.
    Tcp {
        /// A host name, an IPv4 address, or an IPv6 address without brackets.
        host: String,
        /// The port.
        port: u16,
    },
    /// A Unix socket.
    Unix {
        /// The path of the socket.
        path: PathBuf,
    },
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Tcp { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Endpoint::Tcp { host, port } => write!(f, "{host}:{port}"),
            Endpoint::Unix { path } => f.write_str(&crate::os::printable::shown_path(path)),
        }
    }
}
