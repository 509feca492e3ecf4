//! Which starts of a job run it.

use std::assert_matches;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use tenure_client::once::{Keep, Origin, Period, PeriodMismatch};
use tenure_client::{Config, Error, Event, Observer};
use tenure_sim::{ServerModel, Sim};

use crate::periods::{period, time};

#[derive(Default)]
struct Warnings(Mutex<Vec<PeriodMismatch>>);

impl Observer for Warnings {
    fn event(&self, event: &Event<'_>) {
        if let Event::PeriodMismatch { mismatch, .. } = event {
            self.0.lock().unwrap().push(*mismatch);
        }
    }
}

/// Only the wall clocks advance, so no run is owed to a record that has expired.
struct Job(Sim);

impl Job {
    fn new() -> Job {
        let sim = Sim::new(1);
        sim.world().server("db", ServerModel::Valkey9);
        Job(sim)
    }

    /// Starts the job on a new host. It succeeds at `end`, or fails. Returns what has happened.
    fn run(&mut self, keep: impl Into<Keep>, start: &str, end: Option<&str>) -> String {
        let unix = |text| time(text).duration_since(UNIX_EPOCH).unwrap();
        let (client, keep, end) = (self.0.world().client(), keep.into(), end.map(unix));
        client.set_wall_clock(unix(start));
        let warnings = Arc::new(Warnings::default());
        let config = Config::from_url("redis://db")
            .unwrap()
            .observe(warnings.clone());
        let result = self.0.block_on(async move {
            let locks = client.connect_config(&config).await.unwrap();
            let work = |_| async move {
                end.map(|end| client.set_wall_clock(end))
                    .ok_or(Error::QueueFull)
            };
            locks.once("job", keep, work).await
        });
        self.0.run_for(Duration::from_secs(1));
        let outcome = match result.map(|once| once.origin) {
            Ok(Origin::Ran) => "ran",
            Ok(Origin::Stored) => "skipped",
            Err(Error::QueueFull) => "failed",
            other => panic!("{other:?}"),
        };
        match &warnings.0.lock().unwrap()[..] {
            [] => outcome.into(),
            warnings => format!("{outcome} {warnings:?}"),
        }
    }

    #[track_caller]
    fn expect(&mut self, period: &Period, start: &str, outcome: &str) {
        let end = (outcome != "failed").then_some(start);
        assert_eq!(self.run(period.clone(), start, end), outcome, "{start}");
    }
}

#[test]
fn start_a_few_seconds_early_counts_for_the_next_period() {
    let (mut job, daily) = (Job::new(), period("@daily", "UTC"));
    job.expect(&daily, "01-04T00:00:01Z", "ran");
    job.expect(&daily, "01-04T23:59:29Z", "skipped");
    job.expect(&daily, "01-04T23:59:59Z", "ran");
    job.expect(&daily, "01-05T00:00:01Z", "skipped");
    job.expect(&daily, "01-05T23:59:30Z", "ran");

    let (mut job, minutely) = (Job::new(), period("* * * * *", "UTC"));
    job.expect(&minutely, "01-04T00:00Z", "ran");
    job.expect(&minutely, "01-04T00:00:49Z", "skipped");
    job.expect(&minutely, "01-04T00:00:50Z", "ran");
}

#[test]
fn length_or_chosen_period_allows_no_early_start() {
    let (mut job, late) = (Job::new(), "01-04T23:59:59Z");
    job.expect(&Period::days(1), "01-04T00:00:01Z", "ran");
    job.expect(&Period::days(1), late, "skipped");
    let chosen = tenure_client::internal::keep_for_period_at(period("@daily", "UTC"), time(late));
    assert_eq!(job.run(chosen, late, None), "skipped");
}

#[test]
fn retry_after_midnight_does_not_cost_the_next_night() {
    let (mut job, nightly) = (Job::new(), period("50 23 * * *", "UTC"));
    job.expect(&nightly, "01-04T23:50Z", "failed");
    job.expect(&nightly, "01-05T00:02Z", "ran");
    job.expect(&nightly, "01-05T23:50Z", "ran");
}

#[test]
fn hourly_retries_into_the_night_run_once() {
    let (mut job, nightly) = (Job::new(), period("0 22 * * *", "UTC"));
    job.expect(&nightly, "01-04T22Z", "ran");
    for retry in ["01-04T23Z", "01-05T00Z", "01-05T01Z"] {
        job.expect(&nightly, retry, "skipped");
    }
    job.expect(&nightly, "01-05T22Z", "ran");
}

#[test]
fn scheduler_in_london_loses_no_night_to_summer_time() {
    for nightly in [
        period("30 0 * * *", "Europe/London"),
        period("0 12 * * *", "UTC"),
    ] {
        let mut job = Job::new();
        for start in ["03-28T00:30Z", "03-29T00:30+01", "03-30T00:30+01"] {
            job.expect(&nightly, start, "ran");
        }
    }
}

#[test]
fn monthly_job_with_a_retry_runs_once_in_each_month() {
    let (mut job, monthly) = (Job::new(), Period::months(1));
    for month in 1..=12 {
        job.expect(&monthly, &format!("{month:02}-01T02Z"), "ran");
        job.expect(&monthly, &format!("{month:02}-03T02Z"), "skipped");
    }
}

#[test]
fn two_time_zones_are_warned_and_run_the_job_once_in_either_order() {
    for zones in [["Europe/Berlin", "UTC"], ["UTC", "Europe/Berlin"]] {
        let (mut job, [first, second]) = (Job::new(), zones.map(|zone| period("1d", zone)));
        job.expect(&first, "01-04T02:00:00Z", "ran");
        job.expect(&second, "01-04T02:00:05Z", "skipped [Calendar]");
        job.expect(&second, "01-05T02:00:00Z", "ran [Calendar]");
    }
}

#[test]
fn hosts_that_start_by_their_own_time_zones_run_the_job_once() {
    let [east, west] = ["Europe/Berlin", "America/New_York"].map(|it| period("30 2 * * *", it));
    let mut job = Job::new();
    for day in ["01-04", "01-05"] {
        job.expect(&east, &format!("{day}T02:30+01"), "ran");
        job.expect(&west, &format!("{day}T02:30-05"), "skipped [Calendar]");
    }
    job.expect(&west, "01-06T02:30-05", "ran [Calendar]");
    job.expect(&east, "01-07T02:30+01", "ran [Calendar]");
}

#[test]
fn change_from_weeks_to_days_does_not_repeat_the_job() {
    for day in 4..=10 {
        let (mut job, daily) = (Job::new(), Period::days(1));
        job.expect(&Period::weeks(1), &format!("01-{day:02}T02Z"), "ran");
        job.expect(&daily, &format!("01-{day:02}T02:05Z"), "skipped [Calendar]");
        job.expect(&daily, &format!("01-{:02}T02Z", day + 1), "ran [Calendar]");
    }
}

#[test]
fn run_past_midnight_does_not_count_for_the_next_day() {
    let (mut job, daily) = (Job::new(), Period::days(1));
    assert_eq!(
        job.run(daily.clone(), "01-04T23Z", Some("01-05T01Z")),
        "ran"
    );
    job.expect(&daily, "01-05T23Z", "ran");
}

#[test]
fn change_of_the_clocks_causes_no_warning() {
    for (zone, day, hours) in [
        ("Europe/Berlin", "03-28", 0..4),
        ("Europe/Berlin", "10-31", 0..4),
        ("Australia/Lord_Howe", "04-03", 14..18),
        ("Australia/Lord_Howe", "10-02", 14..18),
    ] {
        for text in ["45m", "1h", "150m", "1d", "15 2 * * *", "@hourly"] {
            let mut job = Job::new();
            for minute in (hours.start * 60..hours.end * 60).step_by(15) {
                let start = format!("{day}T{:02}:{:02}Z", minute / 60, minute % 60);
                let outcome = job.run(period(text, zone), &start, Some(&start));
                assert_matches!(&*outcome, "ran" | "skipped", "{text} at {start}");
            }
        }
    }
}

#[test]
fn run_from_the_future_is_a_warning() {
    let (mut job, hourly) = (Job::new(), Period::hours(1));
    job.expect(&hourly, "12-04T02Z", "ran");
    job.expect(&hourly, "12-04T01:58Z", "skipped");
    job.expect(&hourly, "01-04T02Z", "skipped [Clock]");
}
