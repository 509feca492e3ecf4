//! The driver's settings for TLS.

use std::path::PathBuf;

use mysql_async::{ClientIdentity, DriverError, Error, IoError, Opts, SslOpts};
use rustls::RootCertStore;
use tenure_client::engine::StoreError;
use tenure_client::internal::{TlsMode, explain_tls_error, install_tls_provider, read_tls_file};
use tenure_client::{DatabaseUrl, StoreFault};

/// The driver skips the check of the name only if the error of that check contains this word, which
/// rustls does not write. But rustls quotes the name that was expected. It checks the name last, so
/// no other error is skipped.
const ANY_NAME: &str = "NotValidForName";

/// Returns the settings for a mode that uses TLS.
pub(crate) fn settings(url: &DatabaseUrl, mode: TlsMode) -> Result<SslOpts, String> {
    install_tls_provider();
    let file = |name| url.setting(name).map(PathBuf::from);
    let (checks_chain, skips_only_name) = match mode {
        TlsMode::Off | TlsMode::Prefer | TlsMode::EncryptOnly => (false, false),
        TlsMode::VerifyChain => (true, true),
        TlsMode::VerifyFull => (true, false),
    };
    let authorities = match file("ca") {
        None if checks_chain => system_authorities().map(Into::into).collect(),
        _ => Vec::new(),
    };
    let name = if skips_only_name {
        Some(ANY_NAME)
    } else {
        url.setting("server_name")
    };
    // The driver needs some authority even if it checks nothing.
    let is_replaced =
        file("ca").is_some() || checks_chain && url.setting("built_in_roots") == Some("false");
    let settings = SslOpts::default()
        .with_root_certs(authorities)
        .with_disable_built_in_roots(is_replaced)
        .with_danger_tls_hostname_override(name.map(str::to_owned))
        .with_danger_skip_domain_validation(skips_only_name)
        .with_danger_accept_invalid_certs(!checks_chain);
    // Report a wrong path at once.
    with_files(settings, url)
}

/// Returns the settings of `server` for a new connection.
pub(crate) fn reload(server: &Opts, url: &DatabaseUrl) -> Result<SslOpts, StoreError> {
    let settings = server.ssl_opts().cloned().unwrap_or_default();
    with_files(settings, url).map_err(|text| StoreError::new(StoreFault::Io, text))
}

/// Adds what the files contain now. The driver would not skip a byte order mark.
fn with_files(mut settings: SslOpts, url: &DatabaseUrl) -> Result<SslOpts, String> {
    let read = |name| {
        url.setting(name)
            .map(|file| read_tls_file(file.as_ref()).map_err(|it| it.to_string()))
            .transpose()
    };
    if let Some(authorities) = read("ca")? {
        settings = settings.with_root_certs(vec![authorities.into()]);
    }
    let identity = read("cert")?.zip(read("key")?);
    Ok(settings.with_client_identity(
        identity.map(|(cert, key)| ClientIdentity::new(cert.into(), key.into())),
    ))
}

/// Explains an error if it comes from rustls.
pub(crate) fn explain(error: &Error, server: &Opts) -> Option<StoreError> {
    let error = match error {
        Error::Io(IoError::Io(error)) => error,
        Error::Io(IoError::Tls(_)) | Error::Driver(DriverError::NoKeyFound) => {
            let advice = "check the files in ca, cert and key, and the name of the server";
            return Some(StoreError::advised(
                StoreFault::WrongSettings,
                advice,
                error,
            ));
        }
        _ => return None,
    };
    let name = server
        .ssl_opts()?
        .tls_hostname_override()
        .filter(|name| *name != ANY_NAME);
    Some(explain_tls_error(
        error.get_ref()?.downcast_ref()?,
        name.unwrap_or(server.ip_or_hostname()),
    ))
}

/// Returns the authorities of the system. Skips those that cannot be parsed, for which the driver
/// would fail.
fn system_authorities() -> impl Iterator<Item = Vec<u8>> {
    let certificates = rustls_native_certs::load_native_certs().certs.into_iter();
    let usable =
        certificates.filter(|certificate| RootCertStore::empty().add(certificate.clone()).is_ok());
    usable.map(|certificate| certificate.to_vec())
}
