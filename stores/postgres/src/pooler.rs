//! Detects a pooler, such as PgBouncer, between the client and the server.
//!
//! A pooler announces a process id of its own to the client, which differs from `pg_backend_pid()`.
//! The database driver does not expose this id. It only writes it into requests that cancel a
//! statement. So this module makes the driver write such a request to memory, and reads the id from
//! it.

use std::future::{Ready, ready};
use std::io::{Error, Result};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf,
};
use tokio_postgres::Client;
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

/// The code of the message with which a client asks for TLS. It follows the length of the message.
const SSL_REQUEST: i32 = 80_877_103;

/// Returns the process id that the server has announced to the client.
pub(crate) async fn announced_process(client: &Client) -> Option<i32> {
    // The buffer is large enough for the whole exchange, so neither side waits for the other.
    let (ours, mut theirs) = tokio::io::duplex(64);
    theirs.write_all(b"S").await.ok()?;
    let token = client.cancel_token();
    token.cancel_query_raw(ours, NoCipher).await.ok()?;
    let _length = theirs.read_i32().await.ok()?;
    let code = theirs.read_i32().await.ok()?;
    if code == SSL_REQUEST {
        let _length = theirs.read_i32().await.ok()?;
        let _code = theirs.read_i32().await.ok()?;
    }
    theirs.read_i32().await.ok()
}

/// Replaces TLS. It does not encrypt, because nothing leaves this process.
struct NoCipher;

struct Plain(DuplexStream);

impl TlsConnect<DuplexStream> for NoCipher {
    type Stream = Plain;
    type Error = Error;
    type Future = Ready<Result<Plain>>;

    fn connect(self, stream: DuplexStream) -> Ready<Result<Plain>> {
        ready(Ok(Plain(stream)))
    }
}

impl TlsStream for Plain {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

impl AsyncRead for Plain {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Plain {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
