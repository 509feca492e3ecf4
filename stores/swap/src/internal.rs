//! Items that only the crates of Tenure need. **Not for users.**

use std::time::Duration;

/// Returns between half and all of a pause, so that clients do not reconnect in step.
pub fn with_jitter(pause: Duration) -> Duration {
    let share = f64::from(getrandom::u32().unwrap_or(u32::MAX)) / f64::from(u32::MAX);
    pause.mul_f64(0.5 + share / 2.0)
}
