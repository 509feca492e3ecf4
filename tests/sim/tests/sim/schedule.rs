//! Tests of the loop for scheduled jobs, in virtual time.

mod model;
mod year;

use std::assert_matches;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure_client::once::{NoResult, Period, Schedule};
use tenure_client::runtime::connect_with;
use tenure_client::{Config, Error, Event, LockOptions, Locks, Observer};
use tenure_sim::{Client, ServerHandle, ServerModel, Sim, World};

const HOUR: u64 = 3_600;
const DAY: u64 = 24 * HOUR;
/// 1 January 2019, 00:00 UTC. All other times are seconds since then.
const NEW_YEAR: u64 = 1_546_300_800;

fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn since_new_year(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).unwrap().as_secs() as i64 - NEW_YEAR as i64
}

fn hourly() -> Schedule {
    Period::hours(1).into()
}

/// Starts a process whose clock is `ahead` by this many seconds. The server need not be up.
fn boot(world: &World, ahead: u64) -> (Client, Locks) {
    boot_with(world, ahead, |config| config)
}

fn boot_with(world: &World, ahead: u64, adjust: impl Fn(Config) -> Config) -> (Client, Locks) {
    let client = world.client();
    client.set_wall_clock(world.now() + secs(NEW_YEAR + ahead));
    let config = adjust(Config::from_url("redis://db/").unwrap());
    let (locks, driver) = connect_with(client.runtime(), &config).unwrap();
    client.spawn(driver);
    (client, locks)
}

fn is_interruption(event: &Event<'_>) -> bool {
    let interrupted = Error::NoResult(NoResult::Interrupted);
    matches!(event, Event::Once { error, .. } if *error == Some(&interrupted))
}

/// Counts the reports of interrupted runs.
#[derive(Default)]
struct Interruptions(AtomicU32);

impl Observer for Interruptions {
    fn event(&self, event: &Event<'_>) {
        if is_interruption(event) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The true time of a start, the hour of its period, and its attempt.
type Start = (u64, i64, u32);

struct Service {
    sim: Sim,
    server: ServerHandle,
    schedule: Schedule,
    options: LockOptions,
    /// Returns how long the run with this index takes, and whether it succeeds.
    job: fn(usize) -> (u64, bool),
    starts: Arc<Mutex<Vec<(Start, Client)>>>,
    ends: Arc<Mutex<Vec<Result<(), Error>>>>,
    interruptions: Arc<Interruptions>,
}

impl Service {
    fn new(schedule: Schedule, job: fn(usize) -> (u64, bool)) -> Service {
        let sim = Sim::new(1);
        Service {
            server: sim.world().server("db", ServerModel::Valkey9),
            sim,
            schedule,
            options: LockOptions::new(),
            job,
            starts: Arc::default(),
            ends: Arc::default(),
            interruptions: Arc::default(),
        }
    }

    fn replica(&self, ahead: u64) -> (Client, Locks) {
        let (world, job) = (self.sim.world(), self.job);
        let observe = |config: Config| config.observe(self.interruptions.clone());
        let (client, locks) = boot_with(&world, ahead, observe);
        let (starts, ends, host) = (self.starts.clone(), self.ends.clone(), client.clone());
        let request = locks.lock("job").options(self.options.clone());
        let running = request.schedule(self.schedule.clone(), move |_, run| {
            let mut starts = starts.lock().unwrap();
            let (length, succeeds) = job(starts.len());
            let hour = since_new_year(run.period.start) / HOUR as i64;
            starts.push(((world.now().as_secs(), hour, run.attempt), host.clone()));
            let working = world.sleep(secs(length));
            async move {
                working.await;
                succeeds.ok_or("failed")
            }
        });
        client.spawn(async move {
            let result = running.await;
            ends.lock().unwrap().push(result);
        });
        (client, locks)
    }

    fn three_replicas(&self) -> [(Client, Locks); 3] {
        [0; 3].map(|ahead| self.replica(ahead))
    }

    fn set_latency(&self, host: &Client, latency: Duration) {
        host.link(&self.server, |link| link.latency = (latency, latency));
    }

    fn run_until(&mut self, time: u64) {
        self.sim.run_for(secs(time) - self.sim.world().now());
    }

    /// Kills the host of the latest run, so that its lock stays taken.
    fn crash(&self) {
        let host = self.starts.lock().unwrap().last().unwrap().1.clone();
        host.link(&self.server, |link| link.silent = true);
        host.kill();
    }

    fn ends(&self) -> Vec<Result<(), Error>> {
        self.ends.lock().unwrap().clone()
    }

    /// Checks all runs so far. Each may have begun up to `slack` seconds late.
    #[track_caller]
    fn assert_starts(&self, slack: u64, expected: &[Start]) {
        let starts = Vec::from_iter(self.starts.lock().unwrap().iter().map(|it| it.0));
        let fits = |(a, b): (&Start, &Start)| {
            (b.0..=b.0 + slack).contains(&a.0) && (a.1, a.2) == (b.1, b.2)
        };
        let all_fit = starts.iter().zip(expected).all(fits);
        assert!(all_fit && starts.len() == expected.len(), "{starts:?}");
    }
}

#[test]
fn replicas_share_the_pauses_and_the_limit_although_their_clocks_differ() {
    let mut service = Service::new(hourly().attempts(4), |index| (10, index > 3));
    let _replicas = [0, 60, 120].map(|ahead| service.replica(ahead));
    service.run_until(1_000);
    service.replica(0);
    service.run_until(HOUR + 1_000);
    let next = (HOUR - 120, 1, 1);
    service.assert_starts(1, &[(0, 0, 1), (40, 0, 2), (110, 0, 3), (240, 0, 4), next]);
}

#[test]
fn replica_whose_run_has_failed_leaves_the_next_attempt_to_others() {
    let mut service = Service::new(hourly().attempts(2), |_| (0, false));
    service.run_until(HOUR - 10);
    // Its clock is ahead, so it is the first to learn of its own failure.
    let (broken, _) = service.replica(10);
    service.run_until(HOUR);
    service.replica(0);
    service.run_until(HOUR + 100);
    let starts = service.starts.lock().unwrap();
    let on_broken = Vec::from_iter(starts.iter().map(|it| it.1.id() == broken.id()));
    assert_eq!(on_broken, [true, false]);
}

#[test]
fn replica_whose_run_hangs_past_its_period_leaves_the_next_one_to_others() {
    for schedule in [hourly(), hourly().start_within(secs(5))] {
        let mut service = Service::new(schedule, |index| ([DAY, 1][index], true));
        service.options = LockOptions::new().time_limit(secs(HOUR));
        let (broken, _) = service.replica(0);
        service.run_until(1);
        // It is further away, so it would lose a race for the lock.
        let (healthy, _) = service.replica(0);
        service.set_latency(&healthy, Duration::from_millis(50));

        service.run_until(HOUR + 100);
        let starts = service.starts.lock().unwrap();
        let hosts = Vec::from_iter(starts.iter().map(|it| it.1.id()));
        assert_eq!(hosts, [broken.id(), healthy.id()]);
    }
}

#[test]
fn single_replica_loses_no_period_by_yielding() {
    // In the second case, the next request needs nearly all of the 0.7 s that are left.
    for (schedule, failure_ms, latency_ms) in [
        (hourly().start_within(secs(5)), 4_300, 1),
        (hourly().start_within(secs(5)), 4_300, 80),
        (hourly(), HOUR * 1_000 - 700, 1),
    ] {
        let mut service = Service::new(schedule, |_| (DAY, true));
        let time_limit = secs(HOUR) + Duration::from_millis(failure_ms);
        service.options = LockOptions::new().time_limit(time_limit);
        let (host, _) = service.replica(0);
        service.run_until(1);
        service.set_latency(&host, Duration::from_millis(latency_ms));

        service.run_until(2 * HOUR + 1);
        service.assert_starts(1, &[(0, 0, 1), (time_limit.as_secs(), 1, 1)]);
    }
}

#[test]
fn replica_whose_run_had_no_retry_leaves_the_next_period_to_others() {
    let limit = |time| LockOptions::new().time_limit(secs(time));
    for (schedule, options) in [
        (hourly().attempts(1), limit(100)),
        (hourly(), limit(100).at_most_once()),
        (hourly().start_within(secs(5)), limit(HOUR + 100)),
    ] {
        let mut service = Service::new(schedule, |_| (DAY, true));
        service.options = options;
        let (broken, _) = service.replica(0);
        service.run_until(1);
        let (other, _) = service.replica(0);
        service.set_latency(&other, Duration::from_millis(50));

        service.run_until(2 * HOUR + 50);
        let starts = service.starts.lock().unwrap();
        let hosts = Vec::from_iter(starts.iter().take(2).map(|it| it.1.id()));
        assert_eq!(hosts, [broken.id(), other.id()]);
    }
}

#[test]
fn healthy_replica_gets_the_period_after_each_failure_of_a_faster_one() {
    let mut service = Service::new(hourly().attempts(1), |index| (1, index % 2 == 1));
    let (broken, _) = service.replica(0);
    broken.set_wall_clock(secs(NEW_YEAR) + Duration::from_millis(50));
    service.run_until(1);
    let (healthy, _) = service.replica(0);

    service.run_until(30 * HOUR - 100);
    let starts = service.starts.lock().unwrap();
    let hosts = Vec::from_iter(starts.iter().map(|it| it.1.id()));
    assert_eq!(hosts, [broken.id(), healthy.id()].repeat(15));
}

#[test]
fn replica_that_has_waited_since_an_earlier_period_reports_an_interruption_once() {
    let mut service = Service::new(hourly(), |index| ([HOUR + 100, DAY][index], false));
    service.options = LockOptions::new().at_most_once();
    let (first, _) = service.replica(0);
    service.run_until(10);
    service.replica(0);
    service.replica(0);

    // One of the two waiters runs the next period, and only the other one survives.
    service.run_until(HOUR + 200);
    service.assert_starts(5, &[(0, 0, 1), (HOUR + 100, 1, 1)]);
    first.kill();
    service.crash();
    service.run_until(HOUR + 240);
    assert_eq!(service.interruptions.0.load(Ordering::Relaxed), 1);
}

#[test]
fn waiting_replica_reports_a_run_whose_lease_ends_in_the_next_period() {
    let mut service = Service::new(hourly(), |index| ([DAY, 1][index], true));
    service.options = LockOptions::new().at_most_once();
    service.replica(0);
    service.replica(0);
    service.run_until(HOUR - 5);
    service.crash();

    service.run_until(HOUR + 100);
    assert_eq!(service.interruptions.0.load(Ordering::Relaxed), 1);
    service.assert_starts(30, &[(0, 0, 1), (HOUR, 1, 1)]);

    // The record is now that of the new period, so forgetting it would repeat the job.
    let advice = NoResult::Interrupted.to_string();
    assert!(advice.contains("only if it is still the last"), "{advice}");
}

#[test]
fn lock_that_comes_after_its_period_is_used_for_the_current_one() {
    for (start_within, expected) in [(200, &[(HOUR + 100, 1, 1)][..]), (50, &[])] {
        let mut service = Service::new(hourly().start_within(secs(start_within)), |_| (1, true));
        service.options = LockOptions::new().fair();
        let world = service.sim.world();
        let (rival, locks) = boot(&world, 0);
        rival.spawn(async move {
            loop {
                let _lock = locks.lock("job").fair().acquire().await.unwrap();
                world.sleep(secs(HOUR + 100)).await;
            }
        });
        service.run_until(1);
        service.replica(0);

        service.run_until(HOUR + 300);
        service.assert_starts(1, expected);
    }
}

#[test]
fn pauses_stop_doubling_at_an_hour_and_end_within_the_period() {
    let schedule = Schedule::new(Period::hours(4)).retry_after(secs(1_800));
    let mut service = Service::new(schedule.attempts(6), |_| (0, false));
    service.replica(0);
    service.run_until(4 * HOUR - 1);
    let times = [0, 1_860, 5_520, 9_180, 11_850, 13_185].into_iter();
    service.assert_starts(1, &Vec::from_iter(times.zip(1..).map(|(at, n)| (at, 0, n))));
}

#[test]
fn killed_runs_are_retried_and_count_towards_the_limit() {
    let mut service = Service::new(hourly().attempts(2), |_| (100, true));
    service.three_replicas();
    for time in [5, 70] {
        service.run_until(time);
        service.crash();
    }
    service.run_until(HOUR + 500);
    service.assert_starts(2, &[(0, 0, 1), (60, 0, 2), (HOUR, 1, 1)]);
}

#[test]
fn at_most_once_retries_a_failure_but_not_a_crash() {
    let mut service = Service::new(hourly(), |index| (10, index > 0));
    service.options = LockOptions::new().at_most_once();
    service.three_replicas();
    service.run_until(45);
    service.crash();
    service.run_until(HOUR + 500);
    service.assert_starts(1, &[(0, 0, 1), (40, 0, 2), (HOUR, 1, 1)]);
}

#[test]
fn loop_notices_that_an_interrupted_run_was_forgotten() {
    let mut service = Service::new(hourly(), |_| (10, true));
    service.options = LockOptions::new().at_most_once();
    service.three_replicas();
    service.run_until(5);
    service.crash();
    service.run_until(100);
    let (operator, locks) = boot(&service.sim.world(), 0);
    operator.spawn(async move { assert!(locks.forget("job").await.unwrap()) });
    service.run_until(1_000);
    service.assert_starts(5, &[(0, 0, 1), (360, 0, 2)]);
}

#[test]
fn time_limit_ends_a_run_but_not_the_loop() {
    let mut service = Service::new(hourly(), |index| ([DAY, 1][index], true));
    service.options = LockOptions::new().time_limit(secs(100));
    service.replica(0);
    service.run_until(1_000);
    service.assert_starts(1, &[(0, 0, 1), (145, 0, 2)]);
}

#[test]
fn long_run_delays_the_next_one_and_passed_periods_are_not_made_up_for() {
    let jobs: [fn(usize) -> _; 2] = [
        |index| [(8_000, true), (1, true)][index],
        |index| [(8_000, false), (1, true)][index],
    ];
    for job in jobs {
        let mut service = Service::new(hourly(), job);
        service.replica(0);
        service.run_until(HOUR + 5);
        service.replica(0);
        service.run_until(3 * HOUR - 1);
        service.assert_starts(1, &[(0, 0, 1), (8_000, 2, 1)]);
    }
}

#[test]
fn late_start_runs_the_current_period_even_in_its_last_seconds() {
    let mut service = Service::new(hourly(), |_| (1, true));
    service.run_until(HOUR - 5);
    service.three_replicas();
    service.run_until(HOUR + 500);
    service.assert_starts(1, &[(HOUR - 5, 0, 1), (HOUR, 1, 1)]);
}

#[test]
fn new_job_with_a_cron_expression_waits_for_its_first_time_but_a_known_one_makes_up() {
    let cron = || Schedule::new(Period::cron("0 * * * *").unwrap());
    let mut service = Service::new(cron(), |_| (10, true));
    service.run_until(61);
    let (first, _) = service.replica(0);
    service.run_until(HOUR + 100);
    first.kill();
    // By now, only the history knows the job.
    service.run_until(10 * HOUR + 600);
    service.replica(0);
    service.run_until(11 * HOUR - 1);
    service.assert_starts(1, &[(HOUR, 1, 1), (10 * HOUR + 600, 10, 1)]);

    for (schedule, start) in [(cron(), 59), (cron().start_within(secs(700)), 600)] {
        let mut service = Service::new(schedule, |_| (10, true));
        service.run_until(start);
        service.replica(0);
        service.run_until(HOUR - 1);
        service.assert_starts(1, &[(start, 0, 1)]);
    }
}

#[test]
fn new_job_makes_up_for_a_time_that_it_has_missed_since_it_was_first_seen() {
    let cron = Schedule::new(Period::cron("0 * * * *").unwrap());
    let mut service = Service::new(cron, |_| (10, true));
    for (start, end) in [(600, 700), (800, 900)] {
        service.run_until(start);
        let (replica, _) = service.replica(0);
        service.run_until(end);
        replica.kill();
    }
    service.run_until(HOUR + 180);
    service.replica(0);
    service.run_until(2 * HOUR - 1);
    service.assert_starts(1, &[(HOUR + 180, 1, 1)]);
}

#[test]
fn start_within_skips_a_late_first_run_but_not_a_late_retry() {
    let mut service = Service::new(hourly().start_within(secs(60)), |_| (10, true));
    service.run_until(61);
    service.replica(0);
    service.run_until(HOUR + 5);
    service.crash();
    service.run_until(HOUR + 600);
    service.replica(0);
    service.run_until(2 * HOUR - 1);
    service.assert_starts(1, &[(HOUR, 1, 1), (HOUR + 630, 1, 2)]);
}

#[test]
fn outages_neither_end_the_loop_nor_use_up_attempts() {
    let mut service = Service::new(hourly().attempts(1), |_| (1, true));
    service.server.stop();
    service.three_replicas();
    service.run_until(4_000);
    service.server.start(true);
    service.run_until(7_000);
    service.server.freeze();
    service.run_until(8_000);
    service.server.thaw();
    service.run_until(9_000);
    service.assert_starts(40, &[(4_000, 1, 1), (8_000, 2, 1)]);
    assert_eq!(service.ends(), []);
}

#[test]
fn loop_follows_steps_of_the_clock_and_repeats_no_period() {
    let mut service = Service::new(hourly(), |_| (1, true));
    let (host, _) = service.replica(0);
    service.run_until(100);
    host.set_wall_clock(secs(NEW_YEAR + 5 * HOUR));
    service.run_until(200);
    host.set_wall_clock(secs(NEW_YEAR + 5 * HOUR - 300));
    service.run_until(HOUR + 1_000);
    service.assert_starts(60, &[(0, 0, 1), (100, 5, 1), (HOUR + 499, 6, 1)]);
}

#[test]
fn loop_recovers_from_a_clock_that_was_a_year_ahead() {
    let mut service = Service::new(hourly(), |_| (1, true));
    let (host, _) = service.replica(365 * DAY);
    service.run_until(100);
    host.set_wall_clock(secs(NEW_YEAR + 100));
    service.run_until(4 * HOUR + 100);
    // The record from the future lasts three hours, and the loop looks every five minutes.
    service.assert_starts(
        1,
        &[(0, 365 * 24, 1), (3 * HOUR + 300, 3, 1), (4 * HOUR, 4, 1)],
    );
}

#[test]
fn suspended_host_runs_only_the_current_period_even_if_its_timers_stood_still() {
    for suspend in [Client::pause, Client::pause_machine] {
        let mut service = Service::new(hourly(), |_| (1, true));
        let (host, _) = service.replica(0);
        service.run_until(100);
        suspend(&host);
        service.run_until(20_000);
        host.resume();
        host.set_wall_clock(secs(NEW_YEAR + 20_000));
        service.run_until(21_000);
        service.assert_starts(60, &[(0, 0, 1), (20_000, 5, 1)]);
    }
}

#[test]
fn drain_ends_a_waiting_or_sleeping_loop_at_once_and_lets_a_run_finish() {
    let mut service = Service::new(hourly(), |_| (20, true));
    let (_, running) = service.replica(0);
    service.run_until(1);
    let [(_, waiting), (_, sleeping), (_, closed)] = service.three_replicas();
    service.run_until(5);
    drop([running.drain(secs(60)), waiting.drain(secs(60))]);
    service.run_until(6);
    assert_eq!(service.ends(), [Ok(())]);
    service.run_until(100);
    drop(sleeping.drain(secs(60)));
    service.run_until(101);
    drop(closed.close());
    service.run_until(102);
    assert_eq!(service.ends(), [Ok(()), Ok(()), Ok(()), Err(Error::Closed)]);
    service.assert_starts(0, &[(0, 0, 1)]);
}

#[test]
fn errors_that_waiting_cannot_fix_end_the_loop() {
    let empty = Period::days(0).into();
    for schedule in [hourly().attempts(0), hourly().start_within(secs(0)), empty] {
        let mut service = Service::new(schedule, |_| unreachable!());
        service.replica(0);
        service.run_until(1);
        assert_matches!(service.ends()[..], [Err(Error::Misconfigured(_))]);
    }
    let mut service = Service::new(hourly(), |_| unreachable!());
    service.server.password("secret");
    service.replica(0);
    service.run_until(60);
    assert_matches!(service.ends()[..], [Err(Error::Denied(_))]);
}
