//! For how long a client repeats what a store has refused after it had worked. Performs no I/O.
//!
//! The client cannot tell a lasting error from a proxy whose server restarts, or from a right that
//! comes late. So it does not guess: it repeats, rarely and for a limited time.

use std::time::Duration;

use tenure_core::error::{ConnectionFault, Failure, ServerError, StoreFault};
use tenure_core::time::Tick;

/// For how long an error may last. Kubernetes can take two minutes to update a mounted secret.
pub(crate) const GRACE: Duration = Duration::from_mins(5);
/// The time between two repeats.
pub(crate) const PAUSE: Duration = Duration::from_secs(2);

/// Returns whether a waiter asks again after `failure`. The lock was last known to be taken at
/// `taken_at`, and the wait lasts until `end`.
pub(crate) fn outlasts(failure: Failure, now: Tick, taken_at: Tick, end: Tick) -> bool {
    let may_pass = match failure {
        // An outage ends no wait before its time.
        _ if failure.is_temporary() => false,
        Failure::TooManyUnanswered if end == Tick::MAX => return true,
        Failure::Server(ServerError::WrongType) => false,
        Failure::Connection(ConnectionFault::Store(
            StoreFault::Unusable | StoreFault::Unsupported | StoreFault::NoResultsTable,
        )) => false,
        Failure::Server(_) | Failure::Connection(_) | Failure::TooManyUnanswered => true,
        _ => false,
    };
    may_pass && now + PAUSE < end.min(taken_at + GRACE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_cuts_end_a_wait_only_if_it_has_a_limit() {
        let now = Tick::ZERO + 2 * GRACE;
        let goes_on = |end| outlasts(Failure::TooManyUnanswered, now, Tick::ZERO, end);
        assert_eq!([Tick::MAX, now + GRACE].map(goes_on), [true, false]);
    }
}
