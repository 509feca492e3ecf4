//! Holds a thousand leases on one connection, in a loop with a fixed rate, as a game has.
//!
//! Commands that are due together are sent in one write, so slightly late steps save writes.
//!
//! `cargo run -p tenure-event-loops --bin thousand -- 127.0.0.1:6379` ends after 5,000 renewals.

#![forbid(unsafe_code)]

use std::error::Error;
use std::time::Duration;

use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::driver::{Driver, Step};
use tenure_core::leases::{EventKind, Options};
use tenure_core::names::Names;
use tenure_core::redis::RedisConfig;
use tenure_event_loops::{TcpHost, arguments};

const LEASES: usize = 1000;
const RENEWALS: usize = 5 * LEASES;
const LEASE: LeaseConfig = LeaseConfig::new(Duration::from_secs(3));
/// Much shorter than the margin, which is a tenth of the lease.
const FRAME: Duration = Duration::from_millis(10);

fn main() -> Result<(), Box<dyn Error>> {
    let [address] = arguments("ADDRESS")?;
    let config = RedisConfig::new(Names::new("lock:", "the thousand example")?);
    let mut driver = Driver::new(TcpHost::new(address)?, config);
    for number in 0..LEASES {
        let name = format!("thousand:{number}");
        driver.acquire(name, LEASE, Wait::Now, Options::NONE)?;
    }
    let (mut held, mut renewed, mut released, mut lost) = (Vec::new(), 0, 0, 0);
    while !driver.is_idle() {
        match driver.step() {
            Step::Lock(event) => match event.kind {
                EventKind::Acquired { .. } => {
                    held.push(event.id);
                    if held.len() == LEASES {
                        let writes = std::mem::take(&mut driver.host_mut().writes);
                        println!("{LEASES} held after {writes} writes");
                    }
                }
                EventKind::Renewed { .. } => {
                    renewed += 1;
                    if renewed == RENEWALS {
                        println!("{renewed} renewals in {} writes", driver.host().writes);
                        held.drain(..).for_each(|id| driver.release(id));
                    }
                }
                // The lock is still held, and the client retries.
                EventKind::RenewalFailed(report) => eprintln!("{report}"),
                EventKind::Released { .. } => released += 1,
                EventKind::Lost { lost: loss, .. } => {
                    println!("lost: {:?}", loss.cause);
                    lost += 1;
                    driver.release(event.id);
                }
                other => return Err(format!("{other:?}").into()),
            },
            Step::Sleep(_) => std::thread::sleep(FRAME),
            other => eprintln!("{other:?}"),
        }
    }
    println!("{released} released, {lost} lost");
    Ok(())
}
