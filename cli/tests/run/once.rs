//! Tests of `--once`, `--once-per` and `--at-most-once`, and of what the other commands do with a
//! remembered run.

use std::process::Output;
use std::thread;

use rustix::process::Signal;
use serde_json::Value;
use tenure_support::key_of;

use crate::harness::{
    DefaultTimeouts, MarkerFiles, Redis, Store, TIMEOUT, Tenure, eventually, on_redis_and_sqlite,
};
use crate::statuses::start_holder;

/// Runs `tenure` with these words, and then `-c` with the line, if there is one.
pub(crate) fn tenure(store: &dyn Store, words: &str, line: Option<&str>) -> Tenure {
    let mut arguments = Vec::from_iter(words.split(' '));
    arguments.extend(line.into_iter().flat_map(|line| ["-c", line]));
    let tenure = Tenure::without_store(&arguments).env("SHELL", "/bin/sh");
    tenure.env("TENURE_STORE", store.url())
}

/// Returns the exit status, the standard output and the standard error.
pub(crate) fn parts(output: Output) -> (i32, String, String) {
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (
        output.status.code().unwrap(),
        text(output.stdout),
        text(output.stderr),
    )
}

/// Returns the exit status, and whether the command ran.
pub(crate) fn run(store: &dyn Store, options: &str) -> (i32, bool) {
    let (status, out, _) =
        parts(tenure(store, &format!("run {options}"), Some("echo ran")).output());
    (status, out == "ran\n")
}

pub(crate) fn json(store: &dyn Store, words: &str) -> Value {
    let (status, out, err) = parts(tenure(store, &format!("{words} --json"), None).output());
    assert_eq!(status, 0, "{err}");
    serde_json::from_str(&out).unwrap()
}

on_redis_and_sqlite! {
    fn only_a_success_is_remembered_until_it_is_forgotten(store) {
        let markers = MarkerFiles::new();
        let words = format!("run a --once 30d --label first --events {}", markers.path_string("events"));
        assert_eq!(tenure(store, &words, Some("exit 3")).code(), Some(3));
        assert_eq!(json(store, "status a").get("last_run"), None);
        markers.write("events", "");
        assert_eq!(parts(tenure(store, &words, Some("echo ran")).output()), (0, "ran\n".into(), String::new()));
        let (status, out, err) = parts(tenure(store, &words, Some("echo ran")).output());
        assert_eq!((status, &*out, err.lines().count()), (0, "", 1));
        assert!(err.starts_with("tenure: `a` already ran on first@"), "{err}");
        for words in ["run a --once 30d -q", "run a --once 30d -E 0"] {
            assert_eq!(parts(tenure(store, words, Some("echo ran")).output()), (0, String::new(), String::new()));
        }
        let events: Vec<Value> = markers.read("events").lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let names = Vec::from_iter(events.iter().map(|event| &event["event"]));
        assert_eq!(names, ["acquired", "started", "recorded", "released", "exit", "skipped", "exit"]);
        assert_eq!((&events[2]["confirmed"], &events[6]["reason"]), (&true.into(), &"skipped".into()));

        let status = json(store, "status a");
        let last_run = &status["last_run"];
        assert_eq!((&status["state"], &last_run["succeeded"], &last_run["ran_at"]), (&"free".into(), &true.into(), &events[5]["ran_at"]));
        assert!(last_run["ran_by"].as_str().unwrap().starts_with("first@"), "{status}");
        assert!(parts(tenure(store, "status a", None).output()).1.contains("\nDone:    on first@"));
        assert_eq!(json(store, "list")["locks"], Value::Array(Vec::new()));

        // The lock is taken, but the work is done. A release by token does not change that.
        let line = "$T run a --once 30d -q false && $T release a --token-env TENURE_TOKEN && echo passed";
        let holder = tenure(store, "run a --pass-store --on-lost ignore", Some(line)).env("T", env!("CARGO_BIN_EXE_tenure"));
        assert!(parts(holder.output()).1.ends_with("passed\n"));

        // A release by force forgets nothing, and `forget` spares a job that may be running.
        let (status, _, err) = parts(tenure(store, "release a --force", None).output());
        assert!(status == 64 && err.contains("tenure forget"), "{err}");
        assert_eq!(json(store, "release a --force --keep-run")["state"], "free");
        let holder = start_holder(store, "a");
        assert_eq!(tenure(store, "forget a", None).code(), Some(75));
        assert_eq!(json(store, "release a --force")["freed"], true);
        drop(holder);
        assert_eq!(json(store, "forget a")["forgotten"], *last_run);
        assert_eq!(json(store, "forget a")["forgotten"], Value::Null);
        assert_eq!(run(store, "a --once 30d --also b"), (0, true));
    }

    fn waiting_runs_take_over_after_a_failure_and_succeed_once(store) {
        let markers = MarkerFiles::new();
        let holder = start_holder(store, "a");
        assert_eq!(run(store, "a --once 1h"), (75, false));
        let line = format!("echo >> {0}; [ $(wc -l < {0}) != 1 ]", markers.path_string("runs"));
        let runs = [(); 4].map(|()| tenure(store, "run a --once 1h --wait forever", Some(&line)).start());
        holder.signal(Signal::TERM);
        let mut statuses = runs.map(|run| run.wait_for_all().code().unwrap());
        statuses.sort_unstable();
        assert_eq!((statuses, markers.read("runs").len()), ([0, 0, 0, 1], 2));
    }

    fn at_most_once_repeats_only_a_command_that_did_not_start(store) {
        let words = "run a --once 1h --at-most-once";
        assert_eq!(tenure(store, &format!("{words} /no/such/program"), None).code(), Some(127));
        for (line, status) in [("exit 3", 3), ("kill -KILL $$", 137), ("exit 137", 137), ("trap 'exit 3' TERM; kill $PPID; while :; do :; done", 3)] {
            assert_eq!(tenure(store, words, Some(line)).code(), Some(status));
            let (status, out, err) = parts(tenure(store, &format!("{words} -E 0"), Some("echo ran")).output());
            assert_eq!((status, &*out), (65, ""));
            assert!(err.contains("was interrupted"), "{err}");
            assert_eq!(json(store, "forget a")["forgotten"]["succeeded"], false);
        }
        assert_eq!([(); 2].map(|()| run(store, "a --once 1h --at-most-once")), [(0, true), (0, false)]);
    }
}

#[test]
fn run_that_is_refused_reads_the_record_again() {
    let (store, markers) = (Redis::start(), MarkerFiles::new());
    let first = start_holder(&store, "0");
    let _reader = start_holder(&store, "a");
    let _other = tenure(&store, "run a --wait forever --fair", Some("true")).start();
    assert!(eventually(TIMEOUT, || json(&store, "status a")
        .get("waiters")
        .is_some()));
    // The run finds no record, and waits for `0`. Then the full queue of `a` refuses it.
    let run = tenure(
        &store,
        "run a --also 0 --once 1h --wait forever --max-waiters 1 -v",
        Some("false"),
    );
    let run = run.start_with_stderr(&markers.path("stderr"));
    assert!(eventually(TIMEOUT, || markers
        .read("stderr")
        .contains("waiting for `0`")));
    set_record(&store, "tr1:d:1000:2000:0:other\n");
    first.signal(Signal::TERM);
    assert_eq!(run.wait_for_all().code(), Some(0));
}

pub(crate) fn set_record(store: &Redis, record: &str) {
    let key = format!("lock:{{{}}}:result", key_of("a"));
    store.0.client().unwrap().set(&key, record, None).unwrap();
}

#[test]
fn command_has_time_zones_for_hosts_without_tzdata() {
    assert!(
        jiff::tz::TimeZoneDatabase::bundled()
            .get("Asia/Tokyo")
            .is_ok()
    );
}

#[test]
fn periods_follow_the_time_zone() {
    let store = Redis::start();
    // No government can change these zones. `Etc/GMT-9` is nine hours ahead of UTC.
    for (options, host_zone, start) in [
        ("", "Etc/GMT-9", "T15:00:00.000Z"),
        (" --time-zone Etc/GMT-5", "Etc/GMT-9", "T19:00:00.000Z"),
    ] {
        set_record(&store, "tr1:d:90000000:190000000:86400000:long-ago\n");
        let run = tenure(
            &store,
            &format!("run a --once-per 1d{options}"),
            Some("echo ran"),
        );
        let run = run.env("TZ", host_zone);
        assert_eq!(parts(run.output()), (0, "ran\n".into(), String::new()));
        let status = json(&store, "status a");
        assert!(
            status["last_run"]["period_start"]
                .as_str()
                .unwrap()
                .ends_with(start),
            "{status}"
        );
    }
}

#[test]
fn success_that_cannot_be_recorded_is_a_warning() {
    let store = Redis::with_arguments(&[
        "--user", "default", "on", "nopass", "~lock:a", "%R~*", "+@all",
    ]);
    let (status, out, err) = parts(tenure(&store, "run a --once 1h -q", Some("echo ran")).output());
    assert_eq!((status, &*out), (0, "ran\n"));
    assert!(err.contains("did not confirm the record"), "{err}");
    assert!(err.contains("permission"), "{err}");
    assert_eq!(run(&store, "a --once 1h --at-most-once"), (77, false));
}

/// Runs a job that succeeds after `fault`. Returns its exit status and its messages.
fn succeed_after(store: &dyn Store, options: &str, fault: impl FnOnce()) -> (Option<i32>, String) {
    let markers = MarkerFiles::new();
    let [runs, go] = ["runs", "go"].map(|name| markers.path_string(name));
    let line = format!("touch {runs}; until [ -e {go} ]; do sleep 0.01; done");
    let run = tenure(store, &format!("run a {options}"), Some(&line));
    let run = run.start_with_stderr(&markers.path("stderr"));
    markers.wait_for("runs");
    fault();
    markers.write("go", "");
    (run.wait_for_all().code(), markers.read("stderr"))
}

#[test]
fn success_keeps_its_status_if_the_store_then_stays_away_beyond_the_lease() {
    thread::scope(|scope| {
        for options in ["--once 1h --lease 4s", "--once-per 52w --lease 4s --also b"] {
            scope.spawn(move || {
                let store = Redis::start();
                let (status, err) =
                    succeed_after(&DefaultTimeouts(&store), options, || store.0.kill());
                assert_eq!(status, Some(0), "{err}");
                assert!(err.contains("did not confirm the record"), "{err}");
                assert!(!err.contains("was lost"), "{err}");
            });
        }
    });
}

#[test]
fn signals_end_the_wait_for_a_record_that_gets_no_reply() {
    let (store, markers) = (Redis::start(), MarkerFiles::new());
    let [runs, go] = ["runs", "go"].map(|name| markers.path_string(name));
    let line = format!("touch {runs}; until [ -e {go} ]; do sleep 0.01; done");
    let run = tenure(&store, "run a --once 1h --lease 1h", Some(&line));
    let run = run.start_with_stderr(&markers.path("stderr"));
    markers.wait_for("runs");
    store.freeze();
    markers.write("go", "");

    // Only `tenure` is left. The second signal ends its patience.
    assert!(eventually(TIMEOUT, || run.processes().len() == 1));
    run.signal(Signal::USR1);
    run.signal(Signal::TERM);
    assert!(!run.wait_for_all().success());
    let err = markers.read("stderr");
    assert!(err.contains("did not confirm the record"), "{err}");
}

/// Starts a server on which only a renewal or the write of a record can find a loss.
fn redis_without_notifications() -> Redis {
    Redis::with_arguments(&[
        "--user", "default", "on", "nopass", "~*", "+@all", "-client",
    ])
}

#[test]
fn success_does_not_hide_a_loss_during_the_command() {
    let store = redis_without_notifications();
    let (status, err) = succeed_after(&store, "--once 1h --lease 1h", || store.delete("a"));
    assert_eq!(status, Some(76), "{err}");
}

#[test]
fn success_after_a_forced_release_does_not_blame_the_store() {
    let store = redis_without_notifications();
    let (status, err) = succeed_after(&store, "--once 1h --lease 1h", || {
        assert_eq!(tenure(&store, "release a --force", None).code(), Some(0));
    });
    assert_eq!(status, Some(76), "{err}");
    assert!(err.contains("the lock was lost first"), "{err}");
    assert!(!err.contains("doctor"), "{err}");
}

#[test]
fn user_who_cannot_read_records_can_still_see_and_release_locks() {
    let store = Redis::with_arguments(&[
        "--user",
        "default",
        "on",
        "nopass",
        "~lock:a",
        "~*:forced",
        "+@all",
    ]);
    assert_eq!(json(&store, "status a")["state"], "free");
    assert_eq!(
        tenure(&store, "status a --done-within 1h", None).code(),
        Some(77)
    );
    let _holder = start_holder(&store, "a");
    for (words, expected, text) in [
        ("status a", 0, "State:   held"),
        ("status a --done-within 1h", 77, "State:   held"),
    ] {
        let (status, out, err) = parts(tenure(&store, words, None).output());
        assert!(
            status == expected && out.contains(text) && err.contains("cannot read"),
            "{out}{err}"
        );
    }
    assert_eq!(json(&store, "release a --force")["freed"], true);
    assert_eq!(run(&store, "a --once 1h"), (77, false));
}

#[test]
fn job_that_exits_with_0_at_a_signal_is_not_done_unless_it_has_drained() {
    for (options, signal, is_done) in [
        ("--once 1h", "TERM", false),
        ("--once-per 12mo", "INT", false),
        ("--once 1h --drain", "TERM", true),
    ] {
        let store = Redis::start();
        let files = MarkerFiles::new();
        let log = files.path("log");
        let line = format!(
            "trap 'exit 0' TERM INT; kill -{signal} $PPID
            until grep -q 'to finish' {}; do sleep 0.02; done",
            log.display()
        );
        let job = tenure(&store, &format!("run a {options}"), Some(&line));
        assert_eq!(
            job.start_with_stderr(&log).wait_for_all().success(),
            is_done
        );
        assert_eq!(run(&store, &format!("a {options}")), (0, !is_done));
    }
}

#[test]
fn quiet_run_prints_its_errors() {
    let store = Redis::start();
    let lose = concat!(
        env!("CARGO_BIN_EXE_tenure"),
        " release a --force >&- 2>&-; sleep 100"
    );
    for (words, line, status, text) in [
        ("run a -q no-such-program", None, 127, "was not found"),
        (
            "run a -q --store redis+unix:///none true",
            None,
            69,
            "/none",
        ),
        ("run a -q --pass-store", Some(lose), 76, "was lost"),
    ] {
        let (found, _, err) = parts(tenure(&store, words, line).output());
        assert!(found == status && err.contains(text), "{found}: {err}");
    }
}

#[test]
fn negative_number_is_a_name() {
    let store = Redis::start();
    assert_eq!(run(&store, "-1 --also -2 --once 1h"), (0, true));
    assert_eq!(tenure(&store, "run -1 -- true", None).code(), Some(0));
    assert_eq!(json(&store, "status -1")["last_run"]["succeeded"], true);
}

#[test]
fn options_that_do_not_fit_are_refused() {
    for (words, cause) in [
        ("lead a --once 1h", "use tenure run"),
        ("run a --once 1h --shared", "remove --shared"),
        ("run a --once-per 1h --limit 2", "--limit"),
        ("run a --once-per 1h --at-least 1m", "--at-least"),
        ("run a --once 1h --once-per 1h", "cannot be used with"),
        ("run a --at-most-once", "needs --once"),
        ("run a --once 1h --time-zone UTC", "only to --once-per"),
        ("run a --once 0", "how long"),
        ("run a --once-per 30s", "m (minutes), h (hours), d (days)"),
        (
            "run a --once-per 1d --time-zone Berlin",
            "`Berlin` in --time-zone",
        ),
        ("run a --once-per 1d", "`No/Where` in the variable TZ"),
    ] {
        let arguments = Vec::from_iter(words.split(' ').chain(["true"]));
        let (status, _, err) = parts(
            Tenure::without_store(&arguments)
                .env("TZ", "No/Where")
                .output(),
        );
        assert!(status == 64 && err.contains(cause), "{words}: {err}");
    }
}
