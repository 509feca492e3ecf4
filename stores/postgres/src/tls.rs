//! TLS with the settings and the checks of the Redis client.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tenure_client::engine::StoreError;
use tenure_client::internal::{explain_tls_error, tls_config};
use tenure_client::{DatabaseUrl, StoreFault};
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::socket::Socket;

type Handshake = <MakeRustlsConnect as MakeTlsConnect<Socket>>::TlsConnect;

/// Starts TLS for one connection, and records that it did. The driver does not say whether it has
/// encrypted a connection.
#[derive(Clone)]
pub(crate) struct Connector {
    rustls: MakeRustlsConnect,
    /// The name for which the certificate must be valid.
    name: String,
    was_used: Arc<AtomicBool>,
}

impl Connector {
    /// The files are read for each connection, so that a renewed certificate is used from the next
    /// connection on.
    pub(crate) fn new(url: &DatabaseUrl, host: &str) -> Result<Connector, StoreError> {
        let mut config = tls_config(url).map_err(|text| {
            let advice = "check the files in ca, cert and key (sslrootcert, sslcert and sslkey)";
            StoreError::advised(StoreFault::WrongSettings, advice, text)
        })?;
        // With `sslnegotiation=direct`, the server insists on this name.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(Connector {
            rustls: MakeRustlsConnect::new(config),
            name: url.setting("server_name").unwrap_or(host).to_owned(),
            was_used: Arc::default(),
        })
    }

    pub(crate) fn was_used(&self) -> bool {
        self.was_used.load(Ordering::Relaxed)
    }

    /// Explains an error if it comes from rustls.
    pub(crate) fn explain(&self, error: &tokio_postgres::Error) -> Option<StoreError> {
        let cause: &std::io::Error = std::error::Error::source(error)?.downcast_ref()?;
        Some(explain_tls_error(
            cause.get_ref()?.downcast_ref()?,
            &self.name,
        ))
    }
}

impl TlsConnect<Socket> for Connector {
    type Stream = <Handshake as TlsConnect<Socket>>::Stream;
    type Error = <Handshake as TlsConnect<Socket>>::Error;
    type Future = <Handshake as TlsConnect<Socket>>::Future;

    fn connect(mut self, socket: Socket) -> Self::Future {
        self.was_used.store(true, Ordering::Relaxed);
        let Ok(handshake) =
            MakeTlsConnect::<Socket>::make_tls_connect(&mut self.rustls, &self.name);
        handshake.connect(socket)
    }
}
