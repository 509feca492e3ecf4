use std::collections::VecDeque;
use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Wake, Waker};

use rcgen::{CertifiedKey, generate_simple_self_signed};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ClientConfig, RootCertStore, ServerConfig, ServerConnection};

use super::*;
use crate::net::tls::tls_provider;

/// A simulated two-way connection. Each test controls how many bytes can pass through it.
#[derive(Default)]
struct Wire {
    to_server: VecDeque<u8>,
    to_client: VecDeque<u8>,
    /// How many more bytes the client can write before the connection is full.
    capacity: usize,
    /// The maximum number of bytes that one read or write transfers.
    max_bytes_per_call: usize,
    /// Whether written data stays in `buffered` until `poll_write_ready` is called.
    is_buffering: bool,
    buffered: VecDeque<u8>,
    is_closed: bool,
    is_broken: bool,
    reader_waker: Option<Waker>,
    writer_waker: Option<Waker>,
    aborted: bool,
}

#[derive(Clone)]
struct InnerStream(Arc<Mutex<Wire>>);

impl InnerStream {
    fn new(capacity: usize, max_bytes_per_call: usize) -> InnerStream {
        InnerStream(Arc::new(Mutex::new(Wire {
            capacity,
            max_bytes_per_call,
            ..Wire::default()
        })))
    }

    fn wire(&self) -> MutexGuard<'_, Wire> {
        self.0.lock().unwrap()
    }
}

impl Stream for InnerStream {
    fn poll_read(&mut self, cx: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        match self.try_read(bytes) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.wire().reader_waker = Some(cx.waker().clone());
                Poll::Pending
            }
            read => Poll::Ready(read),
        }
    }

    fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let mut wire = self.wire();
        let n = bytes
            .len()
            .min(wire.to_client.len())
            .min(wire.max_bytes_per_call);
        if n == 0 && !wire.is_closed {
            return Err(ErrorKind::WouldBlock.into());
        }
        for (byte, received) in bytes.iter_mut().zip(wire.to_client.drain(..n)) {
            *byte = received;
        }
        Ok(n)
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut wire = self.wire();
        if wire.is_broken {
            return Err(ErrorKind::BrokenPipe.into());
        }
        let n = bytes.len().min(wire.capacity).min(wire.max_bytes_per_call);
        if n == 0 {
            return Err(ErrorKind::WouldBlock.into());
        }
        wire.capacity -= n;
        match wire.is_buffering {
            true => wire.buffered.extend(&bytes[..n]),
            false => wire.to_server.extend(&bytes[..n]),
        }
        Ok(n)
    }

    fn is_flushed(&self) -> bool {
        self.wire().buffered.is_empty()
    }

    fn poll_write_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut wire = self.wire();
        let buffered = std::mem::take(&mut wire.buffered);
        wire.to_server.extend(buffered);
        if wire.capacity > 0 || wire.is_broken {
            return Poll::Ready(Ok(()));
        }
        wire.writer_waker = Some(cx.waker().clone());
        Poll::Pending
    }

    fn abort(self) {
        self.wire().aborted = true;
    }
}

/// Counts how often its waker is called.
#[derive(Default)]
struct WakeCounter(Mutex<usize>);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        *self.0.lock().unwrap() += 1;
    }
}

/// The server at the other end of the connection.
struct TestServer {
    tls: ServerConnection,
    inner: InnerStream,
}

impl TestServer {
    /// Reads all data that has arrived and returns its plain text. Sends the replies that the TLS
    /// protocol requires.
    fn receive(&mut self) -> Vec<u8> {
        let mut received: Vec<u8> = self.inner.wire().to_server.drain(..).collect();
        let mut rest = &received[..];
        let mut received_by_server = Vec::new();
        while !rest.is_empty() {
            self.tls.read_tls(&mut rest).unwrap();
            self.tls.process_new_packets().unwrap();
            let mut part = vec![0; 1 << 16];
            while let Ok(n) = self.tls.reader().read(&mut part) {
                received_by_server.extend(&part[..n]);
                if n == 0 {
                    break;
                }
            }
        }
        received.clear();
        self.send();
        received_by_server
    }

    fn send_plaintext(&mut self, bytes: &[u8]) {
        self.tls.writer().write_all(bytes).unwrap();
        self.send();
    }

    fn send(&mut self) {
        let mut bytes = Vec::new();
        while self.tls.wants_write() {
            self.tls.write_tls(&mut bytes).unwrap();
        }
        let mut wire = self.inner.wire();
        wire.to_client.extend(bytes);
        if let Some(waker) = wire.reader_waker.take() {
            waker.wake();
        }
    }
}

fn create_client_and_server(inner: &InnerStream) -> (ClientConnection, TestServer) {
    let CertifiedKey { cert, signing_key } =
        generate_simple_self_signed(["h.example".to_owned()]).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(cert.der().clone()).unwrap();
    let client = ClientConfig::builder_with_provider(tls_provider().unwrap())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let key = PrivateKeyDer::try_from(signing_key.serialize_der()).unwrap();
    let server = ServerConfig::builder_with_provider(tls_provider().unwrap())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key)
        .unwrap();
    let client = ClientConnection::new(Arc::new(client), name()).unwrap();
    let tls = ServerConnection::new(Arc::new(server)).unwrap();
    let inner = inner.clone();
    (client, TestServer { tls, inner })
}

fn name() -> ServerName<'static> {
    ServerName::try_from("h.example").unwrap()
}

/// Opens a connection on which one read or write transfers at most `max_bytes_per_call` bytes.
fn open(max_bytes_per_call: usize) -> (TlsStream<InnerStream>, TestServer, InnerStream) {
    open_with_stream(InnerStream::new(usize::MAX, max_bytes_per_call))
}

fn open_with_stream(inner: InnerStream) -> (TlsStream<InnerStream>, TestServer, InnerStream) {
    let (client, mut peer) = create_client_and_server(&inner);
    let name = name();
    let wake_counter = Arc::new(WakeCounter::default());
    let waker = Waker::from(Arc::clone(&wake_counter));
    let mut opening = pin!(TlsStream::open(inner.clone(), client, &name));
    let mut poll_count = 0;
    loop {
        let poll = opening.as_mut().poll(&mut Context::from_waker(&waker));
        if let Poll::Ready(stream) = poll {
            peer.receive();
            return (stream.unwrap(), peer, inner);
        }
        let wakes_before = *wake_counter.0.lock().unwrap();
        peer.receive();
        assert!(
            *wake_counter.0.lock().unwrap() > wakes_before,
            "the handshake was not woken"
        );
        poll_count += 1;
        assert!(poll_count < 10);
    }
}

fn test_bytes(length: usize) -> Vec<u8> {
    (0..length).map(|i| (i * 7 + i / 251) as u8).collect()
}

#[test]
fn tls_transfers_data_both_ways_in_pieces_of_any_size() {
    for max_bytes_per_call in [1, 2, 3, 5, 16, 17, 100, 4096, 1 << 20] {
        let (mut stream, mut peer, _) = open(max_bytes_per_call);
        let sent = test_bytes(50_000);
        let mut written = 0;
        let mut received_by_server = Vec::new();
        while received_by_server.len() < sent.len() {
            written += stream.try_write(&sent[written..]).unwrap_or(0);
            assert!(stream.is_flushed());
            received_by_server.extend(peer.receive());
        }
        assert_eq!(received_by_server, sent);
        peer.send_plaintext(&sent);
        let mut received_by_client: Vec<u8> = Vec::new();
        let mut part = [0; 333];
        while received_by_client.len() < sent.len() {
            let n = stream.try_read(&mut part).unwrap();
            received_by_client.extend(&part[..n]);
        }
        assert_eq!(received_by_client, sent);
        assert_eq!(
            stream.try_read(&mut part).unwrap_err().kind(),
            ErrorKind::WouldBlock
        );
    }
}

#[test]
fn one_read_returns_all_received_data() {
    let (mut stream, mut peer, _) = open(usize::MAX);
    for _ in 0..100 {
        peer.send_plaintext(b"+OK\r\n");
    }
    let mut buffer = [0; 4096];
    assert_eq!(stream.try_read(&mut buffer).unwrap(), 500);
    assert!(stream.try_read(&mut buffer).is_err());
}

#[test]
fn driver_flushes_buffered_tls_data() {
    let (mut stream, mut peer, inner) = open(usize::MAX);
    let wake_counter = Arc::new(WakeCounter::default());
    let waker = Waker::from(Arc::clone(&wake_counter));
    let mut cx = Context::from_waker(&waker);
    inner.wire().capacity = 10;
    assert_eq!(stream.try_write(b"hello").unwrap(), 5);
    assert!(!stream.is_flushed());
    // The stream accepts no more data until the first write has been sent.
    let error = stream.try_write(b"world").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WouldBlock);
    assert!(stream.poll_write_ready(&mut cx).is_pending());
    assert!(peer.receive().is_empty());
    let writer_waker = inner.wire().writer_waker.take().unwrap();
    inner.wire().capacity = 5;
    writer_waker.wake();
    assert_eq!(*wake_counter.0.lock().unwrap(), 1);
    assert!(stream.poll_write_ready(&mut cx).is_pending());
    inner.wire().capacity = usize::MAX;
    assert!(stream.poll_write_ready(&mut cx).is_ready());
    assert!(stream.is_flushed());
    assert_eq!(peer.receive(), b"hello");
}

#[test]
fn driver_also_flushes_the_buffer_of_the_inner_stream() {
    let inner = InnerStream::new(usize::MAX, usize::MAX);
    inner.wire().is_buffering = true;
    let (mut stream, mut peer, _) = open_with_stream(inner);
    assert_eq!(stream.try_write(b"hello").unwrap(), 5);
    assert!(!stream.is_flushed());
    assert!(peer.receive().is_empty());
    let mut cx = Context::from_waker(Waker::noop());
    assert!(stream.poll_write_ready(&mut cx).is_ready());
    assert!(stream.is_flushed());
    assert_eq!(peer.receive(), b"hello");
}

#[test]
fn rule_s5_buffered_data_is_reported_as_written_even_if_the_connection_breaks() {
    let (mut stream, _, inner) = open(usize::MAX);
    inner.wire().is_broken = true;
    // Some of the data may already have been sent, so `try_write` has to report success.
    assert_eq!(stream.try_write(b"hello").unwrap(), 5);
    assert!(
        !stream.is_flushed(),
        "the driver must run to read the error"
    );
    let mut cx = Context::from_waker(Waker::noop());
    assert!(stream.poll_write_ready(&mut cx).is_ready());
    let Poll::Ready(Err(error)) = stream.poll_read(&mut cx, &mut [0; 9]) else {
        panic!("the read did not return the error");
    };
    assert_eq!(error.kind(), ErrorKind::BrokenPipe);
}

#[test]
fn read_returns_remaining_data_before_reporting_a_closed_connection() {
    for sends_close_notify in [true, false] {
        let (mut stream, mut peer, inner) = open(usize::MAX);
        peer.send_plaintext(b"last");
        if sends_close_notify {
            peer.tls.send_close_notify();
            peer.send();
        }
        inner.wire().is_closed = true;
        let mut buffer = [0; 99];
        assert_eq!(stream.try_read(&mut buffer).unwrap(), 4);
        match (sends_close_notify, stream.try_read(&mut buffer)) {
            (true, Ok(0)) => {}
            (false, Err(error)) if error.kind() == ErrorKind::UnexpectedEof => {}
            (_, read) => panic!("{read:?}"),
        }
    }
}

#[test]
fn read_returns_valid_data_before_reporting_corrupted_tls_data() {
    let (mut stream, mut peer, inner) = open(usize::MAX);
    peer.send_plaintext(b"good");
    let good_length = inner.wire().to_client.len();
    peer.send_plaintext(b"bad");
    inner.wire().to_client[good_length + 7] ^= 1;
    let mut buffer = [0; 99];
    assert_eq!(stream.try_read(&mut buffer).unwrap(), 4);
    let error = stream.try_read(&mut buffer).unwrap_err();
    assert!(error.to_string().contains("TLS failed"), "{error}");
}

#[test]
fn failed_tls_handshake_explains_the_cause() {
    for (answer, expected) in [
        (&b""[..], "check that this port uses TLS"),
        (b"-ERR unknown command\r\n", "does not use TLS on this port"),
        (
            b"HTTP/1.1 400 Bad Request\r\n",
            "does not use TLS on this port",
        ),
    ] {
        let inner = InnerStream::new(usize::MAX, usize::MAX);
        inner.wire().to_client.extend(answer);
        inner.wire().is_closed = true;
        let (client, _) = create_client_and_server(&inner);
        let name = name();
        let opening = pin!(TlsStream::open(inner, client, &name));
        let poll = opening.poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(Err(error)) = poll else {
            panic!("the handshake must fail");
        };
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn tls_alert_is_reported_even_if_the_connection_breaks_during_the_handshake() {
    let inner = InnerStream::new(usize::MAX, usize::MAX);
    let (client, _) = create_client_and_server(&inner);
    let name = name();
    let mut opening = pin!(TlsStream::open(inner.clone(), client, &name));
    let mut cx = Context::from_waker(Waker::noop());
    inner.wire().capacity = 10;
    assert!(opening.as_mut().poll(&mut cx).is_pending());
    inner.wire().is_broken = true;
    // A fatal alert: access denied.
    inner.wire().to_client.extend([21, 3, 3, 0, 2, 2, 49]);
    let Poll::Ready(Err(error)) = opening.as_mut().poll(&mut cx) else {
        panic!("the handshake must fail");
    };
    assert!(error.to_string().contains("AccessDenied"), "{error}");
}

#[test]
fn abort_also_aborts_the_inner_stream() {
    let (stream, _, inner) = open(usize::MAX);
    stream.abort();
    let wire = inner.wire();
    assert!(
        wire.aborted && wire.to_server.is_empty(),
        "the stream must abort without a closing message"
    );
}
