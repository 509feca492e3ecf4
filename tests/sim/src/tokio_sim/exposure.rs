//! Measures whether the faults of a test could have hit its locks and their work.

use std::collections::BTreeSet;
use std::time::Duration;

use tenure_client::internal::{LockedTime, is_history_lock};
use tenure_client::{Event, Observer};
use tenure_core::Names;

use super::{Replica, State, TokioSim};
use crate::seeds::evidence::Evidence;
use crate::server::keys::KeyValue;

/// Counts only the locks whose leases are short enough for the faults.
#[derive(Default)]
pub(super) struct Exposure {
    /// The lease to which the faults are scaled. `None` outside a `FaultTest`.
    pub(super) lease: Option<Duration>,
    has_timed_work: bool,
    /// The locks that were held for some time.
    held: BTreeSet<Vec<u8>>,
    /// The locks whose work the client runs. They are held for some time even around instant work.
    measured: BTreeSet<Vec<u8>>,
}

impl Exposure {
    fn is_open(&self) -> bool {
        self.lease.is_some() && !self.has_timed_work
    }

    fn fits(&self, lease_ms: u64) -> bool {
        (self.lease).is_none_or(|own| Duration::from_millis(lease_ms) < 2 * own)
    }
}

impl State {
    pub(super) fn note_locked_time(&mut self, name: &[u8], time: LockedTime) {
        let exposure = &self.exposure;
        let is_known = matches!(time, LockedTime::Hold(_)) && exposure.held.contains(name);
        if !exposure.is_open() || is_known || is_history_lock(name) || !self.has_short_lease(name) {
            return;
        }
        let exposure = &mut self.exposure;
        match time {
            LockedTime::Work(Duration::ZERO) => drop(exposure.measured.insert(name.to_vec())),
            LockedTime::Work(_) => exposure.has_timed_work = true,
            LockedTime::Hold(Duration::ZERO) => {}
            LockedTime::Hold(_) => drop(exposure.held.insert(name.to_vec())),
        }
    }

    fn has_short_lease(&self, name: &[u8]) -> bool {
        let mut end = Vec::new();
        let _ = Names::new("", "").and_then(|names| names.write_key(name, &mut end));
        // The prefix is not known, so the shortest such key is that of the lock.
        let leases = self.leases_ms().filter(|(key, _)| key.ends_with(&end));
        (leases.min_by_key(|(key, _)| key.len())).is_none_or(|(_, ms)| self.exposure.fits(*ms))
    }

    fn leases_ms(&self) -> impl Iterator<Item = (&Vec<u8>, &u64)> {
        self.server.server.leases_ms.iter().flatten()
    }
}

impl Replica {
    /// Notes that time passes in a loop, for another reason than a reply.
    pub(super) fn note_time_in_loop(&self) {
        if !self.sim.state().exposure.is_open() {
            return;
        }
        let keys = self.held_keys();
        let mut state = self.sim.state();
        let is_long =
            |key| (state.leases_ms()).any(|it| it.0 == key && !state.exposure.fits(*it.1));
        state.exposure.has_timed_work = !keys.iter().all(is_long);
    }
}

/// Notes the guards that are never released.
pub(super) struct LongHolds(pub(super) TokioSim);

impl Observer for LongHolds {
    fn event(&self, event: &Event<'_>) {
        if let Event::Renewed { lock, interval, .. } = event {
            (self.0.state()).note_locked_time(lock.name(), LockedTime::Hold(*interval));
        }
    }
}

impl TokioSim {
    /// Fails a test whose faults, which are scaled to `lease`, could hit nothing.
    #[track_caller]
    pub(super) fn enforce_exposure(&self, lease: Duration, may_be_instant: bool) {
        let state = self.state();
        let exposure = &state.exposure;
        let leases_ms = || state.leases_ms().map(|(_, ms)| *ms);
        // A fenced write takes a round trip, which a fault can hit.
        let mut entries = state.server.server.keys.entries().values();
        let has_written = entries.any(|it| matches!(it.stored, KeyValue::Fenced { .. }));
        let has_work = exposure.has_timed_work
            || !exposure.held.is_subset(&exposure.measured)
            || (may_be_instant || has_written) && leases_ms().any(|ms| exposure.fits(ms));

        let evidence = match leases_ms().max() {
            None => Evidence::NoLock,
            Some(_) if has_work => Evidence::Enough,
            Some(ms) if exposure.fits(ms) => Evidence::InstantWork,
            Some(ms) => Evidence::LongLease(Duration::from_millis(ms), lease),
        };
        drop(state);
        evidence.submit();
    }
}
