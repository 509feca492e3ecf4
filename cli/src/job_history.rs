//! Formats the last success and the last failure of a job.

use std::time::{Duration, SystemTime};

use serde_json::{Map, Value};
use tenure::once::{History, JobRun};
use tenure::{Error, Reason};

use crate::exit::{self, ExitError};
use crate::last_run::ago;
use crate::output::{Timestamp, format_duration};
use crate::text::{escape_unprintable, readable_label, unescaped_label};

/// The column headings for [`table_row`].
pub(crate) const HEADINGS: [&str; 5] = ["NAME", "STATE", "LAST SUCCESS", "LAST FAILURE", "HOST"];

/// A success that lies further in the future proves only that a clock is wrong.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_hours(1);

/// Converts the error of a read. A record of an unknown format is no mistake in the command line.
pub(crate) fn read_error(error: Error) -> ExitError {
    let text = format!("cannot read which jobs have run: {error}");
    match error {
        Error::Misconfigured(Reason::Input(_)) => {
            ExitError::new(exit::UNAVAILABLE, "unavailable", text)
        }
        error => ExitError {
            text,
            ..error.into()
        },
    }
}

pub(crate) fn is_done_within(history: &History, limit: Duration) -> bool {
    let at = history.last_success.as_ref().and_then(|run| run.ended_at);
    at.is_some_and(|at| match at.elapsed() {
        Ok(age) => age <= limit,
        Err(ahead) => ahead.duration() <= MAX_CLOCK_DIFFERENCE,
    })
}

/// Returns a line for each run.
pub(crate) fn details(history: &History) -> String {
    let line = |key: &str, run: &Option<JobRun>, if_unended: &str| {
        let run = run.as_ref()?;
        let who = readable_label(Some(&run.label));
        let at = latest_time(run)?;
        let when = format!("at {} ({})", Timestamp(at), ago(at));
        let mut text = match run.ended_at {
            Some(_) => format!("{key:<8} on {who} {when}"),
            None => format!("{key:<8} on {who}, began {when}{if_unended}"),
        };
        text.extend(
            run.duration()
                .map(|time| format!(", took {}", format_duration(time))),
        );
        text.extend(
            run.exit_status
                .map(|status| format!(", exit status {status}")),
        );
        Some(text + "\n")
    };
    let lines = [
        line("Running:", &history.running, ""),
        line(
            "Failed:",
            &history.last_failure,
            ", and was killed or cut off",
        ),
        line("Done:", &history.last_success, ""),
    ];
    lines.into_iter().flatten().collect()
}

pub(crate) fn table_row(name: &[u8], history: &History) -> [String; 5] {
    let age = |run: &Option<JobRun>| run.as_ref().and_then(latest_time).map_or("-".into(), ago);
    let (state, run) = latest(history);
    [
        escape_unprintable(name),
        state.to_owned(),
        age(&history.last_success),
        age(&history.last_failure),
        readable_label(run.map(|run| &*run.label)),
    ]
}

/// Returns the state of the job, and its latest run.
pub(crate) fn latest(history: &History) -> (&'static str, Option<&JobRun>) {
    let success = history.last_success.as_ref();
    let failure = history.last_failure.as_ref();
    // The clocks of two hosts can differ, so their times do not order the runs.
    let period = |run: Option<&JobRun>| run.map(|run| run.period_start);
    let is_from_the_future = !is_done_within(history, Duration::MAX);
    match &history.running {
        Some(run) => ("running", Some(run)),
        None if history.has_rerun_failed || period(failure) > period(success) => {
            ("failed", failure)
        }
        None if failure.is_some() && is_from_the_future => ("failed", failure),
        None => ("done", success),
    }
}

/// Returns the JSON fields for the runs. Their format is stable: later versions only add fields.
pub(crate) fn json(history: &History) -> Map<String, Value> {
    let runs = [
        ("last_success", &history.last_success),
        ("last_failure", &history.last_failure),
        ("running", &history.running),
    ];
    let runs = runs.into_iter();
    runs.filter_map(|(key, run)| Some((key.to_owned(), run_json(run.as_ref()?))))
        .collect()
}

fn run_json(run: &JobRun) -> Value {
    // Whole seconds, because `fromdate` of jq reads no fraction.
    let time = |time: Option<SystemTime>| time.map(|time| Value::from(Timestamp(time).to_string()));
    let fields = [
        ("ran_by", Some(unescaped_label(&run.label).into())),
        ("period_start", time(run.period_start)),
        ("began_at", time(run.began_at)),
        ("ended_at", time(run.ended_at)),
        (
            "duration_ms",
            run.duration().map(|time| (time.as_millis() as u64).into()),
        ),
        ("exit_status", run.exit_status.map(Value::from)),
    ];
    let fields = fields
        .into_iter()
        .filter_map(|(key, value)| Some((key.to_owned(), value?)));
    Value::Object(fields.collect())
}

fn latest_time(run: &JobRun) -> Option<SystemTime> {
    run.ended_at.or(run.began_at)
}
