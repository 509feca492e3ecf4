//! Tests of the events that `--events` and `--events-fd` write.

use serde_json::Value;

use tenure_support::clean_command;

use crate::harness::{
    MarkerFiles, Redis, Run, Store, TIMEOUT, Tenure, eventually, on_redis_and_sqlite,
};
use crate::statuses::start_holder;

fn parse(text: &str) -> Vec<Value> {
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

fn event_names(events: &[Value]) -> Vec<&str> {
    events
        .iter()
        .map(|event| event["event"].as_str().unwrap())
        .collect()
}

/// Runs a command under the lock `a`, and returns the events of the run.
fn run_with_events(store: &dyn Store, arguments: &[&str]) -> Vec<Value> {
    let markers = MarkerFiles::new();
    let file = markers.path_string("events");
    let arguments: Vec<&str> = ["a", "--events", &file]
        .iter()
        .chain(arguments)
        .copied()
        .collect();
    Tenure::run(store, &arguments).output();
    parse(&markers.read("events"))
}

on_redis_and_sqlite! {
    fn run_writes_events_from_acquired_to_exit(store) {
        let events = run_with_events(store, &["--fenced", "sh", "-c", "exit 3"]);
        assert_eq!(event_names(&events), ["acquired", "started", "released", "exit"]);
        assert!(events.iter().all(|event| event["name"] == "a" && event["at"].is_string()));
        assert!(events[0]["fence"].is_u64() && events[0]["lease_ms"] == 30_000);
        tenure_support::assert_in_time!(events[2]["confirmed"] == true);
        assert_eq!((&events[3]["status"], &events[3]["reason"]), (&3.into(), &"command".into()));
    }

    fn exit_event_gives_the_reason_for_the_status(store) {
        let events = run_with_events(store, &["sh", "-c", "exit 75"]);
        assert_eq!(events.last().unwrap()["reason"], "command");
        let events = run_with_events(store, &["sh", "-c", "kill -TERM $$"]);
        let exit = events.last().unwrap();
        assert_eq!((&exit["reason"], &exit["signal"]), (&"signal".into(), &"TERM".into()));
        let events = run_with_events(store, &["/no/such/command"]);
        assert_eq!(event_names(&events), ["acquired", "exit"]);
        assert_eq!(events[1]["reason"], "not-found");

        let _holder = start_holder(store, "a");
        let events = run_with_events(store, &["--stale-after", "0", "true"]);
        assert_eq!(event_names(&events), ["refused", "exit"]);
        assert_eq!((&events[0]["stale"], &events[1]["status"]), (&true.into(), &75.into()));
        assert!(events[0]["holder"].is_string() && events[0]["since"].is_string());
        let events = run_with_events(store, &["true"]);
        assert_eq!(events[0]["stale"], Value::Null);
    }

    fn lost_lock_writes_a_lost_event(store) {
        let markers = MarkerFiles::new();
        let file = markers.path_string("events");
        let run = Tenure::run(store, &["a", "--events", &file, "sleep", "100"]).start();
        wait_for_start(&markers, &run);
        store.delete("a");
        assert_eq!(run.wait_for_all().code(), Some(76));
        let events = parse(&markers.read("events"));
        assert!(event_names(&events).contains(&"lost"), "{events:?}");
        let exit = events.last().unwrap();
        assert_eq!((&exit["status"], &exit["reason"]), (&76.into(), &"lost".into()));
    }

    fn command_does_not_start_if_events_cannot_be_written(store) {
        let markers = MarkerFiles::new();
        let marker = markers.path_string("ran");
        for arguments in [
            ["a", "--events", "/dev/full", "touch", &marker],
            ["a", "--events", "/no/such/folder/x", "touch", &marker],
            ["a", "--events-fd", "99", "touch", &marker],
        ] {
            assert_eq!(Tenure::run(store, &arguments).code(), Some(74), "{arguments:?}");
            assert!(!markers.has("ran"));
            assert_eq!(store.remaining_lease("a"), None);
        }
    }

    fn run_ends_even_if_nobody_reads_its_events(store) {
        let markers = MarkerFiles::new();
        // The pipe is already full when the run starts, and no process reads from the pipe.
        let script = format!(
            "exec 3<> {0}; (dd if=/dev/zero of={0} oflag=nonblock 2>/dev/null); \
             exec {1} run a --events-fd 3 -- sh -c 'exit 4'",
            markers.path_string("pipe"),
            env!("CARGO_BIN_EXE_tenure")
        );
        let created = std::process::Command::new("mkfifo").arg(markers.path("pipe")).status();
        assert!(created.unwrap().success());
        let run = clean_command("sh")
            .args(["-c", &script])
            .env("TENURE_STORE", store.url())
            .status();
        assert_eq!(run.unwrap().code(), Some(4));
    }
}

fn wait_for_start(markers: &MarkerFiles, run: &Run) {
    let has_started = eventually(TIMEOUT, || markers.read("events").contains("\"started\""));
    assert!(has_started, "{:?}", run.processes());
}

#[test]
fn command_does_not_inherit_the_file_descriptor_for_events() {
    let store = Redis::start();
    let script = format!(
        "exec {} run a --events-fd 7 -- sh -c 'ls /proc/$$/fd | grep -x 7'",
        env!("CARGO_BIN_EXE_tenure")
    );
    let markers = MarkerFiles::new();
    let script = format!(
        "{{ {script} ; }} 7>&1 >{} | cat",
        markers.path_string("out")
    );
    let output = clean_command("sh")
        .args(["-c", &script])
        .env("TENURE_STORE", store.url())
        .output()
        .unwrap();
    let events = parse(std::str::from_utf8(&output.stdout).unwrap());
    assert_eq!(event_names(&events).last(), Some(&"exit"));
    assert_eq!(
        events.last().unwrap()["status"],
        1,
        "the command has inherited descriptor 7"
    );
    assert_eq!(markers.read("out"), "");
}
