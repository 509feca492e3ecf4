//! Reads the client certificate of a kubeconfig.
//!
//! `kube` refuses the version 1 of X.509, which `openssl x509 -req` makes and the server accepts.

use std::sync::Arc;

use data_encoding::BASE64_MIME;
use kube_client::Config;
use kube_client::client::ConfigExt;
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use secrecy::ExposeSecret;
use tower::BoxError;

/// Returns the settings for TLS, with the client certificate if there is one.
pub(crate) fn tls_config(mut config: Config) -> Result<ClientConfig, BoxError> {
    let login = std::mem::take(&mut config.auth_info);
    let mut tls = config.rustls_client_config()?;
    let decode = |data: Option<&str>| data.map(|it| BASE64_MIME.decode(it.as_bytes())).transpose();
    let chain = decode(login.client_certificate_data.as_deref())?;
    let key = decode(login.client_key_data.as_ref().map(|it| it.expose_secret()))?;
    if chain.is_none() && key.is_none() {
        return Ok(tls);
    }
    // The errors of the parser can quote the key.
    let key = key.and_then(|pem| PrivateKeyDer::from_pem_slice(&pem).ok());
    let key = key.ok_or("the client key is missing, or is not in the format PEM")?;
    let key = tls.crypto_provider().key_provider.load_private_key(key)?;
    let chain = Result::from_iter(CertificateDer::pem_slice_iter(&chain.unwrap_or_default()));
    let chain: Vec<_> = chain.unwrap_or_default();
    let own = chain.first();
    let own = own.ok_or("the client certificate is missing, or is not in the format PEM")?;
    if let Some(public) = key.public_key()
        && !own.windows(public.len()).any(|part| *part == *public)
    {
        return Err("the client key does not belong to the client certificate".into());
    }
    tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key)));
    Ok(tls)
}
