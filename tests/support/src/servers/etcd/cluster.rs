//! Three members that reach each other through relays, so that one of them can be cut off.

use std::net::SocketAddr;
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::thread;

use super::{Server, program};
use crate::proxy::Filter;
use crate::{Proxy, Side, free_address, wait_until};

/// A cluster of three members.
pub struct Cluster {
    /// The members.
    pub members: Vec<Server>,
    network: Arc<Network>,
    _relays: [Proxy; 3],
}

/// The connections between the members.
struct Network {
    /// The address of the relay in front of each member.
    relays: [SocketAddr; 3],
    cut_off: Mutex<Option<usize>>,
    changed: Condvar,
}

impl Cluster {
    /// Starts the members with these flags, and waits until they are ready.
    pub fn start(flags: &[&str]) -> Cluster {
        let peers = [(); 3].map(|()| free_address());
        let relays = peers.map(|peer| Proxy::start(peer).unwrap());
        let addresses = relays.each_ref().map(Proxy::addr);
        let network = Arc::new(Network {
            relays: addresses,
            cut_off: Mutex::new(None),
            changed: Condvar::new(),
        });
        for (to, relay) in relays.iter().enumerate() {
            let network = Arc::clone(&network);
            relay.filter(move || Arc::clone(&network).filter(to));
        }
        // No member is ready without the others.
        let members = thread::scope(|scope| {
            let start = |at| {
                scope.spawn(move || {
                    Server::start_member(program("etcd"), peers[at], &addresses, at, flags)
                })
            };
            [0, 1, 2].map(start).map(|member| member.join().unwrap())
        });
        Cluster {
            members: members.into(),
            network,
            _relays: relays,
        }
    }

    /// Returns a URL without parameters that names all members, and this one first.
    pub fn url_from(&self, first: usize) -> String {
        let members = self.members.iter().cycle().skip(first);
        let members = members.take(self.members.len());
        let addresses = Vec::from_iter(members.map(|member| member.address.to_string()));
        format!("etcd://{}", addresses.join(","))
    }

    /// Waits until there is one leader, and returns its index. No member may be frozen.
    pub fn leader(&self) -> usize {
        self.leader_without(usize::MAX)
    }

    /// Waits until one of the other members is the leader, and returns its index.
    pub fn leader_without(&self, absent: usize) -> usize {
        let mut leaders = Vec::new();
        wait_until("etcd has one leader", || {
            let leads = |index: &usize| {
                *index != absent
                    && self.members[*index].metric("etcd_server_is_leader") == Some(1.0)
            };
            leaders = (0..self.members.len()).filter(leads).collect();
            leaders.len() == 1
        });
        leaders[0]
    }

    /// Holds back all traffic between this member and the others, or with `None`, lets it pass
    /// again. Clients still reach the member.
    pub fn cut_off(&self, member: Option<usize>) {
        *self.network.cut_off.lock().unwrap() = member;
        self.network.changed.notify_all();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The relays wait for their threads.
        self.cut_off(None);
    }
}

impl Network {
    /// Holds back a connection to this member while one of its ends is cut off.
    fn filter(self: Arc<Self>, to: usize) -> Filter {
        let from = OnceLock::new();
        Arc::new(move |side, bytes| {
            if side == Side::ToServer
                && let Some(sender) = self.sender(bytes)
            {
                let _ = from.set(sender);
            }
            let is_cut = |member: &mut Option<usize>| {
                member.is_some_and(|member| member == to || from.get() == Some(&member))
            };
            drop(
                self.changed
                    .wait_while(self.cut_off.lock().unwrap(), is_cut),
            );
        })
    }

    /// Returns the member that has sent a request. Each request with messages of Raft names its
    /// sender in a header.
    fn sender(&self, request: &[u8]) -> Option<usize> {
        let request = String::from_utf8_lossy(request).to_ascii_lowercase();
        let mut relays = self.relays.iter();
        relays.position(|relay| request.contains(&format!("x-peerurls: http://{relay}\r\n")))
    }
}
