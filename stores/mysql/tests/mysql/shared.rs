//! Tests of shared locks and semaphores on real servers.

use std::thread;
use std::time::Duration;

use tenure_blocking::{BlockingLocks, BlockingRequest};
use tenure_support::race::race;
use tenure_support::servers::mysql::{Server, on_shared};
use tenure_support::{Attempted, wait_until};

/// The timeout for anything that a test expects to happen.
const LONG: Duration = Duration::from_mins(1);
/// Long enough that no lock expires before a test times out.
const LEASE: Duration = Duration::from_mins(5);

fn reader(locks: &BlockingLocks) -> BlockingRequest {
    locks.request("a").lease(LEASE).wait(LONG).shared()
}

fn wait_for_waiters(server: &Server, count: usize) {
    wait_until("the requests are in the queue", || {
        server.sql("select token from tenure_queue").len() == count
    });
}

#[test]
fn rule_s20_number_of_permits_never_exceeds_the_limit() {
    on_shared(|server| {
        let clients = [(); 8].map(|()| server.connect());
        let three = |request: BlockingRequest| request.lease(LEASE).limit(3);
        let granted = race(&clients, 1, (3, three), Duration::from_secs(3));
        println!("{granted} permits granted");
    });
}

/// An unfair writer does not join the queue while the lock is held exclusively.
#[test]
fn waiting_writer_joins_the_queue_when_readers_get_the_lock() {
    on_shared(|server| {
        let clients = [(); 3].map(|()| server.connect());
        let [first, reads, writes] = &clients;
        // Its release hands the lock over to the reader.
        let exclusive = first.request("a").lease(LEASE).fair().acquire().unwrap();
        thread::scope(|scope| {
            let reading = scope.spawn(|| reader(reads).acquire().unwrap());
            wait_for_waiters(server, 1);
            let writer = scope.spawn(|| writes.request("a").wait(LONG).acquire().unwrap());
            // Give the writer time for an attempt, which leaves no row to wait for.
            thread::sleep(Duration::from_millis(100));
            exclusive.release().unwrap();
            let held = reading.join().unwrap();
            wait_for_waiters(server, 1);
            assert!(!first.request("a").shared().try_acquire().succeeded());
            held.release().unwrap();
            writer.join().unwrap().release().unwrap();
        });
        assert!(server.sql("select token from tenure_holders").is_empty());
    });
}
