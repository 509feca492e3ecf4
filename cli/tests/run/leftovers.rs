//! Tests of the processes that a scheduled job leaves behind.

use rustix::process::Signal;
use tenure_support::{assert_in_time, wait_until};

use crate::harness::{MarkerFiles, Redis, Run, SqliteFile, Store};
use crate::schedule::{replica, stop, wait_for_message};

const WAITING: &str = "its other processes have up to 5";
const STOPPING: &str = "warning: stopping ";
const SUCCESS: &str = "status 0; the next period";
/// A success lifts the time limit of its own lock. Here the last lock, `b`, has the limit.
const LASTING_TIME_LIMIT: &str = "--time-limit=3s --also=b";
/// A job whose background process writes its output once the test allows it.
const FILTER: &str = "(until [ -e go ]; do sleep 0.02; done; : >output) &";

/// Starts a loop, and returns once it waits for the job's other processes.
fn start_waiting(store: &dyn Store, files: &MarkerFiles, options: &str, job: &str) -> Run {
    let run = replica(store, files, "log", &format!("--verbose {options}"), job);
    wait_until("the command has ended", || {
        files.read("log").contains("has ended")
    });
    let wait = if job == FILTER {
        crate::scripts::WAITING
    } else {
        WAITING
    };
    assert!(files.read("log").contains(wait), "{}", files.read("log"));
    run
}

#[track_caller]
fn assert_stopped_early(files: &MarkerFiles) {
    let log = files.read("log");
    assert_eq!(log.matches(STOPPING).count(), 1, "{log}");
    let has_waited = |seconds| log.contains(&format!("still running {seconds} s"));
    assert_in_time!(!(5..60).any(has_waited), "{log}");
}

/// Checks that another replica finds the success.
fn assert_done(store: &dyn Store, files: &MarkerFiles) {
    let other = replica(store, files, "other", "", "");
    wait_for_message(files, "other", "already ran");
    stop(other);
    assert_eq!(files.read("runs").lines().count(), 1);
}

#[test]
fn filter_finishes_its_output_under_the_lock() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    let run = start_waiting(&store, &files, "", FILTER);
    assert_in_time!(store.remaining_lease("a").is_some());
    files.write("go", "");
    wait_for_message(&files, "log", SUCCESS);
    stop(run);
    assert_in_time!(files.has("output") && !files.read("log").contains(STOPPING));
}

#[test]
fn process_that_stays_is_stopped_with_one_warning() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    let run = replica(&store, &files, "log", "", "sleep 100 &");
    wait_for_message(&files, "log", SUCCESS);
    assert_eq!(run.processes().len(), 1);
    stop(run);
    let log = files.read("log");
    assert_eq!(log.matches("stopping `sleep`").count(), 1, "{log}");
}

#[test]
fn job_without_leftovers_has_no_wait() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    let run = replica(&store, &files, "log", "--verbose", "");
    wait_for_message(&files, "log", SUCCESS);
    stop(run);
    assert!(!files.read("log").contains(WAITING));
}

#[test]
fn success_is_recorded_before_the_wait() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    let run = start_waiting(&store, &files, "", "sleep 100 &");
    run.signal(Signal::KILL);
    run.wait_for_all();
    assert_done(&store, &files);
}

#[test]
fn time_limit_during_the_wait_keeps_the_success() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    let run = replica(&store, &files, "log", LASTING_TIME_LIMIT, "sleep 100 &");
    wait_for_message(&files, "log", "has ended with status");
    stop(run);
    let log = files.read("log");
    assert_in_time!(
        log.contains(SUCCESS) && !log.contains("time limit"),
        "{log}"
    );
    assert_stopped_early(&files);
    assert_done(&store, &files);
}

#[test]
fn loss_ends_the_wait_and_keeps_the_success() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    let run = start_waiting(&store, &files, "--lease=6s", "sleep 100 &");
    store.replace_holder("a");
    wait_for_message(&files, "log", "has ended with status");
    stop(run);
    assert_stopped_early(&files);
    let log = files.read("log");
    assert!(
        log.contains(SUCCESS) && log.contains("lost after the command"),
        "{log}"
    );
}

#[test]
fn term_ends_the_wait_and_keeps_the_success() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    let run = start_waiting(&store, &files, "", "sleep 100 &");
    run.signal(Signal::TERM);
    let status = run.wait_for_all();
    assert_stopped_early(&files);
    assert_eq!(status.code(), Some(0));
    assert_done(&store, &files);
}

#[test]
fn first_term_of_a_drain_does_not_end_the_wait() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    let run = start_waiting(&store, &files, "--drain", FILTER);
    run.signal(Signal::TERM);
    let has_said = |text| files.read("log").contains(text);
    wait_until("it reacts", || has_said("to finish") || has_said(STOPPING));
    assert_in_time!(!has_said(STOPPING));
    files.write("go", "");
    assert_eq!(run.wait_for_all().code(), Some(0));
    assert_in_time!(files.has("output") && !files.read("log").contains(STOPPING));
}

#[test]
fn wait_does_not_outlast_the_grace_of_a_drain() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    let run = start_waiting(&store, &files, "--drain --grace=100ms", "sleep 100 &");
    run.signal(Signal::TERM);
    let status = run.wait_for_all();
    assert_stopped_early(&files);
    assert_eq!(status.code(), Some(0));
}

/// Lets a job end with this background process, and freezes the store until that has ended too.
fn stop_while_the_store_delays_the_record(
    grace: &str,
    process: &str,
    has_ended: fn(&Run, &MarkerFiles) -> bool,
) {
    let store = Redis::start();
    let files = MarkerFiles::new();
    let job = &format!("({process}) & until [ -e go ]; do sleep 0.02; done");
    let options = &format!("--lease=10m --grace={grace} {LASTING_TIME_LIMIT}");
    let run = replica(&store, &files, "log", options, job);
    files.wait_for("began");
    store.freeze();
    files.write("go", "");
    wait_until("the process has ended", || has_ended(&run, &files));
    store.thaw();
    wait_for_message(&files, "log", "has ended with status");
    stop(run);
    assert_in_time!(files.read("log").contains(SUCCESS), "{}", files.read("log"));
    assert_done(&store, &files);
}

#[test]
fn processes_are_killed_while_the_store_delays_the_record() {
    let process = "trap '' TERM; : >began; sleep 100";
    stop_while_the_store_delays_the_record("100ms", process, |run, _| run.processes().len() == 1);
}

#[test]
fn rule_s4_processes_get_their_grace_while_the_store_delays_the_record() {
    let process = "trap 'sleep 0.3; : >cleaned; exit' TERM; : >began; sleep 100 & wait";
    stop_while_the_store_delays_the_record("1m", process, |_, files| files.has("cleaned"));
}

#[test]
fn loss_that_only_the_record_reveals_still_fails_the_run() {
    let store = SqliteFile::new();
    let files = MarkerFiles::new();
    let job = "sleep 100 & : >began; until [ -e go ]; do sleep 0.02; done";
    let run = replica(&store, &files, "log", "--lease=10m --attempts=1", job);
    files.wait_for("began");
    store.replace_holder("a");
    files.write("go", "");
    wait_for_message(&files, "log", "has ended with status");
    stop(run);
    assert!(
        files.read("log").contains("status 76"),
        "{}",
        files.read("log")
    );
}
