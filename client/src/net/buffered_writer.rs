//! Writes to a connection that the caller has opened, whichever runtime it belongs to.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

/// The maximum number of bytes that one write adds to the buffer.
const MAX_BUFFERED: usize = 64 * 1024;

type PollWrite<T> = fn(Pin<&mut T>, &mut Context<'_>, &[u8]) -> Poll<io::Result<usize>>;
type PollFlush<T> = fn(Pin<&mut T>, &mut Context<'_>) -> Poll<io::Result<()>>;

/// The writing half of a [`Stream`](crate::runtime::Stream).
///
/// Callers of the client write without a task that could be woken, and such a connection cannot
/// report whether it accepts bytes. So this buffers the bytes that the connection does not accept,
/// and the driver writes them later.
#[derive(Debug)]
pub struct BufferedWriter<T> {
    /// The connection.
    pub io: T,
    poll_write: PollWrite<T>,
    poll_flush: PollFlush<T>,
    /// Bytes to write. Those before `written` are already written.
    buffer: Vec<u8>,
    written: usize,
    /// Whether the connection may contain bytes that need a flush.
    needs_flush: bool,
    write_error: Option<io::Error>,
}

impl<T: Unpin> BufferedWriter<T> {
    /// Takes a connection, and the methods of its runtime's `AsyncWrite`.
    pub fn new(io: T, poll_write: PollWrite<T>, poll_flush: PollFlush<T>) -> BufferedWriter<T> {
        BufferedWriter {
            io,
            poll_write,
            poll_flush,
            buffer: Vec::new(),
            written: 0,
            needs_flush: false,
            write_error: None,
        }
    }

    /// Writes or buffers some bytes, and returns how many.
    pub fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // No task needs to be woken, because the driver writes the rest with its own waker.
        let mut cx = Context::from_waker(Waker::noop());
        match self.poll_flush_buffer(&mut cx) {
            Poll::Ready(flushed) => flushed?,
            Poll::Pending => return Err(ErrorKind::WouldBlock.into()),
        }
        self.needs_flush = true;
        match (self.poll_write)(Pin::new(&mut self.io), &mut cx, bytes) {
            Poll::Ready(Ok(n)) => {
                // These bytes count as written, so an error can only be reported by the next read.
                let _ = self.poll_flush_keeping_error(&mut cx);
                Ok(n)
            }
            Poll::Ready(Err(error)) => Err(error),
            Poll::Pending => {
                let taken = bytes.len().min(MAX_BUFFERED);
                self.buffer.extend_from_slice(&bytes[..taken]);
                Ok(taken)
            }
        }
    }

    /// Returns whether the driver has nothing to write or to report.
    pub fn is_flushed(&self) -> bool {
        self.buffer.is_empty() && !self.needs_flush && self.write_error.is_none()
    }

    /// Writes the buffered bytes, and keeps an error for the next read.
    pub fn poll_flush_keeping_error(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Err(error) = ready!(self.poll_flush_buffer(cx)) {
            self.write_error.get_or_insert(error);
        }
        Poll::Ready(())
    }

    /// Returns the error of a write that had already reported success. Call this when a read waits.
    pub fn poll_write_error(&mut self) -> Poll<io::Error> {
        self.write_error.take().map_or(Poll::Pending, Poll::Ready)
    }

    fn poll_flush_buffer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.buffer.len() {
            let rest = &self.buffer[self.written..];
            match ready!((self.poll_write)(Pin::new(&mut self.io), cx, rest))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                n => self.written += n,
            }
        }
        self.buffer.clear();
        self.written = 0;
        if self.needs_flush {
            ready!((self.poll_flush)(Pin::new(&mut self.io), cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }
}
