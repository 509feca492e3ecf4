//! Sentinels. They watch nothing: a test decides what each one knows, and when.

use std::collections::BTreeSet;

use crate::encode::encode;
use crate::keys::{ServerModel, ServerReply};
use crate::machine::ServerHandle;
use crate::net::Direction;
use crate::server::{Role, Server};
use crate::world::World;

const CHANNEL: &str = "+switch-master";

/// What a sentinel knows, and who listens to it.
pub(crate) struct SentinelState {
    name: String,
    primary: String,
    epoch: u64,
    hides_epoch: bool,
    replica_count: usize,
    subscribers: BTreeSet<usize>,
}

/// A handle to a simulated sentinel.
///
/// For a failover, pass a [`snapshot`](ServerHandle::snapshot) of the old primary to
/// [`fail_over`](ServerHandle::fail_over) of another server, and tell the sentinels. The old
/// primary accepts writes until you [`demote`](ServerHandle::demote) it.
#[derive(Clone)]
pub struct Sentinel(ServerHandle);

impl World {
    /// Adds a sentinel that knows `primary` under `name`, in epoch 0.
    pub fn sentinel(&self, host: &str, name: &str, primary: &ServerHandle) -> Sentinel {
        let state = SentinelState {
            name: name.to_owned(),
            primary: primary.host(),
            epoch: 0,
            hides_epoch: false,
            replica_count: 0,
            subscribers: BTreeSet::new(),
        };
        let server = self.server(host, ServerModel::Redis8);
        server.with(|server, _| server.role = Role::Sentinel(state));
        Sentinel(server)
    }
}

impl Sentinel {
    /// Returns the sentinel as a server, to stop or freeze it or to change its links.
    pub fn server(&self) -> &ServerHandle {
        &self.0
    }

    /// Leaves the epoch out of the answers, as the discovery service of Redis Enterprise does.
    pub fn hide_epoch(&self) {
        self.0.with(|server, _| {
            if let Role::Sentinel(state) = &mut server.role {
                state.hides_epoch = true;
            }
        });
    }

    /// Sets how many replicas the sentinel knows. Default: 0.
    pub fn report_replicas(&self, count: usize) {
        self.0.with(|server, _| {
            if let Role::Sentinel(state) = &mut server.role {
                state.replica_count = count;
            }
        });
    }

    /// Changes the sentinel's answers, without telling its subscribers.
    pub fn learn(&self, epoch: u64, primary: &ServerHandle) {
        self.switch(epoch, primary);
    }

    /// Changes the sentinel's answers, and publishes `+switch-master`.
    pub fn announce(&self, epoch: u64, primary: &ServerHandle) {
        let (text, subscribers) = self.switch(epoch, primary);
        let message = ServerReply::Push(["message", CHANNEL, &text].map(bulk).into());
        let mut world = self.0.world.lock();
        for id in subscribers {
            let connection = &world.connections[id];
            if !connection.dropped && !world.servers[self.0.id].1.frozen {
                let bytes = encode(&message, connection.resp3);
                world.send(id, Direction::ToClient, &bytes);
            }
        }
    }

    /// Returns the announcement and its receivers.
    fn switch(&self, epoch: u64, primary: &ServerHandle) -> (String, BTreeSet<usize>) {
        let new = primary.host();
        self.0.with(|server, _| {
            let Role::Sentinel(state) = &mut server.role else {
                return Default::default();
            };
            let text = format!("{} {} 6379 {new} 6379", state.name, state.primary);
            state.epoch = epoch;
            state.primary = new;
            (text, state.subscribers.clone())
        })
    }
}

impl ServerHandle {
    /// Makes the server a replica until its next [`fail_over`](ServerHandle::fail_over). It closes
    /// its connections and forgets its keys.
    pub fn demote(&self) {
        self.stop();
        self.with(|server, _| server.role = Role::Replica);
        self.start(false);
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
            (b"SUBSCRIBE", [channel]) if channel == CHANNEL.as_bytes() => {
                state.subscribers.insert(connection);
                ServerReply::Push(vec![bulk("subscribe"), bulk(CHANNEL), ServerReply::Int(1)])
            }
            (b"SENTINEL", [what, wanted]) => {
                let is_known = wanted == state.name.as_bytes();
                match what.to_ascii_uppercase().as_slice() {
                    b"MASTER" if is_known => {
                        let fields = [
                            ("ip", state.primary.clone()),
                            ("down-after-milliseconds", "30000".to_owned()),
                            ("config-epoch", state.epoch.to_string()),
                            ("num-slaves", state.replica_count.to_string()),
                        ];
                        let fields = fields
                            .into_iter()
                            .filter(|(key, _)| !state.hides_epoch || *key != "config-epoch");
                        ServerReply::Map(fields.map(|(key, value)| (key.into(), value)).collect())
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
