//! What a seed decides before the simulation begins.

use std::time::Duration;

use tenure_client::LockOptions;
use tenure_client::once::{Period, Schedule};
use tenure_sim::World;

/// The length of a simulation.
pub(super) const PERIODS: u64 = 24;
const MINUTE: u64 = 60_000;

#[derive(Clone, Debug)]
pub(super) struct Case {
    pub(super) period: u64,
    pub(super) attempts: u32,
    retry_after: u64,
    pub(super) start_within: Option<u64>,
    time_limit: Option<u64>,
    pub(super) is_at_most_once: bool,
    is_fair: bool,
    pub(super) only_polls: bool,
    pub(super) fault_count: u64,
    pub(super) hosts: Vec<Host>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Host {
    pub(super) job: Job,
    /// How far its wall clock is ahead.
    pub(super) ahead: u64,
    pub(super) latency: u64,
    /// When it starts its loop.
    pub(super) joins_at: u64,
}

/// How the job behaves on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Job {
    Healthy,
    /// Succeeds, but can take longer than its period.
    Long,
    Flaky,
    FailsAtOnce,
    /// Fails around the end of its period.
    FailsLate,
    Hangs,
}

pub(super) fn pick<T: Copy>(world: &World, choices: &[T]) -> T {
    choices[world.below(choices.len() as u64) as usize]
}

pub(super) fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

impl Case {
    pub(super) fn draw(world: &World) -> Case {
        use Job::*;

        let period = pick(world, &[MINUTE, MINUTE, 5 * MINUTE]);
        let limit_in_percent = pick(world, &[33, 90, 100, 150, 200]);
        let time_limit = world.chance(850).then_some(period * limit_in_percent / 100);

        // The first host is usually broken. Without a time limit, a hang would end all runs.
        let hangs = if time_limit.is_some() { Hangs } else { Long };
        let first_jobs = [Healthy, Long, Flaky, FailsAtOnce, FailsLate, hangs, hangs];
        let other_jobs = [Healthy, Healthy, Healthy, Healthy, Flaky, Long];
        let skew = pick(world, &[1, 20, 20, 300, 5_000]);
        let host = |jobs: &[Job], joins_at| Host {
            job: pick(world, jobs),
            ahead: world.below(skew),
            latency: pick(world, &[1, 1, 3, 30]),
            joins_at,
        };
        let mut hosts = vec![host(&first_jobs, 0)];
        for _ in 1..pick(world, &[1, 2, 2, 3]) {
            let joins_at = pick(world, &[0, 0, world.below(4 * period)]);
            hosts.push(host(&other_jobs, joins_at));
        }

        Case {
            period,
            attempts: pick(world, &[1, 2, 5, 5]),
            retry_after: pick(world, &[1_000, 30_000, 30_000]),
            start_within: pick(world, &[None, None, Some(5_000), Some(period / 2)]),
            time_limit,
            is_at_most_once: world.chance(400),
            is_fair: world.chance(200),
            only_polls: world.chance(300),
            fault_count: pick(world, &[0, 0, 3, 10]),
            hosts,
        }
    }

    /// Returns how far the fastest clock is ahead.
    pub(super) fn skew(&self) -> u64 {
        self.hosts.iter().map(|host| host.ahead).max().unwrap()
    }

    pub(super) fn start_of(&self, period: u64) -> u64 {
        period * self.period
    }

    pub(super) fn schedule(&self) -> Schedule {
        let minutes = (self.period / MINUTE).try_into().unwrap();
        Schedule::new(Period::minutes(minutes))
            .attempts(self.attempts)
            .retry_after(ms(self.retry_after))
            .start_within(self.start_within.map_or(Duration::MAX, ms))
    }

    pub(super) fn options(&self) -> LockOptions {
        let mut options = LockOptions::new();
        if let Some(limit) = self.time_limit {
            options = options.time_limit(ms(limit));
        }
        if self.is_at_most_once {
            options = options.at_most_once();
        }
        if self.is_fair {
            options = options.fair();
        }
        options
    }
}

impl Job {
    /// Returns how long a run takes, and whether it succeeds.
    pub(super) fn draw_run(self, world: &World, period: u64) -> (u64, bool) {
        let short = world.below(period / 6);
        let whole_period = period - 3_000 + world.below(8_000);
        match self {
            Job::Healthy => (short, true),
            Job::Long => (world.below(period * 3 / 2), true),
            Job::Flaky => (
                pick(world, &[short, short, whole_period]),
                world.chance(500),
            ),
            Job::FailsAtOnce => (100, false),
            Job::FailsLate => (whole_period, false),
            Job::Hangs => (PERIODS * period, false),
        }
    }
}
