//! Requests four fair locks at once. Each request contains the text of the longest script.

#![no_std]
#![no_main]

mod board;
mod memory;
mod report;

use core::time::Duration;

use board::Board;
use report::report;
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::driver::{Driver, Step};
use tenure_core::leases::{EventKind, Options};
use tenure_core::names::Names;
use tenure_core::redis::RedisConfig;

/// So long that a busy machine causes no timeout.
const LEASE: Duration = Duration::from_mins(2);

#[inline(never)] // It may use the floating-point unit, which its caller turns on.
fn main(board: Board) -> ! {
    let Ok(names) = Names::new("lock:", "cortex-m") else {
        panic!("invalid names")
    };
    let mut config = RedisConfig::new(names);
    (config.connect_timeout, config.reply_timeout) = (LEASE, LEASE);
    let mut driver = Driver::new(board, config);

    let lease = LeaseConfig::new(LEASE)
        .renew_every(Duration::from_millis(200))
        .reply_timeout(LEASE / 6);
    let fair = Options {
        fair_waiter_lease: Some(LEASE),
        ..Options::NONE
    };
    for name in ["a", "b", "c", "d"] {
        assert!(driver.acquire(name, lease, Wait::Forever, fair).is_ok());
    }

    loop {
        match driver.step() {
            Step::Sleep(sleep) if !sleep.at_most.is_zero() => board::sleep(),
            Step::Lock(event) if matches!(event.kind, EventKind::Acquired { .. }) => report("held"),
            _ => {}
        }
    }
}
