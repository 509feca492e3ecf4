//! The time of the API server, as its `Date` headers tell it. All times are Unix times in
//! microseconds.
//!
//! A timer is a time on that clock. It starts at the latest time that the server can have, and has
//! ended when a header is later than its end by more than the clocks of two API servers may differ.

use std::time::Duration;

use tenure_core::fence::DAY_US;
use tenure_core::time::Tick;
use tenure_swap::{Timer, micros};

/// A header has whole seconds.
pub(crate) const SECOND_US: u64 = 1_000_000;
/// After this time, the clocks may have drifted apart.
const MAX_AGE_US: u64 = 60 * SECOND_US;

/// A reading of both clocks of this machine.
#[derive(Clone, Copy)]
pub(crate) struct Local {
    pub(crate) tick: Tick,
    pub(crate) wall_time: u64,
}

/// One `Date` header. The server wrote it between `sent_at` and `received_at`.
#[derive(Clone, Copy)]
pub(crate) struct Date {
    pub(crate) time: u64,
    pub(crate) sent_at: Local,
    pub(crate) received_at: Tick,
}

/// By how much the clocks of the API servers may differ. `None` if timers never end.
#[derive(Clone, Copy)]
pub(crate) struct Allowance(pub(crate) Option<u64>);

impl Allowance {
    /// Returns the allowance for deleting old Leases. Without any, they would stay for ever.
    pub(crate) fn for_cleanup(self) -> u64 {
        self.0.unwrap_or(DAY_US)
    }
}

impl Date {
    /// Returns a time that the server has certainly reached.
    pub(crate) fn earliest(&self, now: Tick) -> u64 {
        self.time + micros(now.saturating_since(self.received_at))
    }

    /// Returns a time that the server has certainly not passed.
    pub(crate) fn latest(&self, now: Tick) -> u64 {
        self.time + SECOND_US + micros(now.saturating_since(self.sent_at.tick))
    }

    /// Returns whether a new timer needs a newer header. Only the wall clock may count a pause of a
    /// virtual machine.
    pub(crate) fn is_stale(&self, now: Local) -> bool {
        let age = micros(now.tick.saturating_since(self.sent_at.tick));
        age > MAX_AGE_US || now.wall_time.abs_diff(self.sent_at.wall_time + age) > SECOND_US
    }

    /// Returns the wall time of this machine, as far as it agrees with the server.
    pub(crate) fn wall_time(&self, now: Local) -> u64 {
        let earliest = self.earliest(now.tick);
        now.wall_time.clamp(earliest, earliest + SECOND_US)
    }

    /// Returns whether the timer has run out on the clock of this server.
    pub(crate) fn is_overdue(&self, timer: &Timer) -> bool {
        self.time >= timer.started_at_us.saturating_add(timer.length_us)
    }

    /// Returns zero if the timer has ended. Otherwise, returns the likely time until its holder
    /// stops, or else until it ends.
    pub(crate) fn time_left(&self, timer: &Timer, allowance: Allowance, now: Tick) -> Duration {
        let end = timer.started_at_us.saturating_add(timer.length_us);
        let safe_end = end.saturating_add(allowance.0.unwrap_or(u64::MAX));
        if self.time >= safe_end {
            return Duration::ZERO;
        }
        Duration::from_micros(match end.checked_sub(self.latest(now)) {
            Some(left) if left > 0 => left,
            _ if !self.is_overdue(timer) => (end - self.time).max(SECOND_US / 4),
            _ => (safe_end - self.time).max(SECOND_US / 4),
        })
    }
}

pub(crate) fn timer(started_at_us: u64, length: Duration) -> Timer {
    Timer {
        started_at_us,
        length_us: micros(length),
        ..Timer::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000;

    fn local(tick_ms: u64, wall_time: u64) -> Local {
        let tick = Tick::from_micros(tick_ms * MS);
        Local { tick, wall_time }
    }

    /// Returns the header that a server writes at this true time, for a request that takes
    /// `delay_ms` in each direction.
    fn header(at_ms: u64, delay_ms: u64, ahead_ms: u64) -> Date {
        Date {
            time: (at_ms + ahead_ms) / 1_000 * SECOND_US,
            sent_at: local(at_ms - delay_ms, 0),
            received_at: local(at_ms + delay_ms, 0).tick,
        }
    }

    #[test]
    fn rule_s27_timer_never_ends_early_if_the_servers_agree_within_the_allowance() {
        let (lease_ms, allowance) = (3_000, Allowance(Some(5_000 * MS)));
        for (at_ms, delay_ms) in (10_000..11_000)
            .step_by(37)
            .flat_map(|at| [(at, 0), (at, 900)])
        {
            let start_ms = at_ms + delay_ms + 20;
            let start = header(at_ms, delay_ms, 0).latest(local(start_ms, 0).tick);
            let timer = timer(start, Duration::from_millis(lease_ms));
            let has_ended = |at_ms, ahead_ms, allowance| {
                let date = header(at_ms, 0, ahead_ms);
                date.time_left(&timer, allowance, date.received_at)
                    .is_zero()
            };
            assert!(!has_ended(start_ms + lease_ms - 1, 5_000, allowance));
            assert!(has_ended(start_ms + lease_ms + 8_000, 0, allowance));
            assert!(!has_ended(u64::from(u32::MAX), 0, Allowance(None)));
        }
    }

    #[test]
    fn time_left_stays_short_until_the_timer_is_overdue() {
        let timer = timer(10_500 * MS, Duration::from_secs(3));
        for at_ms in (11_000..16_000).step_by(100) {
            let date = header(at_ms, 0, 0);
            let left = date.time_left(&timer, Allowance(None), date.received_at);
            let is_overdue = date.is_overdue(&timer);
            assert_eq!([is_overdue, left.as_secs() > 3], [at_ms >= 14_000; 2]);
        }
    }

    #[test]
    fn wrong_wall_clock_moves_no_fence_and_a_jump_asks_for_a_new_header() {
        let date = header(10_000, 0, 0);
        assert_eq!(date.wall_time(local(12_000, 0)), 12_000 * MS);
        assert_eq!(date.wall_time(local(12_000, u64::MAX)), 13_000 * MS);
        assert!(!date.is_stale(local(12_000, 2_000 * MS)));
        assert!(date.is_stale(local(12_000, 90_000 * MS)));
        assert!(date.is_stale(local(80_000, 70_000 * MS)));
    }
}
