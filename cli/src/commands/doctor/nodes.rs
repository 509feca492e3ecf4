//! Asks the nodes of a cluster about themselves.

use std::thread;

use tenure::{Config, Error, ServerKind, StoreInfo};
use tenure_client::internal::config_for_node;

use super::checked_store::{CheckedStore, Examination};
use super::facts;

/// How many nodes are asked at the same time. Each needs threads and open files.
const NODES_AT_ONCE: usize = 32;

/// A node of the cluster's map or of the URL, and its answer.
pub(super) struct Node<'a> {
    pub(super) address: &'a str,
    pub(super) slot_count: u64,
    pub(super) answer: Result<Examination, Error>,
}

impl Node<'_> {
    pub(super) fn fact(&self, name: &str) -> Option<&str> {
        self.answer.as_ref().ok()?.info.fact(name)
    }

    pub(super) fn is_ruvio(&self) -> bool {
        let answer = self.answer.as_ref();
        answer.is_ok_and(|it| it.server.server_kind == ServerKind::Ruvio)
    }
}

/// Asks the nodes side by side. `map` has the address of each, and the fact about its slots.
pub(super) fn ask_all<'a>(
    config: &Config,
    map: impl Iterator<Item = (&'a str, &'a str)>,
) -> Vec<Node<'a>> {
    let map = Vec::from_iter(map);
    let mut nodes = Vec::new();
    for group in map.chunks(NODES_AT_ONCE) {
        thread::scope(|scope| {
            let spawn = |&(address, slots)| {
                let thread =
                    thread::Builder::new().spawn_scoped(scope, move || ask(config, address, slots));
                thread.map_err(|_| (address, slots))
            };
            for thread in Vec::from_iter(group.iter().map(spawn)) {
                nodes.push(match thread {
                    Ok(thread) => thread.join().expect("it does not panic"),
                    Err((address, slots)) => ask(config, address, slots),
                });
            }
        });
    }
    nodes
}

fn ask<'a>(config: &Config, address: &'a str, slots: &str) -> Node<'a> {
    let (host, port) = facts::split_address(address);
    let store = CheckedStore::connect(config_for_node(config, host, port));
    Node {
        address,
        slot_count: slot_count(slots),
        answer: store.and_then(|store| store.examine()),
    }
}

/// Returns the settings of a client for each primary. Only a cluster has any.
pub(super) fn primaries(config: &Config, info: &StoreInfo) -> Vec<Config> {
    let primaries = facts::with_prefix(info, "node ").filter(|(_, slots)| slot_count(slots) > 0);
    let for_node = |(address, _)| {
        let (host, port) = facts::split_address(address);
        config_for_node(config, host, port)
    };
    primaries.map(for_node).collect()
}

fn slot_count(fact: &str) -> u64 {
    let digits = fact.trim_matches(|c: char| !c.is_ascii_digit());
    digits.parse().unwrap_or(0)
}
