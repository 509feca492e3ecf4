//! When a client opens its store, and how long each call to the store may take.
//!
//! This module performs no I/O and reads no clock. Every engine gets its timeouts from here. They
//! follow from the settings and from the locks that are held. A call that times out costs the
//! connection, which all requests share. So the deadline of one caller never shortens a call.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure_core::config::{LeaseConfig, Timing};
use tenure_core::internal::longest_reconnect_delay;
use tenure_core::lease::Lease;
use tenure_core::leases::{LeaseTable, Op};
use tenure_core::rng::Rng;
use tenure_core::time::{Deadline, DeadlineReason, Tick};

use super::engine_trait::ConnectionKind;
use crate::config::timeouts::Timeouts;
use crate::types::patience::PAUSE;

/// The first pause before the store is opened again. It doubles after each failure.
const FIRST_REOPEN_DELAY: Duration = Duration::from_millis(20);
/// How long a request waits for a busy file at least.
const MIN_WAIT_FOR_FILE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Connection {
    /// The client opens the store at this time.
    Closed(Tick),
    Opening,
    Open,
}

/// The state of the connection, and what the timeouts depend on.
pub(super) struct Policy {
    kind: ConnectionKind,
    timeouts: Timeouts,
    rng: Rng,
    connection: Connection,
    /// When to replace the open connection, and the earliest time for that.
    refresh_at: Option<Tick>,
    may_refresh_at: Tick,
    /// How many times in a row the store could not be opened or used.
    failures: u32,
    /// The longest call that each renewed lock allows, and until when such a lock may be held.
    /// A search of the lease table for each command would be too slow.
    renewed: BTreeMap<Duration, Tick>,
}

impl Policy {
    pub(super) fn new(kind: ConnectionKind, timeouts: Timeouts, seed: u64) -> Policy {
        Policy {
            kind,
            timeouts,
            rng: Rng::new(!seed),
            connection: Connection::Closed(Tick::ZERO),
            refresh_at: None,
            may_refresh_at: Tick::ZERO,
            failures: 0,
            renewed: BTreeMap::new(),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.connection == Connection::Open
    }

    /// Returns whether the store has not failed since its last reply.
    pub(super) fn is_healthy(&self) -> bool {
        self.failures == 0
    }

    /// Returns when to call [`poll_open`](Policy::poll_open).
    pub(super) fn opens_at(&self, leases: &LeaseTable) -> Option<Tick> {
        match self.connection {
            Connection::Closed(at) if !leases.is_finished() => Some(at),
            Connection::Open if !leases.is_finished() => self.refresh_at,
            _ => None,
        }
    }

    /// If the store must be opened now, returns the timeout. It leaves time for a second attempt
    /// before a lock is lost.
    pub(super) fn poll_open(&mut self, now: Tick, leases: &LeaseTable) -> Option<Duration> {
        self.opens_at(leases).filter(|at| *at <= now)?;
        self.refresh_at = None;
        match self.connection {
            Connection::Open => self.may_refresh_at = now + PAUSE,
            _ => self.connection = Connection::Opening,
        }
        let timeout = self.timeouts.connect.min(leases.max_connect_time(now));
        Some(timeout.min(self.wait_for_file(now, leases.earliest_caller_deadline())))
    }

    pub(super) fn handle_opened(&mut self) {
        self.connection = Connection::Open;
    }

    pub(super) fn handle_reply(&mut self) {
        self.failures = 0;
    }

    /// Returns whether the store stays open for other requests after it has denied one. The client
    /// still connects again, because only a new session shows some changes of the user's rights.
    pub(super) fn handle_denial(&mut self, now: Tick) -> bool {
        let stays_open = self.kind == ConnectionKind::Server;
        if stays_open {
            self.refresh_at.get_or_insert(now.max(self.may_refresh_at));
        }
        stays_open
    }

    /// Records a grant or a renewal. Call this before the table learns of it.
    pub(super) fn handle_grant(&mut self, now: Tick, timing: &Timing, leases: &LeaseTable) {
        let span = timing.give_up_after();
        // With the default timing, these two limits are the same.
        let time_to_renew = span.saturating_sub(timing.renew_every().unwrap_or_default());
        let longest_call = (span / 5 * 2).min(time_to_renew / 7 * 4);
        if !leases.holds_any_lock() {
            self.renewed.clear();
        }
        // Forget ended spans only when the map would grow.
        if !self.renewed.contains_key(&longest_call) {
            self.renewed.retain(|_, until| *until > now);
        }
        if timing.renew_every().is_some() && self.kind != ConnectionKind::Session {
            let until = self.renewed.entry(longest_call).or_insert(now);
            *until = (now + span).max(*until);
        }
    }

    /// Schedules the next attempt to open the store. With held locks, the pause stays short.
    pub(super) fn handle_failure(&mut self, now: Tick, leases: &LeaseTable) {
        let max = self.timeouts.max_reconnect_delay;
        let longest = longest_reconnect_delay(FIRST_REOPEN_DELAY, self.failures, max, leases);
        // A login is costly for a database, so the pause is never near zero.
        let half = longest.max(FIRST_REOPEN_DELAY.min(max)) / 2;
        let delay = half + self.rng.duration_up_to(half);
        self.failures = self.failures.saturating_add(1);
        self.connection = Connection::Closed(now + delay);
    }

    /// Returns the longest time for any call. Calls run one at a time. If one hangs just before a
    /// renewal is due, there must be time left to connect again and renew.
    pub(super) fn call_timeout(&self, now: Tick, leases: &LeaseTable) -> Duration {
        let shortest = self.renewed.iter().find(|(_, until)| **until > now);
        match shortest {
            Some((longest_call, _)) if leases.holds_any_lock() => {
                self.timeouts.reply.min(*longest_call)
            }
            _ => self.timeouts.reply,
        }
    }

    /// Returns the timeout for an operation.
    pub(super) fn op_timeout(&self, now: Tick, op: &Op, leases: &LeaseTable) -> Duration {
        let own = leases.lease(op.id).map(|lease| match lease.deadline() {
            end @ Deadline::At(_, DeadlineReason::WaitTimeout) => self.wait_for_file(now, end),
            _ if lease.valid_until().is_some() => renewal_timeout(now, lease),
            _ => Duration::MAX,
        });
        own.unwrap_or(Duration::MAX)
            .min(self.call_timeout(now, leases))
    }

    /// Returns the longest time that a call can last beyond the wait of a request.
    pub(super) fn longest_overrun(&self) -> Duration {
        match self.kind {
            ConnectionKind::File => Duration::ZERO,
            ConnectionKind::Server | ConnectionKind::Session => {
                self.timeouts.connect.max(self.timeouts.reply)
            }
        }
    }

    /// A wait for a file ends with the caller's wait, so that the caller learns the cause.
    fn wait_for_file(&self, now: Tick, deadline: Deadline) -> Duration {
        if self.kind != ConnectionKind::File {
            return Duration::MAX;
        }
        match deadline.at(now) {
            Some(end) => end.saturating_since(now).max(MIN_WAIT_FOR_FILE),
            None => Duration::MAX,
        }
    }
}

/// Returns the timeout that the user has set, or else half of the time that the lock has left. A
/// login takes many round trips, so a slow connection is worth more than a new one.
fn renewal_timeout(now: Tick, lease: &Lease) -> Duration {
    let timing = lease.timing();
    let default = timing.renew_every().and_then(|interval| {
        let config = LeaseConfig::new(timing.lease()).renew_every(interval);
        config.give_up_after(timing.give_up_after()).build().ok()
    });
    if default.is_some_and(|default| default.reply_timeout() == timing.reply_timeout()) {
        lease.max_connect_time(now)
    } else {
        timing.reply_timeout()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tenure_core::names::Names;

    use super::*;
    use crate::Config;

    #[test]
    fn clients_do_not_reconnect_in_step() {
        let leases = LeaseTable::new(Names::new("", "").unwrap(), 1);
        let opens_at = |seed| {
            let mut policy =
                Policy::new(ConnectionKind::Server, Config::in_memory().timeouts, seed);
            policy.handle_failure(Tick::ZERO, &leases);
            policy
                .opens_at(&leases)
                .unwrap()
                .saturating_since(Tick::ZERO)
        };
        let pauses = BTreeSet::from_iter((0..20).map(opens_at));
        assert!(pauses.len() > 15, "{pauses:?}");
        let allowed = FIRST_REOPEN_DELAY / 2..=FIRST_REOPEN_DELAY;
        assert!(pauses.iter().all(|pause| allowed.contains(pause)));
    }
}
