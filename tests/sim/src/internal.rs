//! What only the tests of Tenure itself need. Any release can change this module.

use std::time::Duration;

use tenure_core::time::Tick;

use crate::world::World;
use crate::world::machine::{Client, ServerHandle};

pub use crate::clock::MachineClock;
pub use crate::counts::Counts;
pub use crate::network::tap::{CommandStream, SendTime, TapEvent};
pub use crate::server::Server;
pub use crate::server::command::SentCommand;
pub use crate::server::encode::{encode, encode_push};
pub use crate::server::keys::{
    Entries, KeyEntry, KeyValue, Keys, Removal, RemovalCause, ServerReply,
};
pub use crate::server::scripts::shared::StoredToken;
pub use crate::server::tracking::{Push, TrackingTable};
pub use crate::world::cluster::form_cluster;
pub use crate::world::machine::twin;
pub use crate::world::thread::Threads;

/// What a client has done on the network so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Traffic {
    /// Attempts to connect to a host that exists.
    pub dials: u64,
    /// Connections that neither side has ended.
    pub open_connections: u64,
    /// Bytes that the client has written.
    pub bytes: u64,
    /// Attempts to read from a connection, with or without a result.
    pub reads: u64,
}

/// Returns what `client` has done on the network so far.
pub fn traffic(client: &Client) -> Traffic {
    let inner = client.world.lock();
    let mut traffic = Traffic::default();
    for connection in inner.connections.iter().filter(|it| it.client == client.id) {
        traffic.dials += 1;
        traffic.open_connections += u64::from(!connection.aborted && !connection.dropped);
        traffic.bytes += connection.written.total;
        traffic.reads += connection.reads;
    }
    traffic
}

/// Returns whether the process is paused now, or was paused within the last `duration`.
pub fn was_paused_within(client: &Client, duration: Duration) -> bool {
    let inner = client.world.lock();
    let machine = &inner.clients[client.id];
    machine.paused || machine.resumed.is_some_and(|at| at + duration >= inner.now)
}

/// Returns the tokens of all holders of `key`.
pub fn stored_tokens(server: &ServerHandle, key: &str) -> Vec<StoredToken> {
    server.with(|server, now| server.tokens(now, key.as_bytes()))
}

/// Returns the number of deliveries, timers and polls so far.
pub fn event_count(world: &World) -> u64 {
    world.lock().event_count
}

/// Returns how often faults have had an effect.
pub fn counts(world: &World) -> Counts {
    world.lock().counts
}

/// Returns [`World::now`] as a tick.
pub fn true_time(world: &World) -> Tick {
    world.lock().now
}

/// Starts recording the commands that are sent and executed.
pub fn tap(world: &World) {
    world.lock().tap.get_or_insert_default();
}

/// Like [`tap`], and also records the values that are removed from keys.
pub fn tap_keys(world: &World) {
    tap(world);
    for (_, server) in &mut world.lock().servers {
        server.keys.removals.get_or_insert_default();
    }
}

/// Moves the events that the tap has recorded to `tap_events`.
pub fn drain_tap(world: &World, tap_events: &mut Vec<TapEvent>) {
    if let Some(tap) = &mut world.lock().tap {
        tap_events.append(tap);
    }
}

/// Returns a stamp that is higher than that of every command sent so far, even in part.
pub fn next_stamp(world: &World) -> u64 {
    let mut inner = world.lock();
    // Leave a gap, because each command of a write needs its own stamp.
    inner.stamp += 1 << 16;
    inner.stamp
}
