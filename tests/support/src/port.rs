//! Chooses the ports of servers.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Mutex;

use rustix::net::{AddressFamily, SocketType, bind, socket, sockopt};

/// A process keeps only its newest claims, so that it does not run out of files.
const MAX_CLAIMS: usize = 200;

/// Returns a loopback address whose TCP port stays free, even while its server is down.
///
/// The port is below those that the system assigns. Other tests skip it, because this process
/// claims the UDP port with the same number.
pub fn free_address() -> SocketAddr {
    static CLAIMS: Mutex<VecDeque<UdpSocket>> = Mutex::new(VecDeque::new());
    let random = RandomState::new();
    let mut ports = (0..1_000).map(|attempt| 12_000 + (random.hash_one(attempt) % 20_000) as u16);
    let claim = ports
        .find_map(|port| claim(port).ok())
        .expect("no port is free");
    let address = claim.local_addr().unwrap();
    let mut claims = CLAIMS.lock().unwrap();
    claims.push_front(claim);
    claims.truncate(MAX_CLAIMS);
    address
}

fn claim(port: u16) -> io::Result<UdpSocket> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let claim = UdpSocket::bind(address)?;
    // The probe does not listen. So its copy in a process that is just starting blocks no server.
    let probe = socket(AddressFamily::INET, SocketType::STREAM, None)?;
    sockopt::set_socket_reuseaddr(&probe, true)?;
    bind(&probe, &address)?;
    Ok(claim)
}
