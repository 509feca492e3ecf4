//! Generates certificates for tests.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256, SigningKey, date_time_ymd,
};

use crate::Failure;

/// A certificate authority.
#[derive(Debug)]
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

/// A certificate and its private key, as PEM.
#[derive(Clone, Debug)]
pub struct CertifiedKey {
    /// The certificate.
    pub certificate: String,
    /// The key.
    pub key: String,
}

impl Authority {
    /// Creates an authority with the default name.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn new() -> Result<Self, Failure> {
        Self::named("an authority of a test")
    }

    /// Creates an authority with the given name.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn named(name: &str) -> Result<Self, Failure> {
        let mut params = CertificateParams::new(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let key = new_key()?;
        let pem = params.self_signed(&key)?.pem();
        Ok(Self {
            issuer: Issuer::new(params, key),
            pem,
        })
    }

    /// Returns the certificate of the authority, as PEM.
    #[must_use]
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Issues a server certificate for these names or addresses.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn server(&self, names: &[&str]) -> Result<CertifiedKey, Failure> {
        let params = params(names, ExtendedKeyUsagePurpose::ServerAuth)?;
        self.sign(&params)
    }

    /// Like [`Self::server`], but the certificate expired years ago.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn expired(&self, names: &[&str]) -> Result<CertifiedKey, Failure> {
        let mut params = params(names, ExtendedKeyUsagePurpose::ServerAuth)?;
        params.not_before = date_time_ymd(2019, 1, 1);
        params.not_after = date_time_ymd(2020, 1, 1);
        self.sign(&params)
    }

    /// Issues a client certificate.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn client(&self) -> Result<CertifiedKey, Failure> {
        let params = params(&["client.test"], ExtendedKeyUsagePurpose::ClientAuth)?;
        self.sign(&params)
    }

    /// Issues a client certificate of X.509 version 1. Returns it as DER, and its key as PEM.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn client_of_version_1(&self) -> Result<(Vec<u8>, String), Failure> {
        let (mut params, key) = (CertificateParams::new(Vec::new())?, new_key()?);
        params.distinguished_name.push(DnType::CommonName, "tenure");
        let modern = params.signed_by(&key, &self.issuer)?;
        let parts = der_fields(modern.der());
        // The version comes before these six fields, and the extensions come after them.
        let body = der(0x30, &der_fields(parts[0])[1..7].concat());
        let signature = der(0x03, &[vec![0], self.issuer.key().sign(&body)?].concat());
        let certificate = der(0x30, &[&body, parts[1], &signature].concat());
        Ok((certificate, key.serialize_pem()))
    }

    /// Writes its certificate into a folder.
    ///
    /// # Errors
    /// If writing fails.
    pub fn write(&self, folder: &Path, name: &str) -> io::Result<PathBuf> {
        let path = folder.join(name);
        fs::write(&path, &self.pem)?;
        Ok(path)
    }

    fn sign(&self, params: &CertificateParams) -> Result<CertifiedKey, Failure> {
        let key = new_key()?;
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        Ok(CertifiedKey {
            certificate,
            key: key.serialize_pem(),
        })
    }
}

impl CertifiedKey {
    /// Writes certificate and key into a folder.
    ///
    /// # Errors
    /// If writing fails.
    pub fn write(&self, folder: &Path, name: &str) -> io::Result<(PathBuf, PathBuf)> {
        let certificate = folder.join(format!("{name}.pem"));
        let key = folder.join(format!("{name}.key"));
        fs::write(&certificate, &self.certificate)?;
        fs::write(&key, &self.key)?;
        Ok((certificate, key))
    }
}

/// Encodes a value of less than 64 KiB.
fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let head: &[u8] = match (content.len() as u16).to_be_bytes() {
        [0, low @ ..0x80] => &[tag, low],
        [0, low] => &[tag, 0x81, low],
        [high, low] => &[tag, 0x82, high, low],
    };
    [head, content].concat()
}

/// Splits a sequence of less than 64 KiB into its encoded fields.
fn der_fields(sequence: &[u8]) -> Vec<&[u8]> {
    let lengths = |value: &[u8]| match value[1] {
        0x82 => (4, u16::from_be_bytes([value[2], value[3]])),
        0x81 => (3, value[2].into()),
        length => (2, length.into()),
    };
    let (mut start, mut fields) = (lengths(sequence).0, Vec::new());
    while start < sequence.len() {
        let (head, content) = lengths(&sequence[start..]);
        let end = start + head + usize::from(content);
        fields.push(&sequence[start..end]);
        start = end;
    }
    fields
}

fn params(names: &[&str], purpose: ExtendedKeyUsagePurpose) -> Result<CertificateParams, Failure> {
    let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
    let mut params = CertificateParams::new(names)?;
    params.extended_key_usages.push(purpose);
    params.distinguished_name.push(DnType::CommonName, "tenure");
    Ok(params)
}

/// Uses P-256, because embedded-tls knows no other curve by default.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}
