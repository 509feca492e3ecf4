//! The connection to one member of the cluster, and its login.

use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, Stream, StreamExt};
use hyper_util::rt::TokioIo;
use prost::Message;
use tenure_client::engine::StoreError;
use tenure_client::{DatabaseUrl, StoreFault};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tonic::client::Grpc;
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::error;
use crate::messages::{
    AUTHENTICATE, Authenticate, AuthenticateResponse, RANGE, Range, RangeResponse, WATCH,
    WatchRequest, WatchResponse,
};

/// How long a member has to answer before the next one is tried as well.
const HEAD_START: Duration = Duration::from_millis(150);
/// The pause before a member that has failed is tried again, while another one has not answered yet.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

#[derive(Clone)]
pub(crate) struct Connection {
    /// The position of the member in the URL.
    pub(crate) member: usize,
    host: String,
    channel: Channel,
    url: Arc<DatabaseUrl>,
    token: Arc<Mutex<Option<AsciiMetadataValue>>>,
}

impl Connection {
    /// Connects to the first member that can read `probe`, beginning with the member at this position.
    pub(crate) async fn open(
        url: &Arc<DatabaseUrl>,
        first: usize,
        probe: &[u8],
    ) -> Result<Connection, StoreError> {
        let list = |name| url.setting(name).unwrap_or_default().split(',');
        let mut members = Vec::from_iter(iter::zip(list("host"), list("port")).enumerate());
        let count = members.len();
        members.rotate_left(first % count);
        let attempt = async |turn: usize, pause: Duration| {
            tokio::time::sleep(pause).await;
            let (member, (host, port)) = members[turn];
            let connection = Connection::to(url, member, host, port).await?;
            connection.log_in(None).await?;
            connection.revision(probe).await.map(|_| connection)
        };
        let start = |turn, pause| attempt(turn, pause).map(move |result| (turn, result));
        let first_attempts = (0..count).map(|turn| start(turn, HEAD_START * turn as u32));
        let mut attempts = FuturesUnordered::from_iter(first_attempts);
        let mut has_failed = vec![false; count];
        while let Some((turn, result)) = attempts.next().await {
            has_failed[turn] = true;
            match result {
                // All members have the same users.
                Err(error) if error.fault != StoreFault::Denied && has_failed.contains(&false) => {
                    // During an election, the healthy members refuse at once, while the old leader may stay silent for ever.
                    if error.fault.is_temporary() {
                        attempts.push(start(turn, RETRY_PAUSE));
                    }
                }
                result => return result,
            }
        }
        Err(StoreError::new(StoreFault::WrongSettings, "name a member"))
    }

    async fn to(
        url: &Arc<DatabaseUrl>,
        member: usize,
        host: &str,
        port: &str,
    ) -> Result<Connection, StoreError> {
        let dialer = Dialer::new(url, host, port)?;
        let connector = tower::service_fn(move |_| dialer.clone().dial());
        // The dialer ignores this address, and so does etcd.
        let endpoint = Endpoint::from_static("http://etcd");
        let channel = endpoint.connect_with_connector(connector).await;
        Ok(Connection {
            member,
            channel: channel.map_err(|error| error::of_connection(&error, host))?,
            host: host.to_owned(),
            url: Arc::clone(url),
            token: Arc::default(),
        })
    }

    /// Gets a new token, unless another task has replaced the `expired` one.
    async fn log_in(&self, expired: Option<AsciiMetadataValue>) -> Result<(), StoreError> {
        let mut token = self.token.lock().await;
        let Some(user) = self.url.setting("user").filter(|_| *token == expired) else {
            return Ok(());
        };
        let login = Authenticate {
            name: user.to_owned(),
            password: self.url.password().unwrap_or_default().to_vec(),
        };
        *token = match self
            .send::<_, AuthenticateResponse>(AUTHENTICATE, login, None)
            .await
        {
            Ok(response) => response.token.parse().ok(),
            Err(status) if status.message().contains("authentication is not enabled") => None,
            Err(status) => return Err(self.explain(&status)),
        };
        Ok(())
    }

    /// Reads a key, and returns the current revision of the cluster.
    pub(crate) async fn revision(&self, key: &[u8]) -> Result<i64, StoreError> {
        let response: RangeResponse = self.call(RANGE, Range::of(key.to_vec())).await?;
        Ok(response.header.revision)
    }

    /// Sends a request. It is repeated only if etcd has refused it because the login has expired.
    pub(crate) async fn call<Q, R>(&self, path: &'static str, message: Q) -> Result<R, StoreError>
    where
        Q: Message + Clone + 'static,
        R: Message + Default + 'static,
    {
        let result = self.call_for_status(path, message).await?;
        result.map_err(|status| self.explain(&status))
    }

    /// Like [`call`](Self::call), but returns etcd's own status if the request itself fails.
    pub(crate) async fn call_for_status<Q, R>(
        &self,
        path: &'static str,
        message: Q,
    ) -> Result<Result<R, Status>, StoreError>
    where
        Q: Message + Clone + 'static,
        R: Message + Default + 'static,
    {
        let token = self.token.lock().await.clone();
        let mut result = self.send(path, message.clone(), token.clone()).await;
        if result.as_ref().is_err_and(error::needs_login) {
            self.log_in(token).await?;
            let token = self.token.lock().await.clone();
            result = self.send(path, message, token).await;
        }
        Ok(result)
    }

    async fn send<Q: Message + 'static, R: Message + Default + 'static>(
        &self,
        path: &'static str,
        message: Q,
        token: Option<AsciiMetadataValue>,
    ) -> Result<R, Status> {
        let (request, path) = (request(message, token), path.parse().expect("it is a path"));
        let mut grpc = self.grpc().await?;
        let response = grpc.unary(request, path, ProstCodec::default()).await?;
        Ok(response.into_inner())
    }

    /// Opens a stream with these watches.
    pub(crate) async fn watch(
        &self,
        watches: [WatchRequest; 2],
    ) -> Result<impl Stream<Item = Result<WatchResponse, Status>> + use<>, Status> {
        let token = self.token.lock().await.clone();
        let request = request(stream::iter(watches).chain(stream::pending()), token);
        let (mut grpc, path) = (self.grpc().await?, WATCH.parse().expect("it is a path"));
        let response = grpc.streaming(request, path, ProstCodec::default()).await?;
        Ok::<Streaming<WatchResponse>, _>(response.into_inner())
    }

    async fn grpc(&self) -> Result<Grpc<Channel>, Status> {
        // A batch of stored results can exceed the default limit.
        let mut grpc = Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        let ready = grpc.ready().await;
        ready.map_err(|error| Status::from_error(error.into()))?;
        Ok(grpc)
    }

    pub(crate) fn explain(&self, status: &Status) -> StoreError {
        error::of_status(status, &self.host)
    }
}

fn request<T>(message: T, token: Option<AsciiMetadataValue>) -> Request<T> {
    let mut request = Request::new(message);
    let metadata = request.metadata_mut();
    // Without this, a member that is cut off lets reads hang and watches stay silent.
    metadata.insert("hasleader", MetadataValue::from_static("true"));
    if let Some(mut token) = token {
        token.set_sensitive(true);
        metadata.insert("token", token);
    }
    request
}

/// Opens sockets to one member.
#[derive(Clone)]
struct Dialer {
    address: (String, u16),
    #[cfg(feature = "tls")]
    tls: Option<(tokio_rustls::TlsConnector, String)>,
}

impl Dialer {
    /// Reads the files for TLS, so that a renewed certificate is used from the next connection on.
    #[cfg_attr(not(feature = "tls"), allow(unused_variables))]
    fn new(url: &DatabaseUrl, host: &str, port: &str) -> Result<Dialer, StoreError> {
        let wrong = |text| StoreError::new(StoreFault::WrongSettings, text);
        let port = port
            .parse()
            .map_err(|_| wrong("check the port".to_owned()))?;
        #[cfg(feature = "tls")]
        let tls = match tenure_client::internal::tls_mode(url).uses_tls() {
            false => None,
            true => {
                let mut config = tenure_client::Tls::config_for_database(url).map_err(|text| {
                    wrong(format!("check the files in ca, cert and key; {text}"))
                })?;
                config.alpn_protocols = vec![b"h2".to_vec()];
                let name = url.setting("server_name").unwrap_or(host);
                Some((Arc::new(config).into(), name.to_owned()))
            }
        };
        Ok(Dialer {
            address: (host.to_owned(), port),
            #[cfg(feature = "tls")]
            tls,
        })
    }

    async fn dial(self) -> io::Result<TokioIo<Box<dyn Socket>>> {
        let socket = TcpStream::connect(self.address).await?;
        socket.set_nodelay(true)?;
        #[cfg(feature = "tls")]
        if let Some((connector, name)) = self.tls {
            let name = name.try_into().map_err(io::Error::other)?;
            return Ok(TokioIo::new(Box::new(
                connector.connect(name, socket).await?,
            )));
        }
        Ok(TokioIo::new(Box::new(socket)))
    }
}
