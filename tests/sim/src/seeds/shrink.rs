//! Finds the faults that a failure needs, by running its seed again without the others.

use std::collections::BTreeSet;

use super::trial::{TRIAL, Trial};
use super::{Failure, fail, first_failure, try_seed};

/// Like [`check_seeds`](crate::check_seeds), but the report begins with the few faults of a
/// [`FaultTest`](crate::FaultTest) that the failure needs, and shows the events around them.
///
/// To find these faults, it calls `test` with the failed seed again, usually a few dozen times. So
/// create all state inside `test`. The first failure is the verdict, whatever the other calls do.
///
/// # Panics
/// As [`check_seeds`](crate::check_seeds).
#[track_caller]
pub fn check_and_shrink(seeds: impl IntoIterator<Item = u64>, mut test: impl FnMut(u64)) {
    let Some(first) = first_failure(seeds, &mut test) else {
        return;
    };

    let report = shrink(|skipped| {
        TRIAL.set(Some(Trial {
            skipped,
            planned: Vec::new(),
        }));
        let failure = try_seed(first.seed, &mut test);
        let trial = TRIAL.take()?;
        Some((trial, failure.filter(|failure| is_alike(failure, &first))?))
    });
    let report = report.unwrap_or_else(|| {
        let events = first.timeline.as_ref().map(|it| it.report());
        let note = "It did not fail like this again, so it depends on more than its seed.";
        format!("{note}\n{}", events.unwrap_or_default())
    });
    fail(&first, &report);
}

/// With fewer faults, the counts and times in a message change. Two assertions can have the same
/// message, so the place counts too.
fn is_alike(one: &Failure, other: &Failure) -> bool {
    let words = |failure: &Failure| failure.cause.replace(char::is_numeric, "");
    one.place == other.place && words(one) == words(other)
}

/// Leaves out ever smaller groups of faults for as long as `fails` does. Returns the report of the
/// last failure, or `None` if there is none even with all faults.
fn shrink(mut fails: impl FnMut(BTreeSet<usize>) -> Option<(Trial, Failure)>) -> Option<String> {
    let (mut trial, mut failure) = fails(BTreeSet::new())?;
    let mut size = trial.planned.len();
    while size > 0 {
        let needed = trial.needed();
        // Later faults first: leaving them out does not change what has happened before them.
        for group in needed.rchunks(size) {
            let skipped = trial.skipped.iter().chain(group).copied().collect();
            if let Some(smaller) = fails(skipped) {
                (trial, failure) = smaller;
            }
        }

        // After a fault has gone, one that was needed before may be needed no more.
        let has_shrunk = trial.needed().len() < needed.len();
        if size > 1 || !has_shrunk {
            size /= 2;
        }
    }

    let events = failure.timeline.map(|timeline| timeline.excerpt());
    Some(trial.summary() + &events.unwrap_or_default())
}
