//! Opens sockets to a member.

use std::io;

use hyper_util::rt::TokioIo;
use tenure_client::engine::StoreError;
use tenure_client::internal::dial::{self, tokio::Resetter};
use tenure_client::{DatabaseUrl, StoreFault};
use tokio::io::{AsyncRead, AsyncWrite};

pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

#[derive(Clone)]
pub(crate) struct Dialer {
    address: (String, u16),
    /// Says which address of the name comes first. A member that accepts connections may still be
    /// cut off.
    round: usize,
    pub(crate) resetter: Resetter,
    #[cfg(feature = "_tls")]
    tls: Option<(tokio_rustls::TlsConnector, String)>,
}

impl Dialer {
    /// Reads the files for TLS, so that a renewed certificate is used from the next connection on.
    #[cfg_attr(not(feature = "_tls"), allow(unused_variables))]
    pub(crate) fn new(
        url: &DatabaseUrl,
        host: &str,
        port: &str,
        round: usize,
    ) -> Result<Dialer, StoreError> {
        let port = port
            .parse()
            .map_err(|_| StoreError::new(StoreFault::WrongSettings, "check the port"))?;
        #[cfg(feature = "_tls")]
        let tls = if tenure_client::internal::tls_mode(url).uses_tls() {
            let mut config = tenure_client::internal::tls_config(url).map_err(|text| {
                StoreError::advised(
                    StoreFault::WrongSettings,
                    "check the files in ca, cert and key",
                    text,
                )
            })?;
            config.alpn_protocols = vec![b"h2".to_vec()];
            let name = url.setting("server_name").unwrap_or(host);
            Some((std::sync::Arc::new(config).into(), name.to_owned()))
        } else {
            None
        };
        Ok(Dialer {
            address: (host.to_owned(), port),
            round,
            resetter: Resetter::default(),
            #[cfg(feature = "_tls")]
            tls,
        })
    }

    /// Returns the error with which the server ends a connection on which the client says nothing.
    ///
    /// With TLS 1.3, the server refuses a certificate after the handshake. A client that writes
    /// at once may only see a broken pipe.
    #[cfg(feature = "_tls")]
    pub(crate) async fn refusal(self) -> Option<io::Error> {
        self.tls.as_ref()?;
        let mut socket = self.dial().await.ok()?.into_inner();
        tokio::io::AsyncReadExt::read_u8(&mut socket).await.err()
    }

    pub(crate) async fn dial(self) -> io::Result<TokioIo<Box<dyn Socket>>> {
        let mut addresses = dial::look_up(&self.address.0, self.address.1).await?;
        let first = self.round % addresses.len().max(1);
        addresses.rotate_left(first);
        let (socket, _) = dial::tokio::race(&mut addresses).await?;
        let socket = self.resetter.add(socket);
        #[cfg(feature = "_tls")]
        if let Some((connector, name)) = self.tls {
            let name = name.try_into().map_err(io::Error::other)?;
            return Ok(TokioIo::new(Box::new(
                connector.connect(name, socket).await?,
            )));
        }
        Ok(TokioIo::new(Box::new(socket)))
    }
}
