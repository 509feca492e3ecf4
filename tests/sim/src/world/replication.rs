//! Delivers the writes of a server to its replicas, and lets a test freeze or remove a replica.

use std::time::Duration;

use tenure_core::time::Tick;

use super::machine::{ServerHandle, Snapshot};
use super::{ScheduledEvent, WorldState};

impl WorldState {
    /// Sends the current keys of a server to its replicas.
    pub(crate) fn replicate(&mut self, server: usize) {
        for at in 0..self.servers[server].1.replicas.len() {
            let now = self.now;
            let this = &mut self.servers[server].1;
            let (changes, entries) = (this.keys.changes, this.keys.entries().clone());
            let replica = &mut this.replicas[at];
            let tick = replica.send(now, changes, entries);
            if !replica.frozen {
                self.schedule(tick, ScheduledEvent::Replicated { server });
            }
        }
    }

    /// Applies the changes that have arrived at the replicas, and replies to each `WAIT` that has
    /// completed.
    pub(crate) fn replicated(&mut self, server: usize) {
        let now = self.now;
        for replica in &mut self.servers[server].1.replicas {
            replica.receive(now);
        }
        self.serve_all(server);
    }
}

impl ServerHandle {
    /// Adds an up-to-date replica, which receives and confirms each write after `lag`. Returns its
    /// index, starting at 0.
    pub fn add_replica(&self, lag: Duration) -> usize {
        self.with(|server, _| server.add_replica(lag))
    }

    /// Refuses `WAIT` and `WAITAOF` from now on, as for a user without that right.
    pub fn refuse_wait(&self) {
        self.with(|server, _| server.refuses_wait = true);
    }

    /// Stops a replica from receiving and confirming writes.
    pub fn freeze_replica(&self, replica: usize) {
        self.with(|server, _| server.replicas[replica].frozen = true);
    }

    /// Resumes a frozen replica. It receives the writes that it has missed after its lag.
    pub fn thaw_replica(&self, replica: usize) {
        let mut inner = self.world.lock();
        let now = inner.now;
        let replica = &mut inner.servers[self.id].1.replicas[replica];
        replica.frozen = false;
        let at = now + replica.lag;
        for (tick, ..) in &mut replica.stream {
            *tick = at.max(*tick);
        }
        let all: Vec<Tick> = replica.stream.iter().map(|(tick, ..)| *tick).collect();
        for tick in all {
            inner.schedule(tick, ScheduledEvent::Replicated { server: self.id });
        }
    }

    /// Resumes all frozen replicas.
    pub fn thaw_replicas(&self) {
        let frozen = self.with(|server, _| {
            let replicas = server.replicas.iter().enumerate();
            let frozen = replicas.filter(|(_, replica)| replica.frozen);
            frozen.map(|(at, _)| at).collect::<Vec<_>>()
        });
        frozen
            .into_iter()
            .for_each(|replica| self.thaw_replica(replica));
    }

    /// Removes a replica and returns its keys. To promote the replica, pass them to
    /// [`fail_over`](ServerHandle::fail_over) of this server or of another one. The indexes of
    /// later replicas decrease by one.
    pub fn take_replica(&self, replica: usize) -> Snapshot {
        self.with(|server, _| Snapshot::of(server.replicas.remove(replica).received.1))
    }
}
