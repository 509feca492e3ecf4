//! TLS with rustls and ring, as in the Redis client.

use std::fs;
use std::path::Path;

use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use tenure_client::StoreFault;
use tenure_client::engine::StoreError;
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::url::TlsFiles;

/// Creates the TLS settings for a connection. The files are read again each time, so that a renewed certificate is used from the next
/// connection on. The client always checks the server's certificate: its signature, its dates and its name.
pub(crate) fn connector(files: &TlsFiles) -> Result<MakeRustlsConnect, StoreError> {
    client_config(files)
        .map(MakeRustlsConnect::new)
        .map_err(|text| StoreError::new(StoreFault::Unusable, text))
}

fn client_config(files: &TlsFiles) -> Result<ClientConfig, String> {
    let mut authorities = RootCertStore::empty();
    match &files.authorities {
        Some(file) => {
            authorities.add_parsable_certificates(certificates(file)?);
        }
        None => {
            authorities.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
    }
    if authorities.is_empty() {
        return Err("set sslrootcert to the certificate of the authority of the server".to_owned());
    }
    let builder = ClientConfig::builder_with_provider(provider().into())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(authorities);
    match (&files.certificate, &files.key) {
        (None, None) => Ok(builder.with_no_client_auth()),
        (Some(chain), Some(key)) => builder
            .with_client_auth_cert(certificates(chain)?, private_key(key)?)
            .map_err(|error| {
                format!("check that sslcert is an X.509 version 3 certificate, and that sslkey is its key: {error}")
            }),
        _ => Err("set both sslcert and sslkey, or neither".to_owned()),
    }
}

#[allow(
    deprecated,
    reason = "it has no post-quantum key exchange; docs/decisions/0011-tls-with-rustls-and-ring.md says why it is used"
)]
fn provider() -> CryptoProvider {
    ring::default_provider()
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = read(file)?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    match certificates {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        // Do not include the parser's error, because it may contain parts of the file.
        _ => Err(format!(
            "{} contains no certificate in PEM format",
            file.display()
        )),
    }
}

fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(&read(file)?).map_err(|_| {
        let file = file.display();
        format!("{file} contains no unencrypted private key in PEM format")
    })
}

fn read(file: &Path) -> Result<Vec<u8>, String> {
    fs::read(file).map_err(|error| format!("{} cannot be read: {error}", file.display()))
}
