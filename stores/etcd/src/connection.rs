//! The connection to one member of the cluster, and its login.

use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::Stream;
use prost::Message;
use tenure_client::engine::StoreError;
use tenure_client::internal::dial::tokio::Resetter;
use tenure_client::internal::{LoginAttempt, LoginGate};
use tenure_client::{DatabaseUrl, StoreFault};
use tenure_swap::{SystemClock, first_connection};
use tokio::sync::Mutex;
use tonic::client::Grpc;
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::dialer::Dialer;
use crate::error;
use crate::messages::{
    AUTHENTICATE, Authenticate, AuthenticateResponse, RANGE, Range, RangeResponse, WATCH,
    WatchRequest, WatchResponse,
};

/// A batch of stored results can exceed the default limit of gRPC.
const MAX_REPLY_BYTES: usize = 64 << 20;
/// How long to wait for the reason of a failed attempt. Other attempts go on meanwhile.
#[cfg(feature = "_tls")]
const REFUSAL_TIME: std::time::Duration = std::time::Duration::from_secs(2);

#[derive(Clone)]
pub(crate) struct Connection {
    /// The position of the member in the URL.
    pub(crate) member: usize,
    host: String,
    channel: Channel,
    pub(crate) resetter: Resetter,
    logins: LoginGate,
    token: Arc<Mutex<Option<AsciiMetadataValue>>>,
}

impl Connection {
    /// Connects to the first member that can read `probe`, beginning with the member at this
    /// position. Also returns whether that read has found a key.
    pub(crate) async fn open(
        url: &DatabaseUrl,
        logins: &LoginGate,
        clock: &SystemClock,
        first: usize,
        probe: &Range,
    ) -> Result<(Connection, bool), StoreError> {
        let list = |name| url.setting(name).unwrap_or_default().split(',');
        let mut members = Vec::from_iter(iter::zip(list("host"), list("port")).enumerate());
        let count = members.len();
        members.rotate_left(first % count);

        // All attempts share one login, so that the gate gets only one result for them.
        let login = begin(logins).await?;
        let has_token = AtomicBool::new(false);
        let spare_login = Mutex::new(());
        let connect = async |number: usize, member, host, dialer| {
            let connection = Connection::to(logins, member, host, dialer).await?;
            // A password costs the server much time. So the spare attempts log in one at a time,
            // and only where a server answers.
            let mut _turn = None;
            if number > 0 && login.user().is_some() {
                let _: Result<RangeResponse, _> = connection.send(RANGE, probe.clone(), None).await;
                _turn = Some(spare_login.lock().await);
            }
            let token = connection.authenticate(&login).await?;
            has_token.fetch_or(token.is_some(), Ordering::Relaxed);
            *connection.token.lock().await = token;
            let found: RangeResponse = connection.call(RANGE, probe.clone()).await?;
            Ok::<_, StoreError>((connection, !found.kvs.is_empty()))
        };

        // `turn` is a position in `members`, and `number` counts the attempts. Each round through
        // the members begins with another address of a host name.
        let attempt = async |turn: usize, number: usize| {
            let (member, (host, port)) = members[turn];
            let dialer = Dialer::new(url, host, port, (first + number) / count)?;
            let result = connect(number, member, host, dialer.clone()).await;
            // A refused certificate can look like a broken connection. Ask for the real reason.
            #[cfg(feature = "_tls")]
            if result.as_ref().is_err_and(|it| it.fault.is_temporary())
                && let Ok(Some(refusal)) =
                    tokio::time::timeout(REFUSAL_TIME, dialer.refusal()).await
            {
                return Err(error::of_connection(&refusal, host));
            }
            result
        };

        let mut attempts = 0;
        let next = |turn| {
            attempts += 1;
            attempt(turn, attempts - 1)
        };
        match first_connection(clock, count, next).await {
            // The password is right, so a missing right must not delay the next login.
            Err(mut error) if has_token.load(Ordering::Relaxed) => {
                if error.fault == StoreFault::Denied && login.handle_right_password() {
                    error.fault = StoreFault::Io;
                }
                Err(error)
            }
            result => login.finish(result),
        }
    }

    async fn to(
        logins: &LoginGate,
        member: usize,
        host: &str,
        dialer: Dialer,
    ) -> Result<Connection, StoreError> {
        let resetter = dialer.resetter.clone();
        let connector = tower::service_fn(move |_| dialer.clone().dial());
        // The dialer ignores this address, and so does etcd.
        let endpoint = Endpoint::from_static("http://etcd");
        let channel = endpoint.connect_with_connector(connector).await;
        Ok(Connection {
            member,
            channel: channel.map_err(|error| error::of_connection(&error, host))?,
            resetter,
            host: host.to_owned(),
            logins: logins.clone(),
            token: Arc::default(),
        })
    }

    /// Gets a new token, unless another task has replaced the `expired` one.
    async fn log_in(&self, expired: Option<AsciiMetadataValue>) -> Result<(), StoreError> {
        let mut token = self.token.lock().await;
        if *token == expired {
            let login = begin(&self.logins).await?;
            // Without a user, the server is not asked, so it has accepted nothing.
            if let Some(result) = self.authenticate(&login).await.transpose() {
                *token = Some(login.finish(result)?);
            } else {
                *token = None;
            }
        }
        Ok(())
    }

    /// Returns a token, unless the client or the server works without passwords.
    async fn authenticate(
        &self,
        login: &LoginAttempt,
    ) -> Result<Option<AsciiMetadataValue>, StoreError> {
        if login.user().is_none() && login.secret().is_none() {
            return Ok(None);
        }
        let request = Authenticate {
            name: login.required_user()?.to_owned(),
            password: login.secret().unwrap_or_default().to_vec(),
        };
        let response: Result<AuthenticateResponse, _> =
            self.send(AUTHENTICATE, request, None).await;
        match response {
            Ok(response) => Ok(response.token.parse().ok()),
            Err(status) if status.message().contains("authentication is not enabled") => Ok(None),
            Err(status) => Err(self.explain(&status)),
        }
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
        let request = request(message, token);
        let path = path.parse().expect("it is a path");
        let mut grpc = self.grpc().await?;
        let response = grpc.unary(request, path, ProstCodec::default()).await?;
        Ok(response.into_inner())
    }

    /// Opens a stream for watches.
    pub(crate) async fn watch(
        &self,
        requests: impl Stream<Item = WatchRequest> + Send + 'static,
    ) -> Result<Streaming<WatchResponse>, Status> {
        let token = self.token.lock().await.clone();
        let request = request(requests, token);
        let mut grpc = self.grpc().await?;
        let path = WATCH.parse().expect("it is a path");
        let response = grpc.streaming(request, path, ProstCodec::default()).await?;
        Ok(response.into_inner())
    }

    async fn grpc(&self) -> Result<Grpc<Channel>, Status> {
        let mut grpc = Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_REPLY_BYTES);
        let ready = grpc.ready().await;
        ready.map_err(|error| Status::from_error(error.into()))?;
        Ok(grpc)
    }

    pub(crate) fn explain(&self, status: &Status) -> StoreError {
        error::of_status(status, &self.host)
    }
}

async fn begin(logins: &LoginGate) -> Result<LoginAttempt, StoreError> {
    logins.begin_async(tokio::time::sleep).await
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
