//! Chooses how many seeds a simulation gets.

use std::env;
use std::ops::Range;

/// If this environment variable is set, simulations get all their seeds. `cargo xtask` sets it.
pub const ALL_SEEDS_VARIABLE: &str = "TENURE_TEST_ALL_SEEDS";

/// Returns the seeds below `count`. Plain `cargo test` optimizes nothing, and so gets only the
/// first tenth of them.
#[must_use]
pub fn seeds(count: u64) -> Range<u64> {
    if runs_all_seeds() {
        0..count
    } else {
        0..count.div_ceil(10)
    }
}

/// Returns whether [`seeds`] leaves out none.
#[must_use]
pub fn runs_all_seeds() -> bool {
    env::var_os(ALL_SEEDS_VARIABLE).is_some()
}
