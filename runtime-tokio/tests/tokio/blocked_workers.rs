//! Tests of a multi-thread runtime whose workers are blocked, in real time and in memory.
//! `examples/service` has those on servers.

use std::sync::mpsc::channel;
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::{Duration, Instant};

use tenure_client::{Cause, Error, Held};
use tenure_tokio::memory;
use tokio::runtime::{Builder, Runtime};

use crate::stalls::{hold, wait_for_renewals};

const LEASE: Duration = Duration::from_secs(1);
const LONG: Duration = Duration::from_secs(20);

fn two_workers() -> Runtime {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(2).enable_all().build().unwrap()
}

/// Blocks until the lock is lost, and returns the cause. Gives up after a long time.
fn block_until_lost(lock: &Held) -> Option<Cause> {
    let began = Instant::now();
    while lock.is_held() && began.elapsed() < LONG {
        thread::sleep(LEASE / 100);
    }
    match lock.check() {
        Err(Error::Lost(lost)) => Some(lost.cause),
        _ => None,
    }
}

#[test]
fn program_whose_workers_are_all_blocked_keeps_its_lock() {
    let runtime = two_workers();
    let lock = hold(&runtime, &runtime.block_on(async { memory() }), "a");

    let blocked = Arc::new(Barrier::new(3));
    // These are dropped before the runtime, which waits for its workers.
    let _ends = [(); 2].map(|()| {
        let (end, has_ended) = channel::<()>();
        let blocked = Arc::clone(&blocked);
        runtime.spawn(async move { (blocked.wait(), has_ended.recv()) });
        end
    });
    blocked.wait();
    wait_for_renewals(&lock, 3);
}

mod real_time {
    use tenure_support::assert_in_time;

    use super::*;

    #[test]
    #[ignore = "real time: `cargo xtask test`"]
    fn blocked_worker_keeps_a_short_lease_until_its_time_limit() {
        let runtime = two_workers();
        let locks = runtime.block_on(async { memory() });
        let (report, reported) = channel();
        let (end, has_ended) = channel::<()>();
        let request = locks.lock("a").lease(LEASE).time_limit(2 * LEASE);
        let other = locks.lock("b").lease(LEASE / 4);
        let hung = runtime.spawn(request.run(async move |lock| {
            // This task continues on the worker that drives the timers. The other one stays asleep.
            tokio::time::sleep(LEASE / 10).await;
            // The earlier deadline wakes the driver, which then waits behind this task.
            let _other = other.try_acquire().await;
            report.send(block_until_lost(&lock)).unwrap();
            has_ended.recv_timeout(LONG)
        }));
        // An earlier rival would wake the other worker, and so do the job of the watchdog.
        let cause = reported.recv().ok().flatten();
        assert_in_time!(cause == Some(Cause::TimeLimit), "{cause:?}");

        let rival = runtime.block_on(locks.lock("a").wait(LONG).acquire());
        assert!(rival.is_ok() && !hung.is_finished(), "{rival:?}");

        drop((rival, end));
        let _ = runtime.block_on(hung);
        let began = Instant::now();
        while runtime.metrics().num_alive_tasks() > 1 {
            assert!(began.elapsed() < LONG, "the old tasks of the driver stay");
            thread::yield_now();
        }
    }
}
