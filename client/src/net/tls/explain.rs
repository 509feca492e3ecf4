//! Error messages for TLS. Only the start of a long message reaches the caller.

use std::io;
use std::path::Path;

use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError, Error, OtherError};

use tenure_core::error::StoreFault;

use crate::os::printable::shown_path;
use crate::types::error::TlsError;
use crate::types::store_error::StoreError;

/// Two errors of the certificate parser, which rustls passes on without a type.
pub(super) const IS_AUTHORITY: &str = "CaUsedAsEndEntity";
pub(super) const OLD_VERSION: &str = "UnsupportedCertVersion";

/// The alerts with which a server rejects the certificate of the client.
const REJECTIONS: [AlertDescription; 8] = [
    AlertDescription::BadCertificate,
    AlertDescription::CertificateExpired,
    AlertDescription::CertificateRevoked,
    AlertDescription::CertificateUnknown,
    AlertDescription::UnsupportedCertificate,
    AlertDescription::UnknownCA,
    AlertDescription::DecryptError,
    AlertDescription::AccessDenied,
];

/// Returns whether this is the error [`IS_AUTHORITY`] or [`OLD_VERSION`].
pub(super) fn has_cause(error: &Error, cause: &str) -> bool {
    matches!(error, Error::InvalidCertificate(CertificateError::Other(other)) if other.to_string() == cause)
}

/// Explains a rustls error as a database does: with the advice first.
pub(super) fn store_error(error: &Error, name: Option<&ServerName<'_>>) -> StoreError {
    let explained = explain_error(error, name);
    let Some(TlsError::Permanent { problem, advice }) = TlsError::inside(&explained) else {
        return StoreError::advised(
            StoreFault::Io,
            "check that the server is running",
            explained,
        );
    };
    let fault = match error {
        Error::AlertReceived(alert)
            if *alert == AlertDescription::CertificateRequired || REJECTIONS.contains(alert) =>
        {
            StoreFault::Denied
        }
        _ => StoreFault::WrongSettings,
    };
    let advice = advice
        .as_deref()
        .unwrap_or("check the certificate of the server");
    StoreError::advised(fault, advice, problem)
}

/// Creates an error for a problem that can go away even if the settings stay the same.
pub(super) fn temporary_error(why: impl Into<String>) -> io::Error {
    io::Error::other(TlsError::Temporary(why.into()))
}

/// Explains a rustls error. `name` is the name of the server, if it is known.
///
/// Most of these errors are permanent: the problem remains until the settings are changed.
pub(super) fn explain_error(error: &Error, name: Option<&ServerName<'_>>) -> io::Error {
    let name = name.map_or("the server".into(), ServerName::to_str);
    match error {
        Error::InvalidCertificate(error) => explain_certificate_error(error, &name),
        Error::AlertReceived(alert) => match alert {
            AlertDescription::CertificateRequired => permanent_error(
                "the server requires a client certificate",
                Some("set cert and key"),
            ),
            alert if REJECTIONS.contains(alert) => permanent_error(
                &format!("the server rejected the client certificate ({alert:?})"),
                Some("check that it is valid, and that the server trusts its authority"),
            ),
            // With TLS 1.2, a missing client certificate can also cause this alert.
            AlertDescription::HandshakeFailure => permanent_error(
                "the server ended the handshake (HandshakeFailure)",
                Some("it may require a client certificate, or other ciphers"),
            ),
            AlertDescription::ProtocolVersion => {
                permanent_error("the server supports neither TLS 1.2 nor TLS 1.3", None)
            }
            AlertDescription::UnrecognisedName => permanent_error(
                &format!("the server does not know the name {name}"),
                Some("check server_name"),
            ),
            alert => temporary_error(format!("the server says {alert:?}")),
        },
        Error::InvalidMessage(_) => permanent_error(
            "the server does not use TLS on this port",
            Some("connect to its TLS port, or use redis:// or valkey://"),
        ),
        Error::PeerIncompatible(why) => permanent_error(
            &format!("the server supports no TLS settings that this client supports: {why:?}"),
            None,
        ),
        error => temporary_error(error.to_string()),
    }
}

/// Creates an error for a problem that remains until the settings are changed.
pub(super) fn permanent_error(problem: &str, advice: Option<&str>) -> io::Error {
    let error = TlsError::Permanent {
        problem: problem.into(),
        advice: advice.map(Into::into),
    };
    io::Error::new(io::ErrorKind::InvalidData, error)
}

fn explain_certificate_error(error: &CertificateError, name: &str) -> io::Error {
    const SET_SERVER_NAME: &str = "set server_name to a name in the certificate";
    const VERIFY_CHAIN: &str = "add tls=verify-chain to check only its authority";
    let (what, advice) = match error {
        // `BadSignature` usually means that the certificate authority was recreated with the same
        // name but a new key.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => (
            "is not signed by a trusted authority",
            Some(
                "set ca to the certificate of its authority (in psql: sslrootcert), or add \
                 tls=encrypt-only, which also accepts an impostor",
            ),
        ),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => (
            "has expired",
            Some("renew it on the server, or correct the clock of this machine"),
        ),
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => (
            "is not valid yet",
            Some("correct the clock of this machine, or that of its authority"),
        ),
        CertificateError::NotValidForName => return wrong_name(name, SET_SERVER_NAME),
        CertificateError::NotValidForNameContext { presented, .. } => {
            let names = presented.iter().take(3).map(|it| extract_quoted_name(it));
            let advice = match &*Vec::from_iter(names).join(", ") {
                "" => format!("it contains no name at all, so {VERIFY_CHAIN}"),
                names => format!("{SET_SERVER_NAME}: {names}, or {VERIFY_CHAIN}"),
            };
            return wrong_name(name, &advice);
        }
        CertificateError::Revoked => ("has been revoked", None),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            ("is not a server certificate", None)
        }
        CertificateError::Other(OtherError(other)) => match &*other.to_string() {
            IS_AUTHORITY => (
                "is self-signed as an authority (CA:TRUE)",
                Some(
                    "set ca to it (sslrootcert in psql, not possible on MySQL), or add \
                     tls=encrypt-only, which also accepts an impostor",
                ),
            ),
            OLD_VERSION => (
                "has X.509 version 1, which cannot be checked",
                Some(
                    "give the server one of version 3, or add tls=encrypt-only, which also \
                     accepts an impostor",
                ),
            ),
            other => (&*format!("cannot be used: {other}"), None),
        },
        other => (&*format!("cannot be used: {other}"), None),
    };
    permanent_error(&format!("the certificate of {name} {what}"), advice)
}

fn wrong_name(name: &str, advice: &str) -> io::Error {
    let problem = format!("the certificate is not valid for {name}");
    permanent_error(&problem, Some(advice))
}

/// Extracts the name from text such as `DnsName("a.example")`.
fn extract_quoted_name(shown: &str) -> &str {
    shown.split('"').nth(1).unwrap_or(shown)
}

/// Explains why a client certificate and its key cannot be used.
pub(super) fn invalid_client_certificate(chain: &Path, key: &Path, error: &Error) -> String {
    let chain = shown_path(chain);
    let key = shown_path(key);
    match error {
        Error::InconsistentKeys(_) => {
            format!("the key in {key} does not belong to the first certificate in {chain}")
        }
        error if has_cause(error, OLD_VERSION) => {
            format!("{chain} has X.509 version 1, but a client certificate needs version 3")
        }
        error => format!("{chain} and {key} cannot be used: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_says(error: CertificateError, expected: &str) {
        let text = explain_certificate_error(&error, "host").to_string();
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn wrong_name_lists_the_first_names_of_the_certificate() {
        let error = |names: &[&str]| CertificateError::NotValidForNameContext {
            expected: "host".try_into().unwrap(),
            presented: names.iter().map(ToString::to_string).collect(),
        };
        let names = [
            r#"DnsName("a")"#,
            "IpAddress(::1)",
            r#"DnsName("*.b")"#,
            "c",
        ];
        assert_says(error(&names), "certificate: a, IpAddress(::1), *.b, or add");
        assert_says(error(&names[..1]), "certificate: a, or add");
        assert_says(error(&[]), "no name at all");
        assert_says(CertificateError::NotValidForName, "set server_name");
    }
}
