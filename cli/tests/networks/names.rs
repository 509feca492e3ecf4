//! Two name servers, which know the same names.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::sync::{Mutex, Once};
use std::thread;

use crate::network::{Host, NAME_SERVERS};

static NAMES: Mutex<BTreeMap<Vec<u8>, Vec<IpAddr>>> = Mutex::new(BTreeMap::new());

/// Gives a name these addresses, in this order.
pub(crate) fn set(name: &str, addresses: &[impl Into<IpAddr> + Copy]) {
    static START: Once = Once::new();
    START.call_once(|| NAME_SERVERS.into_iter().for_each(start));
    let labels = name.split('.').chain([""]);
    let encoded = labels.flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes()));
    let mut names = NAMES.lock().unwrap();
    let addresses = addresses.iter().map(|it| (*it).into());
    names.insert(encoded.collect(), addresses.collect());
}

fn start(address: Ipv4Addr) {
    let host = Host::at(address);
    let socket = host.run(|| UdpSocket::bind((address, 53)).unwrap());
    thread::spawn(move || {
        let (_host, mut query) = (host, [0; 512]);
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            let _ = socket.send_to(&answer(&query[..length]), client);
        }
    });
}

/// Answers a query for IPv4 or IPv6 addresses. Names have no records of other types.
fn answer(query: &[u8]) -> Vec<u8> {
    const IPV4_ON_THE_INTERNET: [u8; 4] = [0, 1, 0, 1];
    const IPV6_ON_THE_INTERNET: [u8; 4] = [0, 28, 0, 1];
    let (header, question) = query.split_at(12);
    let (name, kind) = question.split_at(question.len() - 4);
    let known = NAMES.lock().unwrap().get(name).cloned();
    let addresses = Vec::from_iter(known.into_iter().flatten().filter_map(|it| match it {
        IpAddr::V4(it) if kind == IPV4_ON_THE_INTERNET => Some(it.octets().to_vec()),
        IpAddr::V6(it) if kind == IPV6_ON_THE_INTERNET => Some(it.octets().to_vec()),
        _ => None,
    }));
    let counts = [0, 1, 0, addresses.len() as u8, 0, 0, 0, 0];
    let mut answer = [&header[..2], &[0x85, 0x80], &counts, question].concat();
    for address in addresses {
        // A pointer to the name in the question, the type, no time to live, and the length.
        answer.extend([&[0xc0, 12], kind, &[0, 0, 0, 0, 0, address.len() as u8]].concat());
        answer.extend(address);
    }
    answer
}
