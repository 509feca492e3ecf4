//! Checks the matrix of scenarios, runtimes and stores, and the pages that show it.

use tenure_conformance::backends::{Database, SessionServer};
use tenure_conformance::matrix::{DEFAULT_RUNTIMES, all};
use tenure_conformance::page::page;
use tenure_conformance::scenarios;
use tenure_conformance::stores::Store;

#[test]
fn every_store_and_every_runtime_is_in_test_or_in_stores() {
    let mut checked = all();
    checked.retain(|it| matches!(it.group(), None | Some("stores")));
    for wanted in all() {
        assert!(
            checked.iter().any(|it| it.store() == wanted.store()),
            "{wanted:?}"
        );
        assert!(
            checked.iter().any(|it| it.runtime() == wanted.runtime()),
            "{wanted:?}"
        );
    }
}

/// With a misspelt name, `cargo xtask test` would silently skip the runtime.
#[test]
fn the_default_runtimes_exist() {
    for name in DEFAULT_RUNTIMES {
        assert!(
            all()
                .iter()
                .any(|combination| combination.runtime() == name),
            "{name}"
        );
    }
}

#[test]
fn the_page_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/README.md");
    assert!(
        std::fs::read_to_string(path).unwrap() == page(),
        "tests/conformance/README.md is out of date: run `cargo run -p tenure-conformance --bin runtimes`"
    );
}

#[test]
fn scenario_names_are_unique() {
    let mut names: Vec<_> = scenarios::all().iter().map(|each| each.name).collect();
    assert!(names.len() >= 40, "{}", names.len());
    names.sort_unstable();
    let all = names.len();
    names.dedup();
    assert_eq!(names.len(), all);
}

/// Returns the title of the store's column in `docs/stores.md`.
fn column(store: Store) -> &'static str {
    match store {
        Store::Redis => "Redis, Valkey",
        Store::Leases(_) | Store::Etcd | Store::Kubernetes => {
            "leases in a database, etcd, Kubernetes"
        }
        Store::Sessions(_) => "session locks",
        Store::File => "SQLite file",
        Store::Memory => "memory",
    }
}

#[test]
fn the_table_of_features_shows_what_the_stores_say() {
    let page = include_str!("../../../docs/stores.md");
    let (_, features) = page.split_once("## Features").unwrap();
    let lines = features.lines().skip_while(|line| !line.starts_with('|'));
    let rows: Vec<Vec<&str>> = lines
        .take_while(|line| line.starts_with('|'))
        .map(|line| line.split('|').skip(1).map(str::trim).collect())
        .collect();
    let leases = Database::ALL.map(Store::Leases);
    let sessions = SessionServer::ALL.map(Store::Sessions);
    let others = [
        Store::Redis,
        Store::Etcd,
        Store::Kubernetes,
        Store::File,
        Store::Memory,
    ];
    for store in others.into_iter().chain(leases).chain(sessions) {
        let at = rows[0].iter().position(|title| *title == column(store));
        let says = store.capabilities();
        for (word, is_supported) in [
            ("time to stop", says.survives_reconnect),
            ("fencing tokens", says.fences),
            ("`fair`", says.queues),
            ("several locks", says.queues),
            ("`shared`", says.shared_locks),
            ("`min_hold`", says.min_hold),
            ("`once`", says.once),
            ("`list`", says.list),
            ("`force_release`", says.force_release),
            ("`replicas`", says.replicas),
        ] {
            let row = rows.iter().find(|row| row[0].contains(word)).expect(word);
            let expected = match (word, is_supported) {
                ("time to stop", true) if store == Store::Memory => "does not apply",
                ("several locks", false) => "only with `try_acquire`",
                (_, true) => "yes",
                (_, false) => "no",
            };
            assert_eq!(row[at.unwrap()], expected, "{word} on {store:?}");
        }
    }
}
