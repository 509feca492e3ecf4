//! Cluster mode: slots with owners, redirects and migrations. This module shares no logic with the
//! client's router.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use super::keys::{ServerReply, number};
use super::{Role, Server};

pub(crate) const SLOT_COUNT: usize = 16_384;
const PORT: i64 = 6379;

/// Who owns which slot, as far as one node knows.
#[derive(Clone, Default)]
pub(crate) struct SlotMap {
    pub(crate) hosts: Vec<String>,
    /// For each slot, an index into `hosts`.
    pub(crate) owners: Vec<usize>,
    /// How many replicas `CLUSTER SLOTS` lists for each primary. They do not exist.
    pub(crate) replicas: usize,
}

/// The state of a server in cluster mode.
pub(crate) struct ClusterNode {
    pub(crate) index: usize,
    pub(crate) map: Arc<SlotMap>,
    /// The open slots that this node is giving away or receiving, each with its target.
    pub(crate) open_slots: BTreeMap<usize, usize>,
    /// The connections whose last command was `ASKING`.
    pub(crate) asking: BTreeSet<usize>,
    /// Creates the error for every command with a key, from the slot of the key. A boxed mutex
    /// keeps the auto traits of a server.
    pub(crate) refusal: Option<Box<Mutex<Refusal>>>,
}

type Refusal = Box<dyn FnMut(usize) -> String + Send>;

impl Server {
    /// Answers a command of cluster mode, or redirects a command. Returns `None` if the server
    /// should execute it as usual.
    pub(crate) fn route(
        &mut self,
        connection: usize,
        name: &[u8],
        args: &[Vec<u8>],
    ) -> Option<ServerReply> {
        let Role::Cluster(node) = &mut self.role else {
            return None;
        };

        // `ASKING` applies only to the next command, even if that one has no key.
        let is_asking = node.asking.remove(&connection);
        let keys = match (name, args) {
            (b"ASKING", []) => return node.asking.insert(connection).then_some(ServerReply::Ok),
            (b"CLUSTER", [what]) if what.eq_ignore_ascii_case(b"SLOTS") => {
                return Some(node.map.ranges());
            }
            (b"EVAL" | b"EVALSHA", [_, count, rest @ ..]) => {
                rest.get(..usize::try_from(number(count)?).ok()?)?
            }
            (b"DEL" | b"EXISTS", keys) => keys,
            (
                b"SET" | b"GET" | b"GETRANGE" | b"HGET" | b"PTTL" | b"PEXPIRE" | b"TYPE" | b"RPUSH"
                | b"DELEX" | b"DELIFEQ" | b"ZRANK" | b"ZRANGEBYSCORE",
                args,
            ) => args.get(..1)?,
            _ => return None,
        };

        // While a slot is open, its source serves the keys that it still has. Its target serves
        // a command only after `ASKING`. If a command has several keys, it needs them all on one
        // node, or it gets `TRYAGAIN`.
        let slot = slot_of(keys.first()?);
        let missing = keys.iter().filter(|key| self.keys.stored(key).is_none());
        let missing = missing.count();
        let owner = node.map.owners[slot];
        let redirect = |kind, to: usize| format!("{kind} {slot} {}:{PORT}", node.map.hosts[to]);
        let try_again = || "TRYAGAIN Multiple keys request during rehashing of slot".to_owned();
        let error = match (node.open_slots.get(&slot), &mut node.refusal) {
            (_, Some(refusal)) => refusal.get_mut().expect("it is never locked")(slot),
            _ if keys.iter().any(|key| slot_of(key) != slot) => {
                "CROSSSLOT Keys in request don't hash to the same slot".to_owned()
            }
            (Some(target), _) if owner == node.index && missing == keys.len() => {
                redirect("ASK", *target)
            }
            (Some(_), _) if owner == node.index => (missing > 0).then(try_again)?,
            (Some(target), _) if *target == node.index && is_asking => {
                (missing > 0 && keys.len() > 1).then(try_again)?
            }
            _ => (owner != node.index).then(|| redirect("MOVED", owner))?,
        };
        Some(ServerReply::Error(error))
    }

    /// On the source of an open slot, a script cannot use a key that it has emptied.
    pub(crate) fn check_local(&self, key: &[u8]) -> Result<(), ServerReply> {
        let is_leaving = |node: &ClusterNode, slot: usize| {
            node.open_slots.contains_key(&slot) && node.map.owners[slot] == node.index
        };
        match (&self.role, self.keys.stored(key)) {
            (Role::Cluster(node), None) if is_leaving(node, slot_of(key)) => {
                let text = "ERR Script attempted to access a non local key in a cluster node";
                Err(ServerReply::Error(text.to_owned()))
            }
            _ => Ok(()),
        }
    }
}

impl SlotMap {
    /// `CLUSTER SLOTS`
    fn ranges(&self) -> ServerReply {
        let node = |host: String| {
            let id = ServerReply::Bulk(format!("{host:0>40}").into_bytes());
            let host = ServerReply::Bulk(host.into_bytes());
            ServerReply::Array(vec![host, ServerReply::Int(PORT), id])
        };
        let mut end = 0;
        let ranges = self.owners.chunk_by(|a, b| a == b).map(|range| {
            let host = &self.hosts[range[0]];
            let start = end;
            end += range.len() as i64;
            let mut items = vec![ServerReply::Int(start), ServerReply::Int(end - 1)];
            items.push(node(host.clone()));
            items.extend((0..self.replicas).map(|at| node(format!("{host}-replica{at}"))));
            ServerReply::Array(items)
        });
        ServerReply::Array(ranges.collect())
    }
}

/// The CRC-16 of a key, or of its first text in braces, modulo the number of slots.
pub(crate) fn slot_of(key: &[u8]) -> usize {
    let after_brace = key.splitn(2, |byte| *byte == b'{').nth(1);
    let tag = after_brace.and_then(|rest| rest.get(..rest.iter().position(|it| *it == b'}')?));
    let mut crc = 0_u16;
    for byte in tag.filter(|tag| !tag.is_empty()).unwrap_or(key) {
        crc ^= u16::from(*byte) << 8;
        for _ in 0..8 {
            crc = (crc << 1) ^ ((crc >> 15) * 0x1021);
        }
    }
    usize::from(crc) % SLOT_COUNT
}
