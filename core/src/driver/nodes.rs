//! The connections that the router has asked for.

use alloc::vec::Vec;
use core::task::Poll;

use super::Host;
use super::link::{Link, Progress};
use super::machine::Machine;
use crate::redis::{NodeAddress, NodeId, Peer};
use crate::time::Tick;

/// Each method leaves the host with the server of the URL selected.
#[derive(Debug, Default)]
pub(super) struct Nodes(Vec<(Link<NodeId>, NodeAddress)>);

impl Nodes {
    pub(super) fn connect(&mut self, host: &mut impl Host, id: NodeId, address: &NodeAddress) {
        self.disconnect(host, |it| it == id);
        let mut link = Link::new(id);
        link.connect();
        self.0.push((link, address.clone()));
    }

    pub(super) fn disconnect(&mut self, host: &mut impl Host, is_meant: impl Fn(NodeId) -> bool) {
        for (mut link, address) in self.0.extract_if(.., |it| is_meant(it.0.peer)) {
            host.select(Some((link.peer, &address)));
            link.abort(host);
        }
        host.select(None);
    }

    /// Reads from each node. Returns whether there may be more.
    pub(super) fn receive(&mut self, machine: &mut Machine<impl Host>) -> bool {
        let mut has_more = false;
        self.for_each(machine, |link, machine| {
            // A write that was refused is tried again once in each step.
            if link.peer.has_unsent(&mut machine.redis) {
                machine.redis.wake(link.peer);
            }
            has_more |= link.receive(machine);
        });
        has_more
    }

    /// Offers bytes to the connection of a node. Pass the result to
    /// [`handle_write`](Nodes::handle_write).
    pub(super) fn write<H: Host>(
        &self,
        host: &mut H,
        id: NodeId,
        bytes: &[u8],
    ) -> Poll<Result<usize, H::Error>> {
        let (_, address) = &self.0[self.position(id)];
        host.select(Some((id, address)));
        host.write(bytes)
    }

    pub(super) fn handle_write<H: Host>(
        &mut self,
        machine: &mut Machine<H>,
        now: Tick,
        id: NodeId,
        written: Poll<Result<usize, H::Error>>,
    ) {
        let at = self.position(id);
        if self.0[at].0.handle_write(machine, now, written) == Progress::Made {
            machine.redis.wake(id);
        }
        machine.host.select(None);
    }

    /// Connects or flushes each node.
    pub(super) fn tend(&mut self, machine: &mut Machine<impl Host>, now: Tick) -> Progress {
        let mut greatest = Progress::Idle;
        self.for_each(machine, |link, machine| {
            let progress = match link.peer.has_unsent(&mut machine.redis) {
                // The failure of another node has ended this connection.
                _ if !link.peer.is_open(&mut machine.redis) => Progress::Made,
                true => Progress::Blocked,
                false => link.tend(machine, now),
            };
            if progress >= Progress::Made && link.peer.has_unsent(&mut machine.redis) {
                machine.redis.wake(link.peer);
            }
            greatest = greatest.max(progress);
        });
        self.0.retain(|(link, _)| !link.is_down());
        greatest
    }

    /// Returns when a node needs the next step at the latest.
    pub(super) fn deadline(&self, machine: &mut Machine<impl Host>) -> Option<Tick> {
        let deadline = |(link, _): &(Link<NodeId>, _)| match link.peer.is_open(&mut machine.redis) {
            true => link.write_deadline,
            false => Some(Tick::ZERO),
        };
        self.0.iter().filter_map(deadline).min()
    }

    fn for_each<H: Host>(
        &mut self,
        machine: &mut Machine<H>,
        mut act: impl FnMut(&mut Link<NodeId>, &mut Machine<H>),
    ) {
        for (link, address) in &mut self.0 {
            machine.host.select(Some((link.peer, address)));
            act(link, machine);
        }
        machine.host.select(None);
    }

    fn position(&self, id: NodeId) -> usize {
        let position = self.0.iter().position(|(link, _)| link.peer == id);
        position.expect("only a node with a connection has bytes to send")
    }
}
