//! Locks over a connection that the caller opens.

use std::any::Any;
use std::future::Future;
use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use async_io::Async;
use futures_io::{AsyncRead, AsyncWrite};
use tenure_client::runtime::Tick;
use tenure_client::runtime::{Endpoint, Runtime, Stream};
use tenure_client::system;

use crate::{SmolRuntime, SmolTimer};

/// A [`SmolRuntime`] with connections that the caller opens. Created by [`SmolRuntime::over`].
#[derive(Clone, Debug)]
pub struct SmolOver<D> {
    runtime: SmolRuntime,
    dial: D,
}

impl<D> SmolOver<D> {
    pub(crate) fn new(runtime: SmolRuntime, dial: D) -> SmolOver<D> {
        SmolOver { runtime, dial }
    }
}

impl<D, F, T> Runtime for SmolOver<D>
where
    D: Fn(Endpoint) -> F + Send + Sync + 'static,
    F: Future<Output = io::Result<T>> + Send + 'static,
    T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    type Stream = SmolOverStream<T>;
    type Timer = SmolTimer;

    fn dial(
        &self,
        endpoint: &Endpoint,
    ) -> impl Future<Output = io::Result<SmolOverStream<T>>> + Send + 'static {
        let dial = (self.dial)(endpoint.clone());
        async move { Ok(SmolOverStream::new(dial.await?)) }
    }

    fn timer(&self) -> SmolTimer {
        self.runtime.timer()
    }

    fn now(&self) -> Tick {
        self.runtime.now()
    }

    fn now_for_sending(&self) -> Tick {
        self.runtime.now_for_sending()
    }

    fn entropy(&self, bytes: &mut [u8]) -> io::Result<()> {
        self.runtime.entropy(bytes)
    }
}

/// The maximum number of bytes that one write adds to the buffer.
const MAX_BUFFERED: usize = 64 * 1024;

/// A connection that the caller has opened.
///
/// Callers of the client write without a task that could be woken, and such a connection cannot
/// report whether it accepts bytes. So this buffers the bytes that the connection does not accept,
/// and the driver writes them later.
#[derive(Debug)]
pub struct SmolOverStream<T> {
    io: T,
    /// Bytes to write. Those before `written` are already written.
    buffer: Vec<u8>,
    written: usize,
    /// Whether the connection may contain bytes that need a flush.
    needs_flush: bool,
    /// An error of a write that had already reported success. The next read returns it.
    write_error: Option<io::Error>,
}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> SmolOverStream<T> {
    fn new(io: T) -> SmolOverStream<T> {
        SmolOverStream {
            io,
            buffer: Vec::new(),
            written: 0,
            needs_flush: false,
            write_error: None,
        }
    }

    /// Writes the buffered bytes, and flushes the connection.
    fn poll_flush_buffer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(rest) = self
            .buffer
            .get(self.written..)
            .filter(|rest| !rest.is_empty())
        {
            match ready!(Pin::new(&mut self.io).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                n => self.written += n,
            }
        }
        self.buffer.clear();
        self.written = 0;
        if self.needs_flush {
            ready!(Pin::new(&mut self.io).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Like [`poll_flush_buffer`](SmolOverStream::poll_flush_buffer), but keeps an error for the
    /// next read.
    fn poll_flush_keeping_error(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_flush_buffer(cx).map(|flushed| {
            if let Err(error) = flushed {
                self.write_error.get_or_insert(error);
            }
        })
    }
}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for SmolOverStream<T> {
    fn poll_read(&mut self, cx: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        match Pin::new(&mut self.io).poll_read(cx, bytes) {
            Poll::Ready(read) => Poll::Ready(read),
            Poll::Pending => match self.write_error.take() {
                Some(error) => Poll::Ready(Err(error)),
                None => Poll::Pending,
            },
        }
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // No task needs to be woken, because the driver writes the rest with its own waker.
        let mut cx = Context::from_waker(Waker::noop());
        match self.poll_flush_buffer(&mut cx) {
            Poll::Ready(flushed) => flushed?,
            Poll::Pending => return Err(ErrorKind::WouldBlock.into()),
        }
        self.needs_flush = true;
        match Pin::new(&mut self.io).poll_write(&mut cx, bytes) {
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

    fn is_flushed(&self) -> bool {
        self.buffer.is_empty() && !self.needs_flush && self.write_error.is_none()
    }

    fn poll_write_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush_keeping_error(cx).map(Ok)
    }

    fn abort(self) {
        if let Some(socket) = (&self.io as &dyn Any).downcast_ref::<Async<TcpStream>>() {
            system::reset_connection(socket.get_ref());
        }
    }
}
