//! Three members that reach each other through relays, so that one of them can be cut off.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::thread;
use std::time::Duration;

use super::{Ports, Server};
use crate::servers::postgres::wait_until;

/// A cluster of three members.
pub struct Cluster {
    /// The members.
    pub members: Vec<Server>,
    network: Arc<Network>,
}

/// The connections between the members.
struct Network {
    /// The address of the relay in front of each member.
    relays: Vec<SocketAddr>,
    cut_off: Mutex<Option<usize>>,
    changed: Condvar,
    has_ended: AtomicBool,
}

/// One connection between two members.
struct Link {
    caller: TcpStream,
    callee: TcpStream,
    /// The member that has connected. It is known after its first request.
    from: OnceLock<usize>,
    to: usize,
}

impl Cluster {
    /// Starts the members with these flags, and waits until they are ready.
    pub fn start(flags: &[&str]) -> Cluster {
        let listeners = [(); 3].map(|()| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
        let relays = listeners.iter().map(|relay| relay.local_addr().unwrap());
        let network = Arc::new(Network {
            relays: relays.collect(),
            cut_off: Mutex::new(None),
            changed: Condvar::new(),
            has_ended: AtomicBool::new(false),
        });
        let mut members = Vec::new();
        for (index, listener) in listeners.into_iter().enumerate() {
            let ports = Ports::reserve();
            let (shared, upstream) = (Arc::clone(&network), ports.peer.address);
            thread::spawn(move || shared.relay(&listener, index, upstream));
            members.push(Server::launch_member(ports, &network.relays, index, flags));
        }
        members.iter().for_each(Server::wait_until_ready);
        Cluster { members, network }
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
            if leaders.len() != 1 {
                thread::sleep(Duration::from_millis(100));
            }
            leaders.len() == 1
        });
        leaders[0]
    }

    /// Holds back all traffic between this member and the others, or with `None`, lets it pass again. Clients still reach the member.
    pub fn cut_off(&self, member: Option<usize>) {
        *self.network.cut_off.lock().unwrap() = member;
        self.network.changed.notify_all();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.network.has_ended.store(true, Ordering::SeqCst);
        self.cut_off(None);
        for relay in &self.network.relays {
            // Wakes the thread that accepts connections.
            let _ = TcpStream::connect(relay);
        }
    }
}

impl Network {
    fn relay(self: Arc<Self>, listener: &TcpListener, to: usize, upstream: SocketAddr) {
        for caller in listener.incoming().flatten() {
            if self.has_ended.load(Ordering::SeqCst) {
                return;
            }
            let Ok(callee) = TcpStream::connect(upstream) else {
                continue;
            };
            let link = Arc::new(Link {
                caller,
                callee,
                from: OnceLock::new(),
                to,
            });
            for is_request in [true, false] {
                let (network, link) = (Arc::clone(&self), Arc::clone(&link));
                thread::spawn(move || network.forward(&link, is_request));
            }
        }
    }

    fn forward(&self, link: &Link, is_request: bool) {
        let (mut source, mut target) = match is_request {
            true => (&link.caller, &link.callee),
            false => (&link.callee, &link.caller),
        };
        let _ = target.set_nodelay(true);
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = source.read(&mut buffer) {
            let bytes = &buffer[..length];
            if is_request && let Some(from) = self.sender(bytes) {
                let _ = link.from.set(from);
            }
            let is_cut = |member: &mut Option<usize>| {
                member.is_some_and(|member| member == link.to || link.from.get() == Some(&member))
            };
            let cut_off = self.cut_off.lock().unwrap();
            drop(self.changed.wait_while(cut_off, is_cut));
            if target.write_all(bytes).is_err() {
                break;
            }
        }
        let _ = source.shutdown(Shutdown::Both);
        let _ = target.shutdown(Shutdown::Both);
    }

    /// Returns the member that has sent a request. Each request with messages of Raft names its sender in a header.
    fn sender(&self, request: &[u8]) -> Option<usize> {
        let request = String::from_utf8_lossy(request).to_ascii_lowercase();
        let mut relays = self.relays.iter();
        relays.position(|relay| request.contains(&format!("x-peerurls: http://{relay}\r\n")))
    }
}
