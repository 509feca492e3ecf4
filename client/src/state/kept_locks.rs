//! Renews the locks of [blocking work](crate::Held::keep_for) after the end of their runtime. Tokio
//! waits for that work, so the process lives on after `main` has returned.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use super::Shared;
use super::backend::Backend;
use super::driver::run_event_loop;
use crate::os::runtime::Runtime;
use crate::os::stand_in::begin_standing_in;

/// No runtime says when a socket is ready.
const PAUSE: Duration = Duration::from_millis(20);

impl<M: Backend, R: Runtime> Shared<M, R> {
    /// Closes the client of a dropped driver.
    pub(super) fn close_without_driver(self: &Arc<Self>) {
        let must_renew = self.change_and_send(|state, now| {
            // A thread would make a simulation depend on chance, and nothing watches one.
            let may_renew =
                self.is_watched.load(Ordering::SeqCst) && self.runtime.allows_stand_in();
            let must_renew = may_renew && state.check_is_open().is_ok() && state.has_kept_locks();
            match must_renew {
                true => state.close_all_but_kept(now),
                false => _ = state.close(now),
            }
            must_renew
        });
        if must_renew {
            let shared = Arc::clone(self);
            let thread = thread::Builder::new().name("tenure-keeper".to_owned());
            if thread.spawn(move || shared.renew_kept_locks()).is_err() {
                self.change_and_send(|state, now| state.close(now));
            }
        }
    }

    fn renew_kept_locks(&self) {
        begin_standing_in();
        let cx = &mut Context::from_waker(Waker::noop());
        while self.lock().has_kept_locks() {
            self.with_state(|state| {
                state.backend.recheck_sockets();
                let _ = run_event_loop(state, &self.runtime, None, cx);
            });
            self.run_calls(false);
            thread::sleep(PAUSE);
        }
        self.change_and_send(|state, now| state.close(now));
    }
}
