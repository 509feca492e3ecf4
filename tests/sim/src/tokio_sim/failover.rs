//! The faults in which the server forgets: restarts and failovers.

use tenure_core::time::Tick;

use super::TokioSim;
use crate::FakeServer;
use crate::server::Server;
use crate::server::keys::Entries;

impl TokioSim {
    /// Restarts the server without its data. It closes its connections, and empties its replica.
    /// Its uptime starts again, so `wait_after_restart` applies.
    ///
    /// A holder notices the loss when it reconnects. To delay that,
    /// [cut it off](super::Replica::cut_off).
    pub fn restart_server_without_data(&self) {
        self.log_server_fault("restarts without its data");
        self.change_server(|fake| fake.server.restart(fake.now, Entries::new()));
    }

    #[cfg(feature = "turmoil")]
    pub(super) fn restart_server_with_data(&self) {
        self.log_server_fault("restarts with its data");
        self.change_server(|fake| {
            let entries = fake.server.keys.entries().clone();
            fake.server.restart(fake.now, entries);
        });
    }

    /// Stops the one replica of the server from receiving and confirming writes. This lasts until
    /// [`resume_replication`](TokioSim::resume_replication) or [`fail_over`](TokioSim::fail_over).
    pub fn stop_replication(&self) {
        self.log_server_fault("stops replicating");
        self.change_server(|fake| {
            update_replicas(fake);
            set_frozen(&mut fake.server, true);
        });
    }

    /// Lets the replica of the server catch up.
    pub fn resume_replication(&self) {
        self.log_server_fault("replicates again");
        self.change_server(|fake| set_frozen(&mut fake.server, false));
    }

    /// Replaces the server with its replica, and closes all connections. The writes since
    /// [`stop_replication`](TokioSim::stop_replication) are lost. The new server has a replica at
    /// once.
    ///
    /// The replica has run since the start of the simulation, so `wait_after_restart` does not
    /// help.
    pub fn fail_over(&self) {
        self.log_server_fault("fails over to its replica");
        self.change_server(|fake| {
            update_replicas(fake);
            let server = &mut fake.server;
            let entries = server.replicas.first().map(|it| it.received.1.clone());
            server.restart(Tick::ZERO, entries.unwrap_or_default());
            set_frozen(server, false);
        });
    }
}

/// Sends the keys after a change to the replicas that lag.
pub(super) fn replicate(fake: &mut FakeServer) {
    let keys = &fake.server.keys;
    for replica in fake
        .server
        .replicas
        .iter_mut()
        .filter(|it| !it.lag.is_zero())
    {
        replica.receive(fake.now);
        replica.send(fake.now, keys.changes, keys.entries().clone());
    }
}

/// Gives the replicas what has reached them. Call this before reading them.
pub(super) fn update_replicas(fake: &mut FakeServer) {
    let keys = &fake.server.keys;
    for replica in &mut fake.server.replicas {
        if replica.lag.is_zero() && !replica.frozen {
            replica.received = (keys.changes, keys.entries().clone());
        }
        replica.receive(fake.now);
    }
}

fn set_frozen(server: &mut Server, is_frozen: bool) {
    for replica in &mut server.replicas {
        replica.frozen = is_frozen;
    }
}
