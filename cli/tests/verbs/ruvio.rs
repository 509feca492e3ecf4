//! What only Ruvio needs, on a real server. The conformance scenarios cover the rest.

use std::time::Duration;

use tenure::blocking::connect;
use tenure_support::servers::redis::ruvio::Ruvio;
use tenure_support::wait_until;

use crate::harness::{MINUTE, acquire, answer_of, json_output, output_of, tenure_on};

#[test]
#[ignore = "starts Ruvio: `cargo xtask verify ruvio`"]
fn renewed_lock_result_and_minimum_hold_survive_a_durable_restart() {
    let server = Ruvio::start("always").unwrap();
    let run = |name, option| {
        let arguments = ["run", name, option, "1h", "--", "echo", "ran"];
        answer_of(&mut tenure_on(&server.url(), &arguments)).1
    };
    assert_eq!(run("once", "--once"), "ran\n");
    assert_eq!(run("hourly", "--at-least"), "ran\n");

    // The key looks like that of an old holder: the TTL of its last `SET` ends soon.
    let locks = connect(&server.url()).unwrap();
    let lock = locks.request("old").lease(60 * MINUTE).acquire().unwrap();
    let mut client = server.client().unwrap();
    let token = String::from_utf8(client.get("lock:old").unwrap().unwrap()).unwrap();
    let first_lease = Duration::from_secs(5);
    client.set("lock:old", &token, Some(first_lease)).unwrap();
    client.set("clock", "", Some(first_lease)).unwrap();
    lock.renew_now().unwrap();
    wait_until("that TTL is over", || !client.exists("clock").unwrap());

    server.restart();
    assert!(server.client().unwrap().exists("lock:old").unwrap());
    assert_eq!(run("once", "--once"), "");
    assert_eq!(run("hourly", "--at-least"), "");
}

#[test]
#[ignore = "starts Ruvio: `cargo xtask verify ruvio`"]
fn operator_sees_and_frees_a_lock() {
    let server = Ruvio::start("memory").unwrap();
    let locks = connect(&server.url()).unwrap();
    let [lock, _other] = ["a[1]*", "a1"].map(|name| acquire(&locks, name));
    let ask = |arguments: &[&str]| answer_of(&mut tenure_on(&server.url(), arguments));

    let (_, all, _) = ask(&["list"]);
    assert!(all.contains("a[1]*") && all.contains("a1"), "{all}");
    let (_, some, _) = ask(&["list", "a[1]"]);
    assert!(some.contains("a[1]*") && !some.contains("a1"), "{some}");
    assert!(ask(&["status", "a[1]*"]).1.contains("held"));

    assert_eq!(ask(&["release", "--force", "a[1]*"]).0, 0);
    assert!(lock.renew_now().is_err());
}

#[test]
#[ignore = "starts Ruvio: `cargo xtask verify ruvio`"]
fn unsupported_lock_fails_before_the_work_and_says_why() {
    let server = Ruvio::start("memory").unwrap();
    for line in [
        "run a --fenced",
        "run a --fair --wait 1h",
        "run a --shared",
        "run a --limit 2 --wait 1h",
        "lead a",
    ] {
        let mut command = tenure_on(&server.url(), &Vec::from_iter(line.split(' ')));
        let (status, out, err) = output_of(command.args(["--", "echo", "ran"]));
        assert_eq!((status, &*out), (69, ""), "{line}: {err}");
        assert!(err.contains("Ruvio has no fences"), "{line}: {err}");
    }
    assert_eq!(server.client().unwrap().get("lock:a").unwrap(), None);
}

#[test]
#[ignore = "starts Ruvio: `cargo xtask verify ruvio`"]
fn doctor_warns_only_of_the_default_durability() {
    for (durability, expected) in [("memory", &["persistence"][..]), ("always", &[])] {
        let server = Ruvio::start(durability).unwrap();
        let (status, report) = json_output(&mut tenure_on(&server.url(), &["doctor"]));
        let checks = report.as_array().unwrap().iter();
        let problems = checks.filter(|it| it["status"] != "ok" && it["check"] != "round-trip");
        let problems = Vec::from_iter(problems.map(|it| it["check"].as_str().unwrap()));
        assert_eq!((status, &*problems), (0, expected), "{report:#}");
    }
}

#[test]
#[ignore = "starts Ruvio: `cargo xtask verify ruvio`"]
fn ruvio_accepts_the_permissions_that_doctor_and_the_manual_name() {
    let server = Ruvio::start("always").unwrap();
    let mut admin = server.client().unwrap();
    let mut allow = |rules: &str| {
        let line = format!("ACL SETUSER app on >secret {rules}");
        admin.ok(&Vec::from_iter(line.split(' '))).unwrap();
    };
    let url = server.url().replace("//", "//app:secret@");
    let doctor = || answer_of(&mut tenure_on(&url, &["doctor"])).1;

    allow("~lock:* -@all +set");
    let report = doctor();
    let words = report.split([' ', ',', ';', '\n']);
    let advised = Vec::from_iter(words.filter(|word| word.starts_with('+')));
    allow(&advised.join(" "));
    assert!(!doctor().contains("for this user"), "{report}");

    let page = include_str!("../../../docs/permissions.md");
    let (_, rules) = page.split_once("Ruvio takes `").unwrap();
    allow(rules.split('`').next().unwrap());
    assert!(!doctor().contains("for this user"));

    admin
        .ok(&["ACL", "SETUSER", "default", "resetpass", ">secret"])
        .unwrap();
    let (_, report, _) = output_of(&mut tenure_on(&server.url(), &["doctor"]));
    assert!(
        report.contains("add the password") && !report.contains("allow +"),
        "{report}"
    );
}
