//! Builds the HTTP client.
//!
//! The client of `kube` speaks only HTTP/1.1, and so needs a TLS handshake for each concurrent
//! request. With HTTP/2, all requests and the watch share one connection. Through a proxy, the
//! client of `kube` is used as it is.

use std::sync::Arc;
use std::time::Duration;

use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder};
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use jiff::Timestamp;
use kube_client::client::ConfigExt;
use kube_client::client::middleware::AuthLayer;
use kube_client::config::AuthInfo;
use kube_client::{Client, Config};
use rustls::ClientConfig;
use tenure_client::engine::StoreError;
use tenure_client::internal::dial::tokio::Resetter;
use tenure_client::internal::install_tls_provider;
use tower::{BoxError, ServiceBuilder};

use crate::{certificate, error, files, plugin, socket};

/// A silent connection gets a ping after this time, and is closed after this time again.
const PING_INTERVAL: Duration = Duration::from_secs(10);

type NewClient = dyn Fn(Resetter) -> Result<Client, BoxError> + Send + Sync;

/// Makes new connections with the same credentials, so that a broken connection does not wait for a
/// login plugin.
pub(crate) struct Transport {
    pub(crate) config: Config,
    /// When the credentials of a login plugin expire.
    pub(crate) expires_at: Option<Timestamp>,
    new_client: Arc<NewClient>,
}

impl Transport {
    /// Reads the files of the credentials, or runs the login plugin.
    pub(crate) async fn new(config: Config) -> Result<Transport, StoreError> {
        install_tls_provider();
        let mut settings = config.clone();
        // Like kubectl, send no credentials in clear text.
        if settings.cluster_url.scheme_str() != Some("https") {
            settings.auth_info = AuthInfo {
                impersonate: settings.auth_info.impersonate,
                impersonate_groups: settings.auth_info.impersonate_groups,
                ..AuthInfo::default()
            };
        }
        let expires_at = plugin::resolve(&mut settings.auth_info).await?;
        let new_client = blocking(&config, move || -> Result<Arc<NewClient>, BoxError> {
            files::read_login(&mut settings.auth_info)?;
            if settings.proxy_url.is_some() {
                return Ok(Arc::new(move |_| Ok(Client::try_from(settings.clone())?)));
            }
            let tls = certificate::tls_config(settings.clone())?;
            let auth = settings.auth_layer()?;
            Ok(Arc::new(move |resetter| {
                direct_client(&settings, tls.clone(), auth.as_ref(), resetter)
            }))
        });
        let new_client = new_client.await?;
        Ok(Transport {
            config,
            expires_at,
            new_client,
        })
    }

    /// Returns a client that has no connection yet.
    pub(crate) async fn client(&self, resetter: Resetter) -> Result<Client, StoreError> {
        let new_client = Arc::clone(&self.new_client);
        blocking(&self.config, move || new_client(resetter)).await
    }
}

async fn blocking<T: Send + 'static>(
    config: &Config,
    work: impl FnOnce() -> Result<T, BoxError> + Send + 'static,
) -> Result<T, StoreError> {
    let result = crate::threads::spawn(work).await;
    let plugin = config.auth_info.exec.as_ref().map(plugin::name);
    let result = result.unwrap_or_else(|error| Err(error.into()));
    result.map_err(|error| error::of_settings(&*error, plugin))
}

fn direct_client(
    config: &Config,
    tls: ClientConfig,
    auth: Option<&AuthLayer>,
    resetter: Resetter,
) -> Result<Client, BoxError> {
    let tcp = tower::service_fn(move |server| socket::open(server, resetter.clone()));
    let mut tls = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http();
    if let Some(name) = config.tls_server_name.clone() {
        tls = tls.with_server_name_resolver(FixedServerNameResolver::new(name.try_into()?));
    }
    let http = legacy::Client::builder(TokioExecutor::new())
        .timer(TokioTimer::new())
        .pool_timer(TokioTimer::new())
        .http2_keep_alive_interval(PING_INTERVAL)
        .http2_keep_alive_timeout(PING_INTERVAL)
        .build(tls.enable_all_versions().wrap_connector(tcp));
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(auth)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(http);
    Ok(Client::new(service, &config.default_namespace))
}
