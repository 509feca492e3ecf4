//! What `tenure-http` needs for work that continues after its caller has left.

use std::time::Duration;

use tenure_core::time::Tick;

use crate::api::lock::{Held, Lock};
use crate::state::observer_events::LockChange;

/// Reports [`Event::Unattended`](crate::Event::Unattended).
pub fn report_unattended(lock: &Held, change: i8) {
    // Only a client with observers keeps details.
    if let Ok(ops) = lock.handle.ops()
        && let Some(details) = lock.lock_state.details()
    {
        let change = LockChange::Unattended(change);
        ops.report_once(lock.name(), details.metric_name, change);
    }
}

/// Makes the lock reach its time limit now, which cancels its work.
pub fn cancel_work(lock: &Lock) {
    lock.start_time_limit(Some(Duration::ZERO));
}

/// Reads the clock of the lock's client, which can be virtual.
pub fn time_of(lock: &Held) -> Duration {
    lock.handle.now().saturating_since(Tick::ZERO)
}
