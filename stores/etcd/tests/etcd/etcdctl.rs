//! Tenure and `etcdctl lock` exclude each other.

use std::process::Child;
use std::time::Instant;

use tempfile::NamedTempFile;
use tenure_support::process::{Signal, signal};
use tenure_support::servers::etcd::Server;

use crate::{LONG, SHORT, connect, crash, hold, is_refused, keys, wait_until, watching};

/// A running `etcdctl lock`. It is killed when this value is dropped.
struct Etcdctl {
    process: Child,
    output: NamedTempFile,
}

impl Etcdctl {
    fn lock(server: &Server, key: &str) -> Etcdctl {
        let output = NamedTempFile::new().unwrap();
        let mut command = server.ctl_command();
        command.args(["lock", "--ttl=8", key]);
        let process = command.stdout(output.reopen().unwrap()).spawn().unwrap();
        Etcdctl { process, output }
    }

    /// The program prints its key when it gets the lock.
    fn has_lock(&self) -> bool {
        self.output.as_file().metadata().unwrap().len() > 0
    }

    fn release(mut self) {
        signal(self.process.id(), Signal::TERM);
        self.process.wait().unwrap();
    }
}

impl Drop for Etcdctl {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn etcdctl_waits_until_tenure_releases_its_lock() {
    let server = Server::start(&[]);
    let locks = connect(&server.url());
    let lock = hold(&locks, "job");
    let etcdctl = Etcdctl::lock(&server, "lock:job");
    wait_until("etcdctl waits", || keys(&server, "lock:job/").len() == 2);
    for _ in 0..3 {
        lock.renew_now().unwrap();
        let oldest = ["--sort-by=CREATE", "--limit=1", "--keys-only"];
        let oldest = server.ctl(&[&["get", "lock:job/", "--prefix"], &oldest[..]].concat());
        assert_eq!(oldest.trim(), "lock:job/tenure");
        assert!(!etcdctl.has_lock());
    }
    lock.release().unwrap();
    assert!(is_refused(&locks, "job"), "etcdctl was first in line");
    wait_until("etcdctl has the lock", || etcdctl.has_lock());
}

#[test]
fn tenure_waits_until_etcdctl_releases_its_lock() {
    let server = Server::start(&[]);
    let locks = connect(&server.url());
    let etcdctl = Etcdctl::lock(&server, "lock:job");
    wait_until("etcdctl has the lock", || etcdctl.has_lock());
    // The attempts come later, because they can open and close watches too.
    let waiter = watching(&server, locks.request("job"));
    assert!(is_refused(&locks, "job"));
    assert!(!is_refused(&locks, "jo"));
    assert!(waiter.is_waiting());
    etcdctl.release();
    let _lock = waiter.woken();
    assert_eq!(keys(&server, "lock:job/"), ["lock:job/tenure"]);
}

#[test]
fn etcdctl_gets_the_lock_of_a_crashed_holder_only_after_its_lease() {
    let server = Server::start(&[]);
    let locks = connect(&server.url());
    // With a fence, the record stays for much longer than the lease.
    let request = locks.request("job").lease(2 * SHORT).fenced().wait(LONG);
    let lock = request.acquire().unwrap();
    let etcdctl = Etcdctl::lock(&server, "lock:job");
    wait_until("etcdctl waits", || keys(&server, "lock:job/").len() == 2);
    let valid_until = crash(lock);
    wait_until("etcdctl has the lock", || etcdctl.has_lock());
    assert!(Instant::now() >= valid_until);
    assert!(is_refused(&connect(&server.url()), "job"));
}

#[test]
fn tenure_gets_the_lock_of_a_crashed_etcdctl_only_after_its_lease() {
    let server = Server::start(&[]);
    let locks = connect(&server.url());
    let etcdctl = Etcdctl::lock(&server, "lock:job");
    wait_until("etcdctl has the lock", || etcdctl.has_lock());
    let waiter = watching(&server, locks.request("job").lease(SHORT));
    drop(etcdctl);
    let _lock = waiter.lock();
    assert_eq!(keys(&server, "lock:job/"), ["lock:job/tenure"]);
    let expired = server.metric("etcd_debugging_server_lease_expired_total");
    assert!(expired >= Some(1.0), "etcd itself has removed the holder");
}

#[test]
fn without_a_prefix_both_use_the_same_name() {
    let server = Server::start(&[]);
    let locks = connect(&format!("{}?prefix=&plain_keys=true", server.url()));
    let lock = hold(&locks, "jobs/import");
    let etcdctl = Etcdctl::lock(&server, "jobs/import");
    wait_until("etcdctl waits", || keys(&server, "jobs/import/").len() == 2);
    assert!(!etcdctl.has_lock());
    lock.release().unwrap();
    wait_until("etcdctl has the lock", || etcdctl.has_lock());
    assert!(is_refused(&locks, "jobs/import"));
}
