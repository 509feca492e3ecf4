//! The connection to the server: sends statements and messages, and waits for their replies.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{Either, join, join_all, select, try_join_all};
use tenure_client::engine::Bytes;
use tokio::sync::Mutex;
use tokio::time;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, Row, SimpleQueryMessage, Statement};

use crate::address::Address;
use crate::error::{self, PostgresError};
use crate::login::{Listener, Login};
use crate::primary::{self, Survey};
use crate::runtime::{ConnectionRuntime, time_limited};

/// A message without a reply is cancelled at most this long before its timeout, so that the server
/// can still say what it has waited for.
const CANCEL_EARLY_BY: Duration = Duration::from_millis(250);
/// How long the client tries to deliver the request that cancels a message.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// A parameter of a statement, and its type. With explicit types, a statement needs only one round
/// trip and no name on the server, which would not work with a pooler.
pub(crate) type Param = (Box<dyn ToSql + Sync + Send>, Type);

/// The reply to a message.
pub(crate) type MessageReply = Result<Vec<SimpleQueryMessage>, PostgresError>;

/// A connection to the server, which is one session there.
pub(crate) struct PostgresConnection {
    runtime: ConnectionRuntime,
    login: Login,
    survey: Survey,
    is_subscribed: Cell<bool>,
    /// The statements of [messages](crate::message) that the session has prepared. `None` if a
    /// pooler may change the session.
    pub(crate) prepared: Option<RefCell<HashSet<u64>>>,
    pooled: OnceCell<Pooled>,
}

/// What a connection through a pooler needs, because other clients use its sessions too.
struct Pooled {
    /// `;` and the statement that selects the schema of the locks.
    select_schema: String,
    /// Locked from a request until its reply.
    turn: Arc<Mutex<()>>,
}

impl PostgresConnection {
    /// Connects within `timeout`.
    pub(crate) fn open(
        address: &Address,
        listener: Listener,
        timeout: Duration,
    ) -> Result<PostgresConnection, PostgresError> {
        let runtime = ConnectionRuntime::start()?;
        let (login, survey) = primary::connect(&runtime, address, &listener, timeout)?;
        Ok(PostgresConnection {
            runtime,
            login,
            survey,
            is_subscribed: Cell::new(false),
            prepared: None,
            pooled: OnceCell::new(),
        })
    }

    /// Returns whether the connection goes through a pooler. `serving` is the process that has
    /// executed the last statement. With a pooler, it differs from the announced one.
    pub(crate) fn is_pooled(&self, serving: i32) -> bool {
        self.login.process != Some(serving)
    }

    /// Returns [`is_pooled`](Self::is_pooled) as a condition in SQL.
    pub(crate) fn is_pooled_sql(&self) -> String {
        format!("pg_backend_pid() <> {}", self.login.process.unwrap_or(0))
    }

    /// Makes later messages take turns and select this schema, whose name is quoted for SQL. A pooler
    /// gives each message any session, in which the application may have set its own search path.
    pub(crate) fn set_pooled(&self, schema: Option<&str>) {
        let result = self.pooled.set(Pooled {
            select_schema: format!(";set local search_path = {}", schema.unwrap_or("''")),
            turn: Arc::default(),
        });
        debug_assert!(result.is_ok(), "a connection stays in its schema");
    }

    /// Returns `;` and the statement that a message needs before it names a table. It is empty on a
    /// direct connection.
    pub(crate) fn select_schema(&self) -> &str {
        self.pooled.get().map_or("", |it| &it.select_schema)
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

    /// Ends the connection, and discards what the server has not received yet.
    pub(crate) fn reset(&self) {
        self.login.resetter.reset();
    }

    /// Executes a statement and returns its rows.
    pub(crate) fn query(
        &self,
        timeout: Duration,
        sql: &'static str,
        params: Vec<Param>,
    ) -> Result<Vec<Row>, PostgresError> {
        let client = self.client()?;
        self.run(timeout, async move {
            let params = params
                .iter()
                .map(|(value, kind)| (&**value as &(dyn ToSql + Sync), kind.clone()));
            client.query_typed(sql, &params.collect::<Vec<_>>()).await
        })
    }

    /// Prepares statements in one round trip. This does not work with a pooler.
    pub(crate) fn prepare(
        &self,
        timeout: Duration,
        statements: &'static [&str],
    ) -> Result<Vec<Statement>, PostgresError> {
        let client = self.client()?;
        self.run(timeout, async move {
            try_join_all(statements.iter().map(|sql| client.prepare(sql))).await
        })
    }

    /// Executes a prepared statement with three parameters, and returns its rows.
    pub(crate) fn query_prepared(
        &self,
        timeout: Duration,
        statement: Statement,
        (first, second, third): (impl ToSql + Sync + Send + 'static, String, String),
    ) -> Result<Vec<Row>, PostgresError> {
        let client = self.client()?;
        self.run(timeout, async move {
            client.query(&statement, &[&first, &second, &third]).await
        })
    }

    /// Executes several statements in one round trip, as one transaction.
    pub(crate) fn message(&self, timeout: Duration, sql: String) -> MessageReply {
        self.messages(timeout, vec![sql])?.remove(0)
    }

    /// Executes messages in order, each as a transaction of its own. A direct connection needs one
    /// round trip for all.
    ///
    /// If a reply is missing, cancels the message. Otherwise, a server process that waits for a
    /// standby would outlive the connection. It never does so through a pooler: the driver closes
    /// its request at once, and this can crash PgBouncer 1.18.
    pub(crate) fn messages(
        &self,
        timeout: Duration,
        messages: Vec<String>,
    ) -> Result<Vec<MessageReply>, PostgresError> {
        let client = self.client()?;
        let cancel = Arc::clone(&self.login.cancel);
        let missed_standby = Arc::clone(&self.login.missed_standby);

        // `prepared` is `None` behind a pooler.
        let may_cancel = self.prepared.is_some();
        let early = if may_cancel {
            CANCEL_EARLY_BY.min(timeout / 8)
        } else {
            Duration::ZERO
        };

        let requests = Vec::from_iter(messages.into_iter().map(|sql| {
            let client = Arc::clone(&client);
            self.in_turn(async move { client.simple_query(&sql).await })
        }));
        let (replies, cancelling) = self.runtime.run(async move {
            let cancel_at = time::Instant::now() + (timeout - early);
            // A cancelled commit looks like a success, although the standby does not have it. So no
            // later reply counts.
            let cancel = &cancel;
            let missed_standby = &missed_standby;
            let execute = |request| async move {
                let mut reply = pin!(request);
                let in_time: Result<Result<_, Error>, _> =
                    time::timeout_at(cancel_at, &mut reply).await;
                let cancelling = (may_cancel && in_time.is_err())
                    .then(|| tokio::spawn(time_limited(CANCEL_TIMEOUT, cancel())));
                if cancelling.is_some() {
                    time_limited(early, reply).await;
                }
                let reply = match in_time {
                    _ if missed_standby.load(Ordering::Relaxed) => Err(error::no_standby()),
                    Ok(reply) => reply.map_err(|error| error::of(&error)),
                    Err(_) => Err(error::no_answer(timeout)),
                };
                (reply, cancelling)
            };

            let done = join_all(requests.into_iter().map(execute)).await;
            done.into_iter().unzip::<_, _, Vec<_>, Vec<_>>()
        })?;

        // The caller may close the connection now, but the cancellation must still be delivered.
        if let Some(task) = cancelling.into_iter().flatten().last() {
            self.runtime.finish_before_stop(task);
        }
        Ok(replies)
    }

    /// Executes a message that waits for a lock, and returns whether it has selected a row.
    ///
    /// Also returns `false` if `lock_timeout` has ended it, or if it was cancelled because
    /// `cancelled` became ready. After an error, the connection must not be used again, because the
    /// cancellation could hit another statement.
    pub(crate) fn wait(
        &self,
        timeout: Duration,
        sql: String,
        cancelled: impl Future<Output = ()> + Send + Unpin + 'static,
    ) -> Result<bool, PostgresError> {
        let client = self.client()?;
        let cancel = Arc::clone(&self.login.cancel);
        let wait = async move {
            let (reply, end) = match select(pin!(client.simple_query(&sql)), cancelled).await {
                Either::Left((Ok(reply), _)) => {
                    return Ok(reply
                        .iter()
                        .any(|part| matches!(part, SimpleQueryMessage::Row(_))));
                }
                Either::Left((reply, _)) => (reply, SqlState::LOCK_NOT_AVAILABLE),
                Either::Right(((), reply)) => {
                    let reply = time::timeout(CANCEL_TIMEOUT, join(cancel(), reply)).await;
                    let ((), reply) = reply.map_err(|_| error::no_answer(CANCEL_TIMEOUT))?;
                    (reply, SqlState::QUERY_CANCELED)
                }
            };
            match reply {
                Err(error) if error.code() == Some(&end) => Ok(false),
                Err(error) => Err(error::of(&error)),
                Ok(_) => Err(error::closed()),
            }
        };
        let done = self
            .runtime
            .run_long(async move { time::timeout(timeout, wait).await })?;
        done.map_err(|_| error::no_answer(timeout))?
    }

    /// Sends a message without waiting for its result.
    pub(crate) fn start(&self, sql: String) {
        let client = Arc::clone(&self.login.client);
        let request = async move { drop(client.batch_execute(&sql).await) };
        self.runtime.spawn(self.in_turn(request));
    }

    /// Returns whether the server notifies this client of releases.
    pub(crate) fn is_subscribed(&self) -> bool {
        self.is_subscribed.get()
    }

    /// Subscribes to notifications of releases, or unsubscribes. Only waiting clients subscribe,
    /// because each subscriber is sent every release. The server process of a client that listens
    /// only for forced releases is still woken, but sends nothing.
    pub(crate) fn set_subscribed(
        &self,
        timeout: Duration,
        is_subscribed: bool,
    ) -> Result<(), PostgresError> {
        let sql = if is_subscribed {
            "listen tenure_released"
        } else {
            "unlisten tenure_released"
        };
        self.runtime.set_never_pauses(is_subscribed);
        self.message(timeout, sql.to_owned())?;
        self.is_subscribed.set(is_subscribed);
        Ok(())
    }

    /// Returns the key of the next notification. `None` if there is none.
    pub(crate) fn next_change(&self) -> Result<Option<Bytes>, PostgresError> {
        self.login.notifications.try_recv().ok().transpose()
    }

    fn client(&self) -> Result<Arc<Client>, PostgresError> {
        if !self.is_open() {
            return Err(PostgresError {
                maybe_executed: false,
                ..error::closed()
            });
        }
        Ok(Arc::clone(&self.login.client))
    }

    /// Behind a pooler, delays a request until the earlier ones have their replies. PgBouncer 1.18
    /// takes a session for idle after the first reply. If the client leaves then, another client gets
    /// the second one.
    fn in_turn<F>(&self, request: F) -> impl Future<Output = F::Output> + use<F>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let turn = self.pooled.get().map(|it| Arc::clone(&it.turn));
        async move {
            let Some(turn) = turn else {
                return request.await;
            };
            // A task keeps the turn even if the caller stops waiting for the reply.
            let task = tokio::spawn(async move {
                let _turn = turn.lock().await;
                request.await
            });
            task.await.expect("the driver does not panic")
        }
    }

    fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        statement: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, PostgresError> {
        let statement = self.in_turn(statement);
        let done = self
            .runtime
            .run(async move { time::timeout(timeout, statement).await })?;
        done.map_err(|_| error::no_answer(timeout))?
            .map_err(|error| error::of(&error))
    }
}
