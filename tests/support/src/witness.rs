//! Clients that race for locks. Atomic counters check the holders independently of Tenure.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLocks, BlockingRequest, Error};

#[derive(Default)]
struct NameState {
    holders: AtomicU32,
    last_fence: AtomicU64,
}

/// Lets every client acquire and release random locks for `span`. `configure` sets the options of each request. Returns the number of
/// grants.
///
/// Panics if a lock has more than `max_holders` holders, or if its fences do not increase.
pub fn race(
    clients: &[BlockingLocks],
    names: usize,
    (max_holders, configure): (u32, fn(BlockingRequest) -> BlockingRequest),
    span: Duration,
) -> u64 {
    let state: Vec<NameState> = (0..names).map(|_| NameState::default()).collect();
    let until = Instant::now() + span;
    let granted = AtomicU64::new(0);
    thread::scope(|scope| {
        for (number, locks) in clients.iter().enumerate() {
            let (state, granted) = (&state, &granted);
            scope.spawn(move || {
                let mut random = number as u64 + 1;
                while Instant::now() < until {
                    random = random
                        .wrapping_mul(6_364_136_223_846_793_005)
                        .wrapping_add(1_442_695_040_888_963_407);
                    let random = (random >> 33) as usize;
                    hold(
                        locks,
                        random % names,
                        &state[random % names],
                        (max_holders, configure),
                        random % 500 < 1,
                    );
                    granted.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    granted.into_inner()
}

fn hold(
    locks: &BlockingLocks,
    name: usize,
    state: &NameState,
    (max_holders, configure): (u32, fn(BlockingRequest) -> BlockingRequest),
    abandon: bool,
) {
    let request = configure(locks.lock(format!("{name}")));
    let request = match abandon {
        true => request.lease(Duration::from_secs(1)),
        false => request,
    };
    let lock = match request.acquire() {
        // A busy server can be too slow for the short lease.
        Err(Error::Unavailable(_)) if abandon => return,
        lock => lock.unwrap(),
    };
    let fence = lock.fence();
    let others = state.holders.fetch_add(1, Ordering::SeqCst);
    let last = state
        .last_fence
        .swap(fence.unwrap_or_default(), Ordering::SeqCst);
    match max_holders {
        1 => thread::yield_now(),
        // Hold shared locks long enough for their holders to overlap.
        _ => thread::sleep(Duration::from_millis(10)),
    }
    let is_valid = lock.is_held();
    state.holders.fetch_sub(1, Ordering::SeqCst);
    // If the machine stalls for a whole lease, the lock is lost, and `is_held` shows that.
    assert!(
        others < max_holders || !is_valid,
        "{others} others hold {name}"
    );
    if let Some(fence) = fence {
        // Concurrent holders of a shared lock have the same fence.
        let is_right = fence > last || (fence == last && max_holders > 1);
        assert!(is_right, "the fence {fence} of {name} follows {last}");
    }
    match abandon {
        true => lock.abandon(),
        false => drop(lock.release()),
    }
}
