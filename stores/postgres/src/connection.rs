//! The connection to the server. It has a thread of its own, so that the store works with every runtime, and without one.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use tenure_client::StoreFault;
use tenure_client::engine::{Bytes, StoreError};
use tokio::runtime::{Builder, Runtime};
use tokio::time;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, Row, SimpleQueryMessage};

use crate::address::Address;
use crate::error;
use crate::login::{Listener, Login};
use crate::prepared::Prepared;
use crate::primary::{self, Survey};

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
    login: Login,
    survey: Survey,
    /// Whether the server notifies this client of releases.
    pub(crate) is_subscribed: AtomicBool,
    /// Whether a command has recently timed out on a locked row.
    pub(crate) was_blocked: bool,
    /// The prepared statements. `None` if a pooler is used.
    pub(crate) prepared: Option<Arc<Prepared>>,
}

/// The runtime and thread of a connection. `None` only while it is dropped.
struct OwnRuntime(Option<Runtime>);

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
        let connected = primary::connect(&runtime, address, &listener, timeout);
        let runtime = OwnRuntime(Some(runtime));
        let (login, survey) = connected?;
        Ok(PostgresConnection {
            runtime,
            login,
            survey,
            is_subscribed: AtomicBool::new(false),
            was_blocked: false,
            prepared: None,
        })
    }

    /// Returns whether the connection goes through a pooler. `serving` is the process that has executed the last statement. With a pooler,
    /// it differs from the announced one.
    pub(crate) fn is_pooled(&self, serving: i32) -> bool {
        self.login.process != Some(serving)
    }

    /// Returns how the connection is protected, and what each host answered when it was opened.
    pub(crate) fn facts(&self) -> Vec<(Bytes, Bytes)> {
        let encryption = ("encryption".into(), self.login.encryption.into());
        self.survey.iter().cloned().chain([encryption]).collect()
    }

    /// Returns whether statements can be sent.
    pub(crate) fn is_open(&self) -> bool {
        !self.login.client.is_closed()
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
            prepared.statement((runtime, &self.login.client), sql, types)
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
            let client = Arc::clone(&self.login.client);
            runtime.spawn(async move { client.batch_execute(sql).await });
        }
    }

    /// Returns the key of the next notification. `None` if there is none.
    pub(crate) fn next_change(&self) -> Result<Option<Bytes>, StoreError> {
        self.login.notifications.try_recv().ok().transpose()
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
                .run(left, statement(Arc::clone(&self.login.client)))?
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
