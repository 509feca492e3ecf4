//! The TLS stream. Rustls does no I/O itself, so this stream moves the bytes between rustls and the
//! runtime's stream.

use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::task::{Context, Poll, ready};

use rustls::ClientConnection;
use rustls::pki_types::ServerName;

use super::explain::{explain_error, temporary_error};
use crate::net::join;
use crate::os::runtime::Stream;

/// An open TLS connection. It wraps the runtime's stream (the inner stream), which carries the
/// encrypted data.
///
/// If the inner stream cannot take all encrypted data, this stream buffers the rest, and the write
/// still succeeds. Until the buffer is empty, [`Stream::is_flushed`] returns `false`, and this
/// stream accepts no more data. The buffer therefore holds the data of only one write (at most 64
/// KiB).
///
/// The client closes the connection without sending `close_notify`, the TLS alert that protects
/// against truncated data. Truncation is harmless here, because the server ignores incomplete
/// commands.
pub(crate) struct TlsStream<S> {
    stream: S,
    tls: ClientConnection,
    /// An error that could not be returned when it occurred. Reads first return all received data,
    /// and then this error.
    pending_error: Option<io::Error>,
}

impl<S: Stream> TlsStream<S> {
    /// Performs the TLS handshake on an open stream. Returns when the client has accepted the
    /// server's certificate and sent its last handshake message.
    pub(super) async fn open(
        stream: S,
        tls: ClientConnection,
        name: &ServerName<'_>,
    ) -> io::Result<TlsStream<S>> {
        let mut opening = TlsStream {
            stream,
            tls,
            pending_error: None,
        };
        poll_fn(|cx| opening.poll_handshake(cx, name)).await?;
        Ok(opening)
    }

    fn poll_handshake(
        &mut self,
        cx: &mut Context<'_>,
        name: &ServerName<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            // A write can fail because the server has rejected the client and closed the
            // connection. Keep reading after a failed write, to receive the TLS alert that gives
            // the reason.
            if self.pending_error.is_none() {
                self.pending_error = ready!(self.poll_flush(cx)).err();
            }
            if self.pending_error.is_none() && !self.tls.is_handshaking() {
                return Poll::Ready(Ok(()));
            }
            let read = ready!(self.read_tls(Some(cx)));
            if !matches!(read, Ok(1..)) {
                let closed = "the server closed the connection during the TLS handshake; check \
                    that this port uses TLS";
                let error = self.pending_error.take().or(read.err());
                return Poll::Ready(Err(error.unwrap_or_else(|| temporary_error(closed))));
            }
            if let Err(error) = self.tls.process_new_packets() {
                // Try to send the alert that tells the server why the handshake failed. Do not wait
                // if the write would block.
                let _ = self.flush();
                return Poll::Ready(Err(explain_error(&error, Some(name))));
            }
        }
    }

    /// Waits until both this stream and the inner stream are flushed. Returns an error if the inner
    /// stream fails.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut has_waited = false;
        loop {
            if self.flush()? && (has_waited || self.stream.is_flushed()) {
                return Poll::Ready(Ok(()));
            }
            ready!(self.stream.poll_write_ready(cx))?;
            has_waited = true;
        }
    }

    /// Writes encrypted data until the buffer is empty or the inner stream accepts no more data.
    /// Returns whether the buffer is empty.
    fn flush(&mut self) -> io::Result<bool> {
        while self.tls.wants_write() {
            match self.tls.write_tls(&mut StreamWriter(&mut self.stream)) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Calls [`flush`](TlsStream::flush). If flushing fails, saves the error for the next read to
    /// return.
    fn flush_or_save_error(&mut self) {
        if let Err(error) = self.flush() {
            self.pending_error.get_or_insert(error);
        }
    }

    /// Reads all available data into `bytes`. Decrypted data must not stay behind in rustls,
    /// because the runtime wakes the caller only for new data on the socket. If an error occurs
    /// after some data was read, the next read returns the error.
    fn read_all_available(
        &mut self,
        bytes: &mut [u8],
        mut cx: OptionalContext<'_, '_>,
    ) -> Poll<io::Result<usize>> {
        let mut filled = 0;
        loop {
            match self.tls.reader().read(&mut bytes[filled..]) {
                // The connection has ended, or `bytes` is full.
                Ok(0) => return Poll::Ready(Ok(filled)),
                Ok(n) => {
                    filled += n;
                    continue;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // The server closed the connection without `close_notify`. Return the data read so
                // far. The next read returns the error.
                Err(_) if filled > 0 => return Poll::Ready(Ok(filled)),
                Err(error) => return Poll::Ready(Err(error)),
            }
            let error = match self.receive(cx.as_deref_mut()) {
                Poll::Ready(Ok(())) => continue,
                Poll::Ready(Err(error)) => Some(error),
                Poll::Pending if filled == 0 => self.pending_error.take(),
                Poll::Pending => None,
            };
            // Return the valid data that arrived before the error.
            filled += self.tls.reader().read(&mut bytes[filled..]).unwrap_or(0);
            if filled == 0 {
                return error.map_or(Poll::Pending, |error| Poll::Ready(Err(error)));
            }
            self.pending_error = self.pending_error.take().or(error);
            return Poll::Ready(Ok(filled));
        }
    }

    /// Reads once from the inner stream.
    fn read_tls(&mut self, cx: OptionalContext<'_, '_>) -> Poll<io::Result<usize>> {
        let mut reader = StreamReader {
            stream: &mut self.stream,
            cx,
            pending: false,
        };
        let read = self.tls.read_tls(&mut reader);
        if reader.pending {
            Poll::Pending
        } else {
            Poll::Ready(read)
        }
    }

    /// Reads at most once from the inner stream, and decrypts the data.
    fn receive(&mut self, cx: OptionalContext<'_, '_>) -> Poll<io::Result<()>> {
        ready!(self.read_tls(cx))?;
        let processed = self.tls.process_new_packets();
        // Send the replies that the TLS protocol requires. If the inner stream does not accept
        // these replies now, the driver sends them later.
        self.flush_or_save_error();
        processed.map_err(|error| explain_error(&error, None))?;
        Poll::Ready(Ok(()))
    }
}

impl<S: Stream> Stream for TlsStream<S> {
    fn poll_read(&mut self, cx: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        self.read_all_available(bytes, Some(cx))
    }

    fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self.read_all_available(bytes, None) {
            Poll::Ready(filled) => filled,
            Poll::Pending => Err(ErrorKind::WouldBlock.into()),
        }
    }

    fn can_read_without_runtime(&self) -> bool {
        self.stream.can_read_without_runtime()
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.flush()? {
            return Err(ErrorKind::WouldBlock.into());
        }
        let written = self.tls.writer().write(bytes)?;
        // Report success even if the flush fails. Some bytes may already have been sent, and an
        // error would tell the caller that none were.
        self.flush_or_save_error();
        Ok(written)
    }

    fn is_flushed(&self) -> bool {
        // Return `false` while an error is pending, so that the driver runs again and gets the
        // error from its next read.
        !self.tls.wants_write() && self.pending_error.is_none() && self.stream.is_flushed()
    }

    fn poll_write_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Err(error) = ready!(self.poll_flush(cx)) {
            self.pending_error.get_or_insert(error);
        }
        Poll::Ready(Ok(()))
    }

    fn abort(self) {
        self.stream.abort();
    }
}

/// The task to be woken when data arrives. `None` if no task waits.
type OptionalContext<'a, 'b> = Option<&'a mut Context<'b>>;

/// Lets rustls read from the inner stream.
struct StreamReader<'a, 'b, S> {
    stream: &'a mut S,
    cx: OptionalContext<'a, 'b>,
    /// Whether the last read found no data. Rustls sees only a `WouldBlock` error, so this flag is
    /// needed to tell "no data yet" from a failure of the inner stream.
    pending: bool,
}

impl<S: Stream> Read for StreamReader<'_, '_, S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = match &mut self.cx {
            Some(cx) => self.stream.poll_read(cx, buffer),
            None => match self.stream.try_read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => Poll::Pending,
                read => Poll::Ready(read),
            },
        };
        self.pending = read.is_pending();
        match read {
            Poll::Ready(read) => read,
            Poll::Pending => Err(ErrorKind::WouldBlock.into()),
        }
    }
}

/// Lets rustls write to the inner stream.
struct StreamWriter<'a, S>(&'a mut S);

impl<S: Stream> Write for StreamWriter<'_, S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    /// Joins all TLS records, so that they are sent in one write.
    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write(&join(parts))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
