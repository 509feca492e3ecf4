//! TLS for all runtimes. A TLS [`Stream`](crate::runtime::Stream) wraps the stream of the runtime.

mod explain;
mod stream;
mod verifier;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use tenure_core::redis::NodeAddress;

use crate::os::input::read_tls_file;
use crate::os::printable::shown_path;
use crate::os::runtime::{Endpoint, Stream};
use crate::types::error::Error;
use crate::types::store_error::StoreError;
use crate::url::DatabaseUrl;
use crate::url::settings::Settings;
use crate::url::tls_mode::TlsMode;
use stream::TlsStream;
use verifier::Verifier;

/// The settings for TLS: which certificates to trust, and which client certificate to present. Pass
/// these settings to [`Config::tls`](crate::Config::tls), or use the parameters of a `rediss://` or
/// `valkeys://` URL.
///
/// By default, the client verifies the server's certificate: its chain, its validity period and its
/// name. It supports TLS 1.2 and 1.3.
///
/// The client reads the certificate and key files when it is created, to report errors immediately.
/// It reads them again for every new connection, so you can renew a certificate without a restart.
///
/// ```
/// # use tenure_client as tenure;
/// use tenure::{Config, Tls};
///
/// let tls = Tls::new()
///     .ca("/etc/redis/ca.pem")
///     .certificate("/etc/redis/worker.pem", "/etc/redis/worker.key")
///     .server_name("redis.internal");
/// let config = Config::from_url("rediss://10.0.0.7")?.tls(tls);
/// # Ok::<(), tenure::Error>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use = "settings do nothing without a client"]
pub struct Tls {
    ca: Option<PathBuf>,
    certificate: Option<(PathBuf, PathBuf)>,
    server_name: Option<String>,
    pub(crate) mode: TlsMode,
}

impl Tls {
    /// Creates the default settings. The client trusts the system's certificate authorities and
    /// presents no certificate of its own. The server's certificate must be valid for the host name
    /// in the URL.
    ///
    /// If the system's root certificates are in an unusual place, set the environment variable
    /// `SSL_CERT_FILE` or `SSL_CERT_DIR`.
    pub fn new() -> Tls {
        Tls::default()
    }

    pub(crate) fn of(settings: &Settings) -> Tls {
        let path = |name| settings.get(name).map(PathBuf::from);
        Tls {
            ca: path("ca"),
            certificate: path("cert").zip(path("key")),
            server_name: settings.get("server_name").map(Into::into),
            mode: TlsMode::of(settings),
        }
    }

    /// Trusts only the certificate authorities in this PEM file, usually those of your
    /// organization. To trust a self-signed server certificate, pass the file that contains this
    /// certificate.
    pub fn ca(mut self, file: impl Into<PathBuf>) -> Tls {
        self.ca = Some(file.into());
        self
    }

    /// Sets the certificate that the client presents if the server asks for one. Both files are in
    /// PEM format. `chain` contains the client certificate, followed by the certificates of its
    /// authorities. `key` contains the private key, which must not be encrypted.
    pub fn certificate(mut self, chain: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Tls {
        self.certificate = Some((chain.into(), key.into()));
        self
    }

    /// Sets the name or address for which the server's certificate must be valid. Default: the host
    /// of the URL.
    ///
    /// With a cluster or sentinels, this name applies to all of them and to all servers. By
    /// default, a server that is announced by name needs a certificate for that name. One that is
    /// announced by its IP address needs a certificate for that address or for a host of the URL.
    pub fn server_name(mut self, name: impl Into<String>) -> Tls {
        self.server_name = Some(name.into());
        self
    }

    /// Checks that a trusted authority has signed the server's certificate, but not the name in it.
    /// Every server with a certificate from that authority can then pose as yours, so use this
    /// together with [`ca`](Tls::ca).
    pub fn verify_chain_only(mut self) -> Tls {
        self.mode = TlsMode::VerifyChain;
        self
    }

    /// Encrypts the connection, but accepts every certificate. This protects against listeners, but
    /// not against a false server.
    pub fn encrypt_only(mut self) -> Tls {
        self.mode = TlsMode::EncryptOnly;
        self
    }

    /// Returns the system's root certificates, or none if they are not needed.
    fn system_roots(&self) -> Result<Arc<RootCertStore>, &'static str> {
        let mut roots = RootCertStore::empty();
        if self.ca.is_none() && self.mode >= TlsMode::VerifyChain {
            // Skip certificates that cannot be parsed, because the other certificates are still
            // usable.
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            if roots.is_empty() {
                return Err(
                    "this system has no trusted certificate authorities; install ca-certificates, \
                     or set ca",
                );
            }
        }
        Ok(Arc::new(roots))
    }

    /// `other_names` may be in the certificate instead of the name of the connection.
    fn config(
        &self,
        system_roots: &Arc<RootCertStore>,
        other_names: Vec<ServerName<'static>>,
    ) -> Result<ClientConfig, String> {
        let provider = tls_provider().ok_or("enable the feature `tls-aws-lc` or `tls`")?;
        let (roots, trusted) = match &self.ca {
            None => (Arc::clone(system_roots), Vec::new()),
            Some(file) => read_root_certificates(file)?,
        };
        let verifier = Verifier {
            mode: self.mode,
            roots,
            trusted,
            other_names,
            algorithms: provider.signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &self.certificate {
            None => builder.with_no_client_auth(),
            Some((chain, key)) => builder
                .with_client_auth_cert(read_certificates(chain)?, read_private_key(key)?)
                .map_err(|error| explain::invalid_client_certificate(chain, key, &error))?,
        };
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

/// Reads the files that the URL of a database names, and returns the settings for rustls. For
/// the stores of this project.
pub fn tls_config(url: &DatabaseUrl) -> Result<ClientConfig, String> {
    let tls = Tls::of(&url.settings);
    tls.config(&tls.system_roots()?, Vec::new())
}

/// Explains an error of rustls on a connection to the database at `host`.
pub fn explain_tls_error(error: &rustls::Error, host: &str) -> StoreError {
    explain::store_error(error, ServerName::try_from(host).ok().as_ref())
}

/// Gives the process a crypto provider, unless it has one. Database drivers use that provider,
/// and rustls panics if there is none and the program contains two.
pub fn install_tls_provider() {
    if let Some(provider) = built_in_provider() {
        let _ = provider.install_default();
    }
}

/// Returns the provider for Tenure's connections. With `tls` alone, this is always ring: an
/// installed provider may lack what the server needs.
pub fn tls_provider() -> Option<Arc<CryptoProvider>> {
    let installed = if cfg!(feature = "tls-aws-lc") {
        CryptoProvider::get_default()
    } else {
        None
    };
    (installed.cloned()).or_else(|| built_in_provider().map(Arc::new))
}

#[allow(
    deprecated,
    reason = "`tls` is for programs that use ring, whose own TLS can panic beside aws-lc"
)]
fn built_in_provider() -> Option<CryptoProvider> {
    cfg_select! {
        feature = "tls-aws-lc" => Some(rustls::crypto::aws_lc_rs::default_provider()),
        feature = "tls" => Some(rustls::crypto::ring::default_provider()),
        _ => None,
    }
}

/// Opens TLS connections to the servers of one client.
#[derive(Debug)]
pub(crate) struct Connector {
    tls: Tls,
    /// The hosts of the URL, or only [`Tls::server_name`]. Never empty.
    names: Vec<ServerName<'static>>,
    /// The system's root certificates, cached because reading them is slow. Empty if [`Tls::ca`] is
    /// set.
    system_root_certificates: Arc<RootCertStore>,
}

impl Connector {
    /// Creates a connector. Also reads the certificate and key files, to report errors early.
    ///
    /// # Errors
    /// Returns an error if the server name is missing or invalid, or if a file cannot be used.
    pub(crate) fn new(
        tls: &Tls,
        first: &Endpoint,
        hosts: &[NodeAddress],
    ) -> Result<Connector, Error> {
        let mut names = vec![server_name(tls, first).map_err(Error::invalid_input)?];
        if tls.server_name.is_none() {
            for host in hosts.iter().skip(1) {
                names.push(parse_name(&host.host).map_err(Error::invalid_input)?);
            }
        }
        let connector = Connector {
            names,
            system_root_certificates: tls.system_roots().map_err(Error::invalid_input)?,
            tls: tls.clone(),
        };
        connector.config(Vec::new()).map_err(Error::invalid_input)?;
        Ok(connector)
    }

    /// Waits for `dial` to connect to the server, and performs the TLS handshake. The connect
    /// timeout includes the handshake. Session resumption is disabled, so every connection verifies
    /// the server's certificate.
    ///
    /// # Errors
    /// Returns an error if the connection or the handshake fails, or if a certificate file or key
    /// file can no longer be loaded.
    pub(crate) async fn connect<S: Stream>(
        self: Arc<Self>,
        endpoint: Endpoint,
        dial: impl Future<Output = io::Result<S>>,
    ) -> io::Result<TlsStream<S>> {
        let (name, other_names) = self
            .names_of(&endpoint)
            .map_err(|why| explain::permanent_error(why, None))?;
        let config = Arc::new(self.config(other_names).map_err(explain::temporary_error)?);
        let connection = ClientConnection::new(config, name.clone());
        let connection = connection.map_err(io::Error::other)?;
        TlsStream::open(dial.await?, connection, &name).await
    }

    /// Returns the name to send to a server, and the other names that its certificate may have.
    ///
    /// Clusters and sentinels announce IP addresses by default, while certificates usually have the
    /// name that users put in the URL.
    fn names_of(
        &self,
        endpoint: &Endpoint,
    ) -> Result<(ServerName<'static>, Vec<ServerName<'static>>), &'static str> {
        let own = server_name(&self.tls, endpoint)?;
        let is_name = |name: &ServerName<'_>| matches!(name, ServerName::DnsName(_));
        if is_name(&own) {
            return Ok((own, Vec::new()));
        }
        let sent = self.names.iter().find(|name| is_name(name)).unwrap_or(&own);
        let sent = sent.clone();
        Ok((sent, [&self.names[..], &[own]].concat()))
    }

    fn config(&self, other_names: Vec<ServerName<'static>>) -> Result<ClientConfig, String> {
        self.tls.config(&self.system_root_certificates, other_names)
    }
}

fn server_name(tls: &Tls, endpoint: &Endpoint) -> Result<ServerName<'static>, &'static str> {
    let name = match (&tls.server_name, endpoint) {
        (Some(name), _) | (None, Endpoint::Tcp { host: name, .. }) => name,
        (None, Endpoint::Unix { .. }) => {
            return Err(
                "TLS over a Unix socket needs server_name, the name in the certificate of the \
                 server",
            );
        }
    };
    parse_name(name)
}

fn parse_name(name: &str) -> Result<ServerName<'static>, &'static str> {
    let name = ServerName::try_from(name.to_owned()).ok();
    name.ok_or("the server name for TLS is not a valid host name or IP address; set server_name")
}

/// Returns the certificates of a file: as authorities, and as they are.
fn read_root_certificates(
    file: &Path,
) -> Result<(Arc<RootCertStore>, Vec<CertificateDer<'static>>), String> {
    let mut roots = RootCertStore::empty();
    let certificates = read_certificates(file)?;
    match roots.add_parsable_certificates(certificates.iter().cloned()) {
        (0, _) => Err(format!(
            "{} has a bad certificate, and no other",
            shown_path(file)
        )),
        _ => Ok((Arc::new(roots), certificates)),
    }
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = read_tls_file(file).map_err(|it| it.to_string())?;
    let file = shown_path(file);
    match CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        // Do not include the parser's error, because it may contain parts of the file.
        _ => Err(format!("{file} contains no certificate in PEM format")),
    }
}

fn read_private_key(file: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let text = read_tls_file(file).map_err(|it| it.to_string())?;
    let file = shown_path(file);
    let key = PrivateKeyDer::from_pem_slice(&text);
    key.map_err(|_| format!("{file} contains no unencrypted private key in PEM format"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_with_an_ip_address_may_have_the_certificate_of_a_host_in_the_url() {
        let tcp = |host: &str| Endpoint::Tcp {
            host: host.into(),
            port: 1,
        };
        let names = |tls: Tls, node| {
            let hosts = ["a", "b"].map(|host| NodeAddress::new(host, 1));
            let connector = Connector::new(&tls.encrypt_only(), &tcp("a"), &hosts).unwrap();
            let (sent, others) = connector.names_of(&tcp(node)).unwrap();
            let others = Vec::from_iter(others.iter().map(ServerName::to_str));
            format!("{}: {}", sent.to_str(), others.join(" "))
        };
        assert_eq!(names(Tls::new(), "c"), "c: ");
        assert_eq!(names(Tls::new(), "10.0.0.1"), "a: a b 10.0.0.1");
        assert_eq!(names(Tls::new().server_name("s"), "c"), "s: ");
        assert_eq!(names(Tls::new().server_name("s"), "10.0.0.1"), "s: ");
    }
}
