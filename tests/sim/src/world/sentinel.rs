//! The handle through which a test decides what a sentinel knows and announces.

use super::World;
use super::machine::ServerHandle;
use crate::network::connection::Direction;
use crate::server::Role;
use crate::server::encode::encode;
use crate::server::keys::ServerModel;
use crate::server::sentinel::{Announcement, SentinelState};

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
        let state = SentinelState::new(name, primary.host());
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
        self.with(|state| state.hides_epoch = true);
    }

    /// Changes the name under which the sentinel knows its primary.
    pub fn rename(&self, name: &str) {
        self.with(|state| name.clone_into(&mut state.name));
    }

    /// Sets how many replicas the sentinel knows. Default: 0.
    pub fn report_replicas(&self, count: usize) {
        self.with(|state| state.replica_count = count);
    }

    /// Reports that the primary answers no pings, until the sentinel learns of a new one.
    pub fn miss_primary(&self) {
        self.with(|state| state.hears_primary = false);
    }

    /// Flags the primary as down without an open ping, until the sentinel learns of a new one.
    pub fn call_primary_down(&self) {
        self.with(|state| state.calls_primary_down = true);
    }

    /// Sets the other sentinels that this one lists. Default: none.
    pub fn report_others(&self, others: &[Sentinel]) {
        let hosts = others.iter().map(|it| it.server().host()).collect();
        self.with(|state| state.others = hosts);
    }

    /// Publishes `+elected-leader` for the primary `name`. If that is its own, the sentinel reports
    /// a promotion until it learns of a new primary.
    pub fn begin_promotion(&self, name: &str) {
        self.publish(|state| state.begin_promotion(name));
    }

    /// Changes the sentinel's answers, without telling its subscribers.
    pub fn learn(&self, epoch: u64, primary: &ServerHandle) {
        let primary = primary.host();
        self.with(|state| drop(state.announce(epoch, primary)));
    }

    /// Changes the sentinel's answers, and publishes `+switch-master`.
    pub fn announce(&self, epoch: u64, primary: &ServerHandle) {
        let primary = primary.host();
        self.publish(|state| state.announce(epoch, primary));
    }

    fn publish(&self, change: impl FnOnce(&mut SentinelState) -> Announcement) {
        let Some(Announcement { listeners, message }) = self.with(|state| Some(change(state)))
        else {
            return;
        };
        let mut world = self.0.world.lock();
        for id in listeners {
            let connection = &world.connections[id];
            if !connection.dropped && !world.servers[self.0.id].1.frozen {
                let bytes = encode(&message, connection.resp3);
                world.send(id, Direction::ToClient, &bytes);
            }
        }
    }

    fn with<T: Default>(&self, change: impl FnOnce(&mut SentinelState) -> T) -> T {
        self.0.with(|server, _| match &mut server.role {
            Role::Sentinel(state) => change(state),
            _ => T::default(),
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
