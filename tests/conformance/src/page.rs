//! Generates `tests/conformance/README.md`: the runtimes, the stores, and which scenario runs
//! where.

use std::fmt::Write as _;

use crate::{Need, matrix, scenarios};

const HEAD: &str = "\
# Conformance scenarios

<!-- made by `cargo run -p tenure-conformance --bin runtimes` -->

With this page, you can look up which tests run on your runtime and store.

The scenarios in `src/scenarios` test that leases and session locks behave in the same way on every runtime and store. Each scenario is
written once, and runs on every runtime and on every store that has the features it needs. Transaction locks have their own tests, in
`stores/*/tests`.

In the simulation, the default lease of a scenario is 2 s. In real time it is 5 minutes, so that a busy machine loses no lock. A scenario
whose lock must expire or outlive its lease asks for the short one.

| command | runs the scenarios |
|---|---|
| `cargo xtask test` | in the simulation, and with tokio and threads in memory, on SQLite and on one Redis |
| `cargo xtask verify stores slow-stores` | on each database, cluster and set of sentinels, on etcd and on Kubernetes, each with one fixed runtime |
| `cargo xtask verify runtimes` | with the other runtimes in memory, on SQLite and on one version of Redis or Valkey |
| `cargo xtask verify databases` | on the stores of `stores`, with their other runtimes |

## Runtimes

| runtime | what the tests use |
|---|---|
";

const STORES: &str = "
## Stores

Redis8, Valkey9 and Redis7 are simulated servers of `tenure-sim`. SQL Server and Oracle are mock servers, which speak the
protocols of these products. The other stores are real. The first eight rows follow from what each store says that it supports.

`cluster` has three primaries with one replica each. `one node` is a cluster whose only node has all slots. `sentinels` is a primary with two
replicas behind three sentinels. The scenarios share these servers, so their faults are tested in `tests/system/tests/cluster`.

";

const SCENARIOS: &str = "
## Scenarios

Each cell shows how many runtimes run the scenario. `-` means that the store lacks a feature that the scenario needs. Some scenario names
begin with the [safety rule](../../docs/internals/rules.md) that they test.

";

/// The name of each runtime, and what the tests use to run it.
const RUNTIMES: &[(&str, &str)] = &[
    (
        "tokio, threads",
        "`tenure-tokio` on the multi-thread runtime",
    ),
    (
        "tokio, one thread",
        "`tenure-tokio` on the current-thread runtime",
    ),
    ("smol", "`tenure-smol` on the global executor of smol"),
    ("async-std", "`tenure-smol` on the executor of async-std"),
    (
        "threads",
        "`tenure-blocking`, with a separate thread for each call",
    ),
    (
        "simulated",
        "`tenure-sim`, with simulated clients, networks and clocks",
    ),
];

/// Returns the text of the page.
#[must_use]
pub fn page() -> String {
    let combinations = matrix::all();
    let mut page = HEAD.to_owned();
    let mut runtimes: Vec<&str> = combinations
        .iter()
        .map(matrix::Combination::runtime)
        .collect();
    runtimes.dedup();
    for runtime in runtimes {
        let description = RUNTIMES.iter().find(|(name, _)| *name == runtime);
        line(
            &mut page,
            &[
                runtime,
                description.map_or("", |(_, description)| description),
            ],
        );
    }

    let mut stores: Vec<String> = Vec::new();
    for combination in &combinations {
        if !stores.contains(&combination.store()) {
            stores.push(combination.store());
        }
    }
    page.push_str(STORES);
    let mut head = vec!["need"];
    head.extend(stores.iter().map(String::as_str));
    table(&mut page, &head);
    for (need, description) in Need::ALL {
        let can = |store: &String| {
            let mut combinations = combinations.iter();
            combinations.any(|combination| combination.store() == *store && combination.can(*need))
        };
        let mut cells = vec![*description];
        cells.extend(
            stores
                .iter()
                .map(|store| if can(store) { "yes" } else { "no" }),
        );
        line(&mut page, &cells);
    }

    page.push_str(SCENARIOS);
    let mut head = vec!["scenario"];
    head.extend(stores.iter().map(String::as_str));
    table(&mut page, &head);
    for scenario in scenarios::all() {
        let mut cells = vec![scenario.name.replace('_', " ")];
        for store in &stores {
            let supports = |combination: &&matrix::Combination| {
                combination.store() == *store && combination.supports(&scenario)
            };
            cells.push(match combinations.iter().filter(supports).count() {
                0 => "-".to_owned(),
                runtimes => runtimes.to_string(),
            });
        }
        line(
            &mut page,
            &cells.iter().map(String::as_str).collect::<Vec<_>>(),
        );
    }
    page
}

fn table(page: &mut String, head: &[&str]) {
    line(page, head);
    line(page, &vec!["---"; head.len()]);
}

fn line(page: &mut String, cells: &[&str]) {
    let _ = writeln!(page, "| {} |", cells.join(" | "));
}
