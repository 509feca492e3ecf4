//! Locks over a connection that the caller opens.

use std::any::Any;
use std::future::Future;
use std::io;
use std::net::TcpStream;
use std::pin::Pin;
use std::task::{Context, Poll};

use async_io::Async;
use futures_io::{AsyncRead, AsyncWrite};
use tenure_client::internal::BufferedWriter;
use tenure_client::runtime::{Endpoint, Runtime, Stream, Tick};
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
        async move {
            let writer = BufferedWriter::new(dial.await?, T::poll_write, T::poll_flush);
            Ok(SmolOverStream { writer })
        }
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

/// A connection that the caller has opened.
#[derive(Debug)]
pub struct SmolOverStream<T> {
    writer: BufferedWriter<T>,
}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for SmolOverStream<T> {
    fn poll_read(&mut self, cx: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        match Pin::new(&mut self.writer.io).poll_read(cx, bytes) {
            Poll::Ready(read) => Poll::Ready(read),
            Poll::Pending => self.writer.poll_write_error().map(Err),
        }
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.writer.try_write(bytes)
    }

    fn is_flushed(&self) -> bool {
        self.writer.is_flushed()
    }

    fn poll_write_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer.poll_flush_keeping_error(cx).map(Ok)
    }

    fn abort(self) {
        if let Some(socket) = (&self.writer.io as &dyn Any).downcast_ref::<Async<TcpStream>>() {
            system::reset_connection(socket.get_ref());
        }
    }
}
