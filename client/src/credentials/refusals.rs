//! The policy for the logins that one server has refused. It does no I/O.

use std::mem::take;
use std::time::Duration;

use tenure_core::time::Tick;

use super::value::Login;

/// For how long refusals are temporary. Kubernetes can take two minutes to update a mounted secret.
const GRACE: Duration = Duration::from_secs(300);
/// When a login that may lock an account is repeated, in seconds after its first refusal: once
/// while a lease can still be saved, and once just before the end of `GRACE`.
const REPEATS: [u64; 2] = [5, 290];
/// The shortest time between two later repeats.
const LATE_PAUSE: Duration = Duration::from_secs(1_200);
/// For how long a failure counts against an account: an hour, and a margin.
const WINDOW: Duration = Duration::from_secs(3_660);
/// No login is repeated while its account has this many failures. So two clients stay below ten.
const MAX_FAILURES: usize = 4;
/// A server has hardly changed between two refusals that are this close.
const JUST_NOW: Duration = Duration::from_secs(1);
/// Like `REPEATS`, after a refusal that can lock no account.
const QUICK_REPEATS: [u64; 4] = [1, 3, 8, 16];
/// The longest pause after a refusal that can lock no account.
const SHORT_PAUSE: Duration = Duration::from_secs(10);
/// The bounds of the time for which a repeat keeps other connections from making one.
const TURN: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(30)];
/// A provider may alternate between a few logins, or return a new one each time.
const MAX_REMEMBERED: usize = 8;

#[derive(Clone, Default)]
pub(super) struct Refusals {
    /// The last login that was accepted, unless it has been refused since.
    accepted: Option<Login>,
    refused: Vec<Refused>,
    /// The first refusal since the last success.
    since: Option<Tick>,
    /// Whether the client has done without this server since its refusal.
    is_passed_over: bool,
    /// The message of the last refusal.
    pub(super) text: String,
}

#[derive(Clone)]
struct Refused {
    login: Login,
    first_at: Tick,
    /// The last refusals that may count against the account, newest first.
    failures: Vec<Tick>,
    was_accepted: bool,
    repeat_at: Tick,
}

impl Refused {
    fn next_of(&self, repeats: &[u64], now: Tick) -> Option<Tick> {
        let mut times = repeats
            .iter()
            .map(|&it| self.first_at + Duration::from_secs(it));
        times.find(|&at| at > now)
    }

    fn end_of_turn(&self, now: Tick) -> Tick {
        now + self.cap((now.saturating_since(self.first_at) / 4).clamp(TURN[0], TURN[1]))
    }

    fn cap(&self, pause: Duration) -> Duration {
        match self.failures.len() {
            0 => pause.min(SHORT_PAUSE),
            _ => pause,
        }
    }
}

impl Refusals {
    /// Returns the earliest time at which `login` may be sent.
    pub(super) fn allowed_at(&self, login: &Login) -> Tick {
        let refused = self.refused.iter().find(|it| it.login == *login);
        refused.map_or(Tick::ZERO, |it| it.repeat_at)
    }

    /// Returns the login to send now, if any. While the server does not know the `newest` one yet,
    /// that is the one before it.
    pub(super) fn choose(&mut self, now: Tick, newest: &Login) -> Option<Login> {
        if let Some(refused) = self.refused.iter_mut().find(|it| it.login == *newest) {
            if now < refused.repeat_at {
                self.start_grace(now);
                return self.accepted.clone();
            }
            refused.repeat_at = refused.end_of_turn(now);
        }
        Some(newest.clone())
    }

    fn start_grace(&mut self, now: Tick) {
        if self.accepted.is_none() {
            self.since.get_or_insert(now);
        }
    }

    pub(super) fn reset_grace(&mut self) {
        self.since = None;
    }

    /// Records a login to any server of the client.
    pub(super) fn handle_connected(&mut self) {
        (self.since, self.is_passed_over) = (None, self.accepted.is_none());
    }

    /// A standby that was late with a password may now be the primary, so it gets one repeat.
    pub(super) fn handle_no_primary(&mut self) {
        if take(&mut self.is_passed_over) {
            (self.refused.iter_mut()).for_each(|it| it.repeat_at = Tick::ZERO);
        }
    }

    pub(super) fn is_recent(&self, now: Tick) -> bool {
        self.since.is_none_or(|since| now < since + GRACE)
    }

    pub(super) fn handle_accepted(&mut self, login: &Login, is_newest: bool) {
        // An old password can come back in a later rotation.
        self.refused.retain(|it| !is_newest && it.login != *login);
        (self.accepted, self.since) = (Some(login.clone()), None);
    }

    pub(super) fn handle_refused(&mut self, now: Tick, login: &Login, text: &str, may_lock: bool) {
        let was_accepted = self.accepted.take_if(|it| it == login).is_some();
        if was_accepted {
            // The server has changed, so it may now know a login that came too early.
            for it in &mut self.refused {
                let has_just_failed = it.failures.first().is_some_and(|&at| now < at + JUST_NOW);
                let pause = if has_just_failed { REPEATS[0] } else { 0 };
                (it.first_at, it.repeat_at) = (now, now + Duration::from_secs(pause));
            }
        }
        self.start_grace(now);
        text.clone_into(&mut self.text);
        let mut refused = match self.refused.iter().position(|it| it.login == *login) {
            Some(index) => self.refused.remove(index),
            None => Refused {
                login: login.clone(),
                first_at: now,
                failures: Vec::new(),
                was_accepted,
                repeat_at: now,
            },
        };
        if may_lock {
            if refused.failures.is_empty() {
                refused.first_at = now;
            }
            refused.failures.insert(0, now);
            refused.failures.truncate(MAX_FAILURES);
            let next = refused.next_of(&REPEATS, now).unwrap_or(now + LATE_PAUSE);
            refused.repeat_at = next
                .max(refused.end_of_turn(now))
                .max(self.has_room_at(&refused));
        } else {
            let next = refused.next_of(&QUICK_REPEATS, now);
            refused.repeat_at = next.unwrap_or(Tick::MAX).min(now + SHORT_PAUSE);
        }
        self.refused.insert(0, refused);
        self.refused.truncate(MAX_REMEMBERED);
    }

    /// Returns when the account of `refused`, which is not in the list, can afford another failure.
    fn has_room_at(&self, refused: &Refused) -> Tick {
        let is_same_account = |login: &Login| login.user() == refused.login.user();
        let reserved = match self.accepted.as_ref().is_some_and(is_same_account) {
            // For the end of the accepted login, and for the repeat that follows it at once.
            true => 2,
            // For the next password. One that has ended rarely comes back.
            false => usize::from(refused.was_accepted),
        };
        let others = self.refused.iter().filter(|it| is_same_account(&it.login));
        let mut failures = Vec::from_iter(others.chain([refused]).flat_map(|it| &it.failures));
        failures.sort_unstable();
        let oldest = failures.into_iter().nth_back(MAX_FAILURES - reserved - 1);
        oldest.map_or(Tick::ZERO, |&at| at + WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Credentials;

    /// From which second on a file has, or a server accepts, a login. Both begin with `a:old`.
    type Changes<'a> = &'a [(u64, &'a str)];

    const HOURS: u64 = 4 * 3_600;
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
                match refusals.choose(now, &newest) {
                    Some(login) if login == right => {
                        refusals.handle_accepted(&login, login == newest);
                        is_in = true;
                    }
                    Some(login) => {
                        refusals.handle_refused(now, &login, "", second >= may_lock_from);
                        failures.push(second);
                    }
                    None => {}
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
            assert_eq!(failures[..5], [0, 5, 290, 3_660, 4_860]);
            assert_at_most_in_any_hour(3, &failures);
        }
    }

    #[test]
    fn rotation_costs_three_failures_and_only_the_delay_of_the_file() {
        for delay in DELAYS {
            for (new, limit) in [("a:new", 3), ("b:new", 5)] {
                let (first, second) = ([(1, new)], [(1 + delay, new)]);
                let (failures, outage) = run(&second, &first, 0);
                assert_eq!(outage, delay);
                assert_at_most_in_any_hour(3, &failures);
                // With a new user, two accounts share these failures.
                let (failures, outage) = run(&first, &second, 0);
                assert_eq!(outage, 0);
                assert_at_most_in_any_hour(limit, &failures);
            }
        }
    }

    #[test]
    fn rotation_to_a_wrong_password_costs_four_failures_in_any_hour() {
        for delay in DELAYS {
            for (file, server) in [(1, 1), (1, 1 + delay), (1 + delay, 1)] {
                let (failures, _) = run(&[(file, "a:typo")], &[(server, "a:new")], 0);
                assert_at_most_in_any_hour(4, &failures);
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
    fn refusal_that_can_lock_no_account_is_repeated_soon() {
        let (failures, _) = run(&[], &[(0, "a:new")], HOURS);
        assert_eq!(failures[..7], [0, 1, 3, 8, 16, 26, 36]);
    }
}
