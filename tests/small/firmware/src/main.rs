//! Holds one lock for as long as it can, and reports each event with the memory used so far.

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
    request(&mut driver);
    loop {
        match driver.step() {
            Step::Sleep(sleep) if !sleep.at_most.is_zero() => board::sleep(),
            Step::Lock(event) => match event.kind {
                EventKind::Acquired { .. } if driver.is_held(event.id) => report("held"),
                EventKind::Renewed { .. } => report("renewed"),
                EventKind::Failed(_) => report("failed"),
                EventKind::Lost { .. } => {
                    assert!(!driver.is_held(event.id));
                    report("lost");
                    driver.release(event.id);
                    request(&mut driver);
                }
                _ => {}
            },
            _ => {}
        }
    }
}

fn request(driver: &mut Driver<Board>) {
    let lease = LeaseConfig::new(LEASE)
        .renew_every(Duration::from_millis(200))
        .reply_timeout(LEASE / 6);
    let request = driver.acquire("job", lease, Wait::Forever, Options::NONE);
    assert!(request.is_ok());
}
