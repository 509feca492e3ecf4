//! Tests of `#[locked]` on functions that are not `async`.

use std::assert_matches;

use tenure::blocking::BlockingLocks;
use tenure::{Error, locked};

struct Ledger {
    locks: BlockingLocks,
    entries: Vec<u64>,
}

impl Ledger {
    #[locked("ledger:{by}", locks = self.locks, wait = "0s", fenced, held = held)]
    fn add(&mut self, by: &str, amount: &str) -> Result<&mut u64, Box<dyn std::error::Error>> {
        held.check()?;
        assert!(held.fence().is_some());
        assert!(self.locks.inspect("ledger:alice")?.is_some());
        self.entries.push(amount.parse()?);
        Ok(self.entries.last_mut().unwrap())
    }
}

#[test]
fn methods_run_under_the_lock() {
    let mut ledger = Ledger {
        locks: tenure::blocking::memory(),
        entries: Vec::new(),
    };
    *ledger.add("alice", "41").unwrap() += 1;
    assert_eq!(ledger.entries, [42]);
    ledger.add("alice", "x").unwrap_err();

    let _taken = ledger.locks.acquire("ledger:alice").unwrap();
    let error = ledger.add("alice", "1").unwrap_err().downcast().unwrap();
    assert_matches!(*error, Error::Taken { .. });
    assert_eq!(ledger.entries, [42]);
}

#[locked("count", locks = locks, wait = "0s", busy = None)]
fn count(locks: &BlockingLocks, to: u32) -> Option<impl Iterator<Item = u32>> {
    (to > 0).then_some(0..to)
}

#[test]
fn function_without_an_error_type_returns_the_busy_value() {
    let locks = tenure::blocking::memory();
    assert_eq!(count(&locks, 3).unwrap().count(), 3);
    let _taken = locks.acquire("count").unwrap();
    assert!(count(&locks, 3).is_none());
}

#[locked("lost", locks = locks)]
fn lost(locks: &BlockingLocks, own_error: bool) -> Result<(), Error> {
    locks.force_release("lost")?;
    match own_error {
        true => Err(Error::QueueFull),
        false => Ok(()),
    }
}

#[locked("lost", locks = locks, busy = "busy")]
fn lost_with_busy(locks: &BlockingLocks) -> &'static str {
    locks.force_release("lost").unwrap();
    "finished"
}

#[test]
fn lost_lock_is_reported_unless_the_body_returned_an_error() {
    let locks = tenure::blocking::memory();
    let error = lost(&locks, false).unwrap_err();
    assert_matches!(error, Error::FinishedAfterLoss(_));
    assert_eq!(lost(&locks, true), Err(Error::QueueFull));
    assert_eq!(lost_with_busy(&locks), "finished");
}
