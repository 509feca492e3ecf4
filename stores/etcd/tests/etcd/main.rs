//! Tests on real etcd servers. Each test starts its own.

mod access;
mod etcdctl;
mod gaps;
mod members;
mod restore;
mod storage;
mod sweep;
mod timers;
mod watches;

use tenure_blocking::{BlockingLocks, BlockingRequest, Config, Error, open_with};
use tenure_support::clients::{ENDLESS, LONG, SHORT, Waiter, crash, hold, is_refused};
use tenure_support::servers::etcd::Server;
use tenure_support::wait_until;

fn try_connect(url: &str) -> Result<BlockingLocks, Error> {
    // Without polling, only a watch or the end of a lease wakes a waiter within 20 s.
    let config = Config::from_url(url)?.max_poll_interval(ENDLESS);
    let locks = open_with(&config, tenure_etcd::open)?;
    locks.ready()?;
    Ok(locks)
}

fn connect(url: &str) -> BlockingLocks {
    try_connect(url).unwrap()
}

/// Returns when the request has opened a watch on this server.
fn watching(server: &Server, request: BlockingRequest) -> Waiter {
    let watches = || server.metric("etcd_debugging_mvcc_watcher_total").unwrap();
    let before = watches();
    let waiter = Waiter::start(request);
    wait_until("the waiter watches", || watches() > before);
    waiter
}

/// Returns the length in seconds and the number of keys of each lease.
fn leases(server: &Server, flags: &[&str]) -> Vec<(u64, usize)> {
    let ctl = |args: &[&str]| server.ctl(&[args, flags].concat());
    let describe = |id| {
        let text = ctl(&["lease", "timetolive", "--keys", id]);
        let seconds = text.split_once("TTL(")?.1.split_once('s')?.0;
        Some((seconds.parse().unwrap(), text.matches("lock:").count()))
    };
    let ids = ctl(&["lease", "list"]);
    ids.lines().skip(1).filter_map(describe).collect()
}

fn keys(server: &Server, prefix: &str) -> Vec<String> {
    let keys = server.ctl(&["get", prefix, "--prefix", "--keys-only"]);
    keys.split_whitespace().map(str::to_owned).collect()
}
