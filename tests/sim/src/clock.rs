//! Clocks that can drift, jump and stop.

use std::time::Duration;

use tenure_core::time::Tick;

/// The time and the sequence number of a scheduled event.
pub(crate) type EventId = (Tick, u64);

/// The clock of one machine, derived from true time.
#[derive(Clone, Debug)]
pub struct MachineClock {
    /// True time and local time of the last change, in microseconds.
    anchor: (u64, u64),
    /// How many parts per million the clock runs fast. Negative if it runs slow.
    drift_ppm: i64,
    /// True time at which it was stopped.
    stopped: Option<u64>,
}

impl MachineClock {
    /// Creates a clock that shows `local` at true time `now`.
    pub fn new(now: Tick, local: Duration, drift_ppm: i64) -> MachineClock {
        MachineClock {
            anchor: (now.as_micros(), local.as_micros() as u64),
            drift_ppm,
            stopped: None,
        }
    }

    /// Returns the local time in microseconds at true time `now`.
    pub fn read(&self, now: Tick) -> u64 {
        let now = self.stopped.unwrap_or(now.as_micros());
        let passed = now.saturating_sub(self.anchor.0);
        let drift = match (passed as i64).checked_mul(self.drift_ppm) {
            // The product almost always fits in 64 bits, which is much faster than 128 bits.
            Some(product) => product / 1_000_000,
            None => (i128::from(passed) * i128::from(self.drift_ppm) / 1_000_000) as i64,
        };
        self.anchor.1 + passed.saturating_add_signed(drift)
    }

    pub(crate) fn drift_ppm(&self) -> i64 {
        self.drift_ppm
    }

    /// Returns the true time at which the clock will show `local`, or `now` if that time has
    /// passed.
    pub fn when(&self, now: Tick, local: u64) -> Tick {
        let ahead = local.saturating_sub(self.read(now));
        let rate = (1_000_000 + self.drift_ppm).max(1) as u64;
        let passed = match ahead.checked_mul(1_000_000) {
            Some(product) => product.div_ceil(rate),
            None => (u128::from(ahead) * 1_000_000).div_ceil(u128::from(rate)) as u64,
        };
        now + Duration::from_micros(passed)
    }

    /// Sets the clock forward or back, but not below zero.
    pub fn step(&mut self, now: Tick, micros: i64) {
        let local = self.read(now);
        self.anchor = (now.as_micros(), local.saturating_add_signed(micros));
    }

    /// Stops the clock until `start` is called, as in a paused virtual machine.
    pub fn stop(&mut self, now: Tick) {
        self.stopped.get_or_insert(now.as_micros());
    }

    /// Lets a stopped clock continue.
    pub fn start(&mut self, now: Tick) {
        if self.stopped.is_some() {
            let local = self.read(now);
            self.stopped = None;
            self.anchor = (now.as_micros(), local);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_can_drift_step_and_stop() {
        let at = |micros| Tick::from_micros(micros);
        let mut clock = MachineClock::new(at(100), Duration::from_micros(5), 100_000);
        assert_eq!(clock.read(at(100)), 5);
        assert_eq!(clock.read(at(1_100)), 1_105);
        assert!(clock.read(clock.when(at(100), 1_105)) >= 1_105);
        clock.step(at(1_100), -1_000);
        assert_eq!(clock.read(at(1_100)), 105);
        clock.stop(at(1_100));
        assert_eq!(clock.read(at(9_000)), 105);
        clock.start(at(9_000));
        assert_eq!(clock.read(at(10_000)), 105 + 1_100);
    }
}
