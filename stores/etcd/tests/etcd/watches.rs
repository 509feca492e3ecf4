//! Many watches on one connection.

use tenure_support::servers::etcd::Server;
use tenure_support::{Attempted, eventually};

use crate::{LONG, connect, hold, wait_until};

#[test]
fn watches_share_one_stream_and_end_one_by_one() {
    let server = Server::start(&["--max-concurrent-streams=8"]);
    let count = |what| server.metric(&format!("etcd_debugging_mvcc_{what}_total"));
    let locks = connect(&server.url());
    let mut held = Vec::from_iter((0..20).map(|number| hold(&locks, &number.to_string())));
    wait_until("one stream has all watches", || {
        (count("watcher"), count("watch_stream")) == (Some(40.0), Some(1.0))
    });
    let last = held.pop().unwrap();
    for lock in held {
        lock.renew_now().unwrap();
        lock.release().unwrap();
    }
    wait_until("one lock is watched", || count("watcher") == Some(2.0));
    connect(&server.url()).force_release("19").unwrap();
    assert!(last.lost_timeout(LONG).is_some());
}

#[test]
fn watch_of_a_refused_attempt_ends_although_the_client_is_idle() {
    let server = Server::start(&[]);
    let watchers = || server.metric("etcd_debugging_mvcc_watcher_total");
    let holder = connect(&format!("{}?polling_only=true", server.url()));
    let _taken = hold(&holder, "a");

    let locks = connect(&server.url());
    let other = hold(&locks, "other");
    assert!(locks.try_acquire("a").acquired().is_none());
    wait_until("both locks are watched", || watchers() == Some(4.0));
    other.release().unwrap();
    assert!(eventually(3 * LONG, || watchers() == Some(0.0)));
}
