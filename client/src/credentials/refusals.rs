//! The policy for the logins that one server has refused. It does no I/O.

use std::time::Duration;

use tenure_core::error::StoreFault;
use tenure_core::time::Tick;

use super::value::Login;
use crate::types::patience::{GRACE, PAUSE};
use crate::types::store_error::StoreError;

/// The first retries of the slow schedule, in seconds after the first refusal. One is early enough
/// to save a lease, and the other is just before `GRACE` ends.
const SLOW_RETRIES: [u64; 2] = [5, 290];
/// The time between later slow retries, so that a login fails at most three times in any hour.
const SLOW_PAUSE: Duration = Duration::from_secs(3_601);
/// The longest time that an unanswered slow retry delays the next retry.
const MAX_UNANSWERED_DELAY: Duration = Duration::from_secs(30);
/// A provider may alternate between a few logins, or return a new one each time.
const MAX_REMEMBERED: usize = 8;

/// How soon the client retries a refused login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Schedule {
    Quick,
    /// For a refusal that can lock the account.
    Slow,
}

#[derive(Clone, Default)]
pub(super) struct Refusals {
    /// The last login that was accepted, unless it has been refused since.
    accepted: Option<Login>,
    refused: Vec<Refused>,
    /// The first refusal since the last success.
    since: Option<Tick>,
}

#[derive(Clone)]
struct Refused {
    login: Login,
    refusal: StoreError,
    /// When it was last refused or sent.
    tried_at: Tick,
    /// The start of its slow schedule, and the time of the next slow retry.
    slow: Option<(Tick, Tick)>,
}

impl Refused {
    /// Returns the earliest time for a retry. `timeout` is the connection's timeout, which is short
    /// if a lease is about to end.
    fn allowed_at(&self, timeout: Duration) -> Tick {
        let slow = self.slow.map_or(Tick::ZERO, |(_, next)| next);
        slow.max(self.tried_at + PAUSE.min(timeout / 2))
    }
}

impl Refusals {
    /// Returns the earliest time at which `login` may be sent.
    pub(super) fn allowed_at(&self, login: &Login, timeout: Duration) -> Tick {
        let refused = self.refused.iter().find(|it| it.login == *login);
        refused.map_or(Tick::ZERO, |it| it.allowed_at(timeout))
    }

    /// Returns the login to send now, or why there is none. If `newest` was refused and its retry
    /// is not due yet, falls back to the last accepted login.
    pub(super) fn choose(
        &mut self,
        now: Tick,
        newest: &Login,
        timeout: Duration,
    ) -> Result<Login, StoreError> {
        let newest = self.claim_attempt(now, newest, timeout);
        let chosen = match (newest, self.accepted.clone()) {
            (Err(_), Some(accepted)) => self.claim_attempt(now, &accepted, timeout),
            (newest, _) => newest,
        };
        chosen.inspect_err(|_| self.start_grace(now))
    }

    fn claim_attempt(
        &mut self,
        now: Tick,
        login: &Login,
        timeout: Duration,
    ) -> Result<Login, StoreError> {
        if let Some(refused) = self.refused.iter_mut().find(|it| it.login == *login) {
            if now < refused.allowed_at(timeout) {
                return Err(refused.refusal.clone());
            }
            refused.tried_at = now;
            // A server can delay its refusal beyond the timeout, and the next connection must wait
            // for it.
            if let Some((first, next)) = &mut refused.slow {
                *next = now + MAX_UNANSWERED_DELAY.min(now.saturating_since(*first) / 4);
            }
        }
        Ok(login.clone())
    }

    pub(super) fn start_grace(&mut self, now: Tick) {
        self.since.get_or_insert(now);
    }

    pub(super) fn reset_grace(&mut self) {
        self.since = None;
    }

    pub(super) fn is_recent(&self, now: Tick) -> bool {
        self.since.is_none_or(|since| now < since + GRACE)
    }

    pub(super) fn handle_accepted(&mut self, login: &Login, is_newest: bool) {
        // An old password can come back in a later rotation.
        self.refused.retain(|it| !is_newest && it.login != *login);
        self.accepted = Some(login.clone());
        self.reset_grace();
    }

    pub(super) fn handle_refused(
        &mut self,
        now: Tick,
        login: &Login,
        refusal: StoreError,
        schedule: Schedule,
    ) {
        let was_accepted = self.accepted.as_ref() == Some(login);
        if was_accepted || self.accepted.is_none() {
            self.start_grace(now);
        }
        // Other errors say nothing about the login.
        if was_accepted && refusal.fault == StoreFault::Denied {
            self.accepted = None;
            // The server's accounts changed, so it may now accept a login that it refused earlier.
            self.refused.clear();
        }

        let mut slow = match self.refused.iter().position(|it| it.login == *login) {
            Some(index) => self.refused.remove(index).slow,
            None => None,
        };
        if schedule == Schedule::Slow {
            let first = slow.map_or(now, |(first, _)| first);
            slow = Some((first, next_slow_retry(first, now)));
        }

        let refused = Refused {
            login: login.clone(),
            refusal,
            tried_at: now,
            slow,
        };
        self.refused.insert(0, refused);
        self.refused.truncate(MAX_REMEMBERED);
    }
}

/// Returns the first retry after `now` in a slow schedule that began at `started_at`.
fn next_slow_retry(started_at: Tick, now: Tick) -> Tick {
    for seconds in SLOW_RETRIES {
        let at = started_at + Duration::from_secs(seconds);
        if at > now {
            return at;
        }
    }
    now + SLOW_PAUSE
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denied() -> StoreError {
        StoreError::new(StoreFault::Denied, "")
    }
    use crate::Credentials;

    /// Changes to the login that a file contains or a server accepts, as (second, new login). Both
    /// begin with `a:old`.
    type Changes<'a> = &'a [(u64, &'a str)];

    const HOURS: u64 = 5 * 3_600;
    const DELAYS: [u64; 7] = [1, 2, 20, 120, 400, 3_700, 8_000];

    fn login_at(second: u64, changes: Changes<'_>) -> Login {
        let change = changes.iter().rfind(|it| it.0 <= second);
        let (user, password) = change.map_or("a:old", |it| it.1).split_once(':').unwrap();
        Login(Some(Credentials::password(password).user(user)))
    }

    /// Opens three connections a second. Returns when they were refused, and for how many seconds
    /// none got in.
    fn run(file: Changes<'_>, server: Changes<'_>, may_lock_from: u64) -> (Vec<u64>, u64) {
        let (mut refusals, mut failures, mut outage) = (Refusals::default(), Vec::new(), 0);
        for second in 0..HOURS {
            let (newest, right) = (login_at(second, file), login_at(second, server));
            let (now, mut is_in) = (Tick::ZERO + Duration::from_secs(second), false);
            for _ in 0..3 {
                match refusals.choose(now, &newest, Duration::from_secs(5)) {
                    Ok(login) if login == right => {
                        refusals.handle_accepted(&login, login == newest);
                        is_in = true;
                    }
                    Ok(login) => {
                        let schedule = match second >= may_lock_from {
                            true => Schedule::Slow,
                            false => Schedule::Quick,
                        };
                        refusals.handle_refused(now, &login, denied(), schedule);
                        failures.push(second);
                    }
                    Err(_) => {}
                }
            }
            outage += u64::from(!is_in);
        }
        (failures, outage)
    }

    #[track_caller]
    fn assert_at_most_in_any_hour(limit: usize, failures: &[u64]) {
        let mut runs = failures.windows(limit + 1);
        assert!(runs.all(|it| it[limit] - it[0] > 3_600), "{failures:?}");
    }

    #[test]
    fn outdated_password_fails_three_times_in_any_hour() {
        // A firewall can refuse the client for a long time before the server sees the password.
        for start in [1, 7_207] {
            let (all, _) = run(&[], &[(1, "a:new")], start);
            let failures = Vec::from_iter(all.iter().filter_map(|it| it.checked_sub(start)));
            assert_eq!(failures[..5], [0, 5, 290, 3_891, 7_492]);
            assert_at_most_in_any_hour(3, &failures);
        }
    }

    #[test]
    fn rotation_costs_four_failures_and_only_the_delay_of_the_file() {
        for delay in DELAYS {
            let (first, second) = ([(1, "a:new")], [(1 + delay, "a:new")]);
            for (file, server, expected) in [(second, first, delay), (first, second, 0)] {
                let (failures, outage) = run(&file, &server, 0);
                assert_eq!(outage, expected);
                assert_at_most_in_any_hour(4, &failures);
            }
        }
    }

    #[test]
    fn rotation_to_a_wrong_password_costs_seven_failures_in_any_hour() {
        for delay in DELAYS {
            for (file, server) in [(1, 1), (1, 1 + delay), (1 + delay, 1)] {
                let (failures, _) = run(&[(file, "a:typo")], &[(server, "a:new")], 0);
                assert_at_most_in_any_hour(7, &failures);
            }
        }
    }

    #[test]
    fn login_that_the_server_accepts_late_is_repeated() {
        for (login, delay, expected) in [
            ("a:old", 2, 5),
            ("a:old", 120, 290),
            ("a:new", 2, 5),
            ("a:new", 120, 290),
            ("b:new", 2, 5),
            ("b:new", 120, 290),
        ] {
            let (_, outage) = run(&[(1, login)], &[(1, "a:other"), (1 + delay, login)], 0);
            assert_eq!(outage, expected, "{login}");
        }
    }

    #[test]
    fn refusal_that_can_lock_no_account_is_repeated_every_two_seconds() {
        let (failures, _) = run(&[], &[(0, "a:new")], HOURS);
        assert!(failures.into_iter().eq((0..HOURS).step_by(2)));
    }

    #[test]
    fn unknown_error_keeps_the_working_password_and_a_slow_repeat_has_one_turn() {
        let at = |second| Tick::ZERO + Duration::from_secs(second);
        let [old, new] = [0, 1].map(|second| login_at(second, &[(1, "a:new")]));
        let unknown = StoreError::new(StoreFault::Unknown, "");
        let mut refusals = Refusals::default();
        refusals.handle_accepted(&old, true);
        refusals.handle_refused(at(0), &new, denied(), Schedule::Slow);
        refusals.handle_refused(at(5), &new, denied(), Schedule::Slow);
        refusals.handle_refused(at(10), &old, unknown, Schedule::Quick);
        let chosen =
            [11, 12, 290, 300].map(|second| refusals.choose(at(second), &new, Duration::MAX).ok());
        assert_eq!(chosen, [None, Some(old.clone()), Some(new), Some(old)]);
    }

    #[test]
    fn refusal_after_a_success_gets_a_new_grace() {
        let login = Login(None);
        let later = Tick::ZERO + 2 * GRACE;
        let mut refusals = Refusals::default();
        refusals.handle_refused(Tick::ZERO, &login, denied(), Schedule::Quick);
        assert!(!refusals.is_recent(later));
        refusals.handle_accepted(&login, true);
        refusals.handle_refused(later, &login, denied(), Schedule::Quick);
        assert!(refusals.is_recent(later));
    }

    #[test]
    fn lease_that_is_about_to_end_hastens_only_the_quick_schedule() {
        let (login, timeout) = (Login(None), Duration::from_millis(600));
        for (schedule, ms) in [(Schedule::Quick, 300), (Schedule::Slow, 5_000)] {
            let mut refusals = Refusals::default();
            refusals.handle_refused(Tick::ZERO, &login, denied(), schedule);
            let expected = Tick::ZERO + Duration::from_millis(ms);
            assert_eq!(refusals.allowed_at(&login, timeout), expected);
        }
    }
}
