//! Keys, history and the quota.

use std::time::Instant;

use tenure_support::servers::etcd::Server;
use tenure_support::{Cut, Proxy};

use crate::{LONG, SHORT, connect, crash, hold, is_refused, keys, wait_until, watching};

/// Discards all history.
fn compact(server: &Server) {
    let fields = server.ctl(&["get", "any", "--write-out=fields"]);
    let mut lines = fields.lines();
    let revision = lines.find_map(|line| line.strip_prefix("\"Revision\" : "));
    server.ctl(&["compact", "--physical", revision.unwrap()]);
}

#[test]
fn name_below_another_name_is_a_separate_lock_in_etcd() {
    let server = Server::start(&[]);
    let (first, second) = (connect(&server.url()), connect(&server.url()));
    let names = ["a", "a/b", "a/tenure", "a%2Fb", "a%record"];
    for held in names {
        let lock = hold(&first, held);
        for name in names {
            assert_eq!(is_refused(&second, name), name == held, "{held}, {name}");
            // A dropped lock is released in the background.
            if name != held {
                hold(&second, name).release().unwrap();
            }
        }
        lock.release().unwrap();
    }
}

#[test]
fn nothing_is_left_in_etcd_after_a_crash() {
    let server = Server::start(&[]);
    let locks = connect(&server.url());
    let request = |name| locks.request(name).lease(SHORT).wait(LONG);
    for request in [
        request("plain"),
        request("fair").fair(),
        request("shared").shared(),
        request("limited").limit(2),
    ] {
        crash(request.acquire().unwrap());
    }
    assert!(!keys(&server, "lock:").is_empty());
    wait_until("all keys are gone", || keys(&server, "").is_empty());
    wait_until("all leases are gone", || {
        server.ctl(&["lease", "list"]).contains("found 0 leases")
    });
}

#[test]
fn single_attempt_of_a_new_client_replaces_a_crashed_holder_in_etcd() {
    let server = Server::start(&[]);
    let request = connect(&server.url()).request("job").lease(SHORT).fenced();
    let lock = request.wait(LONG).acquire().unwrap();
    let fence = lock.fence();
    let valid_until = crash(lock);
    wait_until("an attempt succeeds", || {
        !is_refused(&connect(&server.url()), "job")
    });
    assert!(Instant::now() >= valid_until);
    let request = connect(&server.url()).request("job").fenced().wait(LONG);
    assert!(request.acquire().unwrap().fence() > fence);
}

#[test]
fn waiter_gets_a_lock_whose_release_was_compacted_away() {
    let server = Server::start(&[]);
    let proxy = Proxy::start(server.address).unwrap();
    let lock = hold(&connect(&server.url()), "job");
    let locks = connect(&format!("etcd://{}", proxy.addr()));
    let waiter = watching(&server, locks.request("job"));
    proxy.refuse(true);
    proxy.cut(Cut::Reset);
    lock.release().unwrap();
    for value in ["1", "2"] {
        server.ctl(&["put", "other", value]);
    }
    compact(&server);
    assert!(waiter.is_waiting());
    proxy.refuse(false);
    waiter.woken().release().unwrap();
}

#[test]
fn full_etcd_is_reported_with_advice_on_compaction() {
    let server = Server::start(&["--quota-backend-bytes=500000"]);
    let locks = connect(&server.url());
    let ballast = "x".repeat(100_000);
    wait_until("the quota is used up", || {
        let put = server.ctl_command().args(["put", "big", &ballast]).output();
        String::from_utf8_lossy(&put.unwrap().stderr).contains("space exceeded")
    });
    let error = locks.try_acquire("job").unwrap_err();
    let text = error.to_string();
    assert!(text.contains("quota") && text.contains("compact"), "{text}");
    assert!(error.is_retryable());

    compact(&server);
    server.ctl(&["defrag"]);
    server.ctl(&["alarm", "disarm"]);
    hold(&locks, "job").release().unwrap();
}
