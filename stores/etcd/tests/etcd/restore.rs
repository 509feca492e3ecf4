//! A cluster that is restored from a snapshot, and so repeats its revisions.

use tenure_support::servers::etcd::Server;
use tenure_support::{Cut, Proxy, assert_in_time};

use crate::{LONG, connect, hold, wait_until, watching};

fn revision(server: &Server) -> u64 {
    let fields = server.ctl(&["get", "lock:job%record", "--write-out=fields"]);
    let line = fields.lines().find(|line| line.contains("ModRevision"));
    line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}

#[test]
fn rule_s3_holder_from_before_a_restore_loses_and_leaves_the_new_holder_alone() {
    let server = Server::start(&[]);
    let proxy = Proxy::start(server.address).unwrap();
    server.save_snapshot();
    let old = hold(&connect(&format!("etcd://{}", proxy.addr())), "job");
    let old_revision = revision(&server);
    proxy.refuse(true);
    proxy.cut(Cut::Reset);
    server.restore_snapshot();
    let new = hold(&connect(&server.url()), "job");
    assert_in_time!(revision(&server) == old_revision, "a write was repeated");

    proxy.refuse(false);
    assert!(old.renew_now().is_err());
    assert!(old.lost_timeout(LONG).is_some());
    new.renew_now().unwrap();
}

#[test]
fn waiter_hears_of_a_release_at_a_revision_that_it_has_seen_before_a_restore() {
    let server = Server::start(&[]);
    let lock = hold(&connect(&server.url()), "job");
    server.save_snapshot();
    (0..20).for_each(|_| lock.renew_now().unwrap());
    let (locks, seen) = (connect(&server.url()), revision(&server));
    let waiter = watching(&server, locks.request("job"));
    server.restore_snapshot();
    wait_until("both clients watch again", || {
        server.metric("etcd_debugging_mvcc_watcher_total") == Some(4.0)
    });
    // The attempt that follows a new connection must be over, or it would find the lock free.
    wait_until("the waiter's client is served", || {
        locks.inspect("other").is_ok()
    });
    assert!(revision(&server) + 1 < seen);
    assert!(waiter.is_waiting());
    lock.release().unwrap();
    waiter.woken().release().unwrap();
}
