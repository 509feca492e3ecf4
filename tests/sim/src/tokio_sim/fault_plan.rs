//! Chooses the faults of a [`FaultTest`](super::FaultTest). They never depend on the service.

use std::ops::Range;
use std::time::Duration;

use tenure_core::rng::Rng;

use super::process::STEP;
use super::sentinels::{self, Switch};
use crate::seeds::trial::occurs;

/// The replicas of the service.
pub(super) const NAMES: [&str; 3] = ["a", "b", "c"];

/// Separates the random numbers of the plan from those of the clients and the test.
const PLAN_STREAM: u64 = u64::from_be_bytes(*b"faults  ");
/// The longest fault of a replica, in leases. Most faults outlast a lease, and some do not.
const MAX_FAULT: u32 = 3;
/// The longest time between two faults of a replica or the server, in leases.
const MAX_GAP: u32 = 4;
/// The time after the last fault, in leases. Old leases end in it, and the work goes on.
const CALM_END: u32 = 5;
/// The time that a replica gets to stop, in leases.
pub(super) const GRACE: u32 = 3;
/// Deploys have their own random numbers, so that they move no other fault.
const DEPLOY_STREAM: u64 = u64::from_be_bytes(*b"deploys ");
/// So have the failovers of sentinels, and the times with errors.
const SWITCH_STREAM: u64 = u64::from_be_bytes(*b"switches");
const ERROR_STREAM: u64 = u64::from_be_bytes(*b"mishaps ");
/// Turns grow with the lease, up to `MAX_STEP`, because each one costs real time.
const STEPS_PER_LEASE: u32 = 30;
/// A round trip takes one turn, and has to stay far below the timeouts of a client.
const MAX_STEP: Duration = Duration::from_millis(100);
/// An armed pause begins at one of this many next timers of its replica.
const MAX_TIMERS: u64 = 8;

#[derive(Clone, Copy)]
pub(super) enum Action {
    Crash(&'static str),
    Start(&'static str),
    /// Stops the replica ahead of its pause or crash, when its timers have fired this often.
    ArmPause(&'static str, u64),
    Pause(&'static str),
    Resume(&'static str),
    CutOff(&'static str),
    Repair(&'static str),
    RestartServer,
    StopReplication,
    FailOver,
    Switch(Switch),
    /// Sets whether the server answers some commands with errors.
    Errors(bool),
    /// Tells a replica to stop, in the deploy with this number.
    Stop(&'static str, usize),
    End,
}

#[derive(Clone, Debug)]
pub(super) struct FaultPlan {
    pub(super) lease: Duration,
    /// The time in which faults occur.
    pub(super) duration: Duration,
    pub(super) has_restarts: bool,
    pub(super) has_failovers: bool,
    pub(super) has_sentinels: bool,
    pub(super) has_errors: bool,
}

impl FaultPlan {
    pub(super) fn end(&self) -> Duration {
        self.duration + CALM_END * self.lease
    }

    /// Returns the length of a turn.
    pub(super) fn step(&self) -> Duration {
        (self.lease / STEPS_PER_LEASE).clamp(STEP, MAX_STEP)
    }

    /// Returns the actions of this seed in the order of their times.
    pub(super) fn actions(&self, seed: u64) -> Vec<(Duration, Action)> {
        let mut rng = Rng::new(seed ^ PLAN_STREAM);
        let mut actions = vec![(self.end(), Action::End)];
        let mut quiet = Vec::new();
        if self.has_sentinels {
            quiet = self.add_switches(seed, &mut actions);
        }
        let is_allowed = |span: Range<Duration>| {
            (quiet.iter()).all(|it: &Range<_>| span.end < it.start || it.end < span.start)
        };
        // Each replica has its own sequence, so faults also overlap.
        for name in NAMES {
            self.add_replica_faults(name, &mut rng, is_allowed, &mut actions);
        }
        if self.has_errors {
            self.add_errors(seed, is_allowed, &mut actions);
        }
        if self.has_restarts || self.has_failovers {
            self.add_server_faults(&mut rng, &mut actions);
        }
        let stops = self.deploys(seed).into_iter().enumerate();
        actions.extend(stops.map(|(number, (time, name))| (time, Action::Stop(name, number))));
        actions.sort_by_key(|(time, _)| *time);
        actions
    }

    /// Returns when each replica is told to stop. The last one is back before the calm end.
    pub(super) fn deploys(&self, seed: u64) -> Vec<(Duration, &'static str)> {
        let mut rng = Rng::new(seed ^ DEPLOY_STREAM);
        let mut time = Duration::ZERO;
        let deploys = NAMES.into_iter().cycle().map(|name| {
            time += self.lease + rng.duration_up_to(2 * self.lease);
            (time, name)
        });
        deploys
            .take_while(|(time, _)| *time + (GRACE + 1) * self.lease < self.duration)
            .collect()
    }

    fn add_replica_faults(
        &self,
        name: &'static str,
        rng: &mut Rng,
        is_allowed: impl Fn(Range<Duration>) -> bool,
        actions: &mut Vec<(Duration, Action)>,
    ) {
        let mut previous_end = Duration::ZERO;
        let mut start = rng.duration_up_to(MAX_GAP * self.lease);
        while start < self.duration {
            let longest = MAX_FAULT * self.lease;
            let end = self.duration.min(start + rng.duration_up_to(longest));
            let choice = rng.next_u64();
            // Planned times fall between two turns, so they never hit work within one.
            let armed_at = start.saturating_sub(self.lease).max(previous_end);
            let timers = 1 + choice / 3 % MAX_TIMERS;
            let (what, steps) = match choice % 3 {
                0 => {
                    let mut steps = vec![(start, Action::Crash(name)), (end, Action::Start(name))];
                    // The other half of the crashes can hit a replica that waits for the server.
                    if choice > u64::MAX / 2 {
                        steps.insert(0, (armed_at, Action::ArmPause(name, timers)));
                    }
                    ("is down", steps)
                }
                1 => {
                    let steps = vec![
                        (armed_at, Action::ArmPause(name, timers)),
                        (start, Action::Pause(name)),
                        (end.min(armed_at + longest), Action::Resume(name)),
                    ];
                    ("is paused", steps)
                }
                _ => (
                    "is cut off",
                    vec![(start, Action::CutOff(name)), (end, Action::Repair(name))],
                ),
            };

            let until = steps[steps.len() - 1].0.as_secs_f64();
            if is_allowed(steps[0].0..end)
                && occurs(start, format!("{name} {what} until {until:.3} s"))
            {
                actions.extend(steps);
            }
            previous_end = end;
            start = end + rng.duration_up_to(MAX_GAP * self.lease);
        }
    }

    /// Adds planned failovers, kills and partitions in turn. Returns the times in which no other fault
    /// may occur: a client that misses a planned failover can lose writes without any mistake.
    fn add_switches(
        &self,
        seed: u64,
        actions: &mut Vec<(Duration, Action)>,
    ) -> Vec<Range<Duration>> {
        use Switch::{Announce, Elect, Isolate, Kill, Promote, Retire};

        let (lease, second) = (self.lease, Duration::from_secs(1));
        let mut rng = Rng::new(seed ^ SWITCH_STREAM);
        let mut quiet = Vec::new();
        let mut end = Duration::ZERO;
        for kind in rng.next_u64() % 3.. {
            // A client needs up to a second to connect again.
            let recovery = lease.max(2 * second);
            let start = end + recovery + rng.duration_up_to(MAX_GAP * lease);
            let choice = rng.next_u64() as usize;
            let (what, first, promotion, announcement);
            if kind % 3 == 0 {
                (what, first) = (
                    "has a planned failover".to_owned(),
                    Elect(choice % sentinels::COUNT),
                );
                promotion = start + 4 * self.step();
                announcement = promotion + second.min(lease / 3);
                end = announcement + 2 * lease;
            } else {
                let name = NAMES[choice % NAMES.len()];
                (what, first) = match kind % 3 {
                    1 => ("is killed".to_owned(), Kill),
                    _ => (format!("is cut off with {name}"), Isolate(name)),
                };
                promotion = start + rng.duration_up_to(2 * lease);
                announcement = promotion;
                end = announcement + rng.duration_up_to(2 * lease);
            }
            if end > self.duration {
                break;
            }
            if kind % 3 == 0 {
                quiet.push(start - recovery..announcement + lease);
            }
            if occurs(
                start,
                format!("the primary {what}, until {:.3} s", end.as_secs_f64()),
            ) {
                let steps = [
                    (start, first),
                    (promotion, Promote),
                    (announcement, Announce),
                    (end, Retire),
                ];
                actions.extend(steps.map(|(time, step)| (time, Action::Switch(step))));
            }
        }
        quiet
    }

    fn add_errors(
        &self,
        seed: u64,
        is_allowed: impl Fn(Range<Duration>) -> bool,
        actions: &mut Vec<(Duration, Action)>,
    ) {
        let mut rng = Rng::new(seed ^ ERROR_STREAM);
        let mut end = Duration::ZERO;
        loop {
            let start = end + rng.duration_up_to(MAX_GAP * self.lease);
            end = start + rng.duration_up_to(MAX_FAULT * self.lease);
            if end > self.duration {
                return;
            }
            let what = format!("the server has errors until {:.3} s", end.as_secs_f64());
            if is_allowed(start..end) && occurs(start, what) {
                actions.extend([(start, Action::Errors(true)), (end, Action::Errors(false))]);
            }
        }
    }

    fn add_server_faults(&self, rng: &mut Rng, actions: &mut Vec<(Duration, Action)>) {
        let mut end = Duration::ZERO;
        loop {
            // The gap of a lease keeps a failover from cutting `wait_after_restart` short.
            let start = end + self.lease + rng.duration_up_to(MAX_GAP * self.lease);
            let loss = start + rng.duration_up_to(self.lease);
            end = loss + rng.duration_up_to(self.lease);
            if end > self.duration {
                return;
            }
            // A holder that can reach the server notices its loss too soon to do harm.
            let name = NAMES[(rng.next_u64() % NAMES.len() as u64) as usize];
            let mut steps = vec![(loss, Action::CutOff(name)), (end, Action::Repair(name))];
            let prefers_failover = rng.next_u64().is_multiple_of(2);
            let what = if self.has_failovers && (prefers_failover || !self.has_restarts) {
                steps.extend([(start, Action::StopReplication), (loss, Action::FailOver)]);
                "fails over"
            } else {
                steps.push((loss, Action::RestartServer));
                "restarts"
            };

            let until = end.as_secs_f64();
            let what = format!("the server {what}, and {name} is cut off until {until:.3} s");
            if occurs(loss, what) {
                actions.extend(steps);
            }
        }
    }
}
