//! Tests of what Ctrl-C and a hang-up do to the caller of `tenure`, and to the record of a job.

use std::fs::File;

use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use tenure_support::{assert_in_time, clean_command, wait_until};

use crate::harness::{MarkerFiles, Run, SqliteFile, Store as _, processes};
use crate::terminal::{TENURE, TerminalProgram};

/// Handles INT as rsync does. It ends only after the test has seen that it may clean up.
const JOB: &str = "trap 'until [ -e go ]; do : >cleans; sleep 0.02; done; : >cleaned; exit 20' INT
    : >began-$1; while :; do sleep 0.02; done";

/// Starts a caller at a terminal. `RUN` in it stands for a run of the job with the name that follows.
fn deploy(
    store: &SqliteFile,
    caller: &[&str],
    wrapper: &str,
    log: &str,
) -> (TerminalProgram, MarkerFiles) {
    let files = MarkerFiles::new();
    files.write("job", JOB);
    let run = |name| format!("{TENURE} run {name} -- {wrapper} sh job {name} {log}");
    let (a, b) = (run("a"), run("b"));
    files.write("script", &format!("{a}\n: >went-on"));
    files.write(
        "script.py",
        &format!("import subprocess\nsubprocess.run('exec {a}', shell=True)\nopen('went-on', 'w')"),
    );
    files.write(
        "Makefile",
        &format!("all: a b\n\t: >went-on\na:\n\texec {a}\nb:\n\texec {b}\n"),
    );
    let folder = files.path_string("");
    let terminal = TerminalProgram::start(store, &[&["env", "-C", &folder], caller].concat());
    files.wait_for("began-a");
    (terminal, files)
}

#[test]
fn ctrl_c_reaches_the_caller_after_the_clean_up_and_the_release() {
    for log in ["", ">>log 2>&1"] {
        for wrapper in ["", "timeout 1h"] {
            // Without `tenure` too, bash goes on after a command that has handled INT.
            for (caller, goes_on) in [
                (["dash", "script"], false),
                (["python3", "script.py"], false),
                (["bash", "script"], true),
            ] {
                let store = SqliteFile::new();
                let (mut terminal, files) = deploy(&store, &caller, wrapper, log);
                terminal.press("\x03");
                files.wait_for("cleans");
                assert!(store.remaining_lease("a").is_some());
                files.write("go", "");
                terminal.wait_for_all();
                assert!(files.has("cleaned") && store.remaining_lease("a").is_none());
                assert_eq!(files.has("went-on"), goes_on, "{caller:?} {wrapper} {log}");
            }
        }
    }
}

#[test]
fn ctrl_c_in_the_wait_for_work_stops_bash_and_keeps_the_success() {
    let (store, files) = (SqliteFile::new(), MarkerFiles::new());
    let job = "(while [ -e work ]; do sleep 0.02; done) >log 2>&1 &";
    let script = format!("{TENURE} run a --once=1h -c '{job}'; : >went-on");
    files.write("work", "");
    let folder = files.path_string("");
    let mut terminal =
        TerminalProgram::start(&store, &["env", "-C", &folder, "bash", "-c", &script]);
    terminal.wait_for(crate::scripts::WAITING);
    terminal.press("\x03");
    wait_until("the lock is free", || store.remaining_lease("a").is_none());
    std::fs::remove_file(files.path("work")).unwrap();
    terminal.wait_for_all();
    assert!(!files.has("went-on"));
    assert_eq!(crate::once::run(&store, "a --once=1h"), (0, false));
}

#[test]
fn ctrl_c_stops_all_jobs_of_make() {
    for log in ["", ">>log 2>&1"] {
        let store = SqliteFile::new();
        // A shell keeps the session, because its leader's end would hang the terminal up.
        let caller = [
            "bash",
            "-c",
            "trap : INT; make -j2; until [ -e end ]; do sleep 0.02; done",
        ];
        let (mut terminal, files) = deploy(&store, &caller, "", log);
        files.wait_for("began-b");
        files.write("go", "");
        terminal.press("\x03");
        wait_until("both locks are free", || {
            ["a", "b"]
                .iter()
                .all(|it| store.remaining_lease(it).is_none())
        });
        files.write("end", "");
        terminal.wait_for_all();
        assert!(!files.has("went-on"));
    }
}

#[test]
fn interactive_job_goes_on_after_ctrl_c_under_python() {
    let store = SqliteFile::new();
    let job = "trap \"echo cancelled\" INT; echo ready; until read x; do :; done; echo got $x";
    let script = format!(
        "import subprocess; subprocess.run(['{TENURE}', 'run', 'a', '--grace=0', 'sh', '-c', '{job}'])"
    );
    let mut terminal = TerminalProgram::start(&store, &["python3", "-c", &script]);
    terminal.wait_for("ready");
    terminal.press("\x03");
    // The trap may run only after the input.
    terminal.press("hello\n");
    terminal.wait_for("got hello");
    assert!(terminal.shown().contains("cancelled"));
    terminal.wait_for_all();
    assert_eq!(store.remaining_lease("a"), None);
}

/// Runs `job` once at a terminal, below a leader of the session with this script, and hangs up.
/// Returns whether the job counts as done.
fn is_done_after_a_hang_up(leader: &str, job: &str, may_finish: bool) -> bool {
    let (store, files) = (SqliteFile::new(), MarkerFiles::new());
    let controller =
        openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    grantpt(&controller)
        .and_then(|()| unlockpt(&controller))
        .unwrap();
    let path = ptsname(&controller, Vec::new())
        .unwrap()
        .into_string()
        .unwrap();
    let mut command = clean_command("setsid");
    command.args(["--ctty", "sh", "-c", leader, "sh"]);
    command.args([TENURE, "run", "a", "--once=1h", "--", "sh", "-c", job]);
    command
        .env("TENURE_STORE", store.url())
        .current_dir(files.path(""));
    let terminal = File::options().read(true).write(true).open(path).unwrap();
    let run = Run::start_session_with_input(command, terminal.into());
    files.wait_for("began");

    drop(controller);
    if may_finish {
        files.write("go", "");
    }
    wait_until("the run ends", || processes(run.session()).is_empty());
    let (status, has_run) = crate::once::run(&store, "a --once=1h");
    assert_eq!(status, 0);
    !has_run
}

#[test]
fn job_that_a_hang_up_cuts_short_is_not_done_but_one_that_ignores_or_misses_it_is() {
    // The job gets HUP only if the leader of the session is `tenure`, or exits.
    for (leader, trap, is_done) in [
        (r#"exec "$@""#, "'exit 0'", false),
        (r#"exec "$@""#, "''", true),
        (r#""$@"; :"#, "'exit 0'", false),
        (r#"trap : HUP; "$@"; :"#, "'exit 0'", true),
    ] {
        let job = format!("trap {trap} HUP; : >began; until [ -e go ]; do sleep 0.02; done");
        assert_eq!(
            is_done_after_a_hang_up(leader, &job, is_done),
            is_done,
            "{leader}, {trap}"
        );
    }
}

#[test]
fn job_that_ends_just_before_the_hup_of_a_hang_up_is_not_done() {
    // The leader of the session exits or passes HUP on, but only after the job has ended.
    // A HUP that comes much later has not caused that end.
    for (reaction, is_done) in [
        ("exit", false),
        ("kill -HUP $!; wait", false),
        ("sleep 1.5; exit", true),
    ] {
        let leader = format!(
            r#"trap 'until [ -e ended ]; do sleep 0.02; done; {reaction}' HUP
            exec 3<&0; "$@" <&3 & wait"#
        );
        let job = ": >began; while read line; do :; done; : >ended";
        assert_in_time!(
            is_done_after_a_hang_up(&leader, job, false) == is_done,
            "{reaction}"
        );
    }
}
