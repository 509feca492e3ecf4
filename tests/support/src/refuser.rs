//! Imitates a server, or the proxy before it, that answers everything with one error.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::CertifiedKey;
use crate::frames::FrameCounter;

/// The kind of the error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The login or the password is refused.
    NoAccess,
    /// An error that no client can know.
    Unknown,
}

/// The protocol of the imitated server.
#[derive(Clone)]
pub enum Protocol {
    /// Redis and Valkey.
    Redis,
    /// PostgreSQL, as PgBouncer and Pgpool speak it.
    PostgreSql,
    /// MySQL and MariaDB, as MySQL Router speaks it.
    MySql,
    /// gRPC without TLS.
    Etcd,
    /// HTTP/2 with TLS.
    Kubernetes(Arc<CertifiedKey>),
}

/// Listens on loopback until it is dropped. Each connection ends when its client closes it.
pub struct Refuser {
    address: SocketAddr,
    is_stopped: Arc<AtomicBool>,
}

impl Refuser {
    /// Starts to listen.
    ///
    /// # Errors
    /// If no port is available.
    pub fn start(protocol: Protocol, answer: Answer) -> io::Result<Refuser> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let refuser = Refuser {
            address: listener.local_addr()?,
            is_stopped: Arc::default(),
        };
        let is_stopped = Arc::clone(&refuser.is_stopped);
        thread::spawn(move || {
            let streams = listener.incoming().flatten();
            for stream in streams.take_while(|_| !is_stopped.load(Ordering::SeqCst)) {
                let protocol = protocol.clone();
                thread::spawn(move || serve(stream, &protocol, answer));
            }
        });
        Ok(refuser)
    }

    /// Returns the address that clients connect to.
    pub fn addr(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Refuser {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // Wakes the listener.
        let _ = TcpStream::connect(self.address);
    }
}

fn serve(mut stream: TcpStream, protocol: &Protocol, answer: Answer) -> io::Result<()> {
    let choose = |no_access, unknown| match answer {
        Answer::NoAccess => no_access,
        Answer::Unknown => unknown,
    };
    stream.set_nodelay(true)?;
    match protocol {
        Protocol::Redis => {
            let error = choose(
                "-NOAUTH Authentication required.\r\n",
                "-ERR no backend\r\n",
            );
            let (mut counter, mut answered) = (FrameCounter::default(), 0);
            let mut buffer = [0; 4_096];
            while let length @ 1.. = stream.read(&mut buffer)? {
                let received = counter.feed(&buffer[..length]);
                stream.write_all(error.repeat((received - answered) as usize).as_bytes())?;
                answered = received;
            }
            Ok(())
        }
        Protocol::PostgreSql => {
            // A message of 8 bytes asks for TLS.
            while let length = u32::from_be_bytes(read(&mut stream)?)
                && skip(&mut stream, length - 4)? == 4
            {
                stream.write_all(b"N")?;
            }
            let fields = choose(
                "SFATAL\0C08P01\0Mpassword authentication failed\0\0",
                "SFATAL\0CXX000\0Mpgpool is not accepting any new connections\0\0",
            );
            let length = (fields.len() as u32 + 4).to_be_bytes();
            stream.write_all(&[b"E", &length[..], fields.as_bytes()].concat())
        }
        Protocol::MySql => {
            let (code, text): (u16, &[u8]) = match answer {
                Answer::NoAccess => (1045, b"#28000Access denied"),
                Answer::Unknown => (2003, b"#HY000Can't connect to remote MySQL server"),
            };
            let header = [text.len() as u8 + 3, 0, 0, 0, 0xff];
            stream.write_all(&[&header[..], &code.to_le_bytes(), text].concat())
        }
        Protocol::Etcd => {
            // The codes are PERMISSION_DENIED, and UNIMPLEMENTED as from a proxy without a route.
            let status = ("grpc-status", choose("7", "12"));
            let headers = [
                (":status", "200"),
                ("content-type", "application/grpc"),
                status,
            ];
            serve_http2(stream, &headers)
        }
        Protocol::Kubernetes(key) => {
            let connection = accept_tls(key).map_err(io::Error::other)?;
            let headers = [(":status", choose("401", "404"))];
            serve_http2(StreamOwned::new(connection, stream), &headers)
        }
    }
}

fn accept_tls(key: &CertifiedKey) -> Result<ServerConnection, crate::Failure> {
    let provider = tenure_client::internal::tls_provider().unwrap();
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(
            vec![CertificateDer::from_pem_slice(key.certificate.as_bytes())?],
            PrivateKeyDer::from_pem_slice(key.key.as_bytes())?,
        )?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(ServerConnection::new(Arc::new(config))?)
}

/// Answers each request with these headers, and no body.
fn serve_http2(mut stream: impl Read + Write, headers: &[(&str, &str)]) -> io::Result<()> {
    const PREFACE_LENGTH: u32 = 24;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const ACK: u8 = 1;
    const END_OF_STREAM_AND_HEADERS: u8 = 5;
    let frame = |kind, flags, id: [u8; 4], body: &[u8]| {
        [&[0, 0, body.len() as u8, kind, flags], &id[..], body].concat()
    };
    let mut block = Vec::new();
    for (name, value) in headers {
        block.extend([0, name.len() as u8].into_iter().chain(name.bytes()));
        block.extend([value.len() as u8].into_iter().chain(value.bytes()));
    }
    skip(&mut stream, PREFACE_LENGTH)?;
    stream.write_all(&frame(SETTINGS, 0, [0; 4], &[]))?;
    loop {
        let [a, b, c, kind, flags, id @ ..] = read::<9>(&mut stream)?;
        skip(&mut stream, u32::from_be_bytes([0, a, b, c]))?;
        match kind {
            SETTINGS if flags != ACK => stream.write_all(&frame(SETTINGS, ACK, id, &[]))?,
            HEADERS => stream.write_all(&frame(HEADERS, END_OF_STREAM_AND_HEADERS, id, &block))?,
            _ => {}
        }
    }
}

fn read<const N: usize>(stream: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes).map(|()| bytes)
}

fn skip(stream: &mut impl Read, count: u32) -> io::Result<u64> {
    io::copy(&mut stream.take(count.into()), &mut io::sink())
}
