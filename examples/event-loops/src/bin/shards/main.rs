//! A worker that shares 16 shards with its replicas, until you press Enter. Start it several times:
//!
//! ```sh
//! cargo run -p tenure-event-loops --bin shards -- redis://127.0.0.1 worker-1
//! ```
//!
//! `worker.rs` has the loop, and `tests.rs` runs the same loop through simulated faults.

#[cfg(test)]
mod tests;
mod worker;

use std::error::Error;

use tenure_client::Config;
use tenure_core::Sleep;
use tenure_event_loops::{TcpHost, arguments};

struct Printer;

impl worker::App<TcpHost> for Printer {
    fn sleep(&mut self, host: &mut TcpHost, sleep: Sleep) {
        host.sleep(sleep);
    }

    fn must_stop(&mut self, host: &TcpHost) -> bool {
        host.has_seen_input()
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
    let config = Config::from_url(&url)?.label(&name);
    let server = config.endpoint().ok_or("not a Redis URL")?.to_string();
    worker::work(
        config.step_driver(TcpHost::new(server)?)?,
        &mut Printer,
        &name,
    )
}
