//! Detects jumps of the store's clock.

use std::fmt;
use std::time::Duration;

use tenure_core::time::Tick;

/// A jump of the store's clock, detected by comparison with the client's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockStep {
    /// The clock jumped by at least this much.
    pub by: Duration,
    /// The direction of the jump. After a jump forwards (`true`), leases expire early. After a jump
    /// backwards, they expire late.
    pub forwards: bool,
}

impl fmt::Display for ClockStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ClockStep { by, forwards } = self;
        if *forwards {
            write!(
                f,
                "the store's clock was set forwards by {by:?}; leases may have expired early"
            )
        } else {
            write!(
                f,
                "the store's clock was set back by {by:?}; locks of holders that have died stay \
                 taken for longer"
            )
        }
    }
}

/// The client ignores clock jumps up to this size. They are harmless, because every lease has a
/// safety margin of at least this size.
const MIN_MARGIN: Duration = Duration::from_millis(1);

/// How far the store's clock is ahead of the client's clock, in microseconds. The client updates
/// this value whenever it compares the clocks, so it does not mistake slow drift for a jump.
#[derive(Debug, Default)]
pub(crate) struct ClockComparison(Option<i128>);

impl ClockComparison {
    /// Returns a [`ClockStep`] if the offset between the store's clock and the client's clock has
    /// changed by more than `margin`. The caller takes three readings in a row: the client's clock
    /// (`before`), the store's clock, and the client's clock again (`after`).
    ///
    /// The closure `margin` is slow, because it visits every lock. So this method calls it only if
    /// the offset between the two clocks has changed by more than [`MIN_MARGIN`].
    pub(crate) fn detect_step(
        &mut self,
        (before, store_us, after): (Tick, u64, Tick),
        margin: impl FnOnce() -> Duration,
    ) -> Option<ClockStep> {
        let store_ahead_of = |tick: Tick| i128::from(store_us) - i128::from(tick.as_micros());
        let min_ahead = store_ahead_of(after);
        let max_ahead = store_ahead_of(before);
        let previous_ahead = *self.0.get_or_insert(max_ahead);
        // The readings allow any offset in this range. Assume the offset that is closest to the
        // previous one.
        let ahead = *self.0.insert(previous_ahead.clamp(min_ahead, max_ahead));
        let by_us = u64::try_from(ahead.abs_diff(previous_ahead)).unwrap_or(u64::MAX);
        let by = Duration::from_micros(by_us);
        let forwards = ahead > previous_ahead;
        (by > MIN_MARGIN && by > margin()).then_some(ClockStep { by, forwards })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_US: u64 = 3_600_000_000;
    const MARGIN: Duration = Duration::from_millis(10);

    fn tick(us: u64) -> Tick {
        Tick::from_micros(us)
    }

    #[test]
    fn rule_s12_large_clock_step_is_reported_once_with_its_size() {
        for (set_to, forwards) in [(3 * HOUR_US, true), (HOUR_US, false)] {
            let mut clock_comparison = ClockComparison::default();
            assert_eq!(
                clock_comparison.detect_step((tick(0), 2 * HOUR_US, tick(5)), || MARGIN),
                None
            );
            let step = clock_comparison.detect_step((tick(1_000), set_to, tick(1_005)), || MARGIN);
            let step = step.expect("an hour is more than the margin");
            assert_eq!(step.forwards, forwards);
            assert!(step.by.abs_diff(Duration::from_hours(1)) < MARGIN);
            let next_reading = (tick(2_000), set_to + 1_000, tick(2_005));
            assert_eq!(clock_comparison.detect_step(next_reading, || MARGIN), None);
        }
    }

    #[test]
    fn rule_s12_drift_and_slow_readings_are_not_reported_as_clock_steps() {
        let mut clock_comparison = ClockComparison::default();
        for second in 0..10_000 {
            // The store's clock gains half a millisecond per second, so it gains five seconds
            // during this loop.
            let at = second * 1_000_000;
            let store_us = HOUR_US + at + second * 500;
            assert_eq!(
                clock_comparison.detect_step((tick(at), store_us, tick(at + 1)), || MARGIN),
                None
            );
        }
        let at = 10_000 * 1_000_000;
        let slow_reading = (
            tick(at),
            HOUR_US + at + 5_000_000 + 900_000,
            tick(at + 1_000_000),
        );
        assert_eq!(clock_comparison.detect_step(slow_reading, || MARGIN), None);
    }

    #[test]
    fn clock_step_margin_is_computed_only_when_needed() {
        let unexpected_call =
            || panic!("the margin must not be computed, because this is slow with many locks");
        let mut clock_comparison = ClockComparison::default();
        for at in (0..100_000).step_by(1_000) {
            // The readings of the store's clock are wrong by up to 60 microseconds.
            let store_us = HOUR_US + at + at / 1_000 % 7 * 10;
            let _ =
                clock_comparison.detect_step((tick(at), store_us, tick(at + 1)), unexpected_call);
        }
    }
}
