//! A transport for `tenure-embassy`: TLS 1.3 by `embedded-tls`, over `embassy-net`. Pass a [`Tls`]
//! to `Locks::drive`.

#![no_std]
#![forbid(unsafe_code)]

use embassy_net::IpEndpoint;
use embassy_net::tcp::{self, ConnectError, TcpReader, TcpSocket, TcpWriter};
use embassy_sync::{blocking_mutex::raw::NoopRawMutex, mutex::Mutex};
use embedded_io_async::{ErrorKind, ErrorType, Read, Write};
use embedded_tls::pki::CertVerifier;
use embedded_tls::{
    Aes128GcmSha256, Certificate, CryptoProvider, CryptoRngCore, NoClock, TlsConfig, TlsConnection,
    TlsContext, TlsError, TlsVerifier,
};
use tenure_embassy::{Session, Transport};

/// `NoClock` accepts an expired certificate. If the board knows the date, implement `TlsClock`.
type Verifier<'a> = CertVerifier<'a, Aes128GcmSha256, NoClock, 4096>;

/// The connection to a server whose certificates have P-256 keys.
pub struct Tls<'a, R> {
    /// A socket that is not connected, with a send buffer of 8 KB.
    pub socket: TcpSocket<'a>,
    /// The address of the server.
    pub server: IpEndpoint,
    /// The name that the server's certificate must have.
    pub name: &'a str,
    /// The certificate of the authority, as DER.
    pub authority: &'a [u8],
    /// The hardware's generator of random bytes.
    pub random: R,
}

impl<R: CryptoRngCore> Transport for Tls<'_, R> {
    type Error = TlsError;

    async fn connect(&mut self, session: Session<'_>) -> Result<(), TlsError> {
        self.socket.set_nagle_enabled(false);
        let connected = self.socket.connect(self.server).await;
        connected.map_err(|error| {
            TlsError::Io(match error {
                ConnectError::InvalidState => ErrorKind::AddrInUse,
                ConnectError::ConnectionReset => ErrorKind::ConnectionRefused,
                ConnectError::TimedOut => ErrorKind::TimedOut,
                ConnectError::NoRoute => ErrorKind::AddrNotAvailable,
            })
        })?;
        let (reader, writer) = self.socket.split();
        let halves = Halves {
            reader: &Mutex::new(reader),
            writer: &Mutex::new(writer),
        };
        // The server may send records of the greatest length.
        let mut incoming = [0; 16_640];
        let mut outgoing = [0; 2_048];
        let mut tls = TlsConnection::new(halves, &mut incoming, &mut outgoing);
        let config = TlsConfig::new().with_server_name(self.name);
        let provider = Provider {
            random: &mut self.random,
            verifier: Verifier::new(Certificate::X509(self.authority)),
        };
        tls.open(TlsContext::new(&config, provider)).await?;
        let (reader, writer) = tls.split();
        session.serve(reader, writer).await;
        Ok(())
    }

    async fn abort(&mut self) {
        self.socket.abort();
        // Wait until the reset has left, or the next `connect` would discard it.
        let _ = self.socket.flush().await;
    }
}

struct Provider<'a, R> {
    random: &'a mut R,
    verifier: Verifier<'a>,
}

impl<R: CryptoRngCore> CryptoProvider for Provider<'_, R> {
    type CipherSuite = Aes128GcmSha256;
    /// Only a client certificate needs this.
    type Signature = [u8; 0];

    fn rng(&mut self) -> impl CryptoRngCore {
        &mut *self.random
    }

    /// Without this method, `embedded-tls` accepts any certificate.
    fn verifier(&mut self) -> Result<&mut impl TlsVerifier<Aes128GcmSha256>, TlsError> {
        Ok(&mut self.verifier)
    }
}

/// A socket that is `Clone`, as `TlsConnection::split` needs it. Each half has its own mutex,
/// because a read is always pending. With one mutex, nothing could be written.
#[derive(Clone)]
struct Halves<'a, 's> {
    reader: &'a Mutex<NoopRawMutex, TcpReader<'s>>,
    writer: &'a Mutex<NoopRawMutex, TcpWriter<'s>>,
}

impl ErrorType for Halves<'_, '_> {
    type Error = tcp::Error;
}

impl Read for Halves<'_, '_> {
    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, tcp::Error> {
        self.reader.lock().await.read(buffer).await
    }
}

impl Write for Halves<'_, '_> {
    async fn write(&mut self, bytes: &[u8]) -> Result<usize, tcp::Error> {
        self.writer.lock().await.write(bytes).await
    }

    /// The stack sends without a flush. Its `flush` would delay the next command by a round trip.
    async fn flush(&mut self) -> Result<(), tcp::Error> {
        Ok(())
    }
}
