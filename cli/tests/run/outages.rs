//! Tests of the messages and events about a store that does not reply.

use std::net::TcpListener;
use std::time::Duration;

use rustix::process::Signal;
use tenure_support::{Cut, Proxy, Side};
use tenure_support::{assert_in_time, clean_command};

use crate::harness::{
    DefaultTimeouts, MarkerFiles, Redis, Run, Store as _, TIMEOUT, Tenure, eventually,
    on_redis_and_sqlite,
};

#[test]
fn waiting_run_prints_why_it_waits_and_prints_again_when_that_changes() {
    let silent_server = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!(
        "redis://{}/?connect_timeout=100ms",
        silent_server.local_addr().unwrap()
    );
    let markers = MarkerFiles::new();
    let (tenure, stderr_file) = (env!("CARGO_BIN_EXE_tenure"), markers.path_string("stderr"));
    let script = format!("exec {tenure} run a --store '{url}' --wait forever true 2>{stderr_file}");
    let mut command = clean_command("setsid");
    command.args(["sh", "-c", &script]);
    let _run = Run::start_session(command);
    let assert_reported = |reason: &str| {
        let line =
            |line: &str| line.starts_with("tenure: waiting for `a`: ") && line.contains(reason);
        let is_reported = eventually(TIMEOUT, || markers.read("stderr").lines().any(line));
        assert!(is_reported, "no {reason}: {}", markers.read("stderr"));
    };
    assert_reported("connect timeout");
    drop(silent_server);
    assert_reported("Connection refused");
}

on_redis_and_sqlite! {
    fn lost_event_contains_the_problem_with_the_store(store) {
        let store = &DefaultTimeouts(store);
        let markers = MarkerFiles::new();
        let events = markers.path_string("events");
        let arguments = ["a", "--lease", "10s", "--events", &events, "sh", "-c"];
        let script = format!("touch {}; sleep 100", markers.path_string("runs"));
        let mut run = Tenure::run(store, &[&arguments[..], &[&script]].concat()).start();
        markers.wait_for("runs");
        store.freeze();
        assert_eq!(run.wait().code(), Some(76));
        store.thaw();
        let reported = markers.read("events");
        let reason = "no renewal was confirmed in time: the ";
        assert!(reported.contains(reason) && reported.contains(" is unavailable: "), "{reported}");
    }
}

#[test]
fn wait_without_limit_continues_after_too_many_unanswered_attempts() {
    let (store, markers) = (Redis::start(), MarkerFiles::new());
    let mut client = store.0.client().unwrap();
    client.ok(&["CLIENT", "PAUSE", "100000", "WRITE"]).unwrap();
    let url = format!(
        "redis://{}/?reply_timeout=300ms&max_reconnect_delay=100ms",
        store.0.addr()
    );
    let runs = [
        &["lead", "a", "true"][..],
        &["run", "b", "-w", "forever", "true"],
    ]
    .map(|arguments| {
        let tenure = Tenure::without_store(arguments).env("TENURE_STORE", &url);
        tenure.start_with_stderr(&markers.path(arguments[0]))
    });
    for file in ["lead", "run"] {
        let is_reported = eventually(TIMEOUT, || markers.read(file).contains("too many attempts"));
        assert!(is_reported, "{}", markers.read(file));
    }
    client.ok(&["CLIENT", "UNPAUSE"]).unwrap();
    for run in runs {
        assert_eq!(run.wait_for_all().code(), Some(0));
    }
}

/// The wait is shorter than one round trip for each lock.
#[test]
fn each_of_many_locks_gets_a_full_attempt_on_a_distant_server() {
    let store = Redis::start();
    let proxy = Proxy::start(store.0.addr()).unwrap();
    proxy.delay(Side::ToClient, Duration::from_millis(20));
    let names = Vec::from_iter((100..300).map(|number| number.to_string()));
    let run = |wait| {
        let mut arguments = vec!["a", "--wait", wait];
        arguments.extend(names.iter().flat_map(|name| ["--also", name]));
        arguments.push("true");
        Tenure::with_url(&proxy.url(), &arguments).code()
    };
    let key_count = || store.0.client().unwrap().keys().unwrap().len();
    for wait in ["0", "2s"] {
        let before = proxy.counts().round_trips;
        assert_eq!((run(wait), key_count()), (Some(0), 0), "{wait}");
        assert_in_time!(proxy.counts().round_trips - before < 200, "{wait}");
    }
    let _holder = Tenure::run(&store, &["250", "sleep", "100"]).start();
    assert!(eventually(TIMEOUT, || key_count() == 1));
    assert_eq!((run("1s"), key_count()), (Some(75), 1));
}

/// Starts a run that holds the locks `a`, `b` and `c` through the proxy, and waits until its
/// command runs.
fn hold_three_locks(proxy: &Proxy, markers: &MarkerFiles) -> Run {
    let script = format!("touch {}; exec sleep 100", markers.path_string("runs"));
    let arguments = [
        "a", "--also", "b", "--also", "c", "--lease", "10m", "sh", "-c", &script,
    ];
    let run = Tenure::with_url(&proxy.url(), &arguments).start_with_stderr(&markers.path("stderr"));
    markers.wait_for("runs");
    run
}

#[test]
fn all_releases_are_sent_before_the_first_reply_arrives() {
    let (store, markers) = (Redis::start(), MarkerFiles::new());
    let proxy = Proxy::start(store.0.addr()).unwrap();
    let run = hold_three_locks(&proxy, &markers);
    proxy.hold(Side::ToClient);
    run.signal(Signal::TERM);
    run.wait_for_all();
    let text = markers.read("stderr");
    for name in ["a", "b", "c"] {
        assert!(
            eventually(TIMEOUT, || store.remaining_lease(name).is_none()),
            "{name}"
        );
        assert!(
            text.contains(&format!("`{name}` was not released")),
            "{text}"
        );
    }
}

#[test]
fn loss_that_the_release_detects_names_the_lost_lock() {
    let (store, markers) = (Redis::start(), MarkerFiles::new());
    // Without notifications, only the release can detect the loss.
    let mut client = store.0.client().unwrap();
    client
        .ok(&["ACL", "SETUSER", "default", "-client"])
        .unwrap();
    let proxy = Proxy::start(store.0.addr()).unwrap();
    let run = hold_three_locks(&proxy, &markers);
    store.delete("b");
    run.signal(Signal::TERM);
    assert_eq!(run.wait_for_all().code(), Some(76));
    let text = markers.read("stderr");
    assert!(
        text.contains("`b` was lost before the command ended"),
        "{text}"
    );
}

/// Starts a run, cuts it off from the store, and lets its command succeed.
fn end_during_outage(proxy: &Proxy, markers: &MarkerFiles, options: &[&str]) -> Run {
    let [runs, go, events] = ["runs", "go", "events"].map(|name| markers.path_string(name));
    let script = format!("touch {runs}; until [ -e {go} ]; do sleep 0.01; done");
    let arguments = [
        &["a", "--lease", "10m", "--events", &events],
        options,
        &["sh", "-c", &script],
    ];
    let run = Tenure::with_url(&proxy.url(), &arguments.concat())
        .start_with_stderr(&markers.path("stderr"));
    markers.wait_for("runs");
    proxy.refuse(true);
    proxy.cut(Cut::Reset);
    markers.write("go", "");
    run
}

#[test]
fn job_that_ends_during_an_outage_still_releases_its_lock() {
    let (store, markers) = (Redis::start(), MarkerFiles::new());
    let proxy = Proxy::start(store.0.addr()).unwrap();
    let run = end_during_outage(&proxy, &markers, &[]);
    // The outage is longer than the reply timeout.
    std::thread::sleep(Duration::from_millis(5500));
    proxy.refuse(false);
    assert_eq!(run.wait_for_all().code(), Some(0));
    assert_eq!(store.remaining_lease("a"), None);
    assert_eq!(markers.read("stderr"), "");
    tenure_support::assert_in_time!(markers.read("events").contains(r#""confirmed":true"#));
}

#[test]
fn release_after_a_signal_outlasts_a_silent_connection() {
    let (store, markers) = (Redis::start(), MarkerFiles::new());
    let proxy = Proxy::start(store.0.addr()).unwrap();
    let run = hold_three_locks(&proxy, &markers);
    proxy.abandon_connections();
    run.signal(Signal::TERM);
    run.wait_for_all();
    assert_in_time!(store.remaining_lease("a").is_none());
}

#[test]
fn release_timeout_ends_the_wait_for_a_release() {
    let (store, markers) = (Redis::start(), MarkerFiles::new());
    let proxy = Proxy::start(store.0.addr()).unwrap();
    let run = end_during_outage(&proxy, &markers, &["--release-timeout", "500ms"]);
    assert_eq!(run.wait_for_all().code(), Some(0));
    assert!(markers.read("stderr").contains("`a` was not released"));
}

#[test]
fn last_check_of_wait_may_take_as_long_as_the_url_allows() {
    let store = Redis::start();
    store
        .0
        .client()
        .unwrap()
        .ok(&["CLIENT", "PAUSE", "3500"])
        .unwrap();
    let url = DefaultTimeouts(&store).url() + "?connect_timeout=20s&reply_timeout=20s";
    let wait = Tenure::without_store(&["wait", "a", "--wait", "0", "--store", &url]);
    assert_eq!(wait.code(), Some(0));
}

#[test]
fn command_runs_only_if_the_replicas_confirm_its_lock() {
    let store = Redis::start();
    let alone = Tenure::run(&store, &["a", "--replicas", "1", "--lease", "3s", "true"]);
    assert_eq!(alone.code(), Some(69));
    let _replica = store.0.start_replica().unwrap();
    let leader = Tenure::lead(&store, &["b", "--replicas", "1", "true"]).start();
    assert_eq!(leader.wait_for_all().code(), Some(0));
    assert_eq!(store.remaining_lease("b"), None);
}

#[test]
fn stale_holder_is_reported_although_replies_are_slow() {
    let store = Redis::start();
    let _holder = Tenure::run(&store, &["a", "sleep", "100"]).start();
    assert!(eventually(TIMEOUT, || store.remaining_lease("a").is_some()));
    let proxy = Proxy::start(store.0.addr()).unwrap();
    proxy.delay(Side::ToClient, Duration::from_millis(1100));
    let url = format!("{}?connect_timeout=20s&reply_timeout=20s", proxy.url());
    let arguments = ["a", "--lease", "10m", "--stale-after", "1ms", "true"];
    let text = String::from_utf8(Tenure::with_url(&url, &arguments).output().stderr).unwrap();
    assert!(text.contains("longer than --stale-after"), "{text}");
}

#[test]
fn wait_that_ends_before_the_first_reply_does_not_blame_the_store() {
    let store = Redis::start();
    let proxy = Proxy::start(store.0.addr()).unwrap();
    proxy.hold(Side::ToClient);
    let url = format!("{}?connect_timeout=1m&reply_timeout=1m", proxy.url());
    let arguments = [
        "a",
        "-w",
        "0.1",
        "-E",
        "0",
        "--release-timeout=500ms",
        "true",
    ];
    let output = Tenure::with_url(&url, &arguments).output();
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(69), "{text}");
    assert!(
        text.starts_with("tenure: --wait ended before the store replied"),
        "{text}"
    );
}

#[test]
fn short_wait_names_a_known_error_of_the_store() {
    let markers = MarkerFiles::new();
    let url = format!("redis+unix://{}", markers.path_string("missing"));
    let output = Tenure::with_url(&url, &["a", "-w", "1s", "true"]).output();
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(69), "{text}");
    assert_in_time!(text.contains("cannot connect"), "{text}");
}
