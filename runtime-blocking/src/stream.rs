//! The [`Stream`] of the blocking client.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use tenure_client::runtime::Stream;

use crate::connection::Connection;
use crate::socket::SharedSocket;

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
        match self.socket.raw.read(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.wait(cx),
            read => Poll::Ready(read),
        }
    }

    fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.socket.raw.read(bytes)
    }

    fn can_read_without_runtime(&self) -> bool {
        true
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let would_block = |written: &io::Result<usize>| matches!(written, Err(error) if error.kind() == io::ErrorKind::WouldBlock);
        let written = self.socket.raw.write(bytes);
        if !would_block(&written) {
            return written;
        }
        // Clear the flag, then try again, so that an event that arrives in between is not lost.
        self.socket.is_writable.store(false, Ordering::Release);
        let written = self.socket.raw.write(bytes);
        if !would_block(&written) {
            self.socket.set_writable();
        }
        written
    }

    fn poll_write_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.socket.is_writable.load(Ordering::Acquire) {
            Poll::Ready(Ok(()))
        } else {
            self.wait(cx)
        }
    }

    fn abort(self) {
        self.socket.raw.abort();
    }
}
