//! Defines one test for each scenario, runtime and store.
//!
//! `cargo xtask test` covers the default runtimes. The other tests are marked as ignored, and
//! `cargo xtask verify stores slow-stores ruvio runtimes databases` runs them.

use std::process::ExitCode;

use libtest_mimic::{Arguments, Trial};
use tenure_conformance::{Need, matrix, rough, round_trips, runtimes, scenarios};
use tenure_support::retry::verdict;

fn main() -> ExitCode {
    let (arguments, mut trials) = (Arguments::from_args(), Vec::new());
    // nextest starts one process for each test. Defining all the others would take longer than most
    // tests do.
    let only = arguments.filter.as_ref().filter(|_| arguments.exact);
    let ruvio = matrix::Combination::Ruvio(runtimes::REAL[0]);
    for combination in matrix::all().into_iter().chain([ruvio]) {
        let is_needed = only.is_none_or(|name| name.starts_with(&combination.name()));
        if !is_needed || !combination.is_selected() {
            continue;
        }
        for scenario in scenarios::all() {
            if combination.supports(&scenario) {
                let name = format!("{}::{}", combination.name(), scenario.name);
                let is_verify_only = combination.group().is_some();
                let run = move || verdict(combination.run(&scenario));
                trials.push(Trial::test(name, run).with_ignored_flag(is_verify_only));
            }
        }
    }
    for store in rough::stores().into_iter().filter(|it| it.is_selected()) {
        let name = format!(
            "rough::{}::{}",
            store.store().replace(' ', "-"),
            rough::SCENARIO.name
        );
        let run = move || verdict(store.run(&rough::SCENARIO));
        trials.push(Trial::test(name, run).with_ignored_flag(!store.is_simulated()));
        let counts_trips = store.is_simulated() && store.can(Need::Link);
        for scenario in round_trips::SCENARIOS.into_iter().filter(|_| counts_trips) {
            let name = format!(
                "round_trips::{}::{}",
                store.store().replace(' ', "-"),
                scenario.name
            );
            trials.push(Trial::test(name, move || verdict(store.run(&scenario))));
        }
    }
    libtest_mimic::run(&arguments, trials).exit_code()
}
