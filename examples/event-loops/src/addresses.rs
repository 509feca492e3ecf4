//! Tries each address of a name, and follows a name that moves.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

/// The addresses of a name. A lookup can block for seconds, so a thread makes all but the first.
pub(crate) struct Addresses {
    known: Vec<SocketAddr>,
    turn: usize,
    requests: SyncSender<()>,
    answers: Receiver<Vec<SocketAddr>>,
}

impl Addresses {
    pub(crate) fn of(name: impl ToSocketAddrs + Send + 'static) -> io::Result<Addresses> {
        let known = look_up(&name)?;
        let (requests, inbox) = sync_channel(1);
        let (outbox, answers) = sync_channel(1);
        thread::spawn(move || {
            // After a failed lookup, the old addresses stay in use.
            let mut found = inbox.iter().flat_map(|()| look_up(&name));
            found.try_for_each(|addresses| outbox.send(addresses))
        });
        Ok(Addresses {
            known,
            turn: 0,
            requests,
            answers,
        })
    }

    /// Returns the address for the next attempt. At the last one, it looks the name up again.
    pub(crate) fn next(&mut self) -> SocketAddr {
        if let Some(addresses) = self.answers.try_iter().last() {
            self.known = addresses;
        }
        let index = self.turn % self.known.len();
        self.turn = index + 1;
        if self.turn == self.known.len() {
            // If this fails, a lookup has been requested already.
            let _ = self.requests.try_send(());
        }
        self.known[index]
    }
}

fn look_up(name: &impl ToSocketAddrs) -> io::Result<Vec<SocketAddr>> {
    let addresses: Vec<_> = name.to_socket_addrs()?.collect();
    match addresses.is_empty() {
        true => Err(io::Error::other("the name has no address")),
        false => Ok(addresses),
    }
}
