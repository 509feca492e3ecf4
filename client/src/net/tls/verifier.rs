//! Checks the certificate of a server as thoroughly as the settings ask.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::explain::{IS_AUTHORITY, OLD_VERSION, has_cause};
use crate::url::tls_mode::TlsMode;

/// The checks for one connection. In every mode, the server must prove that it has the key of its
/// certificate, because PostgreSQL's channel binding relies on that.
#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) mode: TlsMode,
    pub(super) roots: Arc<RootCertStore>,
    /// The certificates that the user has named.
    pub(super) trusted: Vec<CertificateDer<'static>>,
    /// The names that count besides that of the connection.
    pub(super) other_names: Vec<ServerName<'static>>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.mode >= TlsMode::VerifyChain {
            let parsed = ParsedCertificate::try_from(certificate)?;
            let all = self.algorithms.all;
            match verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                all,
            ) {
                // `openssl req -x509` marks a self-signed certificate as an authority. Its dates
                // have been checked before this error.
                Err(error)
                    if has_cause(&error, IS_AUTHORITY) && self.trusted.contains(certificate) => {}
                result => result?,
            }
            let is_valid_for = |name| verify_server_name(&parsed, name).is_ok();
            if self.mode == TlsMode::VerifyFull && !self.other_names.iter().any(is_valid_for) {
                verify_server_name(&parsed, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms) {
            Err(error) if has_cause(&error, OLD_VERSION) => {
                let key = public_key(certificate).ok_or(error)?.into();
                crypto::verify_tls13_signature_with_raw_key(
                    message,
                    &key,
                    signature,
                    &self.algorithms,
                )
            }
            result => result,
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns the public key in a certificate of X.509 version 1. Rustls reads such a certificate only
/// as an authority.
fn public_key(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let mut store = RootCertStore::empty();
    store.add(certificate.clone()).ok()?;
    let content = store.roots.pop()?.subject_public_key_info;
    // Put back the header of the DER sequence.
    let header: &[u8] = match u16::try_from(content.len()).ok()?.to_be_bytes() {
        [0, low @ ..0x80] => &[0x30, low],
        [0, low] => &[0x30, 0x81, low],
        [high, low] => &[0x30, 0x82, high, low],
    };
    Some([header, &content].concat())
}
