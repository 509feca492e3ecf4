//! Callbacks that run when a lock is lost.

use std::fmt;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};

use tenure_client::internal::is_standing_in;
use tenure_client::runtime::OwnerProcess;
use tenure_client::{Error, Held, Lost, WaitLost};

use crate::driver_thread::DriverThread;

type Callback = Box<dyn FnOnce(Lost) + Send>;

/// The callbacks of one lock. Dropping them cancels those that no loss has triggered.
#[derive(Debug, Default)]
pub(crate) struct Callbacks(Mutex<Vec<(Arc<LossCallback>, Held)>>);

/// One callback, and the future that reports the loss. It is the waker of that future.
pub(crate) struct LossCallback {
    /// The thread that runs the callback. If it has ended, the callback runs on the thread that
    /// detects the loss.
    driver_thread: Weak<DriverThread>,
    owner: OwnerProcess,
    state: Mutex<CallbackState>,
}

enum CallbackState {
    Waiting(WaitLost, Callback),
    /// The future was woken, but has not been polled since.
    Woken(WaitLost, Callback),
    Lost(Lost, Callback),
    Done,
}

impl Callbacks {
    pub(crate) fn add(&self, driver_thread: Weak<DriverThread>, held: Held, callback: Callback) {
        let loss_callback = Arc::new(LossCallback {
            driver_thread,
            owner: OwnerProcess::current(),
            state: Mutex::new(CallbackState::Woken(held.lost(), callback)),
        });
        if loss_callback.is_lost() {
            // The lock is already lost, so there is nothing to cancel later. In a forked process,
            // this point is reached without locking a mutex of the client.
            return loss_callback.dispatch();
        }
        let mut list = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        list.push((loss_callback, held));
    }

    /// Queues the callbacks if the lock is lost, and the driver has not reported that yet. The end
    /// of the guard can hide such a loss.
    pub(crate) fn queue_if_lost(&mut self) {
        for (loss_callback, held) in self.list() {
            // In a forked process, the error is `Forked`.
            if let Err(Error::Lost(lost)) = held.check() {
                loss_callback.queue_if_waiting(lost);
            }
        }
    }

    /// Does not lock the mutex: in a forked process it may stay locked forever.
    fn list(&mut self) -> &[(Arc<LossCallback>, Held)] {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Callbacks {
    fn drop(&mut self) {
        for (loss_callback, _) in self.list() {
            loss_callback.cancel();
        }
    }
}

impl LossCallback {
    /// Calls the callback if the lock is lost. No mutex is locked during the call.
    pub(crate) fn notify(self: &Arc<Self>) {
        if !self.is_lost() {
            return;
        }
        let state = std::mem::replace(&mut *self.state(), CallbackState::Done);
        if let CallbackState::Lost(lost, callback) = state {
            // The panic has already been printed. It must not end the driver's thread.
            let _ = catch_unwind(AssertUnwindSafe(|| callback(lost)));
        }
    }

    /// Polls the future if it was woken. Returns whether the lock is lost.
    fn is_lost(self: &Arc<Self>) -> bool {
        let waker = Waker::from(Arc::clone(self));
        let mut cx = Context::from_waker(&waker);
        let mut state = self.state();
        *state = match std::mem::replace(&mut *state, CallbackState::Done) {
            CallbackState::Woken(mut wait, callback) => match Pin::new(&mut wait).poll(&mut cx) {
                Poll::Ready(lost) => CallbackState::Lost(lost, callback),
                Poll::Pending => CallbackState::Waiting(wait, callback),
            },
            other => other,
        };
        matches!(*state, CallbackState::Lost(..))
    }

    fn dispatch(self: &Arc<Self>) {
        if self.queue() || is_standing_in() && self.spawn() {
            return;
        }
        self.notify();
    }

    /// Calls `notify` on a new thread, because a callback that blocks the watchdog would stop the
    /// renewals of every client. Returns `false` if no thread can be started.
    fn spawn(self: &Arc<Self>) -> bool {
        let this = Arc::clone(self);
        let thread = std::thread::Builder::new().name("tenure-lost".to_owned());
        thread.spawn(move || this.notify()).is_ok()
    }

    /// Asks the driver's thread to call `notify`. Returns `false` if there is no such thread.
    fn queue(self: &Arc<Self>) -> bool {
        let this = Arc::clone(self);
        let notify = Box::new(move || this.notify());
        (self.driver_thread.upgrade()).is_some_and(|it| it.queue_callback(notify))
    }

    /// Never calls the callback on this thread, which may hold a mutex that the callback needs.
    fn queue_if_waiting(self: &Arc<Self>, lost: Lost) {
        let _dropped_after_unlock;
        let mut state = self.state();
        *state = match std::mem::replace(&mut *state, CallbackState::Done) {
            CallbackState::Waiting(wait, callback) if self.queue() => {
                _dropped_after_unlock = wait;
                CallbackState::Lost(lost, callback)
            }
            other => other,
        };
    }

    /// Cancels the callback, unless a loss has triggered it.
    fn cancel(&self) {
        // In a forked process the mutex may stay locked forever.
        if !self.owner.is_current() {
            return;
        }
        let mut state = self.state();
        let ended = match &*state {
            CallbackState::Waiting(..) => std::mem::replace(&mut *state, CallbackState::Done),
            _ => CallbackState::Done,
        };
        drop(state);
        drop(ended);
    }

    fn state(&self) -> MutexGuard<'_, CallbackState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for LossCallback {
    fn wake(self: Arc<Self>) {
        {
            let mut state = self.state();
            *state = match std::mem::replace(&mut *state, CallbackState::Done) {
                CallbackState::Waiting(lost, callback) => CallbackState::Woken(lost, callback),
                other => other,
            };
            if !matches!(*state, CallbackState::Woken(..)) {
                return;
            }
        }
        self.dispatch();
    }
}

impl fmt::Debug for LossCallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LossCallback").finish_non_exhaustive()
    }
}
