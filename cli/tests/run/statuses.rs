//! Tests of the exit statuses and of the messages that explain them.

use std::path::Path;
use std::process::Output;
use std::time::{Duration, Instant};

use tenure_support::wait::GROWING_WAITS;
use tenure_support::{assert_in_time, clean_command};

use crate::harness::{
    MarkerFiles, Redis, Run, SqliteFile, Store, TIMEOUT, Tenure, ending_signal, eventually,
    on_redis_and_sqlite,
};

/// Starts a run that holds the lock until the test drops the returned `Run`.
pub(crate) fn start_holder(store: &dyn Store, name: &str) -> Run {
    let run = Tenure::run(store, &[name, "sleep", "100"]).start();
    assert!(eventually(TIMEOUT, || store
        .remaining_lease(name)
        .is_some()));
    run
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

on_redis_and_sqlite! {
    fn run_exits_with_the_status_of_the_command(store) {
        for code in [0, 3, 75, 255] {
            let exit_script = format!("exit {code}");
            let output = Tenure::run(store, &["a", "--", "sh", "-c", &exit_script]).output();
            assert_eq!(output.status.code(), Some(code));
            assert_eq!(stderr(&output), "", "{code}");
            assert_eq!(store.remaining_lease("a"), None);
        }
    }

    fn refused_run_prints_who_holds_the_lock(store) {
        let _holder = start_holder(store, "a");
        let output = Tenure::run(store, &["a", "true"]).output();
        assert_eq!(output.status.code(), Some(75));
        let text = stderr(&output);
        assert_eq!(text.lines().count(), 1, "{text}");
        for part in ["tenure: `a` is held by ", " since 20", ", lease expires in ", "--wait 30s"] {
            assert!(text.contains(part), "{text}");
        }
        let output = Tenure::run(store, &["a", "-q", "true"]).output();
        assert_eq!((output.status.code(), &*stderr(&output)), (Some(75), ""));
        let output = Tenure::run(store, &["a", "-E", "0", "true"]).output();
        assert_eq!((output.status.code(), &*stderr(&output)), (Some(0), ""));
        let output = Tenure::run(store, &["a", "-E", "0", "--verbose", "true"]).output();
        assert_eq!(output.status.code(), Some(0));
        assert!(stderr(&output).contains("`a` is held by "), "{}", stderr(&output));
        let output = GROWING_WAITS
            .iter()
            .map(|wait| format!("--wait={}ms", wait.as_millis()))
            .map(|wait| Tenure::run(store, &["a", "-E", "9", &wait, "true"]).output())
            .find(|output| output.status.code() != Some(69))
            .expect("a reply within the wait");
        assert_eq!(output.status.code(), Some(9));
        assert!(stderr(&output).contains("gave up waiting"));
        assert!(!stderr(&output).contains("waiting for"), "cron would send this message by mail");
    }

    fn stale_holder_is_reported_even_with_the_quiet_option(store) {
        let _holder = start_holder(store, "a");
        let arguments = ["a", "-q", "-E", "0", "--stale-after", "1ms", "true"];
        let text = stderr(&Tenure::run(store, &arguments).output());
        assert!(text.starts_with("tenure: warning: held for "), "{text}");
        let arguments = ["a", "-q", "--stale-after", "1h", "true"];
        assert_eq!(stderr(&Tenure::run(store, &arguments).output()), "");
    }

    fn refused_run_prints_the_label_of_the_holder(store) {
        let run = Tenure::run(store, &["a", "--label", "nightly", "sleep", "100"]).start();
        assert!(eventually(TIMEOUT, || store.remaining_lease("a").is_some()));
        let text = stderr(&Tenure::run(store, &["a", "true"]).output());
        assert!(text.contains(&format!(":{} ", run.session())), "{text}");
        assert!(text.contains("held by nightly@"), "{text}");
        // A long label is shortened.
        let arguments = ["b", "--label", &"long".repeat(99), "sleep", "100"];
        let run = Tenure::run(store, &arguments).start();
        assert!(eventually(TIMEOUT, || store.remaining_lease("b").is_some()));
        let text = stderr(&Tenure::run(store, &["b", "true"]).output());
        assert!(text.contains("held by longlong"), "{text}");
        assert!(text.contains(&format!(":{} ", run.session())), "{text}");
    }

    fn nested_run_with_the_same_lock_name_is_refused(store) {
        let tenure = env!("CARGO_BIN_EXE_tenure");
        let inner_run = ["a", "--pass-store", "--", tenure, "run", "a", "-w", "forever", "true"];
        let output = Tenure::run(store, &inner_run).output();
        assert_eq!(output.status.code(), Some(75));
        assert!(stderr(&output).contains("already runs under `a`"));
        // An inner run can use another lock name. After the outer run has ended, its `TENURE_HELD`
        // no longer prevents a run with the same name.
        let inner_run = ["a", "--pass-store", "--", tenure, "run", "b", "true"];
        assert_eq!(Tenure::run(store, &inner_run).code(), Some(0));
        let markers = MarkerFiles::new();
        let save_script = format!("echo $TENURE_HELD > {}", markers.path_string("held"));
        assert_eq!(Tenure::run(store, &["a", "sh", "-c", &save_script]).code(), Some(0));
        let lock_list = markers.read("held");
        let later_run = Tenure::run(store, &["a", "true"]).env("TENURE_HELD", lock_list.trim());
        assert_eq!(later_run.code(), Some(0));
    }

    fn run_dies_of_the_same_signal_as_its_command(store) {
        for (name, number) in [("TERM", 15), ("INT", 2), ("HUP", 1), ("QUIT", 3), ("SEGV", 11)] {
            let kill_script = format!("kill -{name} $$");
            let output = Tenure::run(store, &["a", "sh", "-c", &kill_script]).output();
            assert_eq!(ending_signal(output.status), Some(number), "{name}");
        }
        // If KILL has ended the command, `tenure` does not die of KILL itself, but exits with a
        // status.
        assert_eq!(Tenure::run(store, &["a", "sh", "-c", "kill -KILL $$"]).code(), Some(137));
        assert_eq!(store.remaining_lease("a"), None);
    }

    fn non_executable_and_missing_commands_have_different_exit_statuses(store) {
        let markers = MarkerFiles::new();
        markers.write("script", "true");
        for (program, status) in [
            ("/no/such/command", 127),
            ("no-such-command", 127),
            ("/etc/passwd", 126),
            ("/", 126),
            (&markers.path_string("script"), 126),
        ] {
            let output = Tenure::run(store, &["a", program]).output();
            assert_eq!(output.status.code(), Some(status), "{program}");
            let text = stderr(&output);
            assert!(text.contains(program), "{text}");
            let names_the_lock = text.contains(" was not found (the lock is `a`)");
            assert_eq!(names_the_lock, status == 127, "{text}");
            assert_eq!(store.remaining_lease("a"), None);
        }
    }

    fn invalid_arguments_are_usage_errors(store) {
        for arguments in [
            &["a", "--bogus", "true"][..],
            &["a", "--wait", "soon", "true"],
            &["a", "-E", "600", "true"],
            &["a", "--lease", "1ms", "true"],
            &["a", "--lease", "90d", "true"],
            &["", "true"],
            &[&"n".repeat(1_025), "true"],
            &["a", "--events", "x", "--events-fd", "3", "true"],
            &["a"],
            &[],
        ] {
            let output = Tenure::run(store, arguments).output();
            assert_eq!(output.status.code(), Some(64), "{arguments:?}");
            assert!(!stderr(&output).is_empty(), "{arguments:?}");
        }
    }

    fn command_environment_describes_the_lock_but_not_the_store(store) {
        let url = store.url();
        let arguments = ["a", "--fenced", "--lease", "7s", "env"];
        let tenure = Tenure::run(store, &arguments).env("TENURE_STORE_FILE", "/none");
        let output = String::from_utf8(tenure.output().stdout).unwrap();
        let has_line = |line: &str| output.lines().any(|output_line| output_line == line);
        assert!(has_line("TENURE_NAME=a") && has_line("TENURE_LEASE_MS=7000"), "{output}");
        let fence = output.lines().find_map(|line| line.strip_prefix("TENURE_FENCE="));
        assert!(fence.is_some_and(|fence| fence.parse::<u64>().is_ok()), "{output}");
        assert!(output.contains("\nTENURE_TOKEN=tn1:"), "{output}");
        assert!(!output.contains(&url) && !output.contains("TENURE_STORE"), "{output}");

        let tenure = Tenure::run(store, &["a", "--pass-store", "env"]).env("TENURE_FENCE", "1");
        let output = String::from_utf8(tenure.output().stdout).unwrap();
        assert!(output.lines().any(|line| line == format!("TENURE_STORE={url}")), "{output}");
        assert!(!output.contains("TENURE_FENCE"), "the fencing token of another lock: {output}");
    }

    fn options_after_the_command_are_passed_to_the_command(store) {
        let output = Tenure::run(store, &["a", "printf", "%s", "-n"]).output();
        assert_eq!(output.stdout, b"-n");
        let output = Tenure::run(store, &["a", "--", "printf", "%s", "--wait"]).output();
        assert_eq!(output.stdout, b"--wait");
    }

    fn run_is_refused_if_the_queue_is_full(store) {
        let _holder = start_holder(store, "a");
        // This run has no `--max-waiters`. With this option, `tenure` would refuse the run if one
        // of the runs below entered the queue first.
        let arguments = ["a", "-w", "forever", "--fair", "true"];
        let waiter = Tenure::run(store, &arguments).start();
        // A run with `--max-waiters 1` is refused as soon as `waiter` is in the queue. Until then,
        // each of these runs waits for 2 s.
        let arguments_with_limit = ["a", "-w", "2s", "--max-waiters", "1", "true"];
        let is_refused = eventually(TIMEOUT, || {
            let output = Tenure::run(store, &arguments_with_limit).output();
            assert_eq!(output.status.code(), Some(75));
            stderr(&output).contains("; the queue is full (--max-waiters 1)")
        });
        assert!(is_refused);
        assert!(!waiter.processes().is_empty());
    }

    fn at_least_option_keeps_the_lock_taken_after_the_command_has_ended(store) {
        let arguments = ["a", "--at-least", "100s", "true"];
        assert_eq!(Tenure::run(store, &arguments).code(), Some(0));
        let output = Tenure::run(store, &arguments).output();
        assert_eq!(output.status.code(), Some(75));
        let text = stderr(&output);
        assert!(text.starts_with("tenure: `a` already ran on "), "{text}");
        assert!(text.contains("; may run again in "), "{text}");
        assert!(!text.contains("--wait"), "30 s would be too short: {text}");
    }
}

#[test]
fn nested_run_is_recognized_even_if_the_store_url_is_written_differently() {
    let store = Redis::start();
    let port = store.0.addr().port();
    let outer_url = format!("redis://127.0.0.1:{port}");
    let inner_url = format!("redis://localhost:{port}/0?reply_timeout=4s");
    let tenure = env!("CARGO_BIN_EXE_tenure");
    for wait in ["0", "forever"] {
        let arguments = [
            "a", "--", tenure, "run", "a", "--store", &inner_url, "-w", wait, "true",
        ];
        let output = Tenure::with_url(&outer_url, &arguments).output();
        assert_eq!(output.status.code(), Some(75));
        assert!(
            stderr(&output).contains("already runs under `a`"),
            "{}",
            stderr(&output)
        );
    }
}

#[test]
fn too_low_limit_of_open_files_is_reported() {
    let markers = MarkerFiles::new();
    for limit in [5, 6, 8, 10, 12] {
        let script = format!(
            "ulimit -n {limit}; exec {} run a true",
            env!("CARGO_BIN_EXE_tenure")
        );
        let mut command = clean_command("sh");
        command
            .args(["-c", &script])
            .env("XDG_STATE_HOME", markers.path("state"));
        let output = command.output().unwrap();
        assert_eq!(
            output.status.code(),
            Some(71),
            "{limit}: {}",
            stderr(&output)
        );
        assert!(
            stderr(&output).contains("Too many open files"),
            "{}",
            stderr(&output)
        );
    }
}

#[test]
fn missing_lock_name_is_a_usage_error_with_an_explanation() {
    for arguments in [
        &["run", "--", "./job.sh", "arg"][..],
        &["run", "--wait", "5s", "--fair", "--", "./job.sh", "arg"],
        &["run", "--", "./job.sh"],
        &["run", "-n", "--"],
    ] {
        let output = Tenure::without_store(arguments).output();
        assert_eq!(output.status.code(), Some(64), "{arguments:?}");
        let text = stderr(&output);
        let expected = "the name of the lock comes first: tenure run NAME -- COMMAND";
        assert!(text.contains(expected), "{arguments:?}: {text}");
    }
}

#[test]
fn errors_explain_which_durations_and_leases_are_valid() {
    let markers = MarkerFiles::new();
    let run = |arguments: &[&str]| {
        let run = Tenure::without_store(arguments).env("XDG_STATE_HOME", markers.path("state"));
        stderr(&run.output())
    };
    let text = run(&["run", "a", "--wait", "soon", "true"]);
    assert!(text.contains("a duration such as 250ms"), "{text}");
    let text = run(&["run", "a", "--lease", "0", "true"]);
    assert!(text.contains("use 20ms to 30d"), "{text}");
    let text = run(&["run", "a", "--events", "/no/such/file", "true"]);
    assert!(
        text.contains("cannot write events to /no/such/file: "),
        "{text}"
    );
}

#[test]
fn help_and_version_exit_with_status_0() {
    for arguments in [
        &["--help"][..],
        &["--version"],
        &["run", "--help"],
        &["run", "-h"],
    ] {
        let output = Tenure::without_store(arguments)
            .env("TENURE_STORE", "redis://:s3cret@h/")
            .output();
        assert_eq!(output.status.code(), Some(0), "{arguments:?}");
        let text = String::from_utf8(output.stdout).unwrap();
        assert!(!text.is_empty() && !text.contains("s3cret"), "{text}");
        assert!(!text.contains('\u{1b}'), "colours in a pipe: {text}");
    }
}

#[test]
fn short_help_fits_on_a_screen() {
    let output = Tenure::without_store(&["run", "-h"]).output();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.starts_with("Example: "), "{text}");
    assert!(text.lines().count() <= 24, "{}", text.lines().count());
    assert!(
        text.lines().all(|line| line.chars().count() <= 80),
        "{text}"
    );
}

#[test]
fn default_store_is_a_file_in_the_state_directory() {
    use std::os::unix::fs::PermissionsExt as _;

    let markers = MarkerFiles::new();
    let state = markers.path("deep/down/my state%");
    let run = |arguments: &[&str]| Tenure::without_store(arguments).env("XDG_STATE_HOME", &state);
    assert_eq!(run(&["run", "a", "sh", "-c", "exit 3"]).code(), Some(3));
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    let file = state.join("tenure/locks.db");
    assert_eq!((mode(&file), mode(file.parent().unwrap())), (0o600, 0o700));
    // All runs use the same default store.
    let holder = run(&["run", "a", "-w", "forever", "sleep", "100"]).start();
    assert!(eventually(TIMEOUT, || {
        run(&["run", "a", "true"]).code() == Some(75)
    }));
    assert_eq!(run(&["run", "b", "true"]).code(), Some(0));
    drop(holder);

    let home = markers.path("home");
    let run = Tenure::without_store(&["run", "a", "true"]).env("HOME", &home);
    // A relative path in `XDG_STATE_HOME` is ignored.
    assert_eq!(run.env("XDG_STATE_HOME", "state").code(), Some(0));
    assert!(home.join(".local/state/tenure/locks.db").exists());

    let output = Tenure::without_store(&["run", "a", "true"]).output();
    assert_eq!(output.status.code(), Some(73), "{}", stderr(&output));
    let message = stderr(&output);
    assert!(
        message.contains("/dev/null/state/tenure") && message.contains("--store"),
        "{message}"
    );
}

#[test]
fn empty_store_variable_is_an_error() {
    let markers = MarkerFiles::new();
    let run = |arguments: &[&str]| {
        Tenure::without_store(arguments).env("XDG_STATE_HOME", markers.path("state"))
    };
    let arguments = ["run", "a", "true"];
    for variable in ["TENURE_STORE", "TENURE_STORE_FILE"] {
        let output = run(&arguments).env(variable, "").output();
        assert_eq!(output.status.code(), Some(64), "{variable}");
        let message = format!("{variable} is set but empty");
        assert!(stderr(&output).contains(&message), "{}", stderr(&output));
    }
    let output = run(&["run", "--store", "", "a", "true"]).output();
    assert_eq!(output.status.code(), Some(64));
    assert!(stderr(&output).contains("--store is empty"));
    assert!(!markers.has("state"), "the default store was used");
}

#[test]
fn verbose_option_prints_which_store_is_used() {
    let markers = MarkerFiles::new();
    let run = Tenure::without_store(&["run", "a", "-v", "true"])
        .env("XDG_STATE_HOME", markers.path("state"));
    let message = stderr(&run.output());
    let file = markers.path_string("state/tenure/locks.db");
    let store = format!("tenure: using the file {file} (default)");
    let locks = format!(r#"tenure: locks: file "{file}", prefix "lock:", mode lease"#);
    assert_eq!(message, format!("{store}\n{locks}\ntenure: acquired `a`\n"));
}

#[test]
fn invalid_store_is_a_usage_error() {
    let like_url = Tenure::without_store(&["doctor"]).env("TENURE_STORE_FILE", "/dev/null/a:b");
    assert!(stderr(&like_url.output()).contains("Not a directory"));

    for tenure in [
        Tenure::without_store(&["run", "a", "true"]).env("TENURE_STORE_FILE", "/no/such/file"),
        Tenure::without_store(&["run", "a", "true"]).env("TENURE_STORE_FILE", "redis://:s3cret@h"),
        Tenure::without_store(&["doctor"]).env("TENURE_STORE_FILE", "host=h password=s3cret"),
        Tenure::with_url("ftp://s3cret@h/", &["a", "true"]),
        Tenure::with_url(":s3cret", &["a", "true"]),
    ] {
        let output = tenure.output();
        assert_eq!(output.status.code(), Some(64));
        assert!(!stderr(&output).contains("s3cret"), "{}", stderr(&output));
    }
}

#[test]
fn unreachable_store_and_denied_access_have_different_exit_statuses() {
    let output = Tenure::with_url("redis://127.0.0.1:1/", &["a", "true"]).output();
    assert_eq!(output.status.code(), Some(69), "{}", stderr(&output));
    let silent_server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!(
        "redis://127.0.0.1:{}/?connect_timeout=200ms&reply_timeout=200ms",
        silent_server.local_addr().unwrap().port()
    );
    let output = Tenure::with_url(&url, &["a", "true"]).output();
    assert_eq!(output.status.code(), Some(69), "{}", stderr(&output));
    // `-E` sets the exit status for a lock that is taken. Here, the store does not reply, so `-E`
    // has no effect. The run ends when its wait of 200 ms is over, although the client could try to
    // connect for a minute.
    let url = format!(
        "redis://{}/?connect_timeout=1m",
        silent_server.local_addr().unwrap()
    );
    let started_at = Instant::now();
    let output = Tenure::with_url(&url, &["a", "-w", "200ms", "-E", "0", "true"]).output();
    assert_eq!(output.status.code(), Some(69), "{}", stderr(&output));
    assert_in_time!(started_at.elapsed() < Duration::from_secs(20));

    let store = Redis::with_arguments(&["--requirepass", "right"]);
    let markers = MarkerFiles::new();
    let url = |password: &str| {
        let path = store.0.socket_path();
        format!("redis+unix://:{password}@{}", path.display())
    };
    let output = Tenure::with_url(&url("wr0ng"), &["a", "true"]).output();
    assert_eq!(output.status.code(), Some(77), "{}", stderr(&output));
    assert!(!stderr(&output).contains("wr0ng"));
    markers.write("store", &format!("{}\n", url("right")));
    let tenure = Tenure::without_store(&["run", "a", "true"]);
    assert_eq!(
        tenure
            .env("TENURE_STORE_FILE", markers.path("store"))
            .code(),
        Some(0)
    );
}

/// If root runs this test, `tenure` runs without the capabilities that bypass file permissions.
#[test]
fn store_file_without_write_permission_is_reported_as_denied_access() {
    use std::os::unix::fs::PermissionsExt as _;

    let markers = MarkerFiles::new();
    markers.write("locks.db", "");
    let file = markers.path("locks.db");
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o000)).unwrap();
    let url = format!("sqlite://{}", file.display());
    let capabilities = "-dac_override,-dac_read_search";
    let mut command = clean_command("setpriv");
    match rustix::process::geteuid().is_root() {
        true => command.args(["--bounding-set", capabilities, env!("CARGO_BIN_EXE_tenure")]),
        false => {
            command = clean_command(env!("CARGO_BIN_EXE_tenure"));
            &mut command
        }
    };
    let output = command.args(["run", "a", "true"]).env("TENURE_STORE", url);
    let output = output.output().unwrap();
    assert_eq!(output.status.code(), Some(77), "{}", stderr(&output));
}

#[test]
fn option_c_runs_a_line_in_the_shell() {
    let store = Redis::start();
    let line = "echo $TENURE_NAME | tr a b; exit 3";
    for tenure in [
        Tenure::run(&store, &["a", "-c", line]),
        Tenure::lead(&store, &["--command", line, "a"]),
    ] {
        let output = tenure.env("SHELL", "").output();
        assert_eq!(
            (output.status.code(), &output.stdout[..]),
            (Some(3), &b"b\n"[..])
        );
    }
    let output = Tenure::run(&store, &["a", "-c", "line"])
        .env("SHELL", "echo")
        .output();
    assert_eq!(output.stdout, b"-c line\n");
    for arguments in [
        &["a", "-c", "true", "extra"][..],
        &["a", "-c"],
        &["-c", "true"],
        &["a"],
    ] {
        assert_eq!(
            Tenure::run(&store, arguments).code(),
            Some(64),
            "{arguments:?}"
        );
    }
}

#[test]
fn script_that_cannot_find_its_interpreter_gets_the_cause() {
    let (store, markers) = (SqliteFile::new(), MarkerFiles::new());
    for (content, cause) in [
        (r"#!/bin/sh\r\ntrue\r\n", "it has Windows line ends"),
        (r"#! /no/python -u\n", "`/no/python`, is missing"),
    ] {
        // A file that this process has written may still be open in a child of another test.
        let script = markers.path_string("job");
        let write = format!("printf '{content}' >{script}; chmod +x {script}");
        assert_eq!(
            Tenure::run(&store, &["a", "sh", "-c", &write]).code(),
            Some(0)
        );

        let path = format!("/usr/bin:/bin:{}", markers.path_string(""));
        for program in [&script, "job"] {
            let output = Tenure::run(&store, &["a", program])
                .env("PATH", &path)
                .output();
            assert_eq!(output.status.code(), Some(127));
            assert!(stderr(&output).contains(cause), "{output:?}");
        }
    }
}

#[test]
fn finished_job_is_not_stale() {
    let store = crate::harness::Redis::start();
    let arguments = [
        "a",
        "--at-least=1h",
        "--stale-after=1ms",
        "-E0",
        "sleep",
        "0.01",
    ];
    for _ in 0..2 {
        let output = Tenure::run(&store, &arguments).output();
        assert_eq!((output.status.code(), &*stderr(&output)), (Some(0), ""));
    }
}
