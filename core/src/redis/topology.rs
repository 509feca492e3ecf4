//! The servers of a client with several connections, and how they are identified.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::fmt;

use crate::connection::ConnectionConfig;

#[derive(Clone, Debug)]
pub(super) enum Topology {
    ServerOrCluster(NodeAddress),
    Cluster(Vec<NodeAddress>),
    OneNode(NodeAddress),
    Sentinel {
        sentinels: Vec<NodeAddress>,
        name: Box<str>,
        login: ConnectionConfig,
    },
}

/// The TCP address of a server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct NodeAddress {
    /// A host name, an IPv4 address, or an IPv6 address without brackets.
    pub host: Box<str>,
    /// The port.
    pub port: u16,
}

impl NodeAddress {
    /// Creates an address.
    pub fn new(host: &str, port: u16) -> NodeAddress {
        let host = host.into();
        NodeAddress { host, port }
    }
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// Identifies a node. A node has at most one connection at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub(super) u32);
