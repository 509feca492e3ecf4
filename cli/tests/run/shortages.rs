//! Tests of `tenure schedule` on a system that refuses threads or files.

use std::fs;
use std::process::Command;

use rustix::process::{Resource, Rlimit, getrlimit, getuid, prlimit};
use tenure_support::{Cut, Proxy, clean_command, wait_until};

use crate::harness::{MarkerFiles, Redis, Run, Store as _};
use crate::schedule::{replica, stop, wait_for_message};

const RETRYING: &str = "cannot request `a`, retrying: ";

/// Returns how often the main thread has gone to sleep. A silent retry shows in nothing else.
fn count_sleeps(run: &Run) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", run.session())).unwrap();
    let count = status
        .lines()
        .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
    count.unwrap().trim().parse().unwrap()
}

fn has_request_thread(run: &Run) -> bool {
    let threads = fs::read_dir(format!("/proc/{}/task", run.session())).unwrap();
    let mut names = threads
        .flatten()
        .flat_map(|thread| fs::read(thread.path().join("comm")));
    names.any(|name| name == b"tenure-request\n")
}

/// Builds a command to which the limit for threads applies. Root is exempt, so it changes its user
/// ID, and keeps only its access to the files of the test.
fn as_ordinary_user(program: &str) -> Command {
    if !getuid().is_root() {
        return clean_command(program);
    }
    let mut command = clean_command("setpriv");
    command.args([
        "--reuid=65534",
        "--inh-caps=+dac_override",
        "--ambient-caps=+dac_override",
        program,
    ]);
    command
}

#[test]
fn refused_file_is_reported_once_and_costs_no_attempt() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    let job = "[ -e go ] && exit; : >began; until [ -e go ]; do sleep 0.02; done; exit 3";
    let run = replica(&store, &files, "log", "--attempts=2 --grace=0", job);
    files.wait_for("began");
    let usual = getrlimit(Resource::Nofile);
    let low = Rlimit {
        current: Some(3),
        ..usual
    };
    prlimit(Some(run.pid()), Resource::Nofile, low).unwrap();
    files.write("go", "");

    wait_for_message(&files, "log", RETRYING);
    let sleeps = count_sleeps(&run);
    wait_until("the loop has retried", || count_sleeps(&run) >= sleeps + 2);
    prlimit(Some(run.pid()), Resource::Nofile, usual).unwrap();
    wait_for_message(&files, "log", "status 0; the next period");
    stop(run);
    assert_eq!(files.read("log").matches(RETRYING).count(), 1);
}

#[test]
fn refused_thread_leaves_no_request_behind() {
    if !as_ordinary_user("prlimit")
        .output()
        .is_ok_and(|output| output.status.success())
    {
        return tenure_support::leave_out("cannot run prlimit as an ordinary user");
    }
    let store = Redis::start();
    let files = MarkerFiles::new();
    let proxy = Proxy::start(store.0.addr()).unwrap();
    let script = "exec \"$0\" schedule a --once-per=12mo --retry-after=1s -- \
        sh -c '[ -e began ] && exit; : >began; exec sleep 100' 2>log";
    let mut command = as_ordinary_user("setsid");
    command.args(["sh", "-c", script, env!("CARGO_BIN_EXE_tenure")]);
    command.current_dir(files.path(""));
    // Each connection needs a thread to look up the name of the host.
    command.env(
        "TENURE_STORE",
        proxy.url().replace("127.0.0.1", "localhost"),
    );
    let run = Run::start_session(command);
    let limit_threads = |limit: &str| {
        let options = [
            format!("--pid={}", run.session()),
            format!("--nproc={limit}:"),
        ];
        assert!(
            as_ordinary_user("prlimit")
                .args(options)
                .status()
                .unwrap()
                .success()
        );
    };

    files.wait_for("began");
    store
        .0
        .client()
        .unwrap()
        .set("lock:a", "other", None)
        .unwrap();
    wait_for_message(&files, "log", "status 76");
    wait_until("the second request waits", || has_request_thread(&run));
    limit_threads("1");
    proxy.cut(Cut::Reset);
    wait_for_message(&files, "log", RETRYING);
    wait_until("the request has ended", || !has_request_thread(&run));

    store.delete("a");
    let usual = getrlimit(Resource::Nproc).current;
    limit_threads(&usual.map_or("unlimited".to_owned(), |limit| limit.to_string()));
    wait_for_message(&files, "log", "status 0; the next period");
    stop(run);
}

#[test]
fn refusal_at_the_first_request_ends_the_loop() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    // The address space has room for two stacks, which the threads for messages and signals take.
    let script = "ulimit -v 2621440 && exec \"$0\" schedule a --once-per=1d true 2>log";
    let mut command = clean_command("setsid");
    command.args(["sh", "-c", script, env!("CARGO_BIN_EXE_tenure")]);
    command.current_dir(files.path(""));
    command.env("TENURE_STORE", store.url());
    command.env("RUST_MIN_STACK", (1 << 30).to_string());
    command.env("MALLOC_ARENA_MAX", "1");
    assert_eq!(Run::start_session(command).wait_for_all().code(), Some(71));
    assert!(files.read("log").contains("scheduling `a`"));
}
