//! Compares fenced writes and the reads of their data.

use tenure_core::FencedWrite;
use tenure_core::rng::Rng;
use tenure_support::Failure;

use crate::fake_server::{Generator, ServerPair, on_each_server, words};

#[test]
fn simulated_server_runs_fenced_writes_like_a_real_one() -> Result<(), Failure> {
    const COMMANDS: usize = 3_000;
    let script = FencedWrite::new("", b"a", 0, b"", b"")?.text;
    on_each_server(|server, server_model| {
        let mut pair = ServerPair::new(server, server_model)?;
        let mut random = Generator(Rng::new(1));
        for _ in 0..COMMANDS {
            let key = ["lock", "counter", "data"][random.below(3)];
            let (fence, value) = (
                ["9", "10", "11"][random.below(3)],
                ["", "a"][random.below(2)],
            );
            let order = ["9", "10"][random.below(2)];
            let write = [
                "EVAL", script, "3", "lock", "counter", "data", fence, value, order,
            ];
            let command: &[&str] = match random.below(16) {
                0 => &["DEL", key],
                1 => &["RPUSH", key, "a"],
                2 => &["SET", "lock", "tn1:p:other"],
                3 | 4 => &["SET", "lock", "tn1:f:own"],
                5 | 6 => &["SET", "counter", fence],
                7 => &["HGET", key, "value"],
                8 => &["HGET", "data", "fence"],
                9 => &["TYPE", "data"],
                10 | 11 => &write[..8],
                _ => &write,
            };
            pair.compare(&words(command))?;
        }
        Ok(COMMANDS)
    })
}
