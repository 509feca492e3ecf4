//! Scripts as people write them, and what each end of a run does to the process that they start.

use std::fs;
use std::thread;

use rustix::process::Signal;
use tenure_support::assert_in_time;

use crate::harness::{MarkerFiles, Run, SqliteFile, Store as _, TIMEOUT, Tenure, eventually};
use Kind::{Daemon, Foreground, InGroup, Logged, LoggedApart, Work};

/// What happens to the process.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    /// The lock waits for it after a normal end or a failure. TERM and a loss stop it.
    Work,
    /// The lock waits for it too, but nothing stops it during that wait. It can be a worker or a
    /// service.
    Logged,
    /// The same in another group, so that it survives every stop once its parent has ended.
    LoggedApart,
    /// The script itself waits for it. TERM and a loss stop it.
    Foreground,
    /// It survives a normal end and a failure, without a wait. TERM and a loss stop it.
    InGroup,
    /// It survives every end, without a wait.
    Daemon,
}

const SCRIPTS: [(&str, Kind); 56] = [
    ("sh work &", Work),
    ("sh work >log &", Work),
    ("sh work 2>/dev/null &", Work),
    ("(sh work &)", Work),
    ("cd . && sh work &", Work),
    ("{ sh work; echo done; } &", Work),
    ("sh work | cat &", Work),
    ("echo a | xargs -P 2 sh work &", Work),
    ("for i in 1; do sh work; done &", Work),
    ("(trap '' TERM; sh work) &", Work),
    ("bash -c 'echo rows > >(sh work)'", Work),
    ("bash -c 'set -m; sh work &'", Work),
    ("timeout 1h sh work &", Work),
    ("(timeout 1h sh work &)", Work),
    ("timeout 1h sh -c 'sh work &'", Work),
    ("sh -c 'sh work >log 2>&1; echo done' &", Work),
    ("sh work", Foreground),
    ("timeout 1h sh work >log 2>&1", Foreground),
    ("setsid -w sh work", Foreground),
    ("sh work >log 2>&1 &", Logged),
    ("sh work >/dev/null 2>&1 &", Logged),
    ("sh work >>log 2>>errors </dev/null &", Logged),
    ("svc() { sh work; }; svc >log 2>&1 &", Logged),
    ("sh -c 'exec >log 2>&1; sh work; echo done' &", Logged),
    ("exec >>log 2>&1; sh work &", Logged),
    ("sh -c 'sh work &' >>log 2>&1", Logged),
    ("(sh work >log 2>&1; echo done) &", Logged),
    ("cd . && sh work >log 2>&1 &", Logged),
    ("(sh work >log 2>&1 &)", Logged),
    ("for i in 1; do sh work; done >log 2>&1 &", Logged),
    ("{ sh work | cat; } >log 2>&1 &", Logged),
    ("echo a | xargs -P 2 sh work >log 2>&1 &", Logged),
    ("nice sh work >log 2>&1 &", Logged),
    ("sh work >&- 2>&- &", Logged),
    ("timeout 1h sh work >log 2>&1 &", Logged),
    ("timeout 1h sh -c 'sh work >log 2>&1 &'", LoggedApart),
    ("bash -c 'set -m; sh work >log 2>&1 &'", LoggedApart),
    ("nohup sh work >/dev/null 2>&1 </dev/null &", InGroup),
    ("nohup sh -c 'sh work; echo done' >log 2>&1 &", InGroup),
    ("(nohup sh work >log 2>&1 &)", InGroup),
    ("nohup nice sh work >log 2>&1 &", InGroup),
    ("(trap '' HUP; exec sh work) >log 2>&1 &", InGroup),
    ("setsid sh work >>log 2>&1 &", Daemon),
    ("cd . && setsid sh work >log 2>&1 &", Daemon),
    ("nohup sh work &", InGroup),
    ("nohup sh work >log 2>&1 &", InGroup),
    ("cd . && nohup sh work >log 2>&1 &", InGroup),
    ("sleep 100 & nohup sh work >log 2>&1 &", InGroup),
    ("setsid -f sh work", Daemon),
    ("setsid -f sh work >log 2>&1", Daemon),
    ("setsid sh work &", Daemon),
    ("setsid nohup sh work >log 2>&1 &", Daemon),
    ("cd . && setsid sh work &", Daemon),
    ("(setsid sh work &)", Daemon),
    ("timeout 1h sh -c 'nohup sh work >log 2>&1 &'", Daemon),
    ("bash -c 'set -m; nohup sh work >log 2>&1 &'", Daemon),
];

/// Runs until its file is gone, and shows on request that it still works.
const PROCESS: &str =
    "echo $$ >>pids; while [ -e work ]; do [ -e ping ] && : >pong; sleep 0.1; done; : >finished";
pub(crate) const WAITING: &str = "the command has ended; waiting";

struct Job {
    run: Run,
    store: SqliteFile,
    files: MarkerFiles,
}

impl Job {
    /// `options` begins with the subcommand. The script continues with `end` once the process runs.
    fn start(shell: &str, options: &str, line: &str, end: &str) -> Job {
        let (store, files) = (SqliteFile::new(), MarkerFiles::new());
        files.write("work", PROCESS);
        let folder = files.path_string("");
        let script =
            format!("cd {folder}; {line}\nuntil [ -s pids ]; do sleep 0.02; done; : >ready\n{end}");
        let mut arguments = Vec::from_iter(options.split(' '));
        arguments.extend((!options.contains("--quiet")).then_some("--verbose"));
        arguments.extend(["a", "--grace=1s", "--", shell, "-c", &script]);
        let tenure = Tenure::without_store(&arguments).env("TENURE_STORE", store.url());
        let run = tenure.start_with_stderr(&files.path("messages"));
        assert!(eventually(TIMEOUT, || files.read("pids").ends_with('\n')));
        Job { run, store, files }
    }

    fn has_said(&self, text: &str) -> bool {
        self.files.read("messages").contains(text)
    }

    fn release_by_force(&self) {
        let release = ["release", "a", "--force", "--store", &self.store.url()];
        assert_eq!(Tenure::without_store(&release).code(), Some(0));
    }

    fn assert_waits(&self) {
        let has_ended = || self.store.remaining_lease("a").is_none();
        eventually(TIMEOUT, || self.has_said(WAITING) || has_ended());
        assert!(self.has_said(WAITING), "the lock does not wait");
    }

    fn assert_survives(&self) {
        self.files.write("ping", "");
        self.files.wait_for("pong");
    }

    fn assert_stopped(&self) {
        let has_ended = |id| {
            let stat = fs::read_to_string(format!("/proc/{id}/stat"));
            stat.ok().is_none_or(|stat| stat.contains(") Z "))
        };
        let pids = self.files.read("pids");
        let have_ended = eventually(TIMEOUT, || pids.lines().all(has_ended));
        assert!(have_ended, "the work goes on");
    }
}

fn check_end(shell: &str, line: &str, kind: Kind, status: i32) {
    let mut job = Job::start(shell, "run", line, &format!("exit {status}"));
    let is_awaited = matches!(kind, Work | Logged | LoggedApart);
    if is_awaited {
        job.assert_waits();
    }
    if is_awaited || kind == Foreground {
        fs::remove_file(job.files.path("work")).unwrap();
    }
    assert_eq!(job.run.wait().code(), Some(status));
    match kind {
        InGroup | Daemon => job.assert_survives(),
        _ => assert!(job.files.has("finished")),
    }
    // Only a slow start of `nohup` or `setsid` looks like work.
    assert_in_time!(job.has_said(WAITING) == is_awaited);
    assert!(!job.has_said("without the lock"));
}

fn check_stop(shell: &str, line: &str, kind: Kind, is_lost: bool) {
    let mut job = Job::start(shell, "run", line, "sleep 100; exit");
    if kind != Foreground {
        job.files.wait_for("ready");
    }
    if is_lost {
        job.release_by_force();
    } else {
        job.run.signal(Signal::TERM);
    }
    assert_eq!(job.run.wait().code(), is_lost.then_some(76));
    match kind {
        Daemon | LoggedApart => job.assert_survives(),
        _ => job.assert_stopped(),
    }
}

fn check_all(check: impl Fn(&str, &str, Kind) + Sync) {
    for shell in ["dash", "bash"] {
        for scripts in SCRIPTS.chunks(8) {
            thread::scope(|scope| {
                for (line, kind) in scripts {
                    let thread = thread::Builder::new().name(format!("{shell}: {line}"));
                    let check = || check(shell, line, *kind);
                    thread.spawn_scoped(scope, check).unwrap();
                }
            });
        }
    }
}

#[test]
fn normal_end_and_failure_wait_for_work_and_spare_services() {
    check_all(|shell, line, kind| {
        check_end(shell, line, kind, 0);
        check_end(shell, line, kind, 3);
    });
}

#[test]
fn term_and_loss_stop_all_but_daemons() {
    check_all(|shell, line, kind| {
        check_stop(shell, line, kind, false);
        check_stop(shell, line, kind, true);
    });
}

#[test]
fn stop_reaches_what_a_loop_starts_meanwhile() {
    // 100 processes that poll would starve `tenure`, which shares its session's processor time.
    let work = "sh -c 'echo $$ >>pids; exec sleep 1000'";
    let line = format!("for i in $(seq 100); do timeout 1h {work} & done; wait");
    for _ in 0..10 {
        let job = Job::start("bash", "run", &line, "");
        job.run.signal(Signal::TERM);
        job.run.wait_for_all();
    }
}

#[test]
fn wait_follows_work_whose_steps_each_start_the_next_and_end() {
    // The services make a search take longer than a step.
    let line = "echo $$ >pids; for i in $(seq 30); do sleep 1000 >log 2>&1 & done
        step() { if [ $1 = 0 ]; then : >finished; else sleep 0.002; step $(($1 - 1)) & fi; }
        step 50";
    let mut job = Job::start("sh", "run", line, "");
    assert_eq!(job.run.wait().code(), Some(0));
    assert!(job.files.has("finished"));
}

#[test]
fn killed_guard_process_is_not_waited_for() {
    // The guard process leads the group of the script.
    let end = "read _ _ _ _ guard _ </proc/$$/stat; kill -KILL $guard
        while grep -qv ') Z ' /proc/$guard/stat; do sleep 0.02; done";
    let mut job = Job::start("sh", "lead", "nohup sh work >log 2>&1 &", end);
    assert_eq!(job.run.wait().code(), Some(0));
    assert!(!job.has_said(WAITING));
    job.assert_survives();
}

#[test]
fn wait_has_a_bound_at_which_only_a_leader_stops_the_work() {
    // The wait takes half of the time limit.
    let mut job = Job::start("sh", "run --time-limit=8s", "sh work &", "");
    assert_in_time!(job.run.wait().code() == Some(0));
    assert!(job.has_said("running without the lock"));
    job.assert_survives();

    let mut job = Job::start("sh", "lead", "sh work &", "");
    assert_eq!(job.run.wait().code(), Some(0));
    assert_in_time!(job.has_said(&format!("{WAITING} up to 5 s")));
    job.assert_stopped();
}

#[test]
fn term_and_hup_during_the_wait_stop_the_job_but_int_only_ends_the_wait() {
    for signal in [Signal::TERM, Signal::HUP, Signal::INT] {
        let is_done = signal == Signal::INT;
        let mut job = Job::start("sh", "run --once=1h", "sh work &", "");
        job.assert_waits();
        job.run.signal(signal);
        assert_eq!(job.run.wait().success(), is_done);
        match is_done {
            true => job.assert_survives(),
            false => job.assert_stopped(),
        }
        assert_eq!(crate::once::run(&job.store, "a --once=1h"), (0, !is_done));
    }
}

#[test]
fn work_that_a_drain_must_finish_but_does_not_is_stopped_and_not_recorded() {
    for mode in [
        "schedule --start-within=400d",
        "run --wait-for-work=forever",
    ] {
        let options = format!("{mode} --once-per=12mo --drain");
        let mut job = Job::start("sh", &options, "sh work &", "");
        job.assert_waits();
        job.run.signal(Signal::TERM);
        job.run.wait();
        job.assert_stopped();
        assert!(!job.has_said("raise --wait-for-work"));
        assert_eq!(crate::once::run(&job.store, "a --once-per=12mo"), (0, true));
    }
}

#[test]
fn schedule_reports_a_worker_that_its_stop_cannot_reach() {
    let options = "schedule --once-per=12mo --start-within=400d --quiet --wait-for-work=1s";
    let job = Job::start("sh", options, "bash -c 'set -m; sh work >log 2>&1 &'", "");
    assert!(eventually(TIMEOUT, || job.has_said("without the lock")));
    job.assert_survives();
}

#[test]
fn loss_of_a_second_lock_during_the_wait_for_a_logged_worker_leaves_no_record() {
    let options = "run --once=1h --also=b --wait-for-work=1h";
    let mut job = Job::start("sh", options, "sh work >log 2>&1 &", "");
    job.assert_waits();
    let release = ["release", "b", "--force", "--store", &job.store.url()];
    assert_eq!(Tenure::without_store(&release).code(), Some(0));
    assert_eq!(job.run.wait().code(), Some(76));
    job.assert_survives();
    assert_eq!(crate::once::run(&job.store, "a --once=1h"), (0, true));
}

#[test]
fn script_can_wait_for_the_end_of_a_daemon_that_it_has_stopped() {
    let stop = "kill $(cat pids); while kill -0 $(cat pids); do sleep 0.02; done";
    let mut job = Job::start("sh", "run", "setsid -f sh work", stop);
    assert_eq!(job.run.wait().code(), Some(0));
}

#[test]
fn no_end_of_the_wait_stops_a_process_that_may_be_a_service() {
    let signals = [
        Signal::TERM,
        Signal::INT,
        Signal::HUP,
        Signal::TSTP,
        Signal::KILL,
    ];
    for signal in signals.map(Some).into_iter().chain([None]) {
        let mut job = Job::start("sh", "run --once=1h", "sh work >log 2>&1 &", "");
        job.assert_waits();
        match signal {
            Some(signal) => job.run.signal(signal),
            None => job.release_by_force(),
        }
        let status = signal.map_or(Some(76), |it| (it != Signal::KILL).then_some(0));
        assert_eq!(job.run.wait().code(), status, "{signal:?}");
        job.assert_survives();
        assert_eq!(job.has_said("running without the lock"), status.is_some());
    }

    let mut job = Job::start("sh", "lead --wait-for-work=1s", "sh work >log 2>&1 &", "");
    assert_eq!(job.run.wait().code(), Some(0));
    job.assert_survives();
}

#[test]
fn drain_waits_for_a_worker_with_a_log() {
    let mut job = Job::start("sh", "run --drain", "sh work >log 2>&1 &", "");
    job.assert_waits();
    // As systemd does.
    [Signal::TERM, Signal::CONT]
        .into_iter()
        .for_each(|it| job.run.signal(it));
    assert_eq!(job.run.wait().code(), Some(0));
    let messages = job.files.read("messages");
    assert!(
        messages.contains("has 1 s to finish") && !messages.contains(" ms after"),
        "{messages}"
    );
}

#[test]
fn work_that_outlasts_the_bound_is_reported_even_with_quiet_but_not_with_a_bound_of_zero() {
    let schedule = "schedule --once-per=12mo --start-within=400d";
    for (mode, seconds) in [("run --once-per=12mo", 2), (schedule, 7)] {
        let options = format!("{mode} --quiet --wait-for-work=2s");
        let job = Job::start("sh", &options, "sh work >log 2>&1 &", "");
        assert!(eventually(TIMEOUT, || job.has_said("--wait-for-work")));
        assert_in_time!(
            job.has_said(&format!(" {seconds} s after")),
            "{}",
            job.files.read("messages")
        );
        assert_eq!(
            crate::once::run(&job.store, "a --once-per=12mo --wait=1m"),
            (0, false)
        );
    }

    let mut job = Job::start("sh", "run --wait-for-work=0", "sh work &", "");
    assert_eq!(job.run.wait().code(), Some(0));
    assert!(!job.has_said(WAITING) && !job.has_said("warning"));
    job.assert_survives();
}

#[test]
fn without_a_bound_everything_is_work() {
    for line in [
        "sh work >log 2>&1 &",
        "bash -c 'set -m; sh work >log 2>&1 &'",
    ] {
        let mut job = Job::start("sh", "run --once=1h --wait-for-work=forever", line, "");
        job.assert_waits();
        job.run.signal(Signal::TERM);
        assert!(!job.run.wait().success());
        job.assert_stopped();

        let mut job = Job::start(
            "sh",
            "run --once=1h --wait-for-work=forever --time-limit=4s",
            line,
            "",
        );
        assert_eq!(job.run.wait().code(), Some(124));
        job.assert_stopped();
        assert_eq!(crate::once::run(&job.store, "a --once=1h"), (0, true));
    }
}

#[test]
fn stop_does_not_stand_behind_the_exits_of_workers() {
    // Each worker ends when it has read one byte, and then lets the next one end.
    let line = "mkfifo turns; exec 3<>turns; echo $$ >pids
        for i in $(seq 500); do
            (head -c 1 <&3 >/dev/null; echo >>ended; sleep 0.01; echo >&3) & echo >>started
        done";
    let mut job = Job::start("sh", "run --wait-for-work=1h", line, "echo >&3");
    // All of this can take minutes on a busy machine, so only each step has a timeout.
    for (file, workers) in [("started", 500), ("ended", 100)] {
        for count in 1..=workers {
            let has_come = eventually(TIMEOUT, || job.files.read(file).len() >= count);
            assert!(has_come, "worker {count} has not {file}");
        }
    }
    let ended = |job: &Job| job.files.read("ended").len();
    let before = ended(&job);
    job.run.signal(Signal::TERM);
    job.run.wait();
    assert_in_time!(ended(&job) < before + 100, "{before} to {}", ended(&job));
}

#[test]
fn end_group_spares_a_service_that_is_about_to_leave_the_session() {
    let service = "(sleep 0.01; exec setsid touch started) >log 2>&1 &";
    let mut job = Job::start("sh", "run --end-group", "echo $$ >pids", service);
    assert_eq!(job.run.wait().code(), Some(0));
    assert_in_time!(eventually(TIMEOUT, || job.files.has("started")));
    assert!(!job.has_said("warning"));
}

#[test]
fn end_group_fails_no_job_that_ends_just_before_its_time_limit() {
    let store = SqliteFile::new();
    let options = ["a", "--end-group", "--time-limit=1s", "--"];
    let arguments = [&options[..], &["sh", "-c", "sleep 5 & sleep 0.9"]].concat();
    // On a busy machine, the job itself can exceed the limit.
    let succeeds = || Tenure::run(&store, &arguments).code() == Some(0);
    assert_in_time!(eventually(TIMEOUT, succeeds));
}

#[test]
fn daemon_of_a_leader_is_reported_even_with_quiet_and_not_stopped() {
    let mut job = Job::start("sh", "lead --quiet", "setsid -f sh work >log 2>&1", "");
    assert_eq!(job.run.wait().code(), Some(0));
    assert!(
        job.has_said("its daemon `sh`"),
        "{}",
        job.files.read("messages")
    );
    job.assert_survives();
}
