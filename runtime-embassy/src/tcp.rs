//! The transport for `embassy-net`.

use embassy_net::IpEndpoint;
use embassy_net::tcp::{self, ConnectError, TcpSocket, TcpWriter};
use embedded_io_async::{ErrorType, Write};

use crate::{Session, Transport};

/// Plain TCP over `embassy-net`. All connections use the same socket, one after the other.
pub struct Tcp<'a> {
    socket: TcpSocket<'a>,
    server: IpEndpoint,
}

impl<'a> Tcp<'a> {
    /// Takes a socket that is not connected, and the address of the server.
    ///
    /// Give the socket a send buffer of 8 KB. A fair or shared request can take more than half of
    /// that, and in a smaller buffer the renewals behind it would wait for several round trips.
    pub fn new(mut socket: TcpSocket<'a>, server: impl Into<IpEndpoint>) -> Tcp<'a> {
        socket.set_nagle_enabled(false);
        let server = server.into();
        Tcp { socket, server }
    }
}

impl Transport for Tcp<'_> {
    type Error = &'static str;

    async fn connect(&mut self, session: Session<'_>) -> Result<(), Self::Error> {
        let connected = self.socket.connect(self.server).await;
        connected.map_err(|error| match error {
            ConnectError::InvalidState => "the socket is in use",
            ConnectError::ConnectionReset => "connection refused",
            ConnectError::TimedOut => "timed out",
            ConnectError::NoRoute => "no route to the server",
        })?;
        let (reader, writer) = self.socket.split();
        session.serve(reader, Unawaited(writer)).await;
        Ok(())
    }

    async fn abort(&mut self) {
        self.socket.abort();
        // Wait until the reset has left, or the next `connect` would discard it. While the stack
        // cannot send it, it could not connect either.
        let _ = self.socket.flush().await;
    }
}

/// The stack sends without a flush. Its `flush` waits until the server has acknowledged the bytes,
/// which would delay the next command by a round trip.
struct Unawaited<'a>(TcpWriter<'a>);

impl ErrorType for Unawaited<'_> {
    type Error = tcp::Error;
}

impl Write for Unawaited<'_> {
    async fn write(&mut self, bytes: &[u8]) -> Result<usize, tcp::Error> {
        self.0.write(bytes).await
    }

    async fn flush(&mut self) -> Result<(), tcp::Error> {
        Ok(())
    }
}
