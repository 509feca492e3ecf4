//! Runs the client over `embassy-net` against a real server.

mod cable;
mod rig;
mod scenarios;
mod steps;
mod transports;

include!("../../src/example.rs");

#[test]
fn example_of_the_documentation_runs() -> rig::Outcome {
    let page = include_str!("../../../docs/microcontrollers.md");
    assert!(page.contains(include_str!("../../src/example.rs")));
    rig::on_board(async |rig| {
        let mut was_locked = Vec::new();
        let pump = || was_locked.push(rig.redis().exists("lock:pump").unwrap());
        water(rig.stack, rig::RELAY, rig::random, pump).await?;
        assert_eq!(was_locked, [true; 3]);
        rig.until_no_key_is_left().await;
        Ok(())
    })
}
