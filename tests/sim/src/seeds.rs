//! Runs a test with many seeds.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::timeline::Timeline;

thread_local! {
    /// The timeline of the simulation that this thread created last.
    pub(crate) static LATEST_TIMELINE: RefCell<Option<Timeline>> = const { RefCell::new(None) };
}

/// Calls `test` with each seed. If the variable `TENURE_SEED` is set, uses only that seed, and
/// the report leaves out no event.
///
/// # Panics
/// Panics at the first seed with which `test` panics. The message has the seed, and says who held
/// which lock and when. Also panics if `TENURE_SEED` is not a number.
///
/// ```
/// use tenure_sim::{ServerModel, Sim, check_seeds};
///
/// check_seeds(0..10, |seed| {
///     let mut sim = Sim::new(seed);
///     let server = sim.world().server("db", ServerModel::Redis8);
///     let client = sim.world().client();
///     sim.block_on(async move {
///         let locks = client.connect(&server).await.unwrap();
///         assert!(locks.acquire("job").await.unwrap().is_held());
///     });
/// });
/// ```
#[track_caller]
pub fn check_seeds(seeds: impl IntoIterator<Item = u64>, mut test: impl FnMut(u64)) {
    match chosen_seed() {
        Some(seed) => {
            check_seed(seed.parse().expect("TENURE_SEED must be a number"), test);
        }
        None => {
            for seed in seeds {
                check_seed(seed, &mut test);
            }
        }
    }
}

/// Returns the value of `TENURE_SEED`.
pub(crate) fn chosen_seed() -> Option<String> {
    let seed = std::env::var("TENURE_SEED").ok();
    seed.filter(|seed| !seed.is_empty())
}

#[track_caller]
fn check_seed(seed: u64, test: impl FnOnce(u64)) {
    LATEST_TIMELINE.take();
    let Err(panic) = catch_unwind(AssertUnwindSafe(|| test(seed))) else {
        return;
    };
    // The panic hook has already printed the whole message.
    let message = panic.downcast_ref::<String>().map(String::as_str);
    let message = message.or(panic.downcast_ref::<&str>().copied());
    let cause = message
        .and_then(|text| text.lines().next())
        .unwrap_or("panic");
    let report = LATEST_TIMELINE
        .take()
        .map(|it| it.report())
        .unwrap_or_default();
    panic!("seed {seed} failed: {cause}\n{report}To repeat this run, set TENURE_SEED={seed}");
}
