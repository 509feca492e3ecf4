//! Tests of `FaultTest`, and of the faults and reports of `TokioSim`.

mod deploys;
mod empty_tests;
mod event_loops;
mod faults;
mod layers;
mod reports;
mod sentinels;
mod services;
mod short_work;
mod shrinking;
mod verdicts;
mod without_fences;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::time::Duration;

use tenure_client::Locks;
use tenure_sim::TokioSim;

const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(3);
const LIMIT: Duration = Duration::from_secs(1000);
/// Finds each mistake. If it stops doing so, the tests that count seeds print the others.
const KNOWN_SEED: u64 = 13;

fn network(seed: u64) -> (TokioSim, turmoil::Sim<'static>) {
    let mut builder = turmoil::Builder::new();
    builder
        .simulation_duration(LIMIT)
        .tick_duration(SECOND / 20)
        .max_message_latency(SECOND / 100)
        .tcp_capacity(4096);
    TokioSim::turmoil(seed, &mut builder)
}

fn on_both(test: impl AsyncFnOnce(TokioSim) + Copy + 'static) {
    TokioSim::paused(1, LIMIT, test);
    let (sim, mut network) = network(1);
    network.client("test", async move {
        test(sim).await;
        Ok(())
    });
    network.run().unwrap();
}

/// Keeps `FaultTest` from warning of a service that needs no lock.
async fn ask_once(locks: &Locks) {
    let _ = locks.lock("job").lease(LEASE).try_acquire().await;
}

/// Returns the first line of the panic of `test`, if it panics.
fn failure_of(test: impl FnOnce()) -> Option<String> {
    let panic = catch_unwind(AssertUnwindSafe(test)).err()?;
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap();
    text.lines().next().map(str::to_owned)
}

fn is_child() -> bool {
    std::env::var_os("TENURE_TEST_CHILD").is_some()
}

/// Runs a test in a new process. Checks that it passes, and returns its standard error.
fn run_child(test: &str, seed: &str) -> String {
    let output = Command::new(std::env::current_exe().unwrap())
        .arg(test)
        .env("TENURE_TEST_CHILD", "1")
        .env("TENURE_SEED", seed)
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(stdout.contains("ok. 1 passed"), "{stdout}");
    String::from_utf8(output.stderr).unwrap()
}
