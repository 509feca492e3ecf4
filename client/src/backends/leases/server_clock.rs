//! Estimates the server's clock from the timestamps in its replies.

use std::cell::Cell;

use crate::os::system::Clock;

/// Estimates the clock of a database server, for
/// [`Engine::unix_time_us`](crate::engine::Engine::unix_time_us). When you open the store, query
/// the server's time and pass it to [`handle_reply`](ServerClock::handle_reply).
#[derive(Debug, Default)]
pub struct ServerClock {
    /// The local clock, which keeps counting while this machine is suspended.
    local: Clock,
    /// The time at which the last statement was sent, in microseconds.
    last_sent_at_us: Cell<i64>,
    offset: Cell<ClockOffset>,
}

/// How far the server's clock is ahead of the local clock, in microseconds.
///
/// A measurement gives only a range of possible offsets: after a round trip of 50 ms, the range is
/// 50 ms wide. `estimate` changes only if the range of a new measurement does not overlap `bounds`.
/// This way, a slow reply is not mistaken for a jump of the server's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ClockOffset {
    estimate: i64,
    /// The lower and upper bound of the offset between the two clocks. `None` until the server's
    /// first reply arrives.
    bounds: Option<(i64, i64)>,
}

impl ServerClock {
    /// Records that a statement is about to be sent.
    pub fn record_send_time(&self) {
        self.last_sent_at_us.set(self.local_time_us());
    }

    /// Updates the estimate with the timestamp from a reply. Pass only a timestamp that the server
    /// took after your last call to [`record_send_time`](ServerClock::record_send_time).
    pub fn handle_reply(&self, server_us: i64) {
        let least = server_us - self.local_time_us();
        let most = server_us - self.last_sent_at_us.get();
        self.offset
            .set(self.offset.get().with_measurement(least, most));
    }

    /// Returns the estimated time on the server's clock, as Unix time in microseconds. The estimate
    /// follows jumps of that clock, but misses most of a slow drift.
    pub fn now_us(&self) -> i64 {
        self.offset.get().estimate + self.local_time_us()
    }

    fn local_time_us(&self) -> i64 {
        i64::try_from(self.local.now().as_micros()).unwrap_or(i64::MAX / 4)
    }
}

/// Returns the latest time that the server can have according to its replies, as Unix time in
/// microseconds. Its error is at most one round trip, plus the drift since the last reply.
pub fn latest_server_time_us(clock: &ServerClock) -> i64 {
    let (_, most) = clock.offset.get().bounds.unwrap_or_default();
    most + clock.local_time_us()
}

impl ClockOffset {
    /// Returns the offset after a new measurement, which says that the true offset is between
    /// `least` and `most`.
    fn with_measurement(mut self, least: i64, most: i64) -> ClockOffset {
        match self.bounds.replace((least, most)) {
            None => self.estimate = most,
            // In these two cases, the server's clock has jumped or drifted, so the old bounds are
            // discarded.
            Some((_, known_most)) if least > known_most => self.estimate += least - known_most,
            Some((known_least, _)) if most < known_least => self.estimate += most - known_least,
            Some((known_least, known_most)) => {
                self.bounds = Some((least.max(known_least), most.min(known_most)));
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::Duration;

    use super::*;

    const HOUR_US: i64 = 3_600_000_000;

    #[test]
    fn latest_time_follows_months_of_drift() {
        for ppm in [20, -20] {
            // The test lets time pass as suspensions.
            let skipped_ms = Arc::new(AtomicU64::new(0));
            let skipped = Arc::clone(&skipped_ms);
            let skipped = move || Duration::from_millis(skipped.load(Ordering::Relaxed));
            let clock = ServerClock {
                local: Clock::with_suspended(skipped),
                ..ServerClock::default()
            };
            let pass_ms = |ms| skipped_ms.fetch_add(ms, Ordering::Relaxed);
            let server_us = || {
                let local_us = clock.local_time_us();
                HOUR_US + local_us + local_us * ppm / 1_000_000
            };

            for minute in 0..90 * 24 * 60 {
                let sent_us = server_us();
                clock.record_send_time();
                pass_ms(5);
                clock.handle_reply(server_us());
                pass_ms(5);

                let error_us = latest_server_time_us(&clock) - server_us();
                let round_trip_us = server_us() - sent_us;
                assert!(
                    error_us.abs() <= round_trip_us,
                    "{ppm} ppm, minute {minute}"
                );
                pass_ms(60_000);
            }
        }
    }

    #[test]
    fn rule_s12_slow_replies_are_not_mistaken_for_a_clock_change() {
        // The three measurements have round-trip times of 50 ms, 1 ms and 1 s.
        let mut offset = ClockOffset::default().with_measurement(HOUR_US, HOUR_US + 50_000);
        let estimate = offset.estimate;
        for (least, most) in [
            (HOUR_US + 9_000, HOUR_US + 10_000),
            (HOUR_US - 900_000, HOUR_US + 100_000),
        ] {
            offset = offset.with_measurement(least, most);
            assert_eq!(offset.estimate, estimate);
        }
        for set_to in [3 * HOUR_US, HOUR_US] {
            offset = offset.with_measurement(set_to + 9_000, set_to + 10_000);
            assert!((offset.estimate - set_to).abs() <= 50_000);
        }
    }
}
