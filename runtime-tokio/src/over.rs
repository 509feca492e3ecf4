//! Locks over a connection that the caller opens.

use std::any::Any;
use std::future::Future;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll};

use tenure_client::internal::BufferedWriter;
use tenure_client::runtime::{Endpoint, Runtime, Stream, Tick, connect_with};
use tenure_client::system;
use tenure_client::{Config, Error, Locks};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::{TokioRuntime, TokioTimer, spawn};

/// Connects over a connection that `dial` opens, such as a tunnel, a proxy, or a socket with
/// special options.
///
/// For turmoil, use the crate `tenure-sim`. With this function, a seed does not repeat its run, and
/// a host that crashes releases its locks.
///
/// The client calls `dial` with the address of the server whenever it connects or reconnects. If
/// `dial` takes longer than the [connect timeout](Config::connect_timeout), its future is dropped.
/// If the settings enable TLS, the client encrypts the connection.
///
/// # Requirements
///
/// - After the client has given up a connection, no more bytes should arrive at the server. The
///   client resets a [`TcpStream`] of tokio, and drops any other connection. If bytes arrive
///   nevertheless, a released lock can become taken again for one lease. Two clients never hold it
///   at the same time.
/// - `dial` must not use the client, which is locked while the future is polled.
/// - Writing to the connection must not remove the waker that reading has registered.
/// - Await [`Locks::close`] before the runtime ends. Without the runtime, the client cannot release
///   locks over this connection.
///
/// # Errors
/// Returns the errors of [`connect`](crate::connect). An error of `dial` becomes
/// [`Error::Unavailable`] with its text.
///
/// # Cancellation
/// Dropping the future closes the client.
///
/// # Panics
/// Panics outside a tokio runtime, or if its time driver is not enabled.
///
/// ```no_run
/// # async fn f() -> Result<(), tenure_client::Error> {
/// use tenure::Config;
/// use tenure::runtime::Endpoint;
/// use tokio::net::TcpStream;
///
/// let config = Config::from_url("redis://db.example/")?;
/// let locks = tenure::connect_over(&config, |endpoint| async move {
///     let Endpoint::Tcp { host, port } = endpoint else {
///         unreachable!("the URL does not name a Unix socket")
///     };
///     // Configure the socket or set up a tunnel here.
///     TcpStream::connect((host, port)).await
/// })
/// .await?;
/// # Ok(()) }
/// ```
pub async fn connect_over<D, F, T>(config: &Config, dial: D) -> Result<Locks, Error>
where
    D: Fn(Endpoint) -> F + Send + Sync + 'static,
    F: Future<Output = io::Result<T>> + Send + 'static,
    T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (locks, driver) = connect_with(TokioRuntime::new().over(dial), config)?;
    spawn(driver);
    locks.ready().await?;
    Ok(locks)
}

/// A [`TokioRuntime`] with connections that the caller opens. Created by [`TokioRuntime::over`].
#[derive(Clone, Debug)]
pub struct TokioOver<D> {
    runtime: TokioRuntime,
    dial: D,
}

impl<D> TokioOver<D> {
    pub(crate) fn new(runtime: TokioRuntime, dial: D) -> TokioOver<D> {
        TokioOver { runtime, dial }
    }
}

impl<D, F, T> Runtime for TokioOver<D>
where
    D: Fn(Endpoint) -> F + Send + Sync + 'static,
    F: Future<Output = io::Result<T>> + Send + 'static,
    T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    type Stream = TokioOverStream<T>;
    type Timer = TokioTimer;

    fn dial(
        &self,
        endpoint: &Endpoint,
    ) -> impl Future<Output = io::Result<TokioOverStream<T>>> + Send + 'static {
        let dial = (self.dial)(endpoint.clone());
        async move {
            let writer = BufferedWriter::new(dial.await?, T::poll_write, T::poll_flush);
            Ok(TokioOverStream { writer })
        }
    }

    fn timer(&self) -> TokioTimer {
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
pub struct TokioOverStream<T> {
    writer: BufferedWriter<T>,
}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for TokioOverStream<T> {
    fn poll_read(&mut self, cx: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut buf = ReadBuf::new(bytes);
        match Pin::new(&mut self.writer.io).poll_read(cx, &mut buf) {
            Poll::Ready(read) => Poll::Ready(read.map(|()| buf.filled().len())),
            Poll::Pending => self.writer.poll_write_error().map(Err),
        }
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Destructors write too, even after the runtime has ended. Some connections panic then, and
        // a second such panic would abort the process.
        catch_unwind(AssertUnwindSafe(|| self.writer.try_write(bytes)))
            .unwrap_or_else(|_| Err(io::Error::other("the connection panicked")))
    }

    fn is_flushed(&self) -> bool {
        self.writer.is_flushed()
    }

    fn poll_write_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer.poll_flush_keeping_error(cx).map(Ok)
    }

    fn abort(self) {
        if let Some(socket) = (&self.writer.io as &dyn Any).downcast_ref::<TcpStream>() {
            system::reset_connection(socket);
        }
    }
}
