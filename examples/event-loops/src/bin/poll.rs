//! Holds one lease in a loop that has its own poller, and shuts down with a drain.
//!
//! `cargo run -p tenure-event-loops --bin poll -- redis://127.0.0.1 NAME` holds the lock until you
//! enter a line or its input ends.

#![forbid(unsafe_code)]

use std::error::Error;
use std::os::fd::AsRawFd;
use std::process::ExitCode;
use std::time::Duration;

use mio::{Events, Interest, Poll, Token, unix::SourceFd};
use tenure_blocking::{Config, step_driver};
use tenure_core::{EventKind, LeaseConfig, Options, Step, Tick, Wait};
use tenure_event_loops::arguments;

const INPUT: Token = Token(0);
const LOCKS: Token = Token(1);

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let [url, name] = arguments("URL NAME")?;
    let mut driver = step_driver(&Config::from_url(&url)?)?;
    let (mut poll, mut events) = (Poll::new()?, Events::with_capacity(2));
    for (token, fd) in [
        (INPUT, std::io::stdin().as_raw_fd()),
        (LOCKS, driver.host().as_raw_fd()),
    ] {
        (poll.registry()).register(&mut SourceFd(&fd), token, Interest::READABLE)?;
    }

    let lease = LeaseConfig::new(Duration::from_secs(3));
    let lock = driver.acquire(name, lease, Wait::Forever, Options::NONE)?;
    let (mut status, mut drain_end) = (ExitCode::FAILURE, Tick::MAX);
    loop {
        if events.iter().any(|event| event.token() == INPUT) {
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
            Step::Sleep(sleep) => {
                let at_most = sleep.at_most.min(drain_end.saturating_since(driver.now()));
                // If a signal ends the sleep, the next step is only early.
                let _ = poll.poll(&mut events, Some(at_most));
            }
            other => eprintln!("{other:?}"),
        }
    }
}
