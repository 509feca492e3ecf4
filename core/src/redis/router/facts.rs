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

/// A command that reads facts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FactCommand {
    Slots,
    Nodes,
    FullCoverage,
    NodeTimeout,
    MinReplicas,
    Wait,
}

impl FactCommand {
    /// The order in which the commands are sent. A client may skip the first ones, but always goes
    /// on to the end.
    const ORDER: [FactCommand; 6] = [
        FactCommand::Slots,
        FactCommand::Nodes,
        FactCommand::FullCoverage,
        FactCommand::NodeTimeout,
        FactCommand::MinReplicas,
        FactCommand::Wait,
    ];

    /// Returns the words of this command, and of each later one.
    pub(super) fn and_later_ones(self) -> Vec<&'static [&'static str]> {
        let commands = Self::ORDER
            .into_iter()
            .skip_while(|command| *command != self);
        commands.map(FactCommand::words).collect()
    }

    /// Returns the command that a reply answers. Every request ends with the same command, so the
    /// number of replies that are still to come identifies it.
    fn answered(remaining_replies: u8) -> Option<FactCommand> {
        Self::ORDER.into_iter().nth_back(remaining_replies.into())
    }

    fn words(self) -> &'static [&'static str] {
        match self {
            FactCommand::Slots => &["CLUSTER", "SLOTS"],
            FactCommand::Nodes => &["CLUSTER", "NODES"],
            // Redis 6 reads only one setting in each command.
            FactCommand::FullCoverage => &["CONFIG", "GET", "cluster-require-full-coverage"],
            FactCommand::NodeTimeout => &["CONFIG", "GET", "cluster-node-timeout"],
            FactCommand::MinReplicas => &["CONFIG", "GET", "min-replicas-to-write"],
            // This waits for no replica. It only shows whether the server accepts `WAIT`.
            FactCommand::Wait => &["WAIT", "0", "1"],
        }
    }
}

/// Adds the facts in a reply of the node at `sender`. An error leaves them unknown.
pub(super) fn add_reply(
    facts: &mut Facts,
    reply: &Value<'_>,
    remaining_replies: u8,
    sender: &NodeAddress,
) {
    let Some(command) = FactCommand::answered(remaining_replies) else {
        return;
    };
    match command {
        FactCommand::Slots => add_map(facts, ClusterMap::parse(reply, sender).unwrap_or_default()),
        FactCommand::Nodes => {
            if let Some(slots) = open_slots(reply) {
                facts.push(("open_slots".into(), slots));
            }
        }
        FactCommand::FullCoverage => add_setting(facts, "cluster_require_full_coverage", reply),
        FactCommand::NodeTimeout => add_setting(facts, "cluster_node_timeout_ms", reply),
        FactCommand::MinReplicas => {
            add_setting(facts, "min_replicas_to_write", reply);
            // Every topology reads this setting, so a missing permission is reported here, once.
            if reply.error().map(ServerError::of) == Some(ServerError::NoPerm) {
                facts.push(("may_read_config".into(), "no".into()));
            }
        }
        FactCommand::Wait => {
            if reply.error().and_then(ReplicasFault::of).is_some() {
                facts.push(("may_wait".into(), "no".into()));
            }
        }
    }
}

/// Adds the value in a reply to `CONFIG GET` under `name`.
fn add_setting(facts: &mut Facts, name: &str, reply: &Value<'_>) {
    // RESP2 sends a map as an array.
    let (Value::Map(items) | Value::Array(items)) = reply else {
        return;
    };
    if let Some(value) = items.pairs().next().and_then(|(_, value)| value.as_bytes()) {
        facts.push((name.into(), escape_text(value)));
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
        let inner = word.strip_circumfix(b"[", b"]")?;
        inner.split(|byte| *byte == b'-').next().map(escape_text)
    });
    Some(Vec::from_iter(slots).join(" "))
}
