//! At-most-once work on a thread that meets the loss of another lock.

use std::time::Duration;

use tenure_blocking::{BlockingHeld, BlockingLocks, Error};
use tenure_client::once::{NoResult, Origin};

const KEEP: Duration = Duration::from_hours(1);
const INTERRUPTED: Result<Origin, Error> = Err(Error::NoResult(NoResult::Interrupted));

fn charge(
    locks: &BlockingLocks,
    name: &str,
    work: impl FnOnce() -> Result<(), Error>,
) -> Result<Origin, Error> {
    let request = locks.request(name).at_most_once();
    Ok(request.once(KEEP, |_| work())?.origin)
}

/// Takes the lock away. Another thread waits for the loss, so that the caller is not told.
fn lose(locks: &BlockingLocks, held: &BlockingHeld) {
    locks.force_release(held.name()).unwrap();
    std::thread::scope(|scope| drop(scope.spawn(|| held.wait_lost().unwrap())));
}

#[test]
fn rule_s26_work_that_finishes_after_the_loss_of_an_inner_lock_does_not_run_again() {
    let locks = tenure_blocking::memory();
    let work = || {
        locks.request("account").run_fallible(|account| {
            lose(&locks, &account);
            Ok(())
        })
    };
    charge(&locks, "a", work).unwrap_err();
    assert_eq!(charge(&locks, "a", || Ok(())), INTERRUPTED);
}

#[test]
fn rule_s26_end_of_a_term_interrupts_only_the_charge_in_progress() {
    let locks = tenure_blocking::memory();
    let batch = locks.request("term").run(|term| {
        let in_progress = || {
            lose(&locks, &term);
            term.check()
        };
        charge(&locks, "a", in_progress).unwrap_err();
        charge(&locks, "b", || term.check()).unwrap_err();
    });
    batch.unwrap_err();
    assert_eq!(charge(&locks, "a", || Ok(())), INTERRUPTED);
    assert_eq!(charge(&locks, "b", || Ok(())), Ok(Origin::Ran));
}
