//! A wait in the server's queue. It runs on its own thread, because the engine must not block.

use std::sync::Mutex;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use futures_channel::oneshot;

use super::one_session::{OneSession, WantedLock};
use super::session::Session;
use crate::backends::leases::engine_trait::{Bytes, ChangeNotifier};
use crate::config::session_timing::SessionTiming;
use crate::types::store_error::StoreError;

/// A wait that ends within this time is not cancelled. That saves a connection when a request times
/// out.
const ENDS_SOON: Duration = Duration::from_millis(50);

/// The session of a wait that has ended, and whether it has got the lock.
pub(super) type Finished<S> = (OneSession<S>, Result<bool, StoreError>);

/// A wait that has started. Dropping it cancels the wait, and closes its session.
pub(super) struct SessionWait<S: Session> {
    pub(super) key: Bytes,
    /// `false` if the thread only opens the session.
    pub(super) is_in_queue: bool,
    ends_at: Instant,
    cancel: Option<oneshot::Sender<()>>,
    cancelled_at: Option<Instant>,
    /// The mutex only makes the engine `Sync`.
    finished: Mutex<Receiver<Finished<S>>>,
}

impl<S: Session> SessionWait<S> {
    /// Starts to wait on a session that holds no lock. If the session is closed, only opens it.
    /// Calls the notifier at the end.
    pub(super) fn start(
        mut session: OneSession<S>,
        lock: WantedLock,
        limit: Duration,
        timing: SessionTiming,
        notifier: ChangeNotifier,
    ) -> SessionWait<S> {
        let (cancel, cancelled) = oneshot::channel();
        let (finish, finished) = mpsc::channel();
        let wait = SessionWait {
            key: lock.key.clone(),
            is_in_queue: session.is_open(),
            ends_at: Instant::now() + limit,
            cancel: Some(cancel),
            cancelled_at: None,
            finished: Mutex::new(finished),
        };
        let run = move || {
            let cancelled = Box::pin(async { _ = cancelled.await });
            let granted = if session.is_open() {
                session.wait_for_lock(&lock, limit, timing.reply_timeout, cancelled)
            } else {
                session.open(timing.connect_timeout).map(|()| false)
            };
            if finish.send((session, granted)).is_ok() {
                notifier.notify();
            }
        };
        // If there is no thread, the wait ends without a session.
        let _ = thread::Builder::new().name("tenure-wait".into()).spawn(run);
        wait
    }

    /// Returns how long the wait may still last.
    pub(super) fn time_left(&self) -> Duration {
        self.ends_at.saturating_duration_since(Instant::now())
    }

    pub(super) fn cancel(&mut self) {
        self.cancelled_at.get_or_insert_with(Instant::now);
        if self.time_left() > ENDS_SOON {
            self.cancel = None;
        }
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.cancelled_at.is_some()
    }

    /// Returns the result. If the wait was cancelled, blocks until `grace` has passed since then.
    /// Some servers cannot cancel.
    ///
    /// Fails with `Timeout` while the wait runs, and with `Disconnected` if its thread has ended
    /// without a result.
    pub(super) fn finish(&mut self, grace: Duration) -> Result<Finished<S>, RecvTimeoutError> {
        let time = self
            .cancelled_at
            .map(|at| grace.saturating_sub(at.elapsed()));
        let finished = self.finished.get_mut().expect("it is never locked");
        finished.recv_timeout(time.unwrap_or_default())
    }
}
