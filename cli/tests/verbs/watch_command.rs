//! Tests of `watch`: which changes it reports, and how it ends.

use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tenure_support::{Attempted, eventually, key_of};

use crate::harness::{
    MINUTE, acquire, connect, json_output, open_terminal, output_of, server, tenure_on,
};

const TIMEOUT: Duration = Duration::from_secs(20);

/// A running `watch` command and the lines that it prints.
pub(crate) struct WatchCommand {
    child: Child,
    lines: Receiver<String>,
}

impl WatchCommand {
    pub(crate) fn start(command: &mut Command) -> WatchCommand {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        thread::spawn(move || {
            for line in out.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        WatchCommand { child, lines }
    }

    pub(crate) fn next_line(&self) -> String {
        self.lines.recv_timeout(TIMEOUT).expect("another line")
    }

    fn next_event(&self) -> Value {
        serde_json::from_str(&self.next_line()).unwrap()
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.child.id().try_into().unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
    }

    /// Waits until the command ends. Returns its exit status, or `None` if a signal ended it.
    fn wait(&mut self) -> Option<i32> {
        let mut status = None;
        eventually(TIMEOUT, || {
            status = self.child.try_wait().unwrap();
            status.is_some()
        });
        status.expect("the command ends").code()
    }
}

impl Drop for WatchCommand {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn watch_prints_one_line_per_change_until_a_signal_ends_it() {
    let server = server();
    let locks = connect(&server, "one");
    let lock = acquire(&locks, "order:1");
    let arguments = ["watch", "order:", "--interval", "20ms", "--json"];
    for signal in [Signal::INT, Signal::TERM] {
        let mut watch = WatchCommand::start(&mut tenure_on(&server.url(), &arguments));
        let event = watch.next_event();
        assert_eq!(
            (&event["event"], &event["name"]),
            (&"held".into(), &"order:1".into())
        );
        assert_eq!(event["holder"], "one");
        let _lock_outside_the_prefix = acquire(&locks, "other");
        let second = acquire(&locks, "order:2");
        let event = watch.next_event();
        assert_eq!(
            (&event["event"], &event["name"]),
            (&"taken".into(), &"order:2".into())
        );
        assert_eq!(event["held"], true);
        second.release().unwrap();
        let event = watch.next_event();
        assert_eq!(
            (&event["event"], &event["name"]),
            (&"freed".into(), &"order:2".into())
        );
        assert_eq!(
            (&event["holder"], &event["held"]),
            (&"one".into(), &false.into())
        );
        assert!(event["at"].as_str().unwrap().ends_with('Z'));
        watch.signal(signal);
        assert_eq!(watch.wait(), Some(0));
        assert!(lock.is_held());
    }
}

#[test]
fn watch_reports_a_change_of_holder() {
    let server = server();
    let (first, second) = (connect(&server, "one"), connect(&server, "two"));
    let lock = acquire(&first, "a");
    let arguments = ["watch", "--interval", "20ms"];
    let watch = WatchCommand::start(&mut tenure_on(&server.url(), &arguments));
    let line = watch.next_line();
    assert!(
        line.starts_with("20") && line.ends_with("Z held     a one"),
        "{line}"
    );
    lock.release().unwrap();
    let _lock = acquire(&second, "a");
    // If `watch` has polled while the lock was free, it has also printed the line `freed`.
    let mut line = watch.next_line();
    if line.contains("freed") {
        line = watch.next_line();
    }
    assert!(line.ends_with("taken    a two"), "{line}");
}

#[test]
fn watch_reports_an_unreachable_store_and_reconnects() {
    let mut server = server();
    let arguments = ["watch", "--interval", "20ms", "--json"];
    let mut client = server.client().unwrap();
    client.set(&key_of("a"), "x", None).unwrap();
    let mut watch = WatchCommand::start(&mut tenure_on(&server.url(), &arguments));
    assert_eq!(watch.next_event()["event"], "held");
    server.kill();
    let event = watch.next_event();
    assert_eq!(event["event"], "unreachable");
    assert!(
        event["why"].as_str().unwrap().contains("unavailable"),
        "{event}"
    );
    server.restart_empty().unwrap();
    assert_eq!(watch.next_event()["event"], "reachable");
    assert_eq!(watch.next_event()["event"], "freed");
    watch.signal(Signal::INT);
    assert_eq!(watch.wait(), Some(0));
}

#[test]
fn watch_ends_when_its_reader_closes_the_pipe() {
    let server = server();
    let locks = connect(&server, "one");
    let _lock = acquire(&locks, "a");
    let mut command = tenure_on(&server.url(), &["watch", "--interval", "20ms"]);
    let (mut reader, writer) = std::io::pipe().unwrap();
    let mut child = command.stdout(writer).spawn().unwrap();
    drop(command);
    assert_eq!(reader.read(&mut [0; 1]).unwrap(), 1);
    drop(reader);
    let _second_lock = acquire(&locks, "b");
    let mut status = None;
    eventually(TIMEOUT, || {
        status = child.try_wait().unwrap();
        status.is_some()
    });
    let _ = child.kill();
    assert_eq!(status.and_then(|status| status.signal()), Some(13));
}

#[test]
fn watch_updates_a_table_in_place_on_a_terminal() {
    let server = server();
    let locks = connect(&server, "one");
    let lock = acquire(&locks, "a");
    let (controller, terminal) = open_terminal();
    let arguments = ["watch", "--interval", "20ms", "--color", "never"];
    let mut command = tenure_on(&server.url(), &arguments);
    let child = command.stdout(terminal).spawn().unwrap();
    drop(command);
    let (sender, lines) = channel();
    thread::spawn(move || {
        let out = BufReader::new(controller);
        for line in out.lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    let mut watch = WatchCommand { child, lines };
    let wait_for_line = |text: &str| loop {
        let line = watch.next_line();
        if line.contains(text) {
            return line;
        }
    };
    assert!(wait_for_line(", locks taken: 1").starts_with("20"));
    wait_for_line("NAME");
    assert!(wait_for_line("one").starts_with('a'));
    lock.release().unwrap();
    // `watch` moves the cursor up by three lines, and erases the previous table.
    assert!(wait_for_line(", locks taken: 0").starts_with("\x1b[3A\x1b[J20"));
    watch.signal(Signal::INT);
    assert_eq!(watch.wait(), Some(0));
}

#[test]
fn watch_fails_at_once_if_access_is_denied() {
    let server = server();
    let mut client = server.client().unwrap();
    client
        .ok(&["ACL", "SETUSER", "me", "on", ">s3cret", "~*", "-@all"])
        .unwrap();
    let url = format!("redis://me:s3cret@{}/", server.addr());
    let (status, out, err) = output_of(&mut tenure_on(&url, &["watch"]));
    assert_eq!((status, &*out), (77, ""), "{err}");
    let (status, ..) = output_of(&mut tenure_on("redis://127.0.0.1:1/", &["watch"]));
    assert_eq!(status, 69);
}

#[test]
fn watch_shows_every_holder_of_a_shared_lock() {
    let server = server();
    let acquire_shared = |label: &str| {
        let request = connect(&server, label).request("a").shared().lease(MINUTE);
        request.try_acquire().acquired().unwrap()
    };
    let first = acquire_shared("one");
    let arguments = ["watch", "--interval", "20ms", "--json"];
    let watch = WatchCommand::start(&mut tenure_on(&server.url(), &arguments));
    assert_eq!(watch.next_event()["event"], "held");
    let _second_lock = acquire_shared("two");
    let event = watch.next_event();
    assert_eq!(event["event"], "changed");
    assert_eq!(
        (&event["holder"], &event["others"][0]),
        (&"one".into(), &"two".into())
    );
    let (_, status) = json_output(&mut tenure_on(&server.url(), &["status", "a"]));
    assert_eq!(status["others"], serde_json::json!(["two"]));
    let (_, text, _) = output_of(&mut tenure_on(&server.url(), &["status", "a"]));
    assert!(text.contains("one") && text.contains("two"), "{text}");
    let (_, list, _) = output_of(&mut tenure_on(&server.url(), &["list"]));
    assert!(list.contains("one +1"), "{list}");
    first.release().unwrap();
    let event = watch.next_event();
    assert_eq!(
        (&event["event"], &event["holder"]),
        (&"changed".into(), &"two".into())
    );
}

#[test]
fn watch_reports_only_real_changes_among_very_many_locks() {
    let server = server();
    let mut client = server.client().unwrap();
    let mut take = |names| {
        let script = format!("for i = {names} do redis.call('set', 'lock:' .. i, 'other') end");
        client.ok(&["EVAL", &script, "0"]).unwrap();
    };
    take("20001, 30000");
    let url = format!("{}?reply_timeout=1m", server.url());
    let watch = WatchCommand::start(&mut tenure_on(&url, &["watch", "--json"]));
    for _ in 0..10_000 {
        assert_eq!(watch.next_event()["event"], "held");
    }

    // The events of the second round show that the first one had no others.
    for names in ["101, 110", "111, 120"] {
        take(names);
        for _ in 0..10 {
            assert_eq!(watch.next_event()["event"], "taken");
        }
    }
}
