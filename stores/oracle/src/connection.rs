//! A connection with a thread of its own. The driver blocks, and has no timeout for logging in or
//! out.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tenure_client::engine::StoreError;
use tenure_client::internal::{LoginAttempt, dial, install_tls_provider};

use crate::address::Address;
use crate::error;
use crate::handles::Handles;

/// How long the server has to show that it would answer a logout.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

type Call = Box<dyn FnOnce(&oracledb::Connection, &mut Handles) -> Outcome + Send>;
type Outcome = Result<(), StoreError>;

/// A session on the server. Dropping it ends the session, and does not wait.
///
/// A call whose caller has run out of time goes on, and the next call waits for it. To interrupt it
/// could leave an unknown lock behind, and to end the session would lose all locks because of one
/// impatient request.
pub(crate) struct Connection {
    pub(crate) address: Arc<Address>,
    calls: Sender<Call>,
    /// Receives one outcome for the login, and one for each call.
    outcomes: Receiver<Outcome>,
    thread: Option<JoinHandle<()>>,
    /// While the thread works, the time at which the session counts as ended.
    busy_until: Option<Instant>,
    is_logged_in: bool,
    /// Why the session has ended.
    failure: Option<StoreError>,
}

impl Connection {
    /// Starts to log in, for at most `timeout`. The first call waits for the login.
    pub(crate) fn start(
        address: &Arc<Address>,
        attempt: LoginAttempt,
        timeout: Duration,
    ) -> Result<Self, StoreError> {
        address.abandoned_threads.check()?;
        if address.has_tls {
            install_tls_provider();
        }
        let config = address.settings(&attempt)?;
        let host = address.host.clone();
        let (calls, queue) = mpsc::channel();
        let (report, outcomes) = mpsc::channel();
        let thread = thread::Builder::new().name("tenure-oracle".to_owned());
        let thread = thread.spawn(move || {
            let addresses = futures_lite::future::block_on(dial::look_up(&host, 0));
            if let Some(error) = addresses.as_ref().err().and_then(dial::explain_error) {
                return drop(report.send(Err(error)));
            }
            let timeout = timeout_per_address(addresses.map_or(1, |it| it.len()), timeout);
            let config = config.set_transport_connect_timeout(Some(timeout));
            serve(config, &attempt, &queue, &report);
        });
        Ok(Connection {
            address: Arc::clone(address),
            calls,
            outcomes,
            thread: Some(thread.map_err(StoreError::no_thread)?),
            busy_until: Some(Instant::now() + timeout),
            is_logged_in: false,
            failure: None,
        })
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.failure.is_some()
    }

    /// Runs `work` on the thread, and waits for its result until `deadline`. Ends the session if
    /// `work` takes longer than `max_silence`.
    ///
    /// The socket has no timeout. With one, Linux interrupts a read after a pause of the process or
    /// a signal, and the driver does not repeat the read.
    pub(crate) fn call<T: Send + 'static>(
        &mut self,
        deadline: Instant,
        max_silence: Duration,
        work: impl FnOnce(&oracledb::Connection, &mut Handles) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        // The caller of an unfinished call has already received an error.
        let _ = self.wait(deadline)?;
        self.failure.clone().map_or(Ok(()), Err)?;
        let (sender, result) = mpsc::sync_channel(1);
        // If the thread has ended, `wait` reports that.
        let _ = self.calls.send(Box::new(move |connection, handles| {
            let _ = sender.send(work(connection, handles)?);
            Ok(())
        }));
        self.busy_until = Some(Instant::now() + max_silence);
        let outcome = self.wait(deadline).flatten();
        outcome.map_err(|error| error.with_maybe_executed(true))?;
        result.try_recv().map_err(|_| error::closed())
    }

    /// Waits until the thread is idle, and returns the outcome of its last work. Fails if the
    /// thread is still busy.
    fn wait(&mut self, deadline: Instant) -> Result<Outcome, StoreError> {
        let (Some(busy_until), None) = (self.busy_until, &self.failure) else {
            return Ok(Ok(()));
        };
        let now = Instant::now();
        let timeout = deadline.min(busy_until).saturating_duration_since(now);
        let outcome = match self.outcomes.recv_timeout(timeout) {
            Ok(outcome) => outcome,
            Err(RecvTimeoutError::Disconnected) => {
                return Err(self.failure.insert(error::driver_panicked()).clone());
            }
            Err(RecvTimeoutError::Timeout) => {
                let look_up = if self.is_logged_in {
                    None
                } else {
                    dial::explain_timeout(&self.address.host)
                };
                let error = look_up.unwrap_or_else(error::no_reply);
                self.failure = (busy_until <= deadline).then(|| error.clone());
                return Err(error);
            }
        };
        self.busy_until = None;
        let ends_session = |error: &StoreError| error.fault.is_io() || !self.is_logged_in;
        self.failure = outcome.clone().err().filter(ends_session);
        self.is_logged_in = true;
        Ok(outcome)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let (Some(_), Some(thread)) = (self.busy_until, self.thread.take()) {
            let mut threads = self.address.abandoned_threads.running();
            threads.push((thread, Instant::now()));
        }
    }
}

/// The driver tries the addresses of a host in turn, so a silent one must not use up `timeout`.
fn timeout_per_address(count: usize, timeout: Duration) -> Duration {
    timeout / count.max(1) as u32
}

/// Logs in, runs the calls, and logs out.
fn serve(
    config: oracledb::Config,
    attempt: &LoginAttempt,
    calls: &Receiver<Call>,
    outcomes: &Sender<Outcome>,
) {
    // The server delays its refusals, so one must also count if its caller has given up.
    let login = oracledb::connect(config);
    if login.as_ref().is_err_and(error::is_wrong_password) {
        attempt.note_risk_of_lockout();
    }
    let connection = match attempt.finish(login.map_err(error::of)) {
        Ok(connection) => connection,
        Err(error) => return drop(outcomes.send(Err(error))),
    };
    let _ = outcomes.send(Ok(()));
    let mut handles = Handles::default();
    for call in calls {
        let _ = outcomes.send(call(&connection, &mut handles));
    }
    // If this gets no reply, the driver closes the socket. Otherwise it would wait for ever for the
    // reply to its logout.
    let _ = connection.set_call_timeout(Some(CLOSE_TIMEOUT));
    let _ = connection.ping();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_a_host_share_the_timeout() {
        let seconds = |count| timeout_per_address(count, Duration::from_secs(6)).as_secs();
        assert_eq!([0, 1, 3].map(seconds), [6, 6, 2]);
    }
}
