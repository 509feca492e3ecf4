//! Reads the facts about failovers and slots that `INFO` lacks.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::replies::ClusterMap;
use crate::error::ServerError;
use crate::names::escape_text;
use crate::redis::NodeAddress;
use crate::replicas::ReplicasFault;
use crate::resp::Value;

/// Names and values, both escaped.
pub(super) type Facts = Vec<(String, String)>;

/// A client sends a tail of these, so that the number of remaining replies identifies a command.
/// Redis 6 reads only one setting in each command.
pub(super) const COMMANDS: [&[&str]; 6] = [
    &["CLUSTER", "SLOTS"],
    &["CLUSTER", "NODES"],
    &["CONFIG", "GET", "cluster-require-full-coverage"],
    &["CONFIG", "GET", "cluster-node-timeout"],
    &["CONFIG", "GET", "min-replicas-to-write"],
    &["WAIT", "0", "1"],
];

/// Adds the facts in a reply of the node at `sender`. An error leaves them unknown.
pub(super) fn add_reply(
    facts: &mut Facts,
    reply: &Value<'_>,
    remaining_replies: u8,
    sender: &NodeAddress,
) {
    let name = match remaining_replies {
        5 => return add_map(facts, ClusterMap::parse(reply, sender).unwrap_or_default()),
        4 => return facts.extend(open_slots(reply).map(|slots| ("open_slots".into(), slots))),
        3 => "cluster_require_full_coverage",
        2 => "cluster_node_timeout_ms",
        1 => "min_replicas_to_write",
        _ => {
            let refusal = reply.error().and_then(ReplicasFault::of);
            return facts.extend(refusal.map(|_| ("may_wait".into(), "no".into())));
        }
    };
    if let Value::Map(items) | Value::Array(items) = reply {
        let value = items.pairs().next().and_then(|(_, value)| value.as_bytes());
        facts.extend(value.map(|value| (name.into(), escape_text(value))));
    } else if remaining_replies == 1
        && reply.error().map(ServerError::of) == Some(ServerError::NoPerm)
    {
        facts.push(("may_read_config".into(), "no".into()));
    }
}

fn add_map(facts: &mut Facts, map: ClusterMap) {
    for (address, ranges) in map.nodes {
        let count: usize = ranges.into_iter().map(Iterator::count).sum();
        facts.push((format!("node {address}"), format!("{count} slots")));
    }
    let ids = Vec::from_iter(map.ids.iter().map(|id| escape_text(id)));
    facts.push(("node_ids".into(), ids.join(" ")));
}

/// Lists the slots that `CLUSTER NODES` shows as `[SLOT->-ID]` or `[SLOT-<-ID]`.
fn open_slots(reply: &Value<'_>) -> Option<String> {
    let words = reply.as_bytes()?.split(u8::is_ascii_whitespace);
    let slots = words.filter_map(|word| {
        let inner = word.strip_prefix(b"[")?.strip_suffix(b"]")?;
        inner.split(|byte| *byte == b'-').next().map(escape_text)
    });
    Some(Vec::from_iter(slots).join(" "))
}
