//! Tests of `bench`, `completions` and `man`.

use std::io::Read as _;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tenure_support::eventually;
use tenure_support::wait::GROWING_WAITS;

use crate::harness::{json_output, on_each_server, output_of, server, tenure, tenure_on};

#[test]
fn bench_prints_three_measurements_and_leaves_no_keys_behind() {
    on_each_server(|server| {
        let parts = ["acquire_release", "hand_over", "noise"];
        let bench = |time: Duration| {
            let seconds = format!("--seconds={}ms", time.as_millis());
            let arguments = ["bench", &seconds, "--clients", "2"];
            let (status, value) = json_output(&mut tenure_on(&server.url(), &arguments));
            assert_eq!(status, 0);
            value
        };
        // On a busy machine, a short measurement can end before its first round.
        let value = GROWING_WAITS
            .into_iter()
            .map(bench)
            .find(|value| parts.iter().all(|part| value[part]["count"] != 0))
            .expect("a round of each measurement");
        assert_eq!(
            (&value["clients"], &value["interrupted"]),
            (&2.into(), &false.into())
        );
        for part in parts {
            let number = |key: &str| value[part][key].as_f64().unwrap();
            assert!(number("count") >= 1.0, "{value}");
            let percentiles = ["p50_ms", "p90_ms", "p99_ms", "max_ms"].map(number);
            assert!(percentiles.is_sorted() && percentiles[3] > 0.0, "{value}");
        }
        assert_eq!(
            server.client().unwrap().keys().unwrap(),
            Vec::<String>::new()
        );
    });
}

#[test]
fn bench_prints_rows_without_bars_into_a_pipe() {
    let server = server();
    let (status, out, err) = output_of(&mut tenure_on(
        &server.url(),
        &["bench", "--seconds", "100ms"],
    ));
    assert_eq!((status, &*err), (0, ""));
    for part in [
        "acquire and release: ",
        "hand-over to a waiting client: ",
        "scheduling delays of this host: ",
        "  p50 ",
    ] {
        assert!(out.contains(part), "{out}");
    }
    assert!(
        !out.contains('#') && out.lines().all(|line| line.len() <= 80),
        "{out}"
    );
}

#[test]
fn interrupted_bench_prints_its_results_so_far() {
    let server = server();
    let mut command = tenure_on(&server.url(), &["bench", "--seconds", "1h", "--json"]);
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut client = server.client().unwrap();
    let is_measuring = eventually(Duration::from_secs(20), || {
        client.calls("set").unwrap() >= 10
    });
    let pid = Pid::from_raw(child.id().try_into().unwrap()).unwrap();
    kill_process(pid, Signal::INT).unwrap();
    let mut out = String::new();
    child
        .stdout
        .take()
        .unwrap()
        .read_to_string(&mut out)
        .unwrap();
    assert_eq!(
        (is_measuring, child.wait().unwrap().code()),
        (true, Some(0))
    );
    let value: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!(value["interrupted"], true);
    assert!(
        value["acquire_release"]["count"].as_u64() >= Some(1),
        "{value}"
    );
}

#[test]
fn bench_explains_why_the_server_refused_it() {
    let server = server();
    let mut client = server.client().unwrap();
    client
        .ok(&["ACL", "SETUSER", "me", "on", ">s3cret", "~*", "-@all"])
        .unwrap();
    let url = format!("redis://me:s3cret@{}/", server.addr());
    let (status, out, err) = output_of(&mut tenure_on(&url, &["bench", "--seconds", "1s"]));
    assert_eq!((status, &*out), (77, ""));
    assert!(err.contains("set") && !err.contains("s3cret"), "{err}");
    let (status, ..) = output_of(&mut tenure_on(&url, &["bench", "--clients", "0"]));
    assert_eq!(status, 64);
}

#[test]
fn completions_for_every_shell_contain_every_subcommand() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let (status, out, err) = output_of(&mut tenure(&["completions", shell]));
        assert_eq!((status, &*err), (0, ""));
        for word in [
            "status",
            "list",
            "release",
            "watch",
            "doctor",
            "bench",
            "token-stdin",
        ] {
            assert!(out.contains(word), "{shell}: {word}");
        }
    }
    assert_eq!(output_of(&mut tenure(&["completions", "none"])).0, 64);
}

#[test]
fn bash_can_use_the_generated_completions() {
    let (_, script, _) = output_of(&mut tenure(&["completions", "bash"]));
    let call =
        "COMP_WORDS=(tenure sta); COMP_CWORD=1; _tenure tenure sta tenure; echo ${COMPREPLY[@]}";
    let mut bash = std::process::Command::new("bash");
    let bash = bash.args(["--norc", "-c", &format!("{script}\n{call}")]);
    let (status, out, err) = output_of(bash);
    assert_eq!((status, &*out), (0, "status\n"), "{err}");
}

#[test]
fn tenure_and_every_subcommand_have_a_manual_page() {
    let (status, page, err) = output_of(&mut tenure(&["man"]));
    assert_eq!((status, &*err), (0, ""));
    assert!(page.contains(".TH tenure 1") && page.contains(r"tenure\-doctor(1)"));
    assert!(!page.contains(r"tenure\-help(1)"));
    let (status, page, _) = output_of(&mut tenure(&["man", "release"]));
    assert_eq!(status, 0);
    assert!(page.contains(".TH tenure-release 1") && page.contains("token\\-stdin"));
    let (_, page, _) = output_of(&mut tenure(&["man", "run"]));
    assert!(
        page.contains("Do not wait if N others are already waiting"),
        "the manual page must contain all options: {page}"
    );
    let (status, _, err) = output_of(&mut tenure(&["man", "fly"]));
    assert_eq!(status, 64);
    assert!(err.contains("no command `fly`"), "{err}");
}
