//! The socket, shared by the driver and the threads that wait on it.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use mio::net::TcpStream;
#[cfg(unix)]
use mio::net::UnixStream;

use crate::driver_thread::Registration;
use crate::raw_socket::{INTEREST, RawSocket};
#[cfg(unix)]
use crate::wake_flag::WakeFlags;

/// A non-blocking socket. It is closed when the last thread that waits on it drops it. If it were
/// closed earlier, the system could reuse its file descriptor while a thread still polls it. It
/// owns the wake flags of these threads.
#[derive(Debug)]
pub(crate) struct SharedSocket {
    pub(crate) raw: RawSocket,
    #[cfg(unix)]
    wake_flags: WakeFlags,
    /// Whether the client no longer uses the connection.
    is_unused: AtomicBool,
    /// Whether the driver's poller watches the socket.
    is_watched: AtomicBool,
    /// Whether the socket accepted the last write, or has become writable since.
    pub(crate) is_writable: AtomicBool,
}

impl SharedSocket {
    /// Starts to connect. The driver's poller watches the socket.
    pub(crate) fn connect(
        address: SocketAddr,
        registration: &Registration,
    ) -> io::Result<SharedSocket> {
        SharedSocket::register(RawSocket::Tcp(TcpStream::connect(address)?), registration)
    }

    #[cfg(unix)]
    pub(crate) fn connect_unix(
        path: &std::path::Path,
        registration: &Registration,
    ) -> io::Result<SharedSocket> {
        SharedSocket::register(RawSocket::Unix(UnixStream::connect(path)?), registration)
    }

    fn register(mut raw: RawSocket, registration: &Registration) -> io::Result<SharedSocket> {
        registration
            .change_poller(|registry, token| registry.register(raw.source(), token, INTEREST))?;
        Ok(SharedSocket {
            raw,
            #[cfg(unix)]
            wake_flags: WakeFlags::default(),
            is_unused: AtomicBool::new(false),
            is_watched: AtomicBool::new(true),
            is_writable: AtomicBool::new(true),
        })
    }

    /// Makes the driver's poller report the events of this socket to another connection.
    pub(crate) fn move_to(&mut self, registration: &Registration) -> io::Result<()> {
        registration.change_poller(|registry, token| {
            registry.reregister(self.raw.source(), token, INTEREST)
        })
    }

    /// Adds the socket to the driver's poller, or removes it. After it is added again, the poller
    /// reports events that were missed in between.
    ///
    /// Callers can wait on the socket only on Unix. On other systems it always stays in the poller.
    pub(crate) fn watch(&self, watched: bool, registration: &Registration) {
        #[cfg(unix)]
        {
            use mio::unix::SourceFd;
            use std::os::fd::{AsFd, AsRawFd};

            if self.is_watched.swap(watched, Ordering::AcqRel) == watched {
                return;
            }
            let fd = self.raw.as_fd().as_raw_fd();
            // This fails only if memory runs out. Then the driver notices events when its timer
            // fires.
            let _ = registration.change_poller(|registry, token| {
                if watched {
                    registry.register(&mut SourceFd(&fd), token, INTEREST)
                } else {
                    registry.deregister(&mut SourceFd(&fd))
                }
            });
        }
        #[cfg(not(unix))]
        let _ = (watched, registration, &self.is_watched);
    }

    /// Marks the socket as unused, and wakes all threads that wait on it. It is closed when they
    /// have dropped it.
    pub(crate) fn mark_unused(&self) {
        self.is_unused.store(true, Ordering::Release);
        #[cfg(unix)]
        self.wake_flags.wake_all();
    }

    #[cfg(unix)]
    pub(crate) fn is_unused(&self) -> bool {
        self.is_unused.load(Ordering::Acquire)
    }

    #[cfg(unix)]
    pub(crate) fn wake_flags(&self) -> &WakeFlags {
        &self.wake_flags
    }

    /// Records that the poller has reported the socket as writable.
    pub(crate) fn set_writable(&self) {
        self.is_writable.store(true, Ordering::Release);
    }
}
