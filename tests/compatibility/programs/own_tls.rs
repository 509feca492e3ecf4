//! Speaks TLS by itself, before and after it takes a lock over TLS in each store.
//!
//! Arguments: a file with the authority, the address of Redis, and URLs.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

type Outcome = Result<(), Box<dyn std::error::Error>>;

#[tokio::main]
async fn main() -> Outcome {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    ping(&arguments[0], &arguments[1])?;
    for url in &arguments[2..] {
        let locks = tenure::connect(url).await?;
        locks.acquire("a").await?.release().await?;
    }
    ping(&arguments[0], &arguments[1])
}

fn ping(authority: &str, address: &str) -> Outcome {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority)?)?;
    // This panics if the program contains two providers.
    let config = ClientConfig::builder().with_root_certificates(roots);
    let config = Arc::new(config.with_no_client_auth());
    let connection = ClientConnection::new(config, "localhost".try_into()?)?;
    let mut stream = StreamOwned::new(connection, TcpStream::connect(address)?);
    stream.write_all(b"PING\r\n")?;
    let mut reply = [0; 5];
    stream.read_exact(&mut reply)?;
    assert_eq!(&reply, b"+PONG");
    Ok(())
}
