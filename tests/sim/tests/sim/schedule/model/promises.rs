//! The promises of the manual about `schedule`. Most hold only at a distance from faults.

use std::fmt::Debug;

use super::case::{Case, Host, Job, PERIODS};
use super::log::{End, FaultKind, Log, Run};

/// The first promise that was broken, and where.
type Verdict = Result<(), String>;

/// Enough time for a request, with its yield, a poll and all round trips.
const REQUEST_TIME: u64 = 3_000;
/// With this much of its period left, a failure leaves time for a pause and a request.
const RETRY_TIME: u64 = 2 * REQUEST_TIME;
/// The yield of a second makes up for this difference of clocks, and for a slower link.
const SMALL_SKEW: u64 = 500;

pub(super) fn check(case: &Case, log: &Log) -> Verdict {
    for (index, run) in log.runs.iter().enumerate() {
        let before = &log.runs[..index];
        run_is_safe(case, log, before, run)?;
        run_is_due(case, log, before, run)?;
        if let Some(previous) = before.last() {
            failed_host_yields(case, log, previous, run)?;
            interruption_is_reported(case, log, previous, run)?;
        }
    }
    for period in 1..PERIODS {
        period_gets_its_runs(case, log, period)?;
    }
    broken_host_does_not_keep_the_job(case, log)?;
    reports_are_true(case, log)
}

fn require(holds: bool, promise: &str, place: impl Debug) -> Verdict {
    if holds {
        Ok(())
    } else {
        Err(format!("not true: {promise}, at {place:?}"))
    }
}

fn in_period(runs: &[Run], period: u64) -> Vec<&Run> {
    runs.iter().filter(|run| run.period == period).collect()
}

fn is_healthy_at(host: &Host, time: u64) -> bool {
    host.job == Job::Healthy && host.joins_at < time
}

/// Returns the time from `time` until the first host sees the end of this run's period.
fn time_left(case: &Case, run: &Run, time: u64) -> u64 {
    let end = case.start_of(run.period + 1);
    end.saturating_sub(time + case.skew())
}

/// These hold during faults too.
fn run_is_safe(case: &Case, log: &Log, before: &[Run], run: &Run) -> Verdict {
    let is_alone = before.last().is_none_or(|it| it.time.end <= run.time.start);
    require(is_alone, "runs never overlap", run)?;

    let mut so_far = before.iter().chain([run]);
    let is_done = so_far.any(|it| it.stored_success == Some(run.period));
    require(!is_done, "no run follows a stored success", run)?;

    for earlier in in_period(before, run.period) {
        let end = earlier.time.end;
        let may_repeat = match earlier.end {
            End::Failed => true,
            End::CutOff => !case.is_at_most_once,
            // A fault can keep a success from being stored.
            End::Succeeded => !case.is_at_most_once && !log.is_calm(end..end + 1_000),
        };
        require(may_repeat, "only a failed run is repeated", run)?;
    }

    let wall = run.time.start + case.hosts[run.host].ahead;
    require(wall >= case.start_of(run.period), "no run is early", run)
}

fn run_is_due(case: &Case, log: &Log, before: &[Run], run: &Run) -> Verdict {
    let start = case.start_of(run.period);
    if !log.is_calm(start.saturating_sub(case.skew())..run.time.start) {
        return Ok(());
    }

    let earlier = in_period(before, run.period);
    let is_counted = run.attempt as usize == earlier.len() + 1;
    require(is_counted, "attempts count across replicas", run)?;
    require(run.attempt <= case.attempts, "attempts are limited", run)?;

    let delay = run.time.start + case.hosts[run.host].ahead - start;
    require(delay < case.period + 1_000, "a run is in its period", run)?;
    match (earlier.last(), case.start_within) {
        (Some(failed), _) => {
            let pause = run.time.start - failed.time.end;
            require(pause >= 1_000, "a retry follows a pause", run)
        }
        (None, Some(limit)) => require(delay < limit + 2_000, "no first run is too late", run),
        (None, None) => Ok(()),
    }
}

fn period_gets_its_runs(case: &Case, log: &Log, period: u64) -> Verdict {
    let start = case.start_of(period);
    if !log.is_calm(start - case.skew()..start + case.period) {
        return Ok(());
    }
    let runs = in_period(&log.runs, period);

    let older = log.runs.iter().filter(|run| run.period < period);
    let free_at = older.map(|run| run.time.end).fold(start, u64::max);
    let latest_start = start + case.start_within.unwrap_or(case.period);
    if free_at + case.skew() + 1_000 < latest_start {
        let is_prompt = |run: &&Run| run.time.start <= free_at + REQUEST_TIME;
        let has_run = runs.first().is_some_and(is_prompt);
        require(has_run, "a period runs as soon as it can", period)?;
    }

    let Some(last) = runs.last() else {
        return Ok(());
    };
    let needs_retry = last.end == End::Failed || last.end == End::CutOff && !case.is_at_most_once;
    let can_retry =
        runs.len() < case.attempts as usize && time_left(case, last, last.time.end) > RETRY_TIME;
    require(!(needs_retry && can_retry), "a failure is retried", last)
}

/// Returns whether a healthy host competes on equal terms from the first run to the last.
fn has_healthy_rival(case: &Case, log: &Log, first: &Run, last: &Run) -> bool {
    let since = first.time.start;
    case.hosts.iter().any(|host| is_healthy_at(host, since))
        && case.skew() <= SMALL_SKEW
        && log.is_calm(since..last.time.start)
}

fn failed_host_yields(case: &Case, log: &Log, run: &Run, next: &Run) -> Verdict {
    let has_failed_early =
        run.end != End::Succeeded && time_left(case, run, run.time.end) > RETRY_TIME;
    if !(has_failed_early && next.period > run.period && has_healthy_rival(case, log, run, next)) {
        return Ok(());
    }
    let promise = "another host gets the period after a failure";
    require(next.host != run.host, promise, next)
}

/// After a late failure, the yield can be short, and a host that polls can miss a single one.
fn broken_host_does_not_keep_the_job(case: &Case, log: &Log) -> Verdict {
    for runs in log.runs.windows(4) {
        let fails_there = |run: &Run| run.host == runs[0].host && run.end != End::Succeeded;
        let keeps_job =
            runs.iter().all(fails_there) && has_healthy_rival(case, log, &runs[0], &runs[3]);
        require(!keeps_job, "a broken host does not keep the job", runs)?;
    }
    Ok(())
}

/// A host that has waited for an interrupted run reports it before it replaces the record.
fn interruption_is_reported(case: &Case, log: &Log, run: &Run, next: &Run) -> Verdict {
    let is_interrupted = case.is_at_most_once && run.end == End::CutOff;
    // After an earlier attempt, that host may have paused instead.
    let has_waited = next.host != run.host
        && is_healthy_at(&case.hosts[next.host], run.time.start)
        && run.attempt == 1
        && time_left(case, run, run.time.start) > REQUEST_TIME;
    let is_undisturbed = log
        .faults_in(run.time.start..next.time.start)
        .all(|fault| fault.kind == FaultKind::Crash && fault.host == run.host);
    if !(is_interrupted && has_waited && is_undisturbed) {
        return Ok(());
    }

    let between = run.time.end..=next.time.start;
    let mut reports = log.reports.iter();
    let is_reported = reports.any(|it| it.host == next.host && between.contains(&it.at));
    require(is_reported, "an interruption is reported", run)
}

fn reports_are_true(case: &Case, log: &Log) -> Verdict {
    for report in &log.reports {
        // After a failure, the store has the record of the run before it again.
        let has_record = |run: &&Run| run.time.start <= report.at && run.end != End::Failed;
        let last = log.runs.iter().rfind(has_record);
        let since = last.map_or(0, |run| run.time.start);
        let has_cause =
            last.is_some_and(|run| run.end == End::CutOff) || !log.is_calm(since..report.at);
        let promise = "only an interruption is reported";
        require(case.is_at_most_once && has_cause, promise, report)?;
    }
    Ok(())
}
