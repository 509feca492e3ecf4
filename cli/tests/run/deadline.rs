//! The guard process kills a job whose locks expire while `tenure` is suspended, and no other job.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tenure_support::{assert_in_time, clean_command, wait_until};

use crate::harness::{MarkerFiles, Redis, Run, SqliteFile, Store, Tenure};
use crate::schedule::{replica, wait_for_message};
use crate::terminal::{TENURE, TerminalProgram};

const SHORT_LEASE: &str = "--lease=4s";
const TWO_SHORT_LEASES: Duration = Duration::from_secs(8);

/// Appends to the file `$1.log`, which is the witness of the lock `$1`, until `stop` exists.
const WORK: &str = "echo $$ >$1.id; until [ -e stop ]; do echo job >>$1.log; sleep 0.02; done";

fn files() -> MarkerFiles {
    let files = MarkerFiles::new();
    files.write("work", WORK);
    files
}

/// Starts `tenure`, and returns once the job works. `job` is a shell line.
fn start(store: &dyn Store, files: &MarkerFiles, arguments: &str, job: &str) -> Run {
    let job = format!("cd {}; {job}", files.path_string(""));
    let arguments = Vec::from_iter(arguments.split(' ').chain(["sh", "-c", &job]));
    let tenure = Tenure::without_store(&arguments).env("TENURE_STORE", store.url());
    let run = tenure.start_with_stderr(&files.path("messages"));
    files.wait_for("a.log");
    run
}

fn is_alive(files: &MarkerFiles, name: &str) -> bool {
    let id = files.read(&format!("{name}.id"));
    let stat = fs::read_to_string(format!("/proc/{}/stat", id.trim()));
    stat.is_ok_and(|stat| !stat.contains(") Z "))
}

/// Lets a rival wait for the lock, and checks that the job has not written after it. With the
/// default lease, the guard process has 3 s to kill the job.
#[track_caller]
fn assert_rival_is_alone(store: &dyn Store, files: &MarkerFiles, name: &str) {
    let log = format!("{name}.log");
    let work = format!("echo rival >>{}", files.path_string(&log));
    let rival = Tenure::run(store, &[name, "--wait=1m", "sh", "-c", &work]);
    assert_eq!(rival.code(), Some(0));

    let has_overlapped = || files.read(&log).contains("rival\njob");
    wait_until("the job has ended or written", || {
        has_overlapped() || !is_alive(files, name)
    });
    assert!(!has_overlapped(), "`{name}` has two holders");
}

/// Checks that the job still writes after two leases.
#[track_caller]
fn assert_job_outlasts_two_leases(files: &MarkerFiles) {
    let until = Instant::now() + TWO_SHORT_LEASES;
    let mut length = usize::MAX;
    wait_until("the job has ended, or has written after two leases", || {
        if Instant::now() >= until {
            length = length.min(files.read("a.log").len());
        }
        files.read("a.log").len() > length || !is_alive(files, "a")
    });

    // A stall of the machine can cost the lock. Only the guard process kills without a message.
    let messages = files.read("messages");
    assert_in_time!(
        is_alive(files, "a") || !messages.contains("in time"),
        "{messages}"
    );
    assert!(is_alive(files, "a"), "{messages}");
}

fn stop_and_resume(store: &dyn Store, options: &str, job: &str) {
    let files = files();
    let run = start(store, &files, &format!("run {options}"), job);
    run.signal(Signal::STOP);
    assert_rival_is_alone(store, &files, "a");

    run.signal(Signal::CONT);
    assert_eq!(run.wait_for_all().code(), Some(76));
    assert!(files.read("messages").contains("was lost"));
}

#[test]
fn rule_s4_job_of_a_stopped_tenure_ends_before_the_next_holder_begins() {
    stop_and_resume(&Redis::start(), "a", "exec sh work a");
}

#[test]
fn deadline_reaches_work_under_timeout_and_counts_every_lock() {
    stop_and_resume(&SqliteFile::new(), "b --also=a", "timeout 100 sh work a; :");
}

#[test]
fn deadline_reaches_a_command_in_the_foreground() {
    stop_and_resume(&Redis::start(), "a --foreground", "exec sh work a");
}

/// A shell plays a `tenure` that is suspended before it has named the command to its guard.
#[test]
fn deadline_reaches_a_command_that_has_only_just_started() {
    let files = files();
    let script = format!(
        "set -m; mkfifo pipe; (exec -a tenure-guard {TENURE} tenure-guard <pipe) & exec 3>pipe
        sh work a & until [ -e a.log ]; do :; done; echo +1 >&3; exec sleep 100"
    );
    let mut command = clean_command("setsid");
    command.args(["bash", "-c", &script]);
    command.current_dir(files.path(""));
    let _session = Run::start_session(command);
    files.wait_for("a.log");
    wait_until("the job has ended", || !is_alive(&files, "a"));
}

#[test]
fn rule_s4_ctrl_z_on_parallel_runs_gives_no_second_holder() {
    let store = Redis::start();
    let files = files();
    // As under `make -j2`, both runs have the terminal as their input. The job needs bash, because
    // dash cannot stop while a child of its `vfork` is stopped.
    let run = |name| format!("{TENURE} run {name} -- bash work {name} <&3");
    let [a, b] = ["a", "b"].map(run);
    let script = format!("exec 3<&0; {a} & a=$!; {b} & wait $!; b=$?; wait $a; echo ended $? $b");
    files.write("script", &script);
    let mut terminal = TerminalProgram::shell(&store);
    terminal.press(&format!("cd {}; sh script\n", files.path_string("")));
    files.wait_for("a.log");
    files.wait_for("b.log");

    terminal.press("\u{1a}");
    terminal.wait_for("Stopped");
    std::thread::scope(|scope| {
        for name in ["a", "b"] {
            scope.spawn(|| assert_rival_is_alone(&store, &files, name));
        }
    });
    terminal.press("fg\n");
    terminal.wait_for("ended 76 76");
}

#[test]
fn job_that_ignores_a_loss_has_no_deadline() {
    let store = Redis::start();
    let files = files();
    let arguments = format!("run a {SHORT_LEASE} --on-lost=ignore");
    let run = start(&store, &files, &arguments, "exec sh work a");
    run.signal(Signal::STOP);
    assert_job_outlasts_two_leases(&files);
}

#[test]
fn service_of_a_job_that_has_ended_in_time_is_spared() {
    let store = Redis::start();
    let files = files();
    // The job ends once it has suspended `tenure`.
    let job = "sh work a & kill -STOP $PPID";
    let _run = start(&store, &files, &format!("run a {SHORT_LEASE}"), job);
    assert_job_outlasts_two_leases(&files);
}

/// Otherwise `tenure` would wait for each answer, while it should stop the workers. The test plays
/// `tenure`, which can kill its guard process before it asks.
#[test]
fn guard_process_that_has_spared_a_job_still_answers() {
    let has_state = |process: &Child, state| {
        let stat = fs::read_to_string(format!("/proc/{}/stat", process.id()));
        stat.unwrap().contains(state)
    };
    let mut job = clean_command("true").spawn().unwrap();
    wait_until("the job has ended", || has_state(&job, ") Z "));
    let mut command = clean_command(TENURE);
    command.arg0("tenure-guard").arg("tenure-guard");
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut guard = command.process_group(0).spawn().unwrap();

    // The job's ID, a deadline that passes at once, and a question.
    let mut pipe = guard.stdin.take().unwrap();
    let messages = format!("{}\n+0\n?\n", job.id());
    pipe.write_all(messages.as_bytes()).unwrap();
    let answers = guard.stdout.as_mut().unwrap();
    answers.read_exact(&mut [0; b"!\0".len()]).unwrap();
    wait_until("it waits again", || has_state(&guard, ") S "));

    pipe.write_all(b"?\n").unwrap();
    drop(pipe);
    assert_eq!(guard.wait_with_output().unwrap().stdout, [0]);
    job.wait().unwrap();
}

#[test]
fn workers_of_a_command_that_was_killed_are_not_spared() {
    let store = Redis::start();
    let files = files();
    let job = "sh work a & kill -STOP $PPID; kill -KILL $$";
    let _leader = start(&store, &files, &format!("lead a {SHORT_LEASE}"), job);
    wait_until("the worker has ended", || !is_alive(&files, "a"));
}

#[test]
fn workers_of_a_command_that_exits_at_term_are_not_spared() {
    let store = Redis::start();
    let files = files();
    let job = "trap 'kill -STOP $PPID; exit' TERM; (trap '' TERM; exec sh work a) & wait";
    let run = start(&store, &files, "run a --grace=1h", job);
    run.signal(Signal::TERM);
    assert_rival_is_alone(&store, &files, "a");
}

#[test]
fn job_may_use_a_grace_that_is_longer_than_its_lease() {
    let store = SqliteFile::new();
    let files = files();
    let arguments = format!("run a {SHORT_LEASE} --grace=1h");
    let run = start(&store, &files, &arguments, "trap '' TERM; exec sh work a");
    run.signal(Signal::TERM);
    assert_job_outlasts_two_leases(&files);
}

#[test]
fn job_keeps_its_grace_after_the_time_limit() {
    let store = Redis::start();
    let files = files();
    // The first deadline is at 13.5 s. The renewal at 9 s gives the job until 21.5 s.
    let events = files.path_string("events");
    let arguments = format!("run a --lease=15s --time-limit=10s --grace=1h --events={events}");
    let run = start(&store, &files, &arguments, "trap '' TERM; exec sh work a");
    wait_for_message(&files, "messages", "the time limit");
    assert_eq!(run.wait_for_all().code(), Some(124));
    // Only `tenure` reports its KILL, and it sends that at the end of the grace.
    assert_in_time!(files.read("events").contains(r#""killed""#));
}

#[test]
fn blocked_standard_error_costs_no_job() {
    let store = Redis::start();
    let files = files();
    let (_unread, mut pipe) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&pipe, true).unwrap();
    while pipe.write(&[0; 4_096]).is_ok() {}
    rustix::io::ioctl_fionbio(&pipe, false).unwrap();

    let mut command = clean_command("setsid");
    command.args(["sh", "-c", "exec \"$@\" 2>&0 </dev/null", "sh", TENURE]);
    command.args(["run", "a", SHORT_LEASE, "--verbose", "--events=messages"]);
    command.args(["sh", "work", "a"]);
    command.env("TENURE_STORE", store.url());
    command.current_dir(files.path(""));
    let _run = Run::start_session_with_input(command, Stdio::from(pipe));
    files.wait_for("a.log");
    assert_job_outlasts_two_leases(&files);
}

#[test]
fn later_term_of_a_leader_outlasts_two_leases() {
    let store = Redis::start();
    let files = files();
    let job = "if [ -e a.log ]; then exec sh work a; fi; : >a.log; exec sleep 100";
    let _leader = start(&store, &files, &format!("lead a {SHORT_LEASE}"), job);
    store.delete("a");
    wait_until("the second term works", || !files.read("a.log").is_empty());
    assert_job_outlasts_two_leases(&files);
}

#[test]
fn leader_does_not_take_a_kill_by_its_guard_process_for_a_crash() {
    let store = Redis::start();
    let files = files();
    let arguments = format!("lead a {SHORT_LEASE}");
    let leader = start(&store, &files, &arguments, "exec sh work a");
    leader.signal(Signal::STOP);
    wait_until("the job has ended", || !is_alive(&files, "a"));
    leader.signal(Signal::CONT);
    wait_until("the second term works", || is_alive(&files, "a"));
}

#[test]
fn later_run_of_a_schedule_outlasts_two_leases() {
    let store = SqliteFile::new();
    let files = files();
    let job = "[ $(wc -l <runs) -gt 1 ] && exec sh work a";
    let _loop = replica(&store, &files, "messages", SHORT_LEASE, job);
    files.wait_for("a.log");
    assert_job_outlasts_two_leases(&files);
}
