//! Puts real servers into states in which they refuse commands.
//!
//! These faults work on every kind of server, and with any data.

use std::time::Duration;

use crate::out_of_time;

use super::client::Closer;
use crate::free_address;
use crate::{Client, Failure, Server, ServerVersion, eventually};

/// A fault that can be switched on and off on a running server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerFault {
    /// Commands that need memory get `OOM`. The server is above `maxmemory` and cannot evict.
    OutOfMemory,
    /// Writes get `READONLY`. The server is a replica of an unreachable primary, and serves stale
    /// data.
    ReadOnly,
    /// Most commands get `MASTERDOWN`. The server is a replica of an unreachable primary, and does
    /// not serve stale data.
    PrimaryDown,
    /// Writes get `NOREPLICAS`. The server requires one replica and has none.
    NoReplicas,
}

impl ServerFault {
    /// Starts the fault.
    ///
    /// # Errors
    /// If the server refuses.
    pub fn enter(self, server: &Server) -> Result<(), Failure> {
        let mut client = server.client()?;
        match self {
            Self::OutOfMemory => client.config_set("maxmemory", "1"),
            Self::NoReplicas => client.config_set("min-replicas-to-write", "1"),
            Self::ReadOnly | Self::PrimaryDown => {
                // A read-only replica replies `READONLY` before it checks the link to its primary.
                let setting = if self == Self::ReadOnly { "yes" } else { "no" };
                client.config_set("replica-serve-stale-data", setting)?;
                client.config_set("replica-read-only", setting)?;
                let unused_port = free_address().port().to_string();
                client
                    .ok(&["REPLICAOF", "127.0.0.1", &unused_port])
                    .map(drop)
            }
        }
    }

    /// Ends the fault. The server keeps its keys.
    ///
    /// # Errors
    /// If the server refuses.
    pub fn leave(self, server: &Server) -> Result<(), Failure> {
        let mut client = server.client()?;
        match self {
            Self::OutOfMemory => client.config_set("maxmemory", "0"),
            Self::NoReplicas => client.config_set("min-replicas-to-write", "0"),
            Self::ReadOnly | Self::PrimaryDown => client.ok(&["REPLICAOF", "NO", "ONE"]).map(drop),
        }
    }
}

/// An endless script. Most commands get `BUSY` until this value is dropped.
#[derive(Debug)]
pub struct Busy {
    closer: Closer,
    killer: Client,
}

impl Busy {
    /// Starts the script and waits until the server replies `BUSY`.
    ///
    /// # Errors
    /// If the server does not reach this state.
    pub fn start(server: &Server) -> Result<Self, Failure> {
        let mut killer = server.client()?;
        killer.config_set("busy-reply-threshold", "1")?;
        let mut script = server.client()?;
        script.send(&["EVAL", "while true do end", "0"])?;
        let closer = script.closer()?;
        let busy = Self { closer, killer };
        let mut client = server.client()?;
        let is_busy = || matches!(client.cmd(&["GET", "x"]), Ok(reply) if reply.is_error("BUSY"));
        match eventually(Duration::from_secs(10), is_busy) {
            true => Ok(busy),
            false => Err(out_of_time("the server does not reply BUSY")),
        }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.killer.cmd(&["SCRIPT", "KILL"]).ok();
        self.closer.close();
    }
}

/// Restarts a server so that loading its data takes about `duration`. Returns while most commands
/// get `LOADING`.
///
/// TTLs keep running, and expired keys are not loaded.
///
/// # Errors
/// If the server does not reach this state.
pub fn load_slowly(server: &mut Server, duration: Duration) -> Result<(), Failure> {
    let mut client = server.client()?;
    // The loading server replies to clients once per 1,024 bytes. Without compression, each key is
    // larger than that.
    client.config_set("rdbcompression", "no")?;
    let keys = (duration.as_millis() / 2).max(10).to_string();
    client.ok(&["DEBUG", "POPULATE", &keys, "ballast", "1100"])?;
    client.ok(&["SAVE"])?;
    let slowly = [
        "--appendonly",
        "no",
        "--key-load-delay",
        "2000",
        "--loading-process-events-interval-bytes",
        "1024",
    ];
    server.rerun(&slowly)?;
    match server.client()?.cmd(&["GET", "x"])? {
        reply if reply.is_error("LOADING") => Ok(()),
        reply => Err(format!("a loading server answered {reply:?}").into()),
    }
}

/// Starts a cluster node that replies `MOVED` for every key. All slots belong to another node,
/// which does not exist.
///
/// `HELLO` is disabled, so a client does not see that the server belongs to a cluster.
///
/// # Errors
/// If the server does not reach this state.
pub fn moved_away(kind: ServerVersion) -> Result<Server, Failure> {
    let unused_port = free_address().port();
    let (me, other) = ("1".repeat(40), "2".repeat(40));
    let nodes = format!(
        "{me} 127.0.0.1:0@0 myself,master - 0 0 1 connected\n\
         {other} 127.0.0.1:{unused_port}@{} master - 0 0 2 connected 0-16383\n\
         vars currentEpoch 2 lastVoteEpoch 0\n",
        unused_port + 10_000
    );
    // The node must not notice during the test that the other node is missing.
    let long_node_timeout = ["--cluster-node-timeout", "600000"];
    let server = Server::setup(kind)
        .arguments(&["--cluster-enabled", "yes", "--cluster-config-file", "nodes"])
        .arguments(&long_node_timeout)
        .arguments(&["--rename-command", "HELLO", ""])
        .file("nodes", &nodes)
        .start()?;
    let mut client = server.client()?;
    let moved = || matches!(client.cmd(&["GET", "x"]), Ok(reply) if reply.is_error("MOVED"));
    match eventually(Duration::from_secs(10), moved) {
        true => Ok(server),
        false => Err(out_of_time("the server does not reply MOVED")),
    }
}
