//! Restarts replicas as a deploy does: one is told to stop, drains, leaves and joins again.

use std::future::poll_fn;
use std::mem::take;
use std::task::Poll;
use std::time::Duration;

use tenure_core::names::{Token, TokenKind};

use super::Replica;
use super::current::replica;
use super::fault_plan::GRACE;
use crate::server::keys::KeyValue;

/// How far a process has come in a deploy.
#[derive(Default)]
pub(super) enum Deploy {
    /// It has not asked for the signal to stop, so it gets none.
    #[default]
    Unaware,
    Listens,
    /// It was told to stop at this time.
    Drains(Duration),
    /// The same, and its service has returned.
    Returned(Duration),
    /// The process has ended at this time. If its drain is to be judged, this has what it has sent.
    Left(Duration, Option<Vec<u8>>),
}

/// Waits until a [`FaultTest`](super::FaultTest) tells this replica to stop. Pass it to the service as
/// its signal for a shutdown.
///
/// Once this is polled, the test also restarts the replicas in turn, as a deploy does. The process
/// ends when the service returns, or is killed after three leases. The test fails if it returns
/// while the server still has one of its locks, unless a fault has hit the drain.
///
/// # Panics
/// Panics outside a replica. Under turmoil, that includes the tasks that the service spawns.
pub async fn stop_signal() {
    let gate = replica().gate();
    poll_fn(|cx| {
        drop(gate.watch(cx));
        match gate.replica.must_stop() {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    })
    .await;
}

impl Replica {
    pub(super) fn must_stop(&self) -> bool {
        let deploy = &mut self.faults().deploy;
        if let Deploy::Unaware = deploy {
            *deploy = Deploy::Listens;
        }
        matches!(deploy, Deploy::Drains(_) | Deploy::Returned(_))
    }

    pub(super) fn listens(&self) -> bool {
        matches!(self.faults().deploy, Deploy::Listens)
    }

    pub(super) fn is_in_deploy(&self) -> bool {
        !matches!(self.faults().deploy, Deploy::Unaware | Deploy::Listens)
    }

    pub(super) fn tell_to_stop(&self) {
        self.log_fault("is told to stop");
        let now = self.sim.now();
        self.change(|faults| faults.deploy = Deploy::Drains(now));
    }

    pub(super) fn note_return(&self) {
        let deploy = &mut self.faults().deploy;
        if let Deploy::Drains(since) = *deploy {
            *deploy = Deploy::Returned(since);
        }
    }

    /// Takes the next step of a deploy. Returns whether the replica is to start again.
    pub(super) fn continue_deploy(&self, lease: Duration, may_keep_locks: bool) -> bool {
        let now = self.sim.now();
        let state = self.sim.state();
        let is_faulty = state.sentinels.is_switching || state.errors.is_on;
        let last_server_fault = is_faulty.then_some(now).or(state.last_server_fault);
        drop(state);
        let mut faults = self.faults();
        match faults.deploy {
            Deploy::Drains(since) if now >= since + GRACE * lease => {
                drop(faults);
                self.end_process("is killed, because it has not stopped in time");
                true
            }
            Deploy::Returned(since) => {
                // The client needs some time to recover from a fault.
                let last_fault = faults.last_fault(now).max(last_server_fault);
                let is_judged =
                    !may_keep_locks && last_fault.is_none_or(|at| at + lease / 2 < since);
                let sent = take(&mut faults.sent);
                drop(faults);
                self.end_process("has stopped");
                self.faults().deploy = Deploy::Left(now, is_judged.then_some(sent));
                false
            }
            // By then, the server has got all that the process has sent.
            Deploy::Left(at, ref mut sent) if now >= at + lease / 10 => {
                let sent = sent.take();
                faults.deploy = Deploy::Unaware;
                drop(faults);
                if let Some(key) = sent.and_then(|sent| self.keys_held_by(&sent).into_iter().next())
                {
                    self.record_defect(&format!(
                        "has stopped without a drain: the server still has its lock `{}`. Release each \
                         lock, and go on until `is_idle` or the end of `close`. If it abandons the lock \
                         on purpose, call `FaultTest::expect_abandoned_locks`",
                        key.escape_ascii()
                    ));
                }
                true
            }
            _ => false,
        }
    }

    pub(super) fn held_keys(&self) -> Vec<Vec<u8>> {
        let sent = take(&mut self.faults().sent);
        let keys = self.keys_held_by(&sent);
        self.faults().sent = sent;
        keys
    }

    /// Returns the locks with a token whose secret is in `sent`. A minimum hold is meant to stay.
    fn keys_held_by(&self, sent: &[u8]) -> Vec<Vec<u8>> {
        let is_own = |token: &Vec<u8>| {
            let is_lease =
                Token::parse(token).is_some_and(|it| it.kind != TokenKind::MinHoldPlaceholder);
            let secret = token
                .rsplit(|byte| *byte == b'.')
                .nth(1)
                .filter(|_| is_lease);
            secret.is_some_and(|secret| sent.windows(secret.len()).any(|part| part == secret))
        };
        let state = self.sim.state();
        let entries = state.server.server.keys.entries().iter();
        let held = entries.filter(|(_, entry)| match &entry.stored {
            KeyValue::Text(token) => is_own(token),
            KeyValue::Sorted(scores) => scores.keys().any(is_own),
            _ => false,
        });
        held.map(|(key, _)| key.clone()).collect()
    }
}
