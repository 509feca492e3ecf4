//! Tests of `wait`, and of the waiters and permits in `status`.

use std::io::Read as _;
use std::process::Stdio;
use std::thread;

use serde_json::{Value, json};
use tenure::Config;
use tenure::blocking::{BlockingLocks, connect_config};
use tenure_conformance::backends::{Database, InDatabase};
use tenure_support::{Folder, Proxy};
use tenure_support::{assert_in_time, eventually, key_of};

use crate::harness::{
    MINUTE, acquire, answer_of, json_output, on_each_server, output_of, server, tenure_on,
};

fn connect(url: &str, label: &str) -> BlockingLocks {
    connect_config(&Config::from_url(url).unwrap().label(label)).unwrap()
}

fn status(url: &str, name: &str) -> Value {
    json_output(&mut tenure_on(url, &["status", name])).1
}

fn waiters(url: &str, name: &str) -> Vec<Value> {
    let status = status(url, name);
    let waiters = status["waiters"].as_array().into_iter().flatten();
    waiters.map(|waiter| waiter["waiter"].clone()).collect()
}

fn check_permits_and_waiters(url: &str) {
    let text = || answer_of(&mut tenure_on(url, &["status", "pool"])).1;
    let holder = connect(url, "holder");
    let permit = |limit| {
        holder
            .request("pool")
            .lease(MINUTE)
            .limit(limit)
            .fenced()
            .acquire()
            .unwrap()
    };
    let first = permit(3);
    assert!(text().contains("In use:  1 of 3 permits\n"), "{}", text());
    let second = permit(2);
    let found = status(url, "pool");
    assert_eq!(
        (&found["permits_used"], &found["permits"]),
        (&json!(2), &json!(2))
    );
    assert!(found.get("waiters").is_none(), "{found}");
    thread::scope(|scope| {
        for (count, label) in [(1, "z"), (2, "a")] {
            let request = connect(url, label).request("pool").limit(2).wait(MINUTE);
            scope.spawn(move || request.acquire().unwrap().release().unwrap());
            assert!(eventually(MINUTE, || waiters(url, "pool").len() == count));
        }
        // `wait` takes no place in the queue.
        assert_eq!(
            answer_of(&mut tenure_on(url, &["wait", "pool", "-w", "0"])).0,
            75
        );
        assert_eq!(waiters(url, "pool"), ["z", "a"]);
        assert!(status(url, "pool")["waiters"][0]["since"].is_string());
        let text = text();
        assert!(
            text.contains("Waiting: z (for ") && text.contains("\n         a (for "),
            "{text}"
        );
        let listed = &json_output(&mut tenure_on(url, &["list"])).1["locks"][0];
        assert_eq!((listed.get("waiters"), listed.get("permits")), (None, None));
        first.release().unwrap();
        second.release().unwrap();
    });
    let _reader = holder.request("readers").shared().acquire().unwrap();
    assert_eq!(status(url, "readers").get("permits"), None);
}

fn check_wait(url: &str) {
    let wait = |limit| {
        answer_of(&mut tenure_on(
            url,
            &["wait", "a", "--wait", limit, "--interval", "1h"],
        ))
    };
    assert_eq!(wait("forever"), (0, String::new(), String::new()));
    let locks = connect(url, "holder");
    let lock = acquire(&locks, "a");
    let mut waiting = tenure_on(url, &["wait", "a"]).spawn().unwrap();
    for limit in ["0", "200ms"] {
        let (status, _, err) = wait(limit);
        assert_eq!(status, 75, "{err}");
        assert!(err.contains("`a` is still taken: held by "), "{err}");
    }
    assert_eq!(waiting.try_wait().unwrap(), None);
    assert_in_time!(lock.release().unwrap().confirmed);
    assert!(waiting.wait().unwrap().success());
}

#[test]
fn status_and_wait_work_on_redis_and_in_a_file() {
    let check = |url: &str| {
        check_wait(url);
        check_permits_and_waiters(url);
    };
    on_each_server(|server| check(&server.url()));
    let folder = Folder::new().unwrap();
    check(&format!("sqlite://{}/locks.db", folder.path().display()));
}

#[test]
#[ignore = "starts database servers: `cargo xtask verify stores`"]
fn status_and_wait_work_on_every_database() {
    for kind in Database::ALL {
        let database = InDatabase::on_own_server(kind).unwrap();
        check_wait(&database.url());
        check_wait(&format!("{}?mode=session", database.url()));
        check_permits_and_waiters(&database.url());
    }
}

#[test]
fn status_omits_a_waiter_that_has_lost_its_place() {
    let server = server();
    let url = server.url();
    let locks = connect(&url, "holder");
    let _lock = acquire(&locks, "a");
    let mut waiter = tenure_on(&url, &["run", "a", "--fair", "-w", "1m", "true"])
        .spawn()
        .unwrap();
    assert!(eventually(MINUTE, || waiters(&url, "a").len() == 1));
    waiter.kill().unwrap();
    waiter.wait().unwrap();
    let expire = "redis.call('ZADD', KEYS[1], 1, redis.call('ZRANGE', KEYS[1], 0, 0)[1])";
    let alive = format!("lock:{{{}}}:alive", key_of("a"));
    server
        .client()
        .unwrap()
        .ok(&["EVAL", expire, "1", &alive])
        .unwrap();
    assert!(waiters(&url, "a").is_empty());
}

#[test]
fn wait_refuses_to_wait_for_the_run_that_started_it() {
    let server = server();
    let arguments = [
        "run",
        "a",
        "--pass-store",
        "--",
        env!("CARGO_BIN_EXE_tenure"),
        "wait",
        "a",
    ];
    let (status, _, err) = output_of(&mut tenure_on(&server.url(), &arguments));
    assert_eq!(status, 75, "{err}");
    assert!(err.contains("would never end"), "{err}");
}

#[test]
fn wait_outlasts_an_outage() {
    let server = server();
    let proxy = Proxy::start(server.addr()).unwrap();
    proxy.refuse(true);
    let mut command = tenure_on(&proxy.url(), &["wait", "a", "-w", "1m"]);
    let mut waiting = command.stderr(Stdio::piped()).spawn().unwrap();

    // Its first message shows that it has met the outage.
    waiting
        .stderr
        .as_mut()
        .unwrap()
        .read_exact(&mut [0])
        .unwrap();
    proxy.refuse(false);
    assert_eq!(waiting.wait().unwrap().code(), Some(0));
}

#[test]
fn wait_does_not_take_a_missing_store_for_a_free_lock() {
    let folder = Folder::new().unwrap();
    let url = format!("redis+unix://{}/socket", folder.path().display());
    let (status, _, err) = output_of(&mut tenure_on(&url, &["wait", "a", "-w", "300ms"]));
    assert_eq!(status, 69, "{err}");
    assert!(err.contains("No such file"), "{err}");
    assert_eq!(output_of(&mut tenure_on(&url, &["wait", ""])).0, 64);
}
