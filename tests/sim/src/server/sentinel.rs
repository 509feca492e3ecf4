//! Sentinels. They watch nothing: a test decides what each one knows, and when.

use std::collections::BTreeSet;

use super::keys::ServerReply;
use super::{Role, Server};

const CHANNEL: &str = "+switch-master";
const ELECTIONS: &str = "+elected-leader";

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

/// A message that a sentinel publishes.
pub(crate) struct Announcement {
    /// The connections that have subscribed to it.
    pub(crate) listeners: Vec<usize>,
    pub(crate) message: ServerReply,
}

impl SentinelState {
    /// Knows the host `primary` under `name`, in epoch 0.
    pub(crate) fn new(name: &str, primary: String) -> SentinelState {
        SentinelState {
            name: name.to_owned(),
            primary,
            epoch: 0,
            hides_epoch: false,
            replica_count: 0,
            is_promoting: false,
            hears_primary: true,
            calls_primary_down: false,
            others: Vec::new(),
            subscribers: BTreeSet::new(),
        }
    }

    pub(crate) fn begin_promotion(&mut self, name: &str) -> Announcement {
        self.is_promoting |= self.name == name;
        self.publish(ELECTIONS, &format!("master {name} {} 6379", self.primary))
    }

    pub(crate) fn announce(&mut self, epoch: u64, primary: String) -> Announcement {
        let text = format!("{} {} 6379 {primary} 6379", self.name, self.primary);
        (self.epoch, self.primary) = (epoch, primary);
        (self.is_promoting, self.hears_primary) = (false, true);
        self.calls_primary_down = false;
        self.publish(CHANNEL, &text)
    }

    fn publish(&self, channel: &str, text: &str) -> Announcement {
        let listeners = self
            .subscribers
            .iter()
            .filter(|it| it.1 == channel.as_bytes());
        Announcement {
            listeners: listeners.map(|it| it.0).collect(),
            message: ServerReply::Push(["message", channel, text].map(bulk).into()),
        }
    }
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

fn bulk(text: &str) -> ServerReply {
    ServerReply::Bulk(text.as_bytes().to_vec())
}
