//! Holds a lease on a microcontroller without an executor. Only `main` and the code below it use
//! the standard library, to simulate a board.
//!
//! `cargo run -p tenure-event-loops --bin embedded -- 127.0.0.1:6379 NAME` opens the valve until
//! you enter a line or its input ends.

#![no_std]
#![forbid(unsafe_code)]

extern crate std;

use core::time::Duration;

use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::driver::{Driver, Host, Sleep, Step};
use tenure_core::error::ConfigError;
use tenure_core::leases::{EventKind, Options};
use tenure_core::names::Names;
use tenure_core::redis::RedisConfig;
use tenure_event_loops::TcpHost;

/// The hardware that the loop needs, besides a clock, random bytes and a socket.
trait Board: Host {
    /// Sleeps as the driver has asked, or until the switch changes.
    fn wait(&mut self, sleep: Sleep);
    fn is_switched_on(&self) -> bool;
    /// Only one board at a time may open the valve.
    fn set_valve(&mut self, open: bool);
}

/// Waits for the lock. Then keeps the valve open while the switch is on and the lock is held.
fn run(board: impl Board, name: &str) -> Result<(), ConfigError> {
    let names = Names::new("lock:", "the board example")?;
    let mut driver = Driver::new(board, RedisConfig::new(names));
    let lease = LeaseConfig::new(Duration::from_secs(3));
    let lock = driver.acquire(name, lease, Wait::Forever, Options::NONE)?;
    let (mut is_open, mut is_lost) = (false, false);
    loop {
        let must_stop = is_lost || !driver.host().is_switched_on();
        if is_open != (driver.is_held(lock) && !must_stop) {
            is_open = !is_open;
            driver.host_mut().set_valve(is_open);
        }
        // The valve is closed first, because the lock must not be free while it is open.
        if must_stop {
            driver.release(lock);
        }
        match driver.step() {
            Step::Lock(event) => is_lost |= matches!(event.kind, EventKind::Lost { .. }),
            Step::Sleep(_) if driver.is_idle() => return Ok(()),
            Step::Sleep(sleep) => driver.host_mut().wait(sleep),
            _ => {}
        }
    }
}

fn main() -> Result<(), std::boxed::Box<dyn core::error::Error>> {
    let [address, name] = tenure_event_loops::arguments("ADDRESS NAME")?;
    Ok(run(TcpHost::new(address)?, &name)?)
}

impl Board for TcpHost {
    fn wait(&mut self, sleep: Sleep) {
        self.sleep(sleep);
    }

    fn is_switched_on(&self) -> bool {
        !self.has_seen_input()
    }

    fn set_valve(&mut self, open: bool) {
        std::println!("{}", if open { "open" } else { "closed" });
    }
}

#[cfg(test)]
#[path = "embedded/tests.rs"]
mod tests;
