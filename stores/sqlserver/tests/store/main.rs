//! Tests of the store with the real driver. The conformance scenarios test what all stores have in
//! common.

mod connecting;
mod faults;
mod processes;
mod transactions;

use std::time::Duration;

use tenure_blocking::{BlockingLocks, Config, open_with};
use tenure_support::{Attempted, eventually};

/// Only a test that fails waits this long.
const LONG: Duration = Duration::from_mins(1);

fn connect(url: &str) -> BlockingLocks {
    open_with(&Config::from_url(url).unwrap(), tenure_sqlserver::open).unwrap()
}

fn is_taken(locks: &BlockingLocks, name: &str) -> bool {
    !locks.try_acquire(name).succeeded()
}
