//! Runs a test with many seeds.
//!
//! `timeline` records the events for the report of a failure. `shrink` finds the faults that the
//! failure needs, with one `trial` for each set of faults that it leaves out.

#[cfg(feature = "tokio")]
pub(crate) mod evidence;
#[cfg(feature = "tokio")]
pub(crate) mod shrink;
pub(crate) mod timeline;
#[cfg(feature = "tokio")]
pub(crate) mod trial;

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use timeline::{LATEST_TIMELINE, Timeline, chosen_seed};

thread_local! {
    /// Where this thread has panicked last, if the hook of a simulation has seen that.
    pub(crate) static LATEST_PLACE: RefCell<Option<String>> = const { RefCell::new(None) };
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
    if let Some(failure) = first_failure(seeds, &mut test) {
        let report = failure.timeline.as_ref().map(Timeline::report);
        fail(&failure, &report.unwrap_or_default());
    }
}

/// A run of a test that has panicked.
pub(crate) struct Failure {
    pub(crate) seed: u64,
    /// The first line of the message. The panic hook gets all of it.
    pub(crate) cause: String,
    #[cfg_attr(not(feature = "tokio"), expect(dead_code))]
    pub(crate) place: Option<String>,
    pub(crate) timeline: Option<Timeline>,
}

/// Calls `test` with each seed until it panics, or only with the chosen seed.
#[track_caller]
pub(crate) fn first_failure(
    seeds: impl IntoIterator<Item = u64>,
    mut test: impl FnMut(u64),
) -> Option<Failure> {
    let chosen = chosen_seed().map(|seed| seed.parse().expect("TENURE_SEED must be a number"));
    let run = || match chosen {
        Some(seed) => try_seed(seed, test),
        None => seeds.into_iter().find_map(|seed| try_seed(seed, &mut test)),
    };
    cfg_select! {
        feature = "tokio" => evidence::judge_together(run),
        _ => run(),
    }
}

pub(crate) fn try_seed(seed: u64, test: impl FnOnce(u64)) -> Option<Failure> {
    LATEST_TIMELINE.take();
    let panic = catch_unwind(AssertUnwindSafe(|| test(seed))).err()?;

    let message = panic.downcast_ref::<String>().map(String::as_str);
    let message = message.or(panic.downcast_ref::<&str>().copied());
    let cause = message.and_then(|text| text.lines().next());
    Some(Failure {
        seed,
        cause: cause.unwrap_or("panic").to_owned(),
        place: LATEST_PLACE.take(),
        timeline: LATEST_TIMELINE.take(),
    })
}

#[track_caller]
pub(crate) fn fail(failure: &Failure, report: &str) -> ! {
    let Failure {
        seed,
        cause,
        timeline,
        ..
    } = failure;
    let advice = if timeline
        .as_ref()
        .is_some_and(Timeline::has_unseeded_choices)
    {
        "Tokio's choices in `select!` and `watch` follow the seed only with \
         RUSTFLAGS=\"--cfg tokio_unstable\". To try this seed again"
    } else {
        "To repeat this run"
    };
    panic!("seed {seed} failed: {cause}\n{report}{advice}, set TENURE_SEED={seed}");
}
