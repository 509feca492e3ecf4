//! The connection to the server. It has a thread of its own, so that the store works with every runtime, and without one.

use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use tenure_client::StoreFault;
use tenure_client::engine::{Bytes, ChangeNotifier, StoreError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::{Builder, Runtime};
use tokio::time;
#[cfg(feature = "tls")]
use tokio_postgres::config::SslMode;
use tokio_postgres::config::{LoadBalanceHosts, TargetSessionAttrs};
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Config, Error, NoTls, Row, SimpleQueryMessage, Socket};

use crate::error;
use crate::pooler;
use crate::prepared::Prepared;
use crate::url::Address;
use crate::waiting_requests::Awaited;

/// How often a statement is repeated if the server has rolled it back because of another one.
const TRIES: u32 = 20;
/// The longest wait for a row that another transaction has locked. In the meantime, the other locks of this client must wait too.
const MAX_LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// The wait for each further locked row. It is short, because the replies of a batch are delivered together, and later batches must wait.
const SHORT_LOCK_TIMEOUT: Duration = Duration::from_millis(20);

/// A parameter of a statement, and its type. With explicit types, a statement needs only one round trip and no name on the server, which
/// would not work with a pooler.
pub(crate) type Param = (Box<dyn ToSql + Sync + Send>, Type);

/// A connection to the server, which is one session there.
pub(crate) struct PostgresConnection {
    runtime: OwnRuntime,
    client: Arc<Client>,
    notifications: Receiver<Result<Bytes, StoreError>>,
    /// The id of the server process for this client, as the server announced it when the client connected.
    process: Option<i32>,
    /// Whether the server notifies this client of releases.
    pub(crate) is_subscribed: AtomicBool,
    /// Whether a command has recently timed out on a locked row.
    pub(crate) was_blocked: bool,
    /// The prepared statements. `None` if a pooler is used.
    pub(crate) prepared: Option<Arc<Prepared>>,
}

/// The runtime and thread of a connection. `None` only while it is dropped.
struct OwnRuntime(Option<Runtime>);

/// Receives notifications, and the end of the connection.
#[derive(Clone)]
pub(crate) struct Listener {
    pub(crate) awaited: Arc<Awaited>,
    pub(crate) change_notifier: ChangeNotifier,
}

impl PostgresConnection {
    /// Connects within `timeout`.
    pub(crate) fn open(
        address: &mut Address,
        listener: Listener,
        timeout: Duration,
    ) -> Result<PostgresConnection, StoreError> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("tenure-postgres")
            .enable_all()
            .build()
            .map_err(|error| {
                let text = format!("raise the limit for threads; {error}");
                StoreError::new(StoreFault::Io, text)
            })?;
        let runtime = OwnRuntime(Some(runtime));
        let (sender, notifications) = mpsc::channel();
        let mut server = address.server.clone();
        let host_count = server.get_hosts().len().max(server.get_hostaddrs().len());
        if host_count > 1 {
            // An unreachable host must not use up the time for the other hosts.
            let configured = server.get_connect_timeout().copied().unwrap_or(timeout);
            server.connect_timeout(configured.min(timeout / host_count as u32));
        }
        let listener = (listener, sender);
        let connected = match server.get_ssl_mode() {
            #[cfg(feature = "tls")]
            SslMode::Require => {
                let tls = crate::tls::connector(&address.tls)?;
                runtime.run(timeout, connect(server, tls, listener))
            }
            _ => runtime.run(timeout, connect(server, NoTls, listener)),
        };
        if connected.is_err()
            && address.server.get_target_session_attrs() == TargetSessionAttrs::ReadWrite
        {
            // A frozen host accepts the connection but never replies. The driver cannot skip it, so try the hosts in random order from now
            // on.
            address.server.load_balance_hosts(LoadBalanceHosts::Random);
        }
        let (client, process) = connected?.map_err(|error| error::of(&error))?;
        Ok(PostgresConnection {
            runtime,
            client: Arc::new(client),
            notifications,
            process,
            is_subscribed: AtomicBool::new(false),
            was_blocked: false,
            prepared: None,
        })
    }

    /// Returns whether the connection goes through a pooler. `serving` is the process that has executed the last statement. With a pooler,
    /// it differs from the announced one.
    pub(crate) fn is_pooled(&self, serving: i32) -> bool {
        self.process != Some(serving)
    }

    /// Returns whether statements can be sent.
    pub(crate) fn is_open(&self) -> bool {
        !self.client.is_closed()
    }

    /// Returns how many milliseconds a statement may wait for a row that another transaction has locked.
    pub(crate) fn lock_timeout_ms(&self, timeout: Duration) -> u128 {
        let longest = match self.was_blocked {
            true => SHORT_LOCK_TIMEOUT,
            false => MAX_LOCK_TIMEOUT,
        };
        (timeout / 4 * 3).min(longest).as_millis().max(1)
    }

    /// Executes a statement and returns its rows.
    pub(crate) fn query(
        &self,
        timeout: Duration,
        sql: &'static str,
        params: Vec<Param>,
    ) -> Result<Vec<Row>, StoreError> {
        let types = params.iter().map(|(_, kind)| kind.clone());
        let session = self.runtime.0.as_ref().zip(self.prepared.as_ref());
        let statement = session.and_then(|(runtime, prepared)| {
            prepared.statement((runtime, &self.client), sql, types)
        });
        let shared = Arc::new((statement, params));
        self.run(timeout, |client| {
            let shared = Arc::clone(&shared);
            async move {
                let (statement, params) = &*shared;
                let params = params
                    .iter()
                    .map(|(value, kind)| (&**value as &(dyn ToSql + Sync), kind.clone()));
                match statement {
                    Some(statement) => {
                        let params: Vec<_> = params.map(|(value, _)| value).collect();
                        client.query(statement, &params).await
                    }
                    None => client.query_typed(sql, &params.collect::<Vec<_>>()).await,
                }
            }
        })
    }

    /// Executes several statements in one round trip, as one transaction.
    pub(crate) fn message(
        &self,
        timeout: Duration,
        sql: String,
    ) -> Result<Vec<SimpleQueryMessage>, StoreError> {
        let sql: Arc<str> = sql.into();
        self.run(timeout, |client| {
            let sql = Arc::clone(&sql);
            async move { client.simple_query(&sql).await }
        })
    }

    /// Sends a statement without waiting for its result.
    pub(crate) fn start(&self, sql: &'static str) {
        if let Some(runtime) = &self.runtime.0 {
            let client = Arc::clone(&self.client);
            runtime.spawn(async move { client.batch_execute(sql).await });
        }
    }

    /// Returns the key of the next notification. `None` if there is none.
    pub(crate) fn next_change(&self) -> Result<Option<Bytes>, StoreError> {
        self.notifications.try_recv().ok().transpose()
    }

    /// Executes a statement, and repeats it if the server has rolled it back because of another one.
    fn run<T, F>(
        &self,
        timeout: Duration,
        statement: impl Fn(Arc<Client>) -> F,
    ) -> Result<T, StoreError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        if !self.is_open() {
            return Err(StoreError {
                maybe_executed: false,
                ..error::closed()
            });
        }
        let until = Instant::now() + timeout;
        let mut tries = 1;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            match self
                .runtime
                .run(left, statement(Arc::clone(&self.client)))?
            {
                Err(error) if error::is_undone(&error) && tries < TRIES => tries += 1,
                done => return done.map_err(|error| error::of(&error)),
            }
        }
    }
}

impl OwnRuntime {
    /// Runs a future on the thread of the connection, and waits for it.
    fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let Some(runtime) = &self.0 else {
            return Err(error::closed());
        };
        let (sender, receiver) = mpsc::channel();
        runtime.spawn(async move {
            let _ = sender.send(time::timeout(timeout, work).await);
        });
        match receiver.recv() {
            Ok(done) => done.map_err(|_| error::no_answer(timeout)),
            Err(_) => Err(error::closed()),
        }
    }
}

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        // Do not wait for the end of the runtime, because this may be a task of another runtime.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Connects. Returns the client, and the process id that the server has announced.
async fn connect<T>(
    server: Config,
    tls: T,
    listener: (Listener, Sender<Result<Bytes, StoreError>>),
) -> Result<(Client, Option<i32>), Error>
where
    T: MakeTlsConnect<Socket, Stream: Send + 'static>,
    T::TlsConnect: TlsConnect<Socket, Future: Send> + Send,
{
    let (client, connection) = server.connect(tls).await?;
    tokio::spawn(drive(connection, listener));
    let process = pooler::announced_process(&client).await;
    Ok((client, process))
}

/// Sends and receives until the connection ends.
async fn drive<S, T>(
    mut connection: tokio_postgres::Connection<S, T>,
    (listener, notifications): (Listener, Sender<Result<Bytes, StoreError>>),
) where
    S: AsyncRead + AsyncWrite + Unpin,
    T: AsyncRead + AsyncWrite + Unpin,
{
    let report = |what| {
        let _ = notifications.send(what);
        listener.change_notifier.notify();
    };
    let error = loop {
        match poll_fn(|cx| connection.poll_message(cx)).await {
            Some(Ok(AsyncMessage::Notification(notification))) => {
                let key = listener.awaited.concerned(notification.payload());
                key.into_iter().for_each(|key| report(Ok(key)));
            }
            Some(Ok(_)) => {}
            Some(Err(error)) => break error::of(&error),
            None => break error::closed(),
        }
    };
    // Close the connection first, so that `Client::is_closed` returns `true` when the client is notified.
    drop(connection);
    report(Err(error));
}
