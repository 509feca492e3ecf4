//! Tests of shared locks and semaphores on real servers.

use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLocks, BlockingRequest, Cause};
use tenure_databases::mysql::{Server, on_both};

/// The timeout for anything that a test expects to happen.
const LONG: Duration = Duration::from_secs(60);
/// Long enough that no lock expires before a test times out.
const LEASE: Duration = Duration::from_secs(300);

fn reader(locks: &BlockingLocks) -> BlockingRequest {
    locks.lock("a").lease(LEASE).wait(LONG).shared()
}

fn wait_for_waiters(server: &Server, count: usize) {
    while server.sql("select token from tenure_queue").len() != count {
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn writer_waits_for_all_readers_and_new_readers_wait_behind_it() {
    on_both(|server| {
        let (ours, theirs) = (server.connect(), server.connect());
        let readers = [&ours, &ours, &theirs].map(|locks| reader(locks).acquire().unwrap());
        thread::scope(|scope| {
            let writer = scope.spawn(|| theirs.lock("a").wait(LONG).acquire().unwrap());
            wait_for_waiters(server, 1);
            assert!(reader(&ours).try_acquire().unwrap().acquired().is_none());
            let late = scope.spawn(|| reader(&ours).acquire().unwrap());
            wait_for_waiters(server, 2);
            for lock in readers {
                assert!(!writer.is_finished() && !late.is_finished());
                assert!(lock.release().unwrap().confirmed);
            }
            let writer = writer.join().unwrap();
            assert!(!late.is_finished());
            writer.release().unwrap();
            late.join().unwrap().release().unwrap();
        });
        assert!(server.sql("select token from tenure_holders").is_empty());
    });
}

#[test]
fn waiting_readers_get_the_lock_together() {
    on_both(|server| {
        let clients = [(); 4].map(|()| server.connect());
        let writer = clients[0].lock("a").lease(LEASE).acquire().unwrap();
        thread::scope(|scope| {
            let readers = clients.each_ref().map(|locks| {
                let wait = || reader(locks).acquire().unwrap();
                scope.spawn(wait)
            });
            // The reader of the holder's client waits locally, and is not in the server's queue.
            wait_for_waiters(server, 3);
            let released = Instant::now();
            writer.release().unwrap();
            let readers = readers.map(|reader| reader.join().unwrap());
            println!(
                "all readers had the lock {:?} after the release",
                released.elapsed()
            );
            assert!(readers.iter().all(|lock| lock.is_held()));
        });
    });
}

#[test]
fn rule_s20_number_of_permits_never_exceeds_the_limit() {
    const LIMIT: u32 = 3;
    on_both(|server| {
        let (holders, granted) = (AtomicU32::new(0), AtomicU32::new(0));
        let until = Instant::now() + Duration::from_secs(3);
        let work = || {
            let locks = server.connect();
            while Instant::now() < until {
                let permit = locks.lock("a").lease(LEASE).limit(LIMIT).acquire().unwrap();
                assert!(holders.fetch_add(1, Ordering::SeqCst) < LIMIT);
                thread::yield_now();
                holders.fetch_sub(1, Ordering::SeqCst);
                assert!(permit.release().unwrap().confirmed);
                granted.fetch_add(1, Ordering::Relaxed);
            }
        };
        thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(work))));
        println!("{granted:?} permits granted");
    });
}

#[test]
fn rule_s20_abandoned_permit_is_free_when_its_lease_ends() {
    on_both(|server| {
        let (ours, theirs) = (server.connect(), server.connect());
        let permit = |locks: &BlockingLocks| locks.lock("a").lease(LEASE).wait(LONG).limit(2);
        let stays = permit(&ours).acquire().unwrap();
        let (began, short) = (Instant::now(), Duration::from_millis(500));
        permit(&theirs).lease(short).acquire().unwrap().abandon();
        let next = permit(&ours).acquire().unwrap();
        println!("free after {:?}", began.elapsed());
        assert!(began.elapsed() >= short);
        assert!(stays.is_held() && next.is_held());
    });
}

#[test]
fn force_release_ends_the_locks_of_all_shared_holders() {
    on_both(|server| {
        let clients = ["one", "two", "three"]
            .map(|label| server.connect_by(&format!("{}&label={label}", server.url())));
        let hold = |locks| reader(locks).lease(Duration::from_secs(3)).acquire();
        let held = clients.each_ref().map(|locks| hold(locks).unwrap());
        // Release first one holder by its token, and then all others by force.
        let token = held[0].token().unwrap();
        assert!(clients[1].release_by_token("a", &token).unwrap().is_some());
        assert_eq!(held[0].lost_timeout(LONG).unwrap().cause, Cause::Forced);
        let found = clients[0].inspect("a").unwrap().unwrap();
        assert_eq!(found.others.len(), 1);
        assert!(held[1].is_held() && held[2].is_held());
        assert!(clients[0].force_release("a").unwrap().is_some());
        for lock in &held[1..] {
            let lost = lock.lost_timeout(LONG).unwrap();
            assert_eq!(
                (lost.cause, lost.by.as_deref()),
                (Cause::Forced, Some("one"))
            );
        }
        assert!(clients[0].inspect("a").unwrap().is_none());
    });
}

/// An unfair writer does not join the queue while the lock is held exclusively.
#[test]
fn waiting_writer_joins_the_queue_when_readers_get_the_lock() {
    on_both(|server| {
        let clients = [(); 3].map(|()| server.connect());
        let [first, reads, writes] = &clients;
        // Its release hands the lock over to the reader.
        let exclusive = first.lock("a").lease(LEASE).fair().acquire().unwrap();
        thread::scope(|scope| {
            let reading = scope.spawn(|| reader(reads).acquire().unwrap());
            wait_for_waiters(server, 1);
            let writer = scope.spawn(|| writes.lock("a").wait(LONG).acquire().unwrap());
            // Give the writer time for an attempt, which leaves no row to wait for.
            thread::sleep(Duration::from_millis(100));
            exclusive.release().unwrap();
            let held = reading.join().unwrap();
            wait_for_waiters(server, 1);
            assert!(reader(first).try_acquire().unwrap().acquired().is_none());
            held.release().unwrap();
            writer.join().unwrap().release().unwrap();
        });
    });
}
