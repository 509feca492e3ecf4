//! Assembles a client from its store, its driver and its handle.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::blocking_reader::BlockingReader;
use crate::config::Config;
use crate::error::Error;
use crate::locks::Locks;
use crate::machine::Machine;
use crate::runtime::Runtime;
use crate::shared_state::Shared;
use crate::shared_state::driver::Driver;
use crate::shared_state::handle::{Handle, StoreForReplicatedLocks};

/// Creates the handle and the driver of a client.
///
/// `shared_state_for_replicated_locks` is the state for the locks that replicas must confirm. These locks need their own connection,
/// because waiting for replicas blocks all other commands on a connection.
pub(crate) fn open<M: Machine, R: Runtime>(
    config: &Config,
    shared: Arc<Shared<M, R>>,
    shared_state_for_replicated_locks: Option<Arc<Shared<M, R>>>,
) -> Result<(Locks, Driver), Error> {
    // Check the default options now, so that no client is created with invalid options.
    config.defaults.lease.build()?;
    let uses_second_connection = Arc::new(AtomicBool::new(false));
    let blocking_reader = BlockingReader {
        shared: shared.clone(),
        uses_second_connection: uses_second_connection.clone(),
    };
    let driver = Driver::new(
        Arc::clone(&shared),
        shared_state_for_replicated_locks.clone(),
        blocking_reader,
    );
    let handle = |shared, store_for_replicated_locks| {
        Arc::new(Handle {
            shared,
            store_for_replicated_locks,
        })
    };
    let store_for_replicated_locks =
        shared_state_for_replicated_locks.map(|shared| StoreForReplicatedLocks {
            store: handle(shared, None),
            is_used: uses_second_connection,
        });
    let locks = Locks::new(handle(shared, store_for_replicated_locks))
        .with_defaults(config.defaults.clone());
    Ok((locks, driver))
}
