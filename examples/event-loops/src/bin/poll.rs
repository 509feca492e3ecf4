//! Holds one lease with `poll(2)`. Read this example first, and then `../host.rs`.
//!
//! `cargo run -p tenure-event-loops --bin poll -- redis://127.0.0.1 NAME` holds the lock until you
//! enter a line or its input ends.

#![forbid(unsafe_code)]

use std::error::Error;
use std::process::ExitCode;
use std::time::Duration;

use tenure_client::Config;
use tenure_core::{EventKind, LeaseConfig, Options, Step, Tick, Wait};
use tenure_event_loops::{TcpHost, arguments};

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let [url, name] = arguments("URL NAME")?;
    let config = Config::from_url(&url)?;
    let server = config.endpoint().ok_or("not a Redis URL")?.to_string();
    let mut driver = config.step_driver(TcpHost::new(server)?)?;

    let lease = LeaseConfig::new(Duration::from_secs(3));
    let lock = driver.acquire(name, lease, Wait::Forever, Options::NONE)?;
    let (mut status, mut drain_end) = (ExitCode::FAILURE, Tick::MAX);
    loop {
        if driver.host().has_seen_input() {
            driver.release(lock);
            drain_end = drain_end.min(driver.now() + Duration::from_secs(5));
        }
        match driver.step() {
            Step::Lock(event) => match event.kind {
                EventKind::Acquired { .. } => println!("held"),
                EventKind::Renewed { .. } => println!("renewed"),
                EventKind::Released { .. } => status = ExitCode::SUCCESS,
                EventKind::Lost { lost, .. } => {
                    // Stop the work here, by `lost.stop_by` at the latest.
                    println!("lost: {}", lost.cause);
                    driver.release(lock);
                }
                other => eprintln!("{other:?}"),
            },
            Step::Sleep(_) if driver.is_idle() || driver.now() >= drain_end => return Ok(status),
            Step::Sleep(mut sleep) => {
                sleep.at_most = sleep.at_most.min(drain_end.saturating_since(driver.now()));
                driver.host_mut().sleep(sleep);
            }
            other => eprintln!("{other:?}"),
        }
    }
}
