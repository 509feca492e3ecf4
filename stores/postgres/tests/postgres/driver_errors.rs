//! Provokes the errors of tokio-postgres and rustls that Tenure recognizes by their text.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::{fs, thread};

use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair, date_time_ymd,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use tempfile::NamedTempFile;
use tenure_client::internal::tls_provider;
use tokio::runtime::Builder;

/// The error of a client that has reached the login. No URL in this file has a password.
const NO_PASSWORD: [&str; 2] = ["Denied", "add the password"];

#[test]
fn missing_password_is_denied() {
    assert_error(Mock::NoTls, "", NO_PASSWORD);
}

#[test]
fn unsupported_authentication_is_denied() {
    assert_error(Mock::Kerberos, "", ["Denied", "SCRAM or MD5"]);
}

#[test]
fn server_without_the_required_tls_is_a_wrong_setting() {
    let expected = ["Misconfigured", "on the server, or write tls=off"];
    assert_error(Mock::NoTls, "sslmode=require", expected);
    assert_error(Mock::NoTls, "tls=off", NO_PASSWORD);
}

#[test]
fn interrupted_handshake_is_an_outage() {
    let expected = ["Unavailable", "sslnegotiation=direct"];
    assert_error(Mock::EndsHandshake, "sslmode=require", expected);
}

#[test]
fn failed_handshake_falls_back_to_a_plain_connection() {
    assert_error(Mock::EndsHandshake, "sslmode=prefer", NO_PASSWORD);
}

#[test]
fn self_signed_authority_is_accepted_only_if_it_is_trusted() {
    let pem = self_signed(&authority());
    assert_verified(&pem, &pem, NO_PASSWORD);

    let other = self_signed(&authority());
    assert_verified(&pem, &other, ["Misconfigured", "CA:TRUE"]);
}

/// The verifier relies on webpki to check the dates before it objects to an authority.
#[test]
fn trusted_self_signed_authority_is_refused_outside_its_dates() {
    for (year, advice) in [(2000, "has expired"), (3000, "is not valid yet")] {
        let mut params = authority();
        params.not_before = date_time_ymd(year, 1, 1);
        params.not_after = date_time_ymd(year + 1, 1, 1);
        let pem = self_signed(&params);
        assert_verified(&pem, &pem, ["Misconfigured", advice]);
    }
}

#[test]
fn certificate_for_another_name_is_explained() {
    let pem = self_signed(&valid_for("db.test"));
    assert_verified(&pem, &pem, ["Misconfigured", "set server_name"]);
}

#[test]
fn certificate_for_another_purpose_is_explained() {
    let mut params = valid_for("127.0.0.1");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let pem = self_signed(&params);
    assert_verified(&pem, &pem, ["Misconfigured", "not a server certificate"]);
}

#[test]
fn certificate_of_version_1_is_explained() {
    let pem = include_str!("../../../../cli/tests/urls/version-1.pem");
    assert_verified(pem, pem, ["Misconfigured", "one of version 3"]);
    assert_error(Mock::with_tls(pem), "tls=encrypt-only", NO_PASSWORD);

    let file = file_with(pem);
    let parameters = format!("tls=encrypt-only&cert={0}&key={0}", file.path().display());
    let expected = ["Misconfigured", "needs version 3"];
    assert_error(Mock::with_tls(pem), &parameters, expected);
}

fn error_of(mock: Mock, parameters: &str) -> tenure::Error {
    let port = mock.start();
    let url = format!("postgres://app@127.0.0.1:{port}/app?connect_timeout=60&{parameters}");
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(tenure::connect(&url)).unwrap_err()
}

#[track_caller]
fn assert_error(mock: Mock, parameters: &str, [kind, advice]: [&str; 2]) {
    let error = error_of(mock, parameters);
    assert!(format!("{error:?}").starts_with(kind), "{error:?}");
    assert!(error.to_string().contains(advice), "{error}");
}

/// Checks the error of a client that verifies the certificate `presented` against `trusted`.
#[track_caller]
fn assert_verified(presented: &str, trusted: &str, expected: [&str; 2]) {
    let ca = file_with(trusted);
    assert_error(Mock::with_tls(presented), &trusting(&ca), expected);
}

fn trusting(ca: &NamedTempFile) -> String {
    format!("tls=verify-full&ca={}", ca.path().display())
}

fn file_with(text: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    fs::write(file.path(), text).unwrap();
    file
}

fn valid_for(name: &str) -> CertificateParams {
    CertificateParams::new([name.to_owned()]).unwrap()
}

fn authority() -> CertificateParams {
    let mut params = valid_for("127.0.0.1");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

/// Returns a certificate and its key as PEM.
fn self_signed(params: &CertificateParams) -> String {
    let key = KeyPair::generate().unwrap();
    params.self_signed(&key).unwrap().pem() + &key.serialize_pem()
}

/// A server that speaks PostgreSQL's protocol until it has asked the client to authenticate.
#[derive(Clone)]
enum Mock {
    NoTls,
    Kerberos,
    EndsHandshake,
    Tls(Arc<ServerConfig>),
}

impl Mock {
    fn with_tls(pem: &str) -> Mock {
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).unwrap();
        let provider = tls_provider().unwrap();
        let key = provider.key_provider.load_private_key(key).unwrap();
        let resolver = Unchecked(Arc::new(CertifiedKey::new(vec![certificate], key)));

        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(resolver));
        Mock::Tls(Arc::new(config))
    }

    /// Returns the port.
    fn start(self) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mock = self.clone();
                thread::spawn(move || {
                    let _ = mock.serve(&mut stream);
                    // Unread bytes would cause a reset, which can overtake the reply.
                    io::copy(&mut stream, &mut io::sink())
                });
            }
        });
        port
    }

    fn serve(&self, stream: &mut TcpStream) -> io::Result<()> {
        const SSL_REQUEST: [u8; 4] = 80_877_103_u32.to_be_bytes();
        const ASK_FOR_KERBEROS: &[u8] = b"R\0\0\0\x08\0\0\0\x07";
        const ASK_FOR_PASSWORD: &[u8] = b"R\0\0\0\x08\0\0\0\x03";

        if read_message(stream)? != SSL_REQUEST {
            return stream.write_all(match self {
                Mock::Kerberos => ASK_FOR_KERBEROS,
                _ => ASK_FOR_PASSWORD,
            });
        }

        match self {
            Mock::NoTls | Mock::Kerberos => {
                stream.write_all(b"N")?;
                self.serve(stream)
            }
            Mock::EndsHandshake => {
                stream.write_all(b"S")?;
                stream.shutdown(Shutdown::Write)
            }
            Mock::Tls(config) => {
                stream.write_all(b"S")?;
                let connection = ServerConnection::new(config.clone()).unwrap();
                let mut stream = StreamOwned::new(connection, stream);
                read_message(&mut stream)?;
                stream.write_all(ASK_FOR_PASSWORD)?;
                stream.flush()
            }
        }
    }
}

fn read_message(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut body = vec![0; u32::from_be_bytes(length) as usize - length.len()];
    stream.read_exact(&mut body)?;
    Ok(body)
}

/// Presents any certificate. `with_single_cert` would refuse one of version 1.
#[derive(Debug)]
struct Unchecked(Arc<CertifiedKey>);

impl ResolvesServerCert for Unchecked {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.clone())
    }
}
