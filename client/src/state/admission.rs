//! Lets a burst of calls of `once` begin in portions.
//!
//! Otherwise all of them would take their locks at once, and their later steps would time out
//! behind each other. A call needs a ticket only for its first read, so a slow store slows the
//! inflow, but slow work and taken locks do not.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use futures_channel::oneshot::{self, Receiver, Sender};
use futures_util::FutureExt as _;

const TICKETS: usize = 512;

/// The tickets of one client.
#[derive(Clone, Default)]
pub(crate) struct Admission(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    in_use: usize,
    waiting: VecDeque<Sender<Ticket>>,
    answered_reads: u64,
}

/// Goes to the next waiting call when it is dropped.
pub(crate) struct Ticket(Option<Admission>);

/// A ticket, or a place in the queue for one.
pub(crate) enum Place {
    Admitted { _ticket: Ticket },
    Waiting(Receiver<Ticket>),
}

impl Admission {
    pub(crate) fn join(&self) -> Place {
        let mut state = self.state();
        if state.in_use < TICKETS {
            state.in_use += 1;
            let _ticket = Ticket(Some(self.clone()));
            return Place::Admitted { _ticket };
        }
        let (sender, receiver) = oneshot::channel();
        state.waiting.push_back(sender);
        Place::Waiting(receiver)
    }

    /// Returns the number of first reads that have ended, with an answer or an error.
    pub(crate) fn progress(&self) -> u64 {
        self.state().answered_reads
    }

    pub(crate) fn count_answer(&self) {
        self.state().answered_reads += 1;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Place {
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Place::Waiting(receiver) = self {
            let _ticket = std::task::ready!(receiver.poll_unpin(cx)).unwrap_or(Ticket(None));
            *self = Place::Admitted { _ticket };
        }
        Poll::Ready(())
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        while let Some(admission) = self.0.take() {
            let mut state = admission.state();
            let Some(next) = state.waiting.pop_front() else {
                state.in_use -= 1;
                return;
            };
            drop(state);
            // A call that was dropped hands the ticket back.
            self.0 = next
                .send(Ticket(Some(admission)))
                .err()
                .and_then(|mut it| it.0.take());
        }
    }
}
