//! Measures whether the faults of a test could have hit its locks and their work.

use std::collections::BTreeSet;
use std::time::Duration;

use tenure_client::internal::{LockedTime, is_history_lock};
use tenure_client::{Event, Observer};

use super::TokioSim;
use crate::seeds::evidence::Evidence;
use crate::server::keys::KeyValue;

#[derive(Default)]
pub(super) struct Exposure {
    pub(super) has_timed_work: bool,
    /// The locks that were held for some time.
    held: BTreeSet<Vec<u8>>,
    /// The locks whose work the client runs. They are held for some time even around instant work.
    measured: BTreeSet<Vec<u8>>,
}

impl Exposure {
    pub(super) fn note(&mut self, name: &[u8], time: LockedTime) {
        match time {
            _ if self.has_timed_work || is_history_lock(name) => {}
            LockedTime::Work(Duration::ZERO) => drop(self.measured.insert(name.to_vec())),
            LockedTime::Work(_) => self.has_timed_work = true,
            LockedTime::Hold(Duration::ZERO) => {}
            LockedTime::Hold(_) => drop(self.held.insert(name.to_vec())),
        }
    }
}

/// Notes the guards that are never released.
pub(super) struct LongHolds(pub(super) TokioSim);

impl Observer for LongHolds {
    fn event(&self, event: &Event<'_>) {
        if let Event::Renewed { lock, interval, .. } = event {
            self.0
                .state()
                .exposure
                .note(lock.name(), LockedTime::Hold(*interval));
        }
    }
}

impl TokioSim {
    /// Fails a test whose faults, which are scaled to `lease`, could hit nothing.
    #[track_caller]
    pub(super) fn enforce_exposure(&self, lease: Duration, may_be_instant: bool) {
        let state = self.state();
        let longest = state
            .server
            .server
            .longest_lease_ms
            .map(Duration::from_millis);
        let Exposure {
            has_timed_work,
            held,
            measured,
        } = &state.exposure;
        // A fenced write takes a round trip, which a fault can hit.
        let mut entries = state.server.server.keys.entries().values();
        let has_written = entries.any(|it| matches!(it.stored, KeyValue::Fenced { .. }));
        let has_work =
            may_be_instant || *has_timed_work || has_written || !held.is_subset(measured);
        drop(state);

        let evidence = match longest {
            None => Evidence::NoLock,
            Some(longest) if longest >= 2 * lease => panic!(
                "the faults are too short for the service's lease of {longest:?}. Pass that lease \
                 to `FaultTest::new`, or let the service use {lease:?}"
            ),
            Some(_) if has_work => Evidence::Enough,
            Some(_) => Evidence::InstantWork,
        };
        evidence.submit();
    }
}
