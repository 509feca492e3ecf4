//! Faults that only a kernel, a resolver or a firewall can cause: `cargo xtask verify networks`.
//!
//! Each host is a network namespace, and nftables drops the packets. That needs root. The cases
//! use the default timing and mostly sleep, so they all run at once.

mod client;
mod dialling;
mod names;
mod network;
mod partitions;
mod stores;

use std::process::ExitCode;

use libtest_mimic::Arguments;

fn main() -> ExitCode {
    if client::run_as_child() {
        return ExitCode::SUCCESS;
    }
    let mut trials = dialling::trials();
    trials.extend(partitions::trials());
    let arguments = Arguments {
        test_threads: Some(trials.len()),
        ..Arguments::from_args()
    };
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// Lets time pass that is part of a case, such as an outage.
fn pass(seconds: f64) {
    std::thread::sleep(std::time::Duration::from_secs_f64(seconds));
}
