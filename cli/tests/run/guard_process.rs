//! Tests of the guard process, which ends the command if `tenure` is killed.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};
use tenure_support::clean_command;

use crate::harness::{
    CLEANUP_TIMEOUT, MarkerFiles, Redis, Run, Store, TIMEOUT, Tenure, assert_unlocked_script,
    eventually, file_lock_script, on_redis_and_sqlite, random, session_processes,
};

/// Starts a run whose command ignores signals and has a grandchild process.
fn start_stubborn_run(store: &dyn Store, markers: &MarkerFiles, options: &[&str]) -> Run {
    let script = file_lock_script(&markers.path("lock"), &markers.path_string("runs"));
    let script = format!("trap '' TERM INT HUP QUIT; {script}");
    let arguments = [&["a"], options, &["--", "sh", "-c", &script]].concat();
    let run = Tenure::run(store, &arguments).start();
    markers.wait_for("runs");
    run
}

/// Returns the process ID of the guard process of a run.
fn guard_pid(run: &Run) -> i32 {
    let is_guard = |pid: &i32| {
        let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        arguments.starts_with(b"tenure-guard")
    };
    let processes = session_processes(run.session()).into_iter();
    processes
        .map(|(pid, ..)| pid)
        .find(is_guard)
        .expect("a guard")
}

on_redis_and_sqlite! {
    fn killing_tenure_ends_every_process_of_the_command(store) {
        let markers = MarkerFiles::new();
        let mut run = start_stubborn_run(store, &markers, &["--lease", "4s"]);
        let killed_at = Instant::now();
        run.signal(Signal::KILL);
        run.wait();
        assert!(eventually(CLEANUP_TIMEOUT, || run.processes().is_empty()), "{:?}", run.processes());
        // The lock stays taken until its lease expires. When the next run starts, all processes of
        // this run must have ended.
        let remaining = store.remaining_lease("a").expect("the lock must stay taken");
        assert!(remaining <= Duration::from_secs(4));
        let script = assert_unlocked_script(&markers.path("lock"));
        let arguments = ["a", "-w", "20s", "sh", "-c", &script];
        assert_eq!(Tenure::run(store, &arguments).code(), Some(0));
        assert!(killed_at.elapsed() >= Duration::from_secs(1), "the next run started before the lease expired");
    }

    fn command_never_outlives_tenure_whenever_tenure_is_killed(store) {
        for round in 0..60 {
            let markers = MarkerFiles::new();
            let script = file_lock_script(&markers.path("lock"), &markers.path_string("runs"));
            let name = format!("a{round}");
            let arguments = [&name, "sh", "-c", &script];
            let mut run = Tenure::run(store, &arguments).start();
            std::thread::sleep(Duration::from_micros(random(16_000)));
            run.signal(Signal::KILL);
            run.wait();
            let have_ended = eventually(CLEANUP_TIMEOUT, || run.processes().is_empty());
            assert!(have_ended, "round {round}: {:?}", run.processes());
        }
    }

    fn foreground_command_ends_when_tenure_is_killed(store) {
        let markers = MarkerFiles::new();
        let events = markers.path_string("events");
        let arguments = ["a", "--foreground", "--events", &events, "sleep", "100"];
        let mut run = Tenure::run(store, &arguments).start();
        // `tenure` writes the event `started` after it has sent the process ID of the command to
        // the guard process.
        markers.wait_for("events");
        assert!(eventually(TIMEOUT, || markers.read("events").contains("started")));
        run.signal(Signal::KILL);
        run.wait();
        assert!(eventually(CLEANUP_TIMEOUT, || run.processes().is_empty()), "{:?}", run.processes());
    }

    fn stopped_command_ends_when_tenure_is_killed(store) {
        let markers = MarkerFiles::new();
        let mut run = start_stubborn_run(store, &markers, &[]);
        let group = Pid::from_raw(guard_pid(&run)).unwrap();
        kill_process_group(group, Signal::TSTP).unwrap();
        run.signal(Signal::KILL);
        run.wait();
        assert!(eventually(CLEANUP_TIMEOUT, || run.processes().is_empty()), "{:?}", run.processes());
    }

    fn guard_process_ignores_signals_sent_to_its_group(store) {
        let markers = MarkerFiles::new();
        let mut run = start_stubborn_run(store, &markers, &[]);
        let group = Pid::from_raw(guard_pid(&run)).unwrap();
        for signal in [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT, Signal::TSTP] {
            kill_process_group(group, signal).unwrap();
        }
        run.signal(Signal::KILL);
        run.wait();
        assert!(eventually(CLEANUP_TIMEOUT, || run.processes().is_empty()), "{:?}", run.processes());
    }

    fn guard_process_keeps_no_inherited_files_open(store) {
        let markers = MarkerFiles::new();
        markers.write("file", "");
        let script = format!(
            "exec setsid {} run a -- sh -c 'touch {}; sleep 100' 5<{}",
            env!("CARGO_BIN_EXE_tenure"),
            markers.path_string("runs"),
            markers.path_string("file")
        );
        let mut command = clean_command("sh");
        command.args(["-c", &script]).env("TENURE_STORE", store.url());
        let run = Run::start_session(command);
        markers.wait_for("runs");
        let guard_process = guard_pid(&run);
        let mut open_files: Vec<String> = fs::read_dir(format!("/proc/{guard_process}/fd"))
            .unwrap()
            .map(|entry| fs::read_link(entry.unwrap().path()).unwrap().display().to_string())
            .collect();
        // The guard process keeps a pidfd of the command, so that it can kill the command even
        // outside the process group. Unlike an open pipe, a pidfd delays no other process.
        open_files.retain(|file| file != "anon_inode:[pidfd]");
        open_files.sort();
        assert_eq!(open_files.len(), 3, "{open_files:?}");
        assert_eq!(open_files[0], "/dev/null");
        assert!(open_files[1].starts_with("pipe:") && open_files[2].starts_with("pipe:"), "{open_files:?}");
        let environment = fs::read(format!("/proc/{guard_process}/environ")).unwrap();
        assert_eq!(environment, b"");
        run.signal(Signal::TERM);
        run.wait_for_all();
    }

    fn output_pipe_closes_without_waiting_for_the_guard_process(store) {
        // `output` waits until every process has closed the pipe. If the guard process kept the
        // pipe open, this call would not return.
        let output = Tenure::run(store, &["a", "echo", "done"]).output();
        assert_eq!(output.stdout, b"done\n");
    }

    fn background_processes_keep_running_after_the_command_exits(store) {
        let markers = MarkerFiles::new();
        let script = format!(
            "(until [ -e {} ]; do sleep 0.01; done; touch {}) >/dev/null 2>&1 & exit 0",
            markers.path_string("go"),
            markers.path_string("done")
        );
        let mut run = Tenure::run(store, &["a", "--wait-for-work=0", "sh", "-c", &script]).start();
        assert_eq!(run.wait().code(), Some(0));
        assert_eq!(store.remaining_lease("a"), None);
        markers.write("go", "");
        markers.wait_for("done");
        run.wait_for_all();
    }

    fn end_group_option_ends_background_processes_before_the_release(store) {
        for trap in ["", "trap '' TERM; "] {
            let markers = MarkerFiles::new();
            let script = format!(
                "{trap}flock -n {} sh -c 'touch {}; sleep 100; :' & \
                 until [ -e {} ]; do sleep 0.01; done; exit 3",
                markers.path_string("lock"),
                markers.path_string("runs"),
                markers.path_string("runs")
            );
            let arguments = ["a", "--end-group", "--grace", "100ms", "sh", "-c", &script];
            let run = Tenure::run(store, &arguments).start();
            let next = assert_unlocked_script(&markers.path("lock"));
            markers.wait_for("runs");
            let arguments = ["a", "-w", "20s", "sh", "-c", &next];
            assert_eq!(Tenure::run(store, &arguments).code(), Some(0));
            assert_eq!(run.wait_for_all().code(), Some(3));
        }
    }

    fn command_keeps_running_if_the_guard_process_is_killed(store) {
        let markers = MarkerFiles::new();
        let script = format!(
            "touch {}; until [ -e {} ]; do sleep 0.01; done; exit 3",
            markers.path_string("runs"),
            markers.path_string("go")
        );
        let run = Tenure::run(store, &["a", "sh", "-c", &script]).start();
        markers.wait_for("runs");
        let guard_process = Pid::from_raw(guard_pid(&run)).unwrap();
        rustix::process::kill_process(guard_process, Signal::KILL).unwrap();
        assert!(eventually(TIMEOUT, || !run.processes().is_empty()));
        markers.write("go", "");
        assert_eq!(run.wait_for_all().code(), Some(3));
    }
}

#[test]
fn command_outside_the_group_is_killed_without_pidfd() {
    let build = MarkerFiles::new();
    build.write("launcher.c", include_str!("without_pidfd.c"));
    let launcher = build.path_string("launcher");
    let mut compiler = Command::new("cc");
    compiler
        .args(["-o", &launcher])
        .arg(build.path("launcher.c"));
    assert!(compiler.status().unwrap().success());
    if !Command::new(&launcher)
        .arg("true")
        .status()
        .unwrap()
        .success()
    {
        return tenure_support::leave_out("the kernel does not allow a seccomp filter");
    }

    let store = Redis::start();
    for arguments in ["a timeout 100", "b --foreground"] {
        let markers = MarkerFiles::new();
        let mut command = clean_command("setsid");
        command.args([
            &launcher,
            env!("CARGO_BIN_EXE_tenure"),
            "run",
            "--events=events",
        ]);
        command.args(arguments.split(' '));
        command.args(["sh", "-c", ": >runs; exec sleep 100"]);
        command.current_dir(markers.path(""));
        command.env("TENURE_STORE", store.url());
        let run = Run::start_session(command);
        markers.wait_for("runs");
        assert!(eventually(TIMEOUT, || markers
            .read("events")
            .contains("started")));
        run.signal(Signal::KILL);
        run.wait_for_all();
    }
}

/// Until it has left the group of `tenure`, the terminal could suspend it before its first step.
#[test]
fn guard_process_starts_with_the_terminal_signals_blocked() {
    let store = Redis::start();
    let run = start_stubborn_run(&store, &MarkerFiles::new(), &[]);
    let status = fs::read_to_string(format!("/proc/{}/status", guard_pid(&run))).unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigBlk:"));
    let mask = u64::from_str_radix(mask.unwrap().trim(), 16).unwrap();
    for signal in [Signal::TTIN, Signal::TTOU] {
        assert_eq!(mask >> (signal.as_raw() - 1) & 1, 1, "{signal:?}");
    }
}
