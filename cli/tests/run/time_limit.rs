//! Tests of `--time-limit`.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use tenure_support::{assert_in_time, wait_until};

use crate::harness::{
    DefaultTimeouts, MarkerFiles, Redis, Run, Store, TIMEOUT, Tenure, eventually,
    on_redis_and_sqlite,
};
use crate::statuses::start_holder;

on_redis_and_sqlite! {
    fn command_gets_all_of_its_time_and_is_stopped_under_the_lock(store) {
        let markers = MarkerFiles::new();
        let events = markers.path_string("events");
        // The command ignores TERM, after it has checked that the lock is still held.
        let script = format!("trap '{} run a -q true; echo $?' TERM; while :; do sleep 0.05; done", env!("CARGO_BIN_EXE_tenure"));
        let arguments = ["a", "--time-limit", "1s", "--grace", "1.5s", "--on-lost", "ignore", "--pass-store", "--events", &events, "sh", "-c", &script];
        let started_at = Instant::now();
        let output = Tenure::run(store, &arguments).output();
        assert!(started_at.elapsed() >= Duration::from_millis(2_500));
        assert_eq!((output.status.code(), &output.stdout[..]), (Some(124), &b"75\n"[..]), "{output:?}");
        let messages = String::from_utf8(output.stderr).unwrap();
        assert!(messages.contains("the time limit for `a` was reached") && !messages.contains("lost"), "{messages}");
        let events: Vec<Value> = markers.read("events").lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let names = Vec::from_iter(events.iter().map(|event| &event["event"]));
        assert_eq!(names, ["acquired", "started", "time-limit", "killed", "released", "exit"]);
        assert_in_time!(events[4]["confirmed"] == true);
        assert_eq!(events[5]["reason"], "time-limit");
        assert_eq!(store.remaining_lease("a"), None);
    }
}

#[test]
fn time_limit_counts_from_the_grant_of_the_last_lock() {
    let (store, markers) = (Redis::start(), MarkerFiles::new());
    let holder = start_holder(&store, "b");
    let started = markers.path_string("started");
    let arguments = [
        "a",
        "--also",
        "b",
        "-w",
        "20s",
        "--lease",
        "1m",
        "--time-limit",
        "1s",
        "touch",
        &started,
    ];
    let run = Tenure::run(&store, &arguments).start();
    // The run has held `a` for longer than its time limit.
    let is_old = |left| left < Duration::from_millis(58_800);
    assert!(eventually(TIMEOUT, || store
        .remaining_lease("a")
        .is_some_and(is_old)));
    holder.signal(Signal::TERM);
    assert_eq!(run.wait_for_all().code(), Some(0));
    assert!(markers.has("started"));
}

#[test]
fn time_limit_ends_a_leader_and_keeps_the_minimum_hold_time() {
    let store = Redis::start();
    let arguments = [
        "a",
        "--time-limit",
        "1s",
        "--at-least",
        "1h",
        "sleep",
        "100",
    ];
    assert_eq!(Tenure::lead(&store, &arguments).code(), Some(124));
    assert!(store.remaining_lease("a") > Some(Duration::from_mins(50)));
    assert_eq!(
        Tenure::run(&store, &["b", "--time-limit", "0", "true"]).code(),
        Some(64)
    );
}

#[test]
fn time_limit_holds_after_an_ignored_loss() {
    let store = Redis::start();
    let tenure = env!("CARGO_BIN_EXE_tenure");
    let job = format!("{tenure} release a --force; exec sleep 100");
    let arguments = [
        "a",
        "--time-limit=2s",
        "--on-lost=ignore",
        "--pass-store",
        "sh",
        "-c",
        &job,
    ];
    let status = Tenure::run(&store, &arguments).start().wait_for_all();
    assert_in_time!(status.code() != Some(124), "the limit came first");
    assert_eq!(status.code(), Some(76));
}

/// Starts a job that outlasts TERM until the file `runs` is removed. Returns at its time limit.
fn reach_time_limit(store: &dyn Store, markers: &MarkerFiles, options: &str) -> Run {
    let [runs, events] = ["runs", "events"].map(|name| markers.path_string(name));
    let job = format!("trap '' TERM; touch {runs}; while [ -e {runs} ]; do sleep 0.01; done");
    let arguments = format!("a {options} --time-limit=2s --grace=1h --events={events} sh -c");
    let arguments = Vec::from_iter(arguments.split(' ').chain([&*job]));
    let run = Tenure::run(store, &arguments).start();
    wait_until("the time is up", || {
        markers.read("events").contains("time-limit")
    });
    assert_in_time!(markers.has("runs"));
    run
}

#[test]
fn loss_of_another_lock_during_the_stop_decides_the_status() {
    let (store, markers) = (Redis::start(), MarkerFiles::new());
    let run = reach_time_limit(&store, &markers, "--also=b --lease=10m");
    store.delete("a");
    assert_eq!(run.wait_for_all().code(), Some(76));
}

#[test]
fn release_after_the_time_limit_is_not_confirmed_without_a_reply() {
    let (store, markers) = (Redis::start(), MarkerFiles::new());
    let run = reach_time_limit(&DefaultTimeouts(&store), &markers, "--lease=8s");
    store.freeze();
    let is_job = |process: &String| process.contains("(sh)");
    assert_in_time!(run.processes().iter().any(is_job));
    std::fs::remove_file(markers.path("runs")).unwrap();

    assert_eq!(run.wait_for_all().code(), Some(124));
    let events = markers.read("events");
    assert!(events.contains(r#""confirmed":false"#), "{events}");
}
