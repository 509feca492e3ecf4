//! Decides when to give up a grant whose caller does not come for it. This file reads no clock.
//!
//! A driver that outlasts its callers would otherwise renew the lock of a hung standby for ever,
//! although its work can never begin. The caller notices nothing: it asks again at its next poll.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};
use std::time::Duration;

use tenure_core::time::Tick;

use super::watchers::{Wakers, replace_waker};

/// How long the first grant after a wait waits for its caller. The watchdog needs the rest of a
/// second to notice the stall.
pub(super) const CONTESTED_LIMIT: Duration = Duration::from_millis(800);

/// How long a grant waits for its caller. That time doubles after each withdrawal, or a caller
/// that is only slow would never get its lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Patience {
    withdrawals: u8,
}

impl Patience {
    pub(crate) fn doubled(self) -> Patience {
        let withdrawals = self.withdrawals.saturating_add(1);
        Patience { withdrawals }
    }

    /// Returns whether a caller that was woken at `since` is overdue. `first_limit` applies before
    /// the first withdrawal.
    pub(super) fn has_run_out(self, since: Tick, now: Tick, first_limit: Duration) -> bool {
        let factor = 2_u32.saturating_pow(self.withdrawals.into());
        now.saturating_since(since) >= first_limit.saturating_mul(factor)
    }
}

/// The caller of a set that is not complete.
///
/// Such a caller can rightly wait for hours, so time alone does not show that it hangs. Instead,
/// each renewal of one of its locks wakes it, and it has to answer.
pub(crate) struct SetCaller {
    patience: Patience,
    state: Mutex<SetState>,
}

enum SetState {
    Answered(Option<Waker>),
    AskedAt(Tick),
    Withdrawn,
    Complete,
}

impl SetCaller {
    pub(crate) fn new(patience: Patience) -> SetCaller {
        let state = Mutex::new(SetState::Answered(None));
        SetCaller { patience, state }
    }

    /// Shows that the caller still runs. Returns `false` if it is too late for that.
    pub(crate) fn answer(&self, cx: &mut Context<'_>) -> bool {
        let _dropped_after_unlock;
        let mut state = self.lock();
        match &mut *state {
            SetState::Withdrawn => return false,
            SetState::Answered(waker) => _dropped_after_unlock = replace_waker(waker, cx),
            _ => *state = SetState::Answered(Some(cx.waker().clone())),
        }
        true
    }

    /// Hands the locks to the caller. Returns `false` if they have been withdrawn.
    pub(crate) fn complete(&self) -> bool {
        let _dropped_after_unlock;
        let mut state = self.lock();
        if matches!(*state, SetState::Withdrawn) {
            return false;
        }
        _dropped_after_unlock = std::mem::replace(&mut *state, SetState::Complete);
        true
    }

    /// Asks whether the caller still runs. Returns `true` if an earlier question has stayed
    /// unanswered for too long, so that the locks of the set have to be withdrawn.
    pub(super) fn ask(&self, now: Tick, first_limit: Duration, wakers: &mut Wakers) -> bool {
        let mut state = self.lock();
        match &mut *state {
            SetState::Answered(waker) => {
                wakers.extend(waker.take());
                *state = SetState::AskedAt(now);
            }
            SetState::AskedAt(since) if self.patience.has_run_out(*since, now, first_limit) => {
                *state = SetState::Withdrawn;
            }
            SetState::AskedAt(_) | SetState::Withdrawn | SetState::Complete => {}
        }
        matches!(*state, SetState::Withdrawn)
    }

    fn lock(&self) -> MutexGuard<'_, SetState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);

    fn at(seconds: u64) -> Tick {
        Tick::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn limit_doubles_with_each_withdrawal_and_never_wraps() {
        let mut patience = Patience::default();
        for limit in [20, 40, 80] {
            assert!(!patience.has_run_out(at(5), at(5 + limit - 1), LIMIT));
            assert!(patience.has_run_out(at(5), at(5 + limit), LIMIT));
            patience = patience.doubled();
        }
        let patience = (0..1_000).fold(patience, |it, _| it.doubled());
        assert!(!patience.has_run_out(at(0), at(1_000_000_000), LIMIT));
    }

    #[test]
    fn set_is_withdrawn_only_if_its_caller_does_not_answer() {
        let cx = &mut Context::from_waker(Waker::noop());
        let caller = SetCaller::new(Patience::default());
        let ask = |seconds| caller.ask(at(seconds), LIMIT, &mut Wakers::new());
        for seconds in [0, 100, 200] {
            assert!(!ask(seconds) && caller.answer(cx));
        }
        assert_eq!([300, 319, 320].map(ask), [false, false, true]);
        assert!(!caller.answer(cx) && !caller.complete());
    }

    #[test]
    fn complete_set_is_never_withdrawn() {
        let caller = SetCaller::new(Patience::default());
        let ask = |seconds| caller.ask(at(seconds), LIMIT, &mut Wakers::new());
        assert!(!ask(0) && caller.complete());
        assert_eq!([100, 200].map(ask), [false; 2]);
    }
}
