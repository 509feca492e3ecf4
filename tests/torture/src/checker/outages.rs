//! S7: checks which outages cause the loss of a lock, in histories without other faults.

use std::time::Duration;

use tenure_client::Cause;
use tenure_core::time::Tick;
use tenure_sim::Client;
use tenure_sim::internal;

use super::granted_lock::GrantedLock;
use super::{Checker, CheckerState};

/// Shorter leases are not checked. They leave too little time to reconnect, even with normal
/// latency.
const MIN_LEASE: Duration = Duration::from_millis(600);
/// The tolerance for times that are measured outside the client.
const TOLERANCE: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(super) struct Outages(Vec<Outage>);

struct Outage {
    /// The affected client. `None` if the outage affects all clients.
    client: Option<usize>,
    began: Tick,
    ended: Option<Tick>,
}

impl Checker {
    /// Enables the check of outages. A lock must survive an outage of up to a third of its lease.
    /// It must be lost in an outage of more than two thirds.
    ///
    /// The history must have no other faults. It must record every outage, and outages must not
    /// overlap.
    pub fn check_outages(&self) {
        self.lock().outages = Some(Outages::default());
    }

    /// Records that `client` can no longer reach the server or get replies. `None` stands for all
    /// clients.
    pub fn outage_begins(&self, client: Option<&Client>) {
        let began = internal::true_time(&self.world);
        if let Some(outages) = &mut self.lock().outages {
            outages.0.push(Outage {
                client: client.map(Client::id),
                began,
                ended: None,
            });
        }
    }

    /// Records that the last outage has ended.
    pub fn outage_ends(&self) {
        self.probe();
        let now = internal::true_time(&self.world);
        let mut guard = self.lock();
        let state = &mut *guard;
        let Some(Outages(outages)) = &mut state.outages else {
            return;
        };
        let Some(outage) = outages.last_mut() else {
            return;
        };
        outage.ended = Some(now);
        let client = outage.client;
        let began = outage.began;
        let mut violations = Vec::new();
        for hold in &state.holds {
            // No lock can have been granted or renewed during the outage.
            let survives = hold.is_relied_on() && hold.confirmed().is_some();
            if !survives {
                continue;
            }
            let Some((holder, lease)) = client_and_lease(state, hold) else {
                continue;
            };
            let lasted = on_client_clock(state, holder, now.saturating_since(began));
            if client.is_none_or(|client| client == holder) && lasted > lease * 2 / 3 + TOLERANCE {
                let id = hold.request;
                violations.push(format!(
                    "S7 an outage of {lasted:?} did not end the hold of request {id}, whose lease \
                     is {lease:?}"
                ));
            }
        }
        drop(guard);
        violations
            .into_iter()
            .for_each(|text| self.report_violation(text));
    }
}

/// Returns a violation if the lock was lost although it should have survived the outages.
pub(super) fn check_loss(
    state: &CheckerState,
    hold: &GrantedLock,
    cause: &Cause,
    now: Tick,
) -> Option<String> {
    let Outages(outages) = state.outages.as_ref()?;
    let (client, lease) = client_and_lease(state, hold)?;
    let confirmed = hold.confirmed()?;
    if !matches!(cause, Cause::Expired { .. }) {
        return None;
    }
    let lasted = |outage: &Outage| {
        let duration = outage.ended.unwrap_or(now).saturating_since(outage.began);
        on_client_clock(state, client, duration)
    };
    let mut since = outages.iter().filter(|outage| {
        outage.client.is_none_or(|affected| affected == client)
            && outage.ended.is_none_or(|ended| ended >= confirmed)
    });
    let longest = since.next().map_or(Duration::ZERO, lasted);
    // Several short outages together may cause a loss.
    (since.next().is_none() && longest <= lease / 3)
        .then(|| format!("S7 an outage of {longest:?} ended a hold with a lease of {lease:?}"))
}

/// Returns the client and the lease of a lock, if the rule applies to this lock.
fn client_and_lease(state: &CheckerState, hold: &GrantedLock) -> Option<(usize, Duration)> {
    let request = state.ledger.requests.get(&hold.request)?;
    let spec = &request.spec;
    let rule_applies = spec.renew && spec.max_hold.is_none() && spec.lease >= MIN_LEASE;
    rule_applies.then_some((request.client, spec.lease))
}

/// Converts a duration from true time to the clock of a client.
fn on_client_clock(state: &CheckerState, client: usize, duration: Duration) -> Duration {
    let ppm = state.clients.get(&client).map_or(0, Client::drift_ppm);
    duration.mul_f64(1.0 + ppm as f64 / 1e6)
}
