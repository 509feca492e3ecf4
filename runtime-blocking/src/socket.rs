//! The socket, shared by the driver and the threads that wait on it.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use mio::Interest;
use mio::net::TcpStream;
#[cfg(unix)]
use mio::net::UnixStream;
use tenure_client::internal::dial;
use tenure_client::runtime::Stream;
use tenure_client::system;

use crate::connection::Connection;
#[cfg(unix)]
use crate::wake_flag::WakeFlags;

/// A non-blocking socket. It is closed when the last thread that waits on it drops it. If it were closed earlier, the system could reuse
/// its file descriptor while a thread still polls it. It owns the wake flags of these threads.
#[derive(Debug)]
pub(crate) struct SharedSocket {
    kind: SocketKind,
    #[cfg(unix)]
    wake_flags: WakeFlags,
    /// Whether the client no longer uses the connection.
    is_unused: AtomicBool,
    /// Whether the driver's poller watches the socket.
    is_watched: AtomicBool,
    /// Whether the socket accepted the last write, or has become writable since.
    is_writable: AtomicBool,
}

#[derive(Debug)]
enum SocketKind {
    Tcp(TcpStream),
    #[cfg(unix)]
    Unix(UnixStream),
}

impl SharedSocket {
    /// Starts to connect. The driver's poller watches the socket.
    pub(crate) fn connect(
        address: SocketAddr,
        connection: &Connection,
    ) -> io::Result<SharedSocket> {
        SharedSocket::register(SocketKind::Tcp(TcpStream::connect(address)?), connection)
    }

    #[cfg(unix)]
    pub(crate) fn connect_unix(
        path: &std::path::Path,
        connection: &Connection,
    ) -> io::Result<SharedSocket> {
        SharedSocket::register(SocketKind::Unix(UnixStream::connect(path)?), connection)
    }

    fn register(mut kind: SocketKind, connection: &Connection) -> io::Result<SharedSocket> {
        connection.change_poller(|registry, token| match &mut kind {
            SocketKind::Tcp(stream) => registry.register(stream, token, INTEREST),
            #[cfg(unix)]
            SocketKind::Unix(stream) => registry.register(stream, token, INTEREST),
        })?;
        Ok(SharedSocket {
            kind,
            #[cfg(unix)]
            wake_flags: WakeFlags::default(),
            is_unused: AtomicBool::new(false),
            is_watched: AtomicBool::new(true),
            is_writable: AtomicBool::new(true),
        })
    }

    /// Returns whether the socket is connected.
    ///
    /// # Errors
    /// The attempt to connect has failed.
    pub(crate) fn is_connected(&self) -> io::Result<bool> {
        let (error, peer) = match &self.kind {
            SocketKind::Tcp(stream) => (stream.take_error()?, stream.peer_addr().map(drop)),
            #[cfg(unix)]
            SocketKind::Unix(stream) => (stream.take_error()?, stream.peer_addr().map(drop)),
        };
        match (error, peer) {
            (Some(error), _) => Err(error),
            (None, Ok(())) => match &self.kind {
                SocketKind::Tcp(stream) => dial::set_options(stream).map(|()| true),
                #[cfg(unix)]
                SocketKind::Unix(_) => Ok(true),
            },
            (None, Err(error)) if error.kind() == io::ErrorKind::NotConnected => Ok(false),
            (None, Err(error)) => Err(error),
        }
    }

    /// Adds the socket to the driver's poller, or removes it. After it is added again, the poller reports events that were missed in
    /// between.
    ///
    /// Callers can wait on the socket only on Unix. On other systems it always stays in the poller.
    pub(crate) fn watch(&self, watched: bool, connection: &Connection) {
        #[cfg(unix)]
        {
            use mio::unix::SourceFd;
            use std::os::fd::{AsFd, AsRawFd};

            if self.is_watched.swap(watched, Ordering::AcqRel) == watched {
                return;
            }
            let fd = self.as_fd().as_raw_fd();
            // This fails only if memory runs out. Then the driver notices events when its timer fires.
            let _ = connection.change_poller(|registry, token| match watched {
                true => registry.register(&mut SourceFd(&fd), token, INTEREST),
                false => registry.deregister(&mut SourceFd(&fd)),
            });
        }
        #[cfg(not(unix))]
        let _ = (watched, connection, &self.is_watched);
    }

    /// Marks the socket as unused, and wakes all threads that wait on it. It is closed when they have dropped it.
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

    fn read(&self, bytes: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = match &self.kind {
                SocketKind::Tcp(stream) => (&mut &*stream).read(bytes),
                #[cfg(unix)]
                SocketKind::Unix(stream) => (&mut &*stream).read(bytes),
            };
            match read {
                // A signal interrupted the read.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => return read,
            }
        }
    }

    fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        match &self.kind {
            SocketKind::Tcp(stream) => (&mut &*stream).write(bytes),
            #[cfg(unix)]
            SocketKind::Unix(stream) => (&mut &*stream).write(bytes),
        }
    }

    /// Resets a TCP connection instead of closing it gracefully.
    fn abort(&self) {
        match &self.kind {
            SocketKind::Tcp(stream) => system::reset_connection(stream),
            #[cfg(unix)]
            SocketKind::Unix(_) => {}
        }
    }
}

const INTEREST: Interest = Interest::READABLE.add(Interest::WRITABLE);

#[cfg(unix)]
impl std::os::fd::AsFd for SharedSocket {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        match &self.kind {
            SocketKind::Tcp(stream) => stream.as_fd(),
            SocketKind::Unix(stream) => stream.as_fd(),
        }
    }
}

/// The stream that the client reads and writes.
#[derive(Debug)]
pub struct BlockingStream {
    socket: Arc<SharedSocket>,
    connection: Arc<Connection>,
}

impl BlockingStream {
    /// Wraps a connected socket. From now on, callers may wait on it.
    pub(crate) fn new(socket: SharedSocket, connection: Arc<Connection>) -> BlockingStream {
        let socket = Arc::new(socket);
        connection.set_socket(&socket);
        BlockingStream { socket, connection }
    }

    fn wait<T>(&self, cx: &Context<'_>) -> Poll<T> {
        self.connection.set_waker(cx.waker());
        Poll::Pending
    }
}

impl Drop for BlockingStream {
    fn drop(&mut self) {
        self.connection.forget(&self.socket);
    }
}

impl Stream for BlockingStream {
    fn poll_read(&mut self, cx: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        match self.socket.read(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.wait(cx),
            read => Poll::Ready(read),
        }
    }

    fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.socket.read(bytes)
    }

    fn can_read_without_runtime(&self) -> bool {
        true
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let would_block = |written: &io::Result<usize>| matches!(written, Err(error) if error.kind() == io::ErrorKind::WouldBlock);
        let written = self.socket.write(bytes);
        if !would_block(&written) {
            return written;
        }
        // Clear the flag, then try again, so that an event that arrives in between is not lost.
        self.socket.is_writable.store(false, Ordering::Release);
        let written = self.socket.write(bytes);
        if !would_block(&written) {
            self.socket.set_writable();
        }
        written
    }

    fn poll_write_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.socket.is_writable.load(Ordering::Acquire) {
            true => Poll::Ready(Ok(())),
            false => self.wait(cx),
        }
    }

    fn abort(self) {
        self.socket.abort();
    }
}
