//! A statement that waits in the server for a [signal](crate::signal). It runs on its own thread,
//! because the engine must not block.

use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use tenure_client::engine::ChangeNotifier;
use tokio::sync::oneshot;

use crate::address::Address;
use crate::connection::MySqlConnection;
use crate::error::{self, MySqlError};
use crate::signal::Signal;
use crate::sql::number;

/// How a wait has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitEnd {
    TimedOut,
    /// The signal was freed.
    Woken,
    /// Nobody held the signal, or the statement failed.
    NoSignal,
}

/// The result of a wait, and its connection or the reason why there is none.
pub(crate) type Finished = (WaitEnd, Result<MySqlConnection, MySqlError>);

/// A wait that has started. Dropping it closes its connection.
pub(crate) struct Wait {
    pub(crate) signal: Signal,
    pub(crate) ends_at: Instant,
    stop: oneshot::Sender<()>,
    finished: Receiver<Finished>,
}

impl Wait {
    /// Starts to wait on the connection that `connection` returns, or on a new one. Calls the
    /// notifier when the wait has ended. Returns `None` if there is no thread for it.
    pub(crate) fn start(
        (signal, limit): (Signal, Duration),
        timeout: Duration,
        connection: impl FnOnce() -> Option<MySqlConnection>,
        mut address: Address,
        notifier: ChangeNotifier,
    ) -> Option<Wait> {
        let ends_at = Instant::now() + limit;
        let (stop, stopped) = oneshot::channel();
        let (lend, lent) = mpsc::channel::<MySqlConnection>();
        let (finish, finished) = mpsc::channel();
        let run = move || {
            let connection = lent
                .recv()
                .or_else(|_| MySqlConnection::open(&mut address, timeout));
            let result = match connection {
                Ok(connection) => wait(connection, signal, ends_at, timeout, stopped),
                Err(error) => (WaitEnd::NoSignal, Err(error)),
            };
            if finish.send(result).is_ok() {
                notifier.notify();
            }
        };
        thread::Builder::new()
            .name("tenure-wait".to_owned())
            .spawn(run)
            .ok()?;
        let _ = connection().map(|connection| lend.send(connection).is_ok());
        Some(Wait {
            signal,
            ends_at,
            stop,
            finished,
        })
    }

    /// Returns the result if the wait has ended.
    pub(crate) fn try_finish(&self) -> Option<Finished> {
        self.finished.try_recv().ok()
    }

    /// Returns the connection at once. If the statement is still running, the next one on this
    /// connection waits for it.
    pub(crate) fn stop(self) -> Option<Finished> {
        drop(self.stop);
        self.finished.recv().ok()
    }
}

fn wait(
    mut connection: MySqlConnection,
    signal: Signal,
    ends_at: Instant,
    timeout: Duration,
    stopped: oneshot::Receiver<()>,
) -> Finished {
    // A limit of 0 would mean no limit.
    let limit = ends_at
        .saturating_duration_since(Instant::now())
        .max(Duration::from_millis(1));
    connection.interrupt = Some(Box::pin(async { _ = stopped.await }));
    let rows = connection.query(limit + timeout, signal.wait(limit));
    let was_stopped = connection.interrupt.take().is_none();
    let end = match rows {
        Ok(mut rows) => match rows.first_mut().map(|row| number(row, 0)) {
            Some(1) => WaitEnd::Woken,
            Some(2) => WaitEnd::NoSignal,
            _ => WaitEnd::TimedOut,
        },
        Err(error) if was_stopped || error::is_time_limit(&error) => WaitEnd::TimedOut,
        Err(error) if error.fault.is_io() => return (WaitEnd::NoSignal, Err(error)),
        Err(_) => WaitEnd::NoSignal,
    };
    (end, Ok(connection))
}
