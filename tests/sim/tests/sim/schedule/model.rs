//! A random model of schedules: options, replicas, clocks, jobs and faults come from a seed. The
//! log of each seed is checked against the promises of the manual.
//!
//! All times are milliseconds since the simulation began, which is also the start of period 0.

mod case;
mod log;
mod promises;
mod site;

use self::case::Case;
use self::site::Site;

fn simulate(seeds: impl Iterator<Item = u64>) {
    let mut failures = Vec::new();
    for seed in seeds {
        let mut sim = tenure_sim::Sim::new(seed);
        let case = Case::draw(&sim.world());
        let log = Site::run(&mut sim, &case);
        if let Err(broken) = promises::check(&case, &log) {
            failures.push(format!("seed {seed}: {broken}\n  {case:?}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn random_schedules_keep_their_promises() {
    // A failure without a retry, and two interruptions after the end of a period.
    let rare_cases = [27, 55, 94];
    simulate(tenure_support::seeds(10).chain(rare_cases));
}

#[test]
#[ignore = "slow without optimization: `cargo xtask verify year`"]
fn many_random_schedules_keep_their_promises() {
    simulate(0..200);
}
