//! The connection to the server. The thread that currently uses the store runs it, on a small Tokio
//! runtime of its own. So the store works with every runtime, and without one.

use std::mem;
use std::pin::{Pin, pin};
use std::thread;
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use tenure_client::StoreFault;
use tenure_client::engine::StoreError;
use tiberius::error::Error as DriverError;
use tiberius::{Query, Row};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time;

use crate::address::{Address, Client};
use crate::error;

type Reply = Result<Vec<Row>, DriverError>;

/// A connection to the server, which is one session there. Dropping it closes the socket, and does
/// not wait.
pub(crate) struct Connection {
    state: State,
    runtime: OwnRuntime,
    max_silence: Duration,
    pub(crate) is_encrypted: bool,
}

enum State {
    Idle(Box<Client>),
    /// A batch was sent. If its caller gives up, the reply is read before the next batch is sent.
    /// So one short timeout costs no locks.
    Busy {
        exchange: Pin<Box<dyn Future<Output = (Box<Client>, Reply)> + Send>>,
        sent_at: Instant,
    },
    Closed,
}

impl Connection {
    /// Connects and logs in.
    pub(crate) fn open(
        server: &Address,
        has_logged_in: bool,
        until: Instant,
    ) -> Result<Connection, StoreError> {
        let runtime = OwnRuntime::new()?;
        let started_at = Instant::now();
        let attempt = server
            .logins
            .begin(until.saturating_duration_since(started_at))?;
        let login = runtime.run(until, server.log_in(&attempt, has_logged_in));
        let silence = || {
            server
                .explain_timeout()
                .unwrap_or_else(|| error::no_reply(started_at))
        };
        let (client, is_encrypted) = attempt.finish(login.ok_or_else(silence)?)?;
        Ok(Connection {
            state: State::Idle(Box::new(client)),
            runtime,
            max_silence: server.max_silence,
            is_encrypted,
        })
    }

    pub(crate) fn is_open(&self) -> bool {
        !matches!(self.state, State::Closed)
    }

    /// Executes a batch, and returns the rows of all its statements.
    pub(crate) fn query(
        &mut self,
        batch: Query<'static>,
        until: Instant,
    ) -> Result<Vec<Row>, StoreError> {
        let mut client = self.take_client(until)?;
        let exchange = Box::pin(async move {
            let reply = execute(&mut client, batch).await;
            (client, reply)
        });
        let sent_at = Instant::now();
        self.state = State::Busy { exchange, sent_at };
        self.read_reply(until)?.map_err(|error| error::of(&error))
    }

    /// Executes a batch that may wait in the server for `limit`. Returns `None` if the server has
    /// stopped it because of `cancelled`. A part of it may have been executed then. After an error,
    /// the connection is closed.
    pub(crate) fn query_or_cancel(
        &mut self,
        batch: Query<'static>,
        (limit, timeout): (Duration, Duration),
        cancelled: impl Future<Output = ()> + Send + Unpin,
    ) -> Result<Option<Vec<Row>>, StoreError> {
        let started_at = Instant::now();
        let mut client = self.take_client(started_at + timeout)?;
        let reply = self.runtime.run(started_at + limit + timeout, async {
            match select(pin!(execute(&mut client, batch)), cancelled).await {
                Either::Left((reply, _)) => Some(reply),
                Either::Right(_) => None,
            }
        });
        let reply = reply.and_then(|reply| match reply {
            Some(reply) => Some(reply.map(Some)),
            // This fails if the reply to the batch is already on its way, or if the server confirms
            // in a second message. The driver reads only one message for each that it sends.
            None => {
                let confirmed = self
                    .runtime
                    .run(Instant::now() + timeout, client.cancel_query());
                confirmed.map(|confirmed| confirmed.map(|()| None))
            }
        });
        let reply = reply.ok_or_else(|| error::no_reply(started_at))?;
        let rows = reply.map_err(|error| error::of(&error))?;
        self.state = State::Idle(client);
        Ok(rows)
    }

    /// Waits until the connection is free. The caller must put the client back, or the connection
    /// stays closed.
    fn take_client(&mut self, until: Instant) -> Result<Box<Client>, StoreError> {
        if let State::Busy { .. } = self.state {
            // Nobody waits for this reply any more.
            let _ = self.read_reply(until)?;
        }
        match mem::replace(&mut self.state, State::Closed) {
            State::Idle(client) => Ok(client),
            State::Busy { .. } | State::Closed => Err(error::closed()),
        }
    }

    /// Waits for the reply to the last batch. Fails if it does not arrive in time.
    fn read_reply(&mut self, until: Instant) -> Result<Reply, StoreError> {
        let State::Busy { exchange, sent_at } = &mut self.state else {
            return Err(error::closed());
        };
        let give_up_at = *sent_at + self.max_silence;
        let Some((client, reply)) = self.runtime.run(until.min(give_up_at), exchange) else {
            let error = error::no_reply(*sent_at);
            if Instant::now() >= give_up_at {
                self.state = State::Closed;
            }
            return Err(error);
        };
        self.state = match &reply {
            Err(error) if error::ends_connection(error) => State::Closed,
            _ => State::Idle(client),
        };
        Ok(reply)
    }
}

/// Reads the whole reply, because an error can come together with rows.
async fn execute(client: &mut Client, batch: Query<'static>) -> Reply {
    let results = batch.query(client).await?.into_results().await?;
    Ok(results.into_iter().flatten().collect())
}

/// A runtime that can be used and dropped inside another one. It is `None` only while it is
/// dropped.
struct OwnRuntime(Option<Runtime>);

impl OwnRuntime {
    fn new() -> Result<OwnRuntime, StoreError> {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| {
            let advice = "allow this process to open more files";
            StoreError::advised(StoreFault::Io, advice, error)
        })?;
        Ok(OwnRuntime(Some(runtime)))
    }

    /// Runs a future, and waits for its result. Returns `None` if the time is over first.
    fn run<T: Send>(&self, until: Instant, work: impl Future<Output = T> + Send) -> Option<T> {
        let runtime = self.0.as_ref()?;
        let work = async { time::timeout_at(until.into(), work).await.ok() };
        if Handle::try_current().is_err() {
            return runtime.block_on(work);
        }
        // Tokio does not allow a thread of one runtime to block on another, so use a new thread.
        thread::scope(|scope| {
            let done = scope.spawn(|| runtime.block_on(work)).join();
            done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
