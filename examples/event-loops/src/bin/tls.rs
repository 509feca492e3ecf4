//! Takes a lock over TLS, and releases it. `../tls_host.rs` has the host.
//!
//! `cargo run -p tenure-event-loops --bin tls -- localhost 6380 ca.pem NAME`

#![forbid(unsafe_code)]

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::{CertificateDer, pem::PemObject};
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use tenure_client::Config;
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::driver::Step;
use tenure_core::leases::{EventKind, Options};
use tenure_event_loops::{TcpHost, TlsHost, arguments};

fn main() -> Result<(), Box<dyn Error>> {
    let [server, port, authority, name] = arguments("HOST PORT CA_FILE NAME")?;
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority)?)?;
    let tls = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let address = format!("{server}:{port}");
    let config = Config::from_url(&format!("redis://{address}"))?;
    let host = TlsHost::new(TcpHost::new(address)?, tls, server.try_into()?);
    let mut driver = config.step_driver(host)?;

    let lease = LeaseConfig::new(Duration::from_secs(30));
    let lock = driver.acquire(name, lease, Wait::Forever, Options::NONE)?;
    loop {
        match driver.step() {
            Step::Lock(event) if matches!(event.kind, EventKind::Acquired { .. }) => {
                println!("held");
                driver.release(lock);
            }
            Step::Sleep(_) if driver.is_idle() => return Ok(()),
            Step::Sleep(sleep) => driver.host_mut().tcp.sleep(sleep),
            other => println!("{other:?}"),
        }
    }
}
