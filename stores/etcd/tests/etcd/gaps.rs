//! The gaps that clients leave for the renewal of a late holder.

use std::thread;
use std::time::{Duration, Instant};

use tenure_support::assert_in_time;
use tenure_support::servers::etcd::Server;
use tenure_swap::SystemClock;

use crate::timers::connect_with_clock;
use crate::{LONG, connect, crash};

const WAIT: Duration = Duration::from_secs(1);

#[test]
fn dead_holder_of_a_permit_fails_no_request() {
    let server = Server::start(&[]);
    let dead = connect(&server.url()).request("job").limit(50).wait(LONG);
    let clock = SystemClock::default();
    clock.skip(Duration::from_secs(9));
    let locks = connect_with_clock(&server.url(), &clock);
    locks.ready().unwrap();
    // The gap follows from the grant. So a slow machine can only lengthen the time since then.
    let began = Instant::now();
    crash(dead.acquire().unwrap());
    thread::scope(|scope| {
        let permit = scope.spawn(|| locks.request("job").limit(50).wait(WAIT).acquire());
        while !permit.is_finished() {
            let other = locks.request("other").wait(WAIT).acquire().map(drop);
            let result = other.and_then(|()| locks.health());
            assert_in_time!(result.is_ok(), "{result:?}");
            thread::sleep(WAIT / 10);
        }
        let result = permit.join().unwrap();
        assert_in_time!(result.is_ok(), "{result:?}");
    });
    assert!(began.elapsed() > 2 * WAIT, "the request has missed the gap");
}

#[test]
fn last_drop_of_a_client_waits_for_a_postponed_release() {
    let (server, clock) = (Server::start(&[]), SystemClock::default());
    let locks = connect_with_clock(&server.url(), &clock);
    let lock = locks.request("job").shared().wait(LONG).acquire().unwrap();
    let other = connect(&server.url());
    let dead = other.request("job").shared().lease(Duration::from_secs(10));
    crash(dead.wait(LONG).acquire().unwrap());
    clock.skip(Duration::from_secs(3));
    drop((lock, locks));
    let info = other.inspect("job").unwrap();
    assert_in_time!(info.is_none_or(|info| info.others.is_empty()));
}
