//! Sentinels. They watch nothing: a test decides what each one knows, and when.

use std::collections::BTreeSet;

use super::keys::ServerReply;
use super::{Role, Server};

pub(crate) const CHANNEL: &str = "+switch-master";
pub(crate) const ELECTIONS: &str = "+elected-leader";

/// What a sentinel knows, and who listens to it.
pub(crate) struct SentinelState {
    pub(crate) name: String,
    pub(crate) primary: String,
    pub(crate) epoch: u64,
    pub(crate) hides_epoch: bool,
    pub(crate) replica_count: usize,
    pub(crate) is_promoting: bool,
    pub(crate) hears_primary: bool,
    pub(crate) calls_primary_down: bool,
    /// The hosts of the other sentinels.
    pub(crate) others: Vec<String>,
    /// Each connection with each of its channels.
    pub(crate) subscribers: BTreeSet<(usize, Vec<u8>)>,
}

impl Server {
    /// Answers a command as a sentinel. Returns `None` for the handshake, and if the server is no
    /// sentinel.
    pub(crate) fn answer_as_sentinel(
        &mut self,
        connection: usize,
        name: &[u8],
        args: &[Vec<u8>],
    ) -> Option<ServerReply> {
        let Role::Sentinel(state) = &mut self.role else {
            return None;
        };

        let error = |text: &str| ServerReply::Error(text.to_owned());
        Some(match (name, args) {
            (b"HELLO" | b"AUTH" | b"CLIENT" | b"PING", _) => return None,
            (b"SUBSCRIBE", [channel]) => {
                state.subscribers.insert((connection, channel.clone()));
                let channel = ServerReply::Bulk(channel.clone());
                ServerReply::Push(vec![bulk("subscribe"), channel, ServerReply::Int(1)])
            }
            (b"SENTINEL", [what, wanted]) => {
                let is_known = wanted == state.name.as_bytes();
                match what.to_ascii_uppercase().as_slice() {
                    b"MASTER" if is_known => {
                        let fields = [
                            ("ip", state.primary.clone()),
                            ("down-after-milliseconds", "30000".to_owned()),
                            ("config-epoch", state.epoch.to_string()),
                            ("num-other-sentinels", state.others.len().to_string()),
                            (
                                "flags",
                                if state.calls_primary_down {
                                    "s_down,master"
                                } else {
                                    "master"
                                }
                                .to_owned(),
                            ),
                            ("num-slaves", state.replica_count.to_string()),
                            (
                                "last-ping-sent",
                                if state.hears_primary { "0" } else { "5000" }.to_owned(),
                            ),
                        ];
                        let promotion = ("failover-state", "wait_promotion".to_owned());
                        let fields = fields
                            .into_iter()
                            .chain(state.is_promoting.then_some(promotion))
                            .filter(|(key, _)| !state.hides_epoch || *key != "config-epoch");
                        ServerReply::Map(fields.map(|(key, value)| (key.into(), value)).collect())
                    }
                    b"SENTINELS" if is_known => {
                        let describe = |host: &String| {
                            let fields = [("ip", host.as_str()), ("port", "6379")];
                            ServerReply::Map(
                                fields.map(|(key, value)| (key.into(), value.into())).into(),
                            )
                        };
                        ServerReply::Array(state.others.iter().map(describe).collect())
                    }
                    b"MASTER" => error("ERR No such master with that name"),
                    b"GET-MASTER-ADDR-BY-NAME" if is_known => {
                        ServerReply::Array(vec![bulk(&state.primary), bulk("6379")])
                    }
                    b"GET-MASTER-ADDR-BY-NAME" => ServerReply::Null,
                    _ => error("ERR unknown subcommand"),
                }
            }
            _ => error(&format!("ERR unknown command '{}'", name.escape_ascii())),
        })
    }
}

pub(crate) fn bulk(text: &str) -> ServerReply {
    ServerReply::Bulk(text.as_bytes().to_vec())
}
