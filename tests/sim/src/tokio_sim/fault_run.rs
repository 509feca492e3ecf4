//! Takes the planned actions of one seed.

use super::fault_plan::{Action, NAMES};
use super::{FaultTest, Replica, TokioSim};
use crate::seeds::trial::occurs;

pub(super) struct Run<'a> {
    test: &'a FaultTest,
    sim: TokioSim,
    seed: u64,
    /// Whether each deploy occurs. They count as faults only once a replica listens for them.
    deploys: Option<Vec<bool>>,
}

impl Run<'_> {
    pub(super) fn new<'a>(test: &'a FaultTest, sim: &TokioSim, seed: u64) -> Run<'a> {
        let mut state = sim.state();
        state.verdict = test.verdict.clone();
        state.exposure.lease = Some(test.plan.lease);
        if test.plan.has_sentinels {
            state.add_lagging_replicas();
        }
        Run {
            test,
            sim: sim.clone(),
            seed,
            deploys: None,
        }
    }

    /// Ends the test if it has failed. Otherwise, takes `action`, and restarts the services that have
    /// failed.
    pub(super) fn apply(&mut self, action: Action, mut start: impl FnMut(&Replica)) {
        let sim = self.sim.clone();
        sim.enforce_verdict();
        match action {
            Action::Crash(name) => sim.replica(name).crash(),
            Action::Start(name) => restart(&sim.replica(name), &mut start),
            Action::ArmPause(name, timers) => return sim.replica(name).arm_pause(timers),
            Action::Pause(name) => sim.replica(name).pause(),
            Action::Resume(name) => sim.replica(name).resume(),
            Action::CutOff(name) => sim.replica(name).cut_off(),
            Action::Repair(name) => sim.replica(name).repair(),
            Action::RestartServer => sim.restart_server_without_data(),
            Action::StopReplication => sim.stop_replication(),
            Action::FailOver => sim.fail_over(),
            Action::Switch(step) => sim.switch(step),
            Action::Errors(is_on) => {
                sim.state().errors.is_on = is_on;
                sim.log_server_fault(if is_on {
                    "begins to have errors"
                } else {
                    "has no more errors"
                });
            }
            Action::Stop(name, number) => return self.deploy(&sim.replica(name), number),
            Action::End => return,
        }
        for replica in self.replicas().filter(Replica::needs_restart) {
            replica.crash();
            restart(&replica, &mut start);
        }
    }

    fn deploy(&mut self, replica: &Replica, number: usize) {
        if !replica.listens() {
            return;
        }
        let deploys = self.deploys.get_or_insert_with(|| {
            let planned = self.test.plan.deploys(self.seed).into_iter();
            planned
                .map(|(time, name)| occurs(time, format!("{name} is told to stop")))
                .collect()
        });
        if deploys[number] {
            replica.tell_to_stop();
        }
    }

    pub(super) fn has_deploy(&self) -> bool {
        self.replicas().any(|replica| replica.is_in_deploy())
    }

    /// Returns whether a deploy still goes on.
    pub(super) fn continue_deploys(&self, mut start: impl FnMut(&Replica)) -> bool {
        let (lease, may_keep_locks) = (self.test.plan.lease, self.test.expects_abandoned_locks);
        for replica in self.replicas().filter(Replica::is_in_deploy) {
            if replica.continue_deploy(lease, may_keep_locks) {
                restart(&replica, &mut start);
            }
        }
        self.has_deploy()
    }

    fn replicas(&self) -> impl Iterator<Item = Replica> {
        NAMES.into_iter().map(|name| self.sim.replica(name))
    }
}

fn restart(replica: &Replica, mut start: impl FnMut(&Replica)) {
    replica.log_fault("starts again");
    start(replica);
}
