//! Fails a [`FaultTest`](crate::FaultTest) that no fault could have hit.
//!
//! One seed can be empty by chance, so the seeds of one check are judged together.

use std::cell::Cell;
use std::time::Duration;

use super::timeline::chosen_seed;
use super::trial::is_trial;

thread_local! {
    /// Set while a check runs its seeds, with the best evidence so far.
    static CHECK: Cell<Option<Option<Evidence>>> = const { Cell::new(None) };
}

/// How much a run has done that a fault can hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Evidence {
    NoLock,
    InstantWork,
    /// The longest lease of the service, and that of the test.
    LongLease(Duration, Duration),
    Enough,
}

impl Evidence {
    /// Judges one run, or leaves that to its check.
    #[track_caller]
    pub(crate) fn submit(self) {
        match CHECK.get() {
            Some(best) => CHECK.set(Some(best.max(Some(self)))),
            None if is_trial() => {}
            None => self.enforce(),
        }
    }

    #[track_caller]
    fn enforce(self) {
        match self {
            Evidence::NoLock => panic!(
                "no replica has asked the simulated server for a lock, so the test shows nothing. Let \
                 the service use the `Locks` or the host that the test passes to it, and let \
                 `duration` cover the time at which its work is due"
            ),
            Evidence::InstantWork => panic!(
                "no work under a lock took simulated time, so no fault could hit it. Let each mock \
                 call `sleep`, or `spend` in a loop: threads and files take no such time. Keep each \
                 guard until its work ends. If the work is truly instant, call `FaultTest::instant_work`"
            ),
            Evidence::LongLease(longest, lease) => panic!(
                "the faults are too short for the service's lease of {longest:?}. Pass that lease \
                 to `FaultTest::new`, or let the service use {lease:?}"
            ),
            Evidence::Enough => {}
        }
    }
}

/// Runs the seeds of one check, and judges them together unless one has failed.
#[track_caller]
pub(super) fn judge_together<F>(seeds: impl FnOnce() -> Option<F>) -> Option<F> {
    let outer = CHECK.replace(Some(None));
    let failure = seeds();
    let best = CHECK.replace(outer).flatten();
    if let (Some(best), None, None) = (best, &failure, chosen_seed()) {
        best.submit();
    }
    failure
}
