//! A worker that shares 16 shards with its replicas, until you press Enter. Start it several times:
//!
//! ```sh
//! cargo run -p tenure-event-loops --bin shards -- redis://127.0.0.1 worker-1
//! ```
//!
//! The URL can also name sentinels or a cluster. `worker.rs` has the loop, and `tests.rs` runs the same loop through simulated faults.

#[cfg(test)]
mod tests;
mod worker;

use std::error::Error;
use std::thread::{self, JoinHandle};

use tenure_blocking::{Config, SystemHost, step_driver};
use tenure_core::Sleep;
use tenure_event_loops::arguments;

struct Printer {
    /// Ends with the first line of the input.
    input: JoinHandle<()>,
}

impl worker::App<SystemHost> for Printer {
    fn sleep(&mut self, host: &mut SystemHost, sleep: Sleep) {
        host.sleep(sleep);
    }

    fn must_stop(&mut self, _: &SystemHost) -> bool {
        self.input.is_finished()
    }

    fn saved(&mut self, shard: usize, cursor: u64) {
        println!("shard {shard} saved {cursor}");
    }

    fn process(&mut self, shard: usize, fence: u64, cursor: u64) {
        println!("shard {shard} item {cursor} fence {fence}");
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let [url, name] = arguments("URL NAME")?;
    // The list of members has labels in their escaped form.
    if !name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    {
        return Err("the name may have only letters, digits and `-`".into());
    }
    let driver = step_driver(&Config::from_url(&url)?.label(&name))?;
    let input = thread::spawn(|| drop(std::io::stdin().lines().next()));
    worker::work(driver, &mut Printer { input }, &name)
}
