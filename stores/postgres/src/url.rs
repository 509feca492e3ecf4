//! Parses the URL of a database, and removes the parameters that the database driver does not support.

use std::path::PathBuf;

use tenure_client::{Error, Reason};
use tokio_postgres::Config;
use tokio_postgres::config::SslMode;

/// The address of the server, and the settings for TLS.
#[derive(Clone)]
pub(crate) struct Address {
    pub(crate) server: Config,
    #[cfg_attr(not(feature = "tls"), allow(dead_code))]
    pub(crate) tls: TlsFiles,
}

/// The PEM files that the URL names for TLS.
#[derive(Clone, Debug, Default)]
pub(crate) struct TlsFiles {
    /// The certificate authorities to trust. `None`: those of the system.
    pub(crate) authorities: Option<PathBuf>,
    /// The certificate of this client.
    pub(crate) certificate: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
}

impl Address {
    pub(crate) fn parse(url: &str) -> Result<Address, Error> {
        if url.is_empty() {
            let text = "this is not the URL of a PostgreSQL database; use one such as postgres://host/database";
            return Err(input(text.to_owned()));
        }
        let mut tls = TlsFiles::default();
        let mut has_certificates = false;
        let mut known = Vec::new();
        let (start, query) = url.split_once('?').unwrap_or((url, ""));
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            let file = || (value != "system").then(|| PathBuf::from(decode(value)));
            has_certificates |= matches!(name, "sslrootcert" | "sslcert" | "sslkey");
            match (name, value) {
                ("sslrootcert", _) => tls.authorities = file(),
                ("sslcert", _) => tls.certificate = file(),
                ("sslkey", _) => tls.key = file(),
                // The certificate is always checked in full, so these modes have the same effect.
                ("sslmode", "verify-ca" | "verify-full") => known.push("sslmode=require"),
                _ => known.push(parameter),
            }
        }
        let url = format!("{start}?{}", known.join("&"));
        let mut server: Config =
            url.trim_end_matches('?')
                .parse()
                .map_err(|error: tokio_postgres::Error| {
                    let cause = std::error::Error::source(&error).unwrap_or(&error);
                    input(format!(
                        "this is not the URL of a PostgreSQL database: {cause}"
                    ))
                })?;
        if has_certificates && server.get_ssl_mode() == SslMode::Prefer {
            server.ssl_mode(SslMode::Require);
        }
        if server.get_ssl_mode() == SslMode::Require && !cfg!(feature = "tls") {
            let text =
                "TLS is not compiled in; enable the feature `tls` of the crate tenure-postgres";
            return Err(input(text.to_owned()));
        }
        Ok(Address { server, tls })
    }
}

fn input(text: String) -> Error {
    Error::Misconfigured(Reason::Input(text.into()))
}

/// Decodes sequences such as `%2F`.
fn decode(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let code = part.get(..2);
        match code.and_then(|code| u8::from_str_radix(code, 16).ok()) {
            Some(byte) => {
                bytes.push(byte);
                bytes.extend(&part.as_bytes()[2..]);
            }
            None => bytes.extend([b"%", part.as_bytes()].concat()),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(all(test, feature = "tls"))]
mod tests {
    use super::*;

    #[test]
    fn tls_file_paths_are_taken_from_the_url() {
        let url =
            "postgres://me@host/db?connect_timeout=3&sslrootcert=%2Fa%20b.pem&sslcert=c&sslkey=d";
        let Address { server, tls } = Address::parse(url).unwrap();
        assert_eq!(server.get_dbname(), Some("db"));
        assert!(server.get_connect_timeout().is_some());
        assert_eq!(tls.authorities, Some("/a b.pem".into()));
        assert_eq!(
            (tls.certificate, tls.key),
            (Some("c".into()), Some("d".into()))
        );
        let system = Address::parse("postgres://host?sslrootcert=system").unwrap();
        assert_eq!(system.tls.authorities, None);
        assert_eq!(system.server.get_ssl_mode(), SslMode::Require);
        let error = Address::parse("postgres://host?sslmode=perhaps")
            .err()
            .unwrap();
        assert!(error.to_string().contains("sslmode"), "{error}");
        let strict = Address::parse("postgres://host?sslmode=verify-full");
        assert!(strict.is_ok());
    }
}
