//! Clients that race for locks, each on its own thread.

use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLocks, BlockingRequest, Error};

use crate::witness::{Witness, random};

/// Lets every client acquire and release random locks for `span`. Returns the number of grants.
///
/// `configure` sets the options of each request, which must allow `max_holders` holders.
pub fn race(
    clients: &[BlockingLocks],
    names: u64,
    (max_holders, configure): (u32, fn(BlockingRequest) -> BlockingRequest),
    span: Duration,
) -> usize {
    let witness = Witness::start();
    let until = Instant::now() + span;
    thread::scope(|scope| {
        for locks in clients {
            scope.spawn(|| {
                while Instant::now() < until {
                    let request = configure(locks.request((random() % names).to_string()));
                    hold(&witness, request, max_holders);
                }
            });
        }
    });
    witness.log().holds().len()
}

fn hold(witness: &Witness, request: BlockingRequest, max_holders: u32) {
    let abandon = random().is_multiple_of(500);
    let request = match abandon {
        true => request.lease(Duration::from_secs(1)),
        false => request,
    };
    let lock = match request.acquire() {
        // A busy server can be too slow for the short lease.
        Err(Error::Unavailable(_)) if abandon => return,
        lock => lock.unwrap(),
    };
    witness.watch(&lock.held(), max_holders, || match max_holders {
        1 => thread::yield_now(),
        // Hold shared locks long enough for their holders to overlap.
        _ => thread::sleep(Duration::from_millis(10)),
    });
    match abandon {
        true => lock.abandon(),
        false => drop(lock.release()),
    }
}
