//! The policy for the logins that one server has refused. It does no I/O.

use std::time::Duration;

use tenure_core::time::Tick;

use super::value::Login;

/// For how long refusals are temporary. Kubernetes can take two minutes to update a mounted secret.
const GRACE: Duration = Duration::from_secs(300);
/// When a login is repeated, in seconds after its first refusal. That makes nine failures in the
/// first hour. Most of them come early, while a lease can still be saved. One comes just
/// before the end of `GRACE`.
const REPEATS: [u64; 9] = [1, 3, 8, 16, 60, 290, 900, 2_100, 3_660];
/// The time between two later repeats.
const LATE_PAUSE: Duration = Duration::from_secs(600);
/// The longest pause after a refusal that can lock no account.
const SHORT_PAUSE: Duration = Duration::from_secs(10);
/// The bounds of the time for which a repeat keeps other connections from making one.
const TURN: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(30)];
/// A provider may alternate between a few logins, or return a new one each time.
const MAX_REMEMBERED: usize = 8;

#[derive(Default)]
pub(super) struct Refusals {
    /// The last login that was accepted, unless it has been refused since.
    accepted: Option<Login>,
    refused: Vec<Refused>,
    /// The first refusal since the last success.
    since: Option<Tick>,
    /// The message of the last refusal.
    pub(super) text: String,
}

struct Refused {
    login: Login,
    first_at: Tick,
    /// The number of refusals that may count against the account.
    count: usize,
    repeat_at: Tick,
}

impl Refused {
    fn end_of_turn(&self, now: Tick) -> Tick {
        now + self.cap((now.saturating_since(self.first_at) / 4).clamp(TURN[0], TURN[1]))
    }

    fn cap(&self, pause: Duration) -> Duration {
        match self.count {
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
                return self.accepted.clone();
            }
            refused.repeat_at = refused.end_of_turn(now);
        }
        Some(newest.clone())
    }

    /// Returns a copy for a clock that starts now. No repeat comes earlier than it would have.
    pub(super) fn on_new_clock(&self) -> Refusals {
        let refused = self.refused.iter().map(|it| Refused {
            login: it.login.clone(),
            first_at: Tick::ZERO,
            count: it.count,
            repeat_at: Tick::ZERO + it.cap(it.repeat_at.saturating_since(it.first_at)),
        });
        Refusals {
            accepted: self.accepted.clone(),
            refused: refused.collect(),
            since: self.since.map(|_| Tick::ZERO),
            text: self.text.clone(),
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
        if self.accepted.take_if(|it| it == login).is_some() {
            // The server has changed, so it may now know a login that came too early.
            self.refused.iter_mut().for_each(|it| it.repeat_at = now);
        }
        if self.accepted.is_none() {
            self.since.get_or_insert(now);
        }
        text.clone_into(&mut self.text);
        let mut refused = match self.refused.iter().position(|it| it.login == *login) {
            Some(index) => self.refused.remove(index),
            None => Refused {
                login: login.clone(),
                first_at: now,
                count: 0,
                repeat_at: now,
            },
        };
        if may_lock {
            if refused.count == 0 {
                refused.first_at = now;
            }
            refused.repeat_at = match REPEATS.get(refused.count) {
                Some(&seconds) => refused.first_at + Duration::from_secs(seconds),
                None => now + LATE_PAUSE,
            }
            .max(refused.end_of_turn(now));
            refused.count += 1;
        } else {
            let times = REPEATS.map(|seconds| refused.first_at + Duration::from_secs(seconds));
            let next = times.into_iter().find(|&at| at > now);
            refused.repeat_at = next.unwrap_or(Tick::MAX).min(now + SHORT_PAUSE);
        }
        self.refused.insert(0, refused);
        self.refused.truncate(MAX_REMEMBERED);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_that_may_lock_an_account_is_sent_nine_times_in_an_hour() {
        // A firewall can refuse the client for a long time before the server sees the password.
        for start in [0, 7_200] {
            let (mut refusals, mut sent) = (Refusals::default(), Vec::new());
            for second in 0..start + 3_600_u64 {
                let now = Tick::ZERO + Duration::from_secs(second);
                if let Some(login) = refusals.choose(now, &Login(None)) {
                    refusals.handle_refused(now, &login, "", second >= start);
                    sent.extend(second.checked_sub(start));
                }
            }
            assert_eq!(sent, [0, 1, 3, 8, 16, 60, 290, 900, 2_100]);
        }
    }
}
