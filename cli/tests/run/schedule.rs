//! Tests of `tenure schedule`. The simulator tests its decisions about time.

use std::fs::File;
use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustix::process::Signal;
use tenure_support::{Cluster, ServerVersion, assert_in_time, wait_until};

use crate::harness::{
    DefaultTimeouts, MarkerFiles, Redis, Run, Store, Tenure, ending_signal, on_redis_and_sqlite,
};

/// Starts a replica of a daily job, in the middle of a period. Its messages go to the file `log`.
pub(crate) fn replica(
    store: &dyn Store,
    files: &MarkerFiles,
    log: &str,
    options: &str,
    job: &str,
) -> Run {
    if !files.has("period") {
        let hour = (UNIX_EPOCH.elapsed().unwrap().as_secs() / 3_600 + 12) % 24;
        files.write("period", &format!("0 {hour} * * *"));
    }
    let (period, folder) = (files.read("period"), files.path_string(""));
    let script = format!("cd {folder}; echo $TENURE_PERIOD_START >>runs; {job}");
    let mut arguments = vec!["schedule", "a", "--once-per", &period, "--retry-after=1s"];
    // A new job would wait for the next period.
    if !options.contains("--start-within") && !files.has("waits if new") {
        arguments.push("--start-within=2d");
    }
    arguments.extend(options.split_whitespace().chain(["sh", "-c", &script]));
    let tenure = Tenure::without_store(&arguments).env("TENURE_STORE", store.url());
    tenure.env("TZ", "UTC").start_with_stderr(&files.path(log))
}

pub(crate) fn wait_for_message(files: &MarkerFiles, log: &str, text: &str) {
    wait_until(text, || files.read(log).contains(text));
}

/// Checks that the loop still runs, and ends it.
#[track_caller]
pub(crate) fn stop(replica: Run) {
    replica.signal(Signal::TERM);
    let status = replica.wait_for_all();
    assert_eq!(ending_signal(status), Some(15), "{status}");
}

on_redis_and_sqlite! {
    fn failed_and_killed_commands_are_retried_until_one_succeeds(store) {
        let files = MarkerFiles::new();
        // The child of the killed shell must not outlive its run.
        let job = "case $(($(wc -l <runs))) in 1) exit 3;; 2) sleep 100 & kill -9 $$;; esac";
        let replicas = ["a", "b"].map(|log| replica(store, &files, log, "--grace=1s", job));
        wait_until("one replica has succeeded, and the other knows", || {
            let logs = files.read("a") + &files.read("b");
            logs.contains("status 0; the next period") && logs.contains("already ran")
        });
        replicas.into_iter().for_each(stop);
        let runs = files.read("runs");
        assert!(runs.contains(":00:00"), "{runs}");
        assert_eq!(runs, runs.split_inclusive('\n').next().unwrap().repeat(3));
    }
}

#[test]
fn limit_counts_the_run_of_a_killed_replica_and_outlasts_a_restart() {
    let (store, files) = (&Redis::start(), MarkerFiles::new());
    let killed = replica(store, &files, "a", "", "touch began; exec sleep 100");
    files.wait_for("began");
    killed.signal(Signal::KILL);
    killed.wait_for_all();
    store.delete("a");
    for log in ["b", "c"] {
        let next = replica(store, &files, log, "--attempts=2", "exit 3");
        wait_for_message(&files, log, "giving up after attempt 2");
        stop(next);
    }
    assert_eq!(files.read("runs").lines().count(), 2);
}

#[test]
fn sigterm_ends_the_command_and_the_loop_and_at_most_once_then_skips_the_period() {
    let (store, files) = (&Redis::start(), MarkerFiles::new());
    let first = replica(
        store,
        &files,
        "a",
        "--at-most-once",
        ": >began; exec sleep 100",
    );
    files.wait_for("began");
    stop(first);
    assert_eq!(store.remaining_lease("a"), None);
    let second = replica(store, &files, "b", "--at-most-once", "");
    wait_for_message(&files, "b", "was interrupted");
    stop(second);
    assert_eq!(files.read("runs").lines().count(), 1);
}

#[test]
fn waiting_replica_reports_an_interruption_after_the_period_and_runs_the_next_one() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    // In this time zone, the next minute begins in seven to eight seconds.
    let began = Instant::now();
    let offset = (UNIX_EPOCH.elapsed().unwrap().as_secs() + 8) % 60;
    let start = |log: &str, job: &str| {
        let arguments = [
            "schedule",
            "a",
            "--once-per=1m",
            "--at-most-once",
            "-c",
            job,
        ];
        let tenure = Tenure::without_store(&arguments).env("TENURE_STORE", store.url());
        let tenure = tenure.env("TZ", format!("AAA0:00:{offset:02}"));
        tenure.start_with_stderr(&files.path(log))
    };

    let job = format!(": >{}; exec sleep 100", files.path_string("began"));
    let first = start("a", &job);
    files.wait_for("began");
    let second = start("b", "true");
    wait_for_message(&files, "b", "scheduling");
    assert_in_time!(began.elapsed() < Duration::from_secs(5));

    wait_for_message(&files, "b", "is held back");
    stop(first);
    wait_for_message(&files, "b", "status 0");
    stop(second);
    let log = files.read("b");
    assert!(log.contains("was interrupted; check its effect\n"), "{log}");
}

#[test]
fn late_start_is_skipped_on_request() {
    let (store, files) = (&Redis::start(), MarkerFiles::new());
    let late = replica(store, &files, "a", "--start-within=1h", "");
    wait_for_message(&files, "a", "too late");
    stop(late);
    assert!(!files.has("runs"));
}

#[test]
fn loop_says_where_and_when_it_runs_and_that_a_job_is_new_or_late() {
    let (store, files) = (&Redis::start(), MarkerFiles::new());
    files.write("waits if new", "");
    let new = replica(store, &files, "a", "", "");
    wait_for_message(&files, "a", "it is new, so its first run is at");
    stop(new);
    assert!(!files.has("runs"));

    // A run for another period makes the job known.
    let earlier = ["a", "--once-per=12mo", "--time-zone=Etc/GMT-14", "false"];
    assert_eq!(Tenure::run(store, &earlier).code(), Some(1));
    let late = replica(store, &files, "a", "", "");
    wait_for_message(&files, "a", "status 0");
    stop(late);
    let log = files.read("a");
    for text in [
        "scheduling `a` with ",
        ":00:00+00:00 (UTC)",
        "attempt 1; it is 1",
        "--start-within",
    ] {
        assert!(log.contains(text), "{log}");
    }
}

#[test]
fn loop_says_why_a_run_is_held_back() {
    let (full, taken, files) = (&Redis::start(), &Redis::start(), MarkerFiles::new());
    full.0
        .client()
        .unwrap()
        .config_set("maxmemory", "1")
        .unwrap();
    taken
        .0
        .client()
        .unwrap()
        .set("lock:a", "other", None)
        .unwrap();
    let loops = [
        replica(full, &files, "full", "", ""),
        replica(taken, &files, "taken", "", ""),
    ];
    // In this time zone, the next minute begins in five seconds.
    let zone = format!(
        "AAA0:00:{:02}",
        (UNIX_EPOCH.elapsed().unwrap().as_secs() + 5) % 60
    );
    let hung = Tenure::without_store(&["schedule", "b", "--once-per=1m", "sleep", "100"]);
    let hung = hung.env("TENURE_STORE", taken.url()).env("TZ", zone);
    let hung = hung.start_with_stderr(&files.path("hung"));
    wait_for_message(&files, "full", "OOM");
    wait_for_message(&files, "taken", "is held");
    wait_for_message(&files, "hung", "is held back");
    loops.into_iter().chain([hung]).for_each(stop);
}

#[test]
fn loops_name_the_missing_replica_that_their_url_asks_for() {
    let (store, files) = (Redis::start(), MarkerFiles::new());
    let url = DefaultTimeouts(&store).url() + "?replicas=1";
    let loops = [
        &["lead", "a", "true"][..],
        &["schedule", "b", "--once-per=1d", "true"],
    ]
    .map(|words| {
        let tenure = Tenure::without_store(words).env("TENURE_STORE", &url);
        tenure.start_with_stderr(&files.path(words[0]))
    });
    for log in ["lead", "schedule"] {
        wait_for_message(&files, log, "replicas confirmed");
        assert!(!files.read(log).contains("is held by"));
    }
    loops.into_iter().for_each(stop);
}

#[test]
fn drain_lets_a_run_finish_and_one_that_had_to_be_signalled_is_no_success() {
    let (store, files) = (&Redis::start(), MarkerFiles::new());
    let job = "trap 'exit 0' TERM; trap ': >go' USR1; : >$LOG.began
        until test -e go; do sleep 0.05; done; exit 0";
    let start = |log: &str, options| {
        let run = replica(store, &files, log, options, &job.replace("$LOG", log));
        files.wait_for(&format!("{log}.began"));
        run
    };

    // The grace also limits the job's handler, which KILL ends if the machine stalls.
    let first = start("a", "--drain --grace=2s");
    first.signal(Signal::TERM);
    let status = first.wait_for_all();
    assert_in_time!(status.code() != Some(137), "{status}");
    assert_eq!(ending_signal(status), Some(15), "{status}");

    let second = start("b", "--drain");
    second.signal(Signal::TERM);
    wait_for_message(&files, "b", "to finish");
    // Other signals do not end the drain. This one lets the job finish.
    second.signal(Signal::USR1);
    assert_eq!(second.wait_for_all().code(), Some(0));
    let third = replica(store, &files, "c", "", "");
    wait_for_message(&files, "c", "already ran");
    stop(third);
    assert_eq!(files.read("runs").lines().count(), 2);
}

#[test]
fn child_that_is_left_after_a_drain_gets_no_second_grace() {
    let (store, files) = (&Redis::start(), MarkerFiles::new());
    let grace = Duration::from_secs(12);
    // The job's child ignores TERM.
    let job = "trap '' TERM; sleep 100 & touch began; until test -e go; do sleep 0.05; done";
    let run = replica(store, &files, "a", "--drain --grace=12s", job);
    files.wait_for("began");
    let signalled_at = Instant::now();
    run.signal(Signal::TERM);
    wait_for_message(&files, "a", "to finish");
    // The job takes half of its grace.
    std::thread::sleep(grace / 2);
    let finished_at = Instant::now();
    files.write("go", "");

    assert_eq!(run.wait_for_all().code(), Some(0));
    let time = signalled_at.elapsed();
    assert!(
        time >= grace,
        "the child has lost the rest of the grace: {time:?}"
    );
    // A second grace would begin after the child's 5 s to end by itself.
    assert_in_time!(
        finished_at.elapsed() < grace + Duration::from_secs(5),
        "{time:?}"
    );
}

#[test]
#[ignore = "starts a cluster: `cargo xtask verify stores`"]
fn loops_go_on_after_the_only_node_of_their_url_has_died() {
    let kind = *ServerVersion::selected().last().unwrap();
    let setup = Cluster::setup(kind).arguments(&["--cluster-require-full-coverage", "no"]);
    let (mut cluster, files) = (setup.start().unwrap(), MarkerFiles::new());
    let [leader, job] = ["leader", "job"].map(|prefix| cluster.name_on(1, prefix).unwrap());
    let start = |arguments: &[&str], file: &str, end: &str| {
        let script = format!("echo >>{}; {end}", files.path_string(file));
        let tenure = Tenure::without_store(&[arguments, &["-c", &script]].concat());
        tenure.env("TENURE_STORE", cluster.url_of(0)).start()
    };
    let schedule = [
        "schedule",
        &job,
        "--once-per=12mo",
        "--retry-after=2s",
        "--attempts=99",
    ];
    let _loops = [
        start(&["lead", &leader], "terms", "exec sleep 100"),
        start(&schedule, "runs", "exit 1"),
    ];
    let counts = || ["terms", "runs"].map(|file| files.read(file).len());
    wait_until("both have run", || !counts().contains(&0));
    cluster.kill(0);
    let runs = counts()[1];
    cluster
        .node(1)
        .client()
        .unwrap()
        .del(&format!("lock:{leader}"))
        .unwrap();
    let have_run_again = || matches!(counts(), [2, now] if now > runs);
    assert!(
        tenure_support::eventually(Duration::from_secs(90), have_run_again),
        "{:?}",
        counts()
    );
}

#[test]
fn loop_waits_for_a_store_that_is_away() {
    let (store, files) = (&Redis::start(), MarkerFiles::new());
    store.freeze();
    let waiting = replica(&DefaultTimeouts(store), &files, "a", "--attempts=1", "");
    wait_for_message(&files, "a", "waiting for `a`: ");
    store.thaw();
    wait_for_message(&files, "a", "status 0");
    stop(waiting);
}

#[test]
fn mistakes_end_the_loop_at_once() {
    let store = Redis::start();
    for (line, status, advice) in [
        ("a true", 64, "--once-per"),
        ("--once-per=1d -- make all", 64, "name of the lock"),
        ("a --once-per=1d --wait=1s true", 64, "--wait"),
        ("a --once-per=1d --lost-exit-code=0 true", 64, "tenure run"),
        ("a --once-per=1d --shared true", 64, "--shared"),
        ("a --once-per=1d --attempts=0 true", 64, "1 attempt"),
        ("a --once-per=1d --start-within=0 true", 64, "1 s"),
        ("a --once-per=1d /no/such/command", 127, "is missing"),
    ] {
        let arguments = Vec::from_iter(["schedule"].into_iter().chain(line.split(' ')));
        let tenure = Tenure::without_store(&arguments).env("TENURE_STORE", store.url());
        let output = tenure.output();
        let text = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(status), "{line}: {text}");
        assert!(text.contains(advice), "{line}: {text}");
    }
}

#[test]
fn failed_write_of_an_event_gives_one_warning_and_does_not_end_the_loop() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    // A write to a named pipe fails only while it has no reader.
    let pipe = files.path_string("events");
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let open_reader = || File::options().read(true).write(true).open(&pipe).unwrap();
    let reader = open_reader();
    let job = "[ $(wc -l <runs) = 2 ] || sleep 100";
    let replica = replica(&store, &files, "log", &format!("--events={pipe}"), job);
    wait_until("the job runs", || !files.read("runs").is_empty());

    drop(reader);
    store.replace_holder("a");
    wait_for_message(&files, "log", "some events were not written");
    let _reader = open_reader();
    store.delete("a");
    wait_for_message(&files, "log", "status 0; the next period");
    stop(replica);
    assert_eq!(files.read("log").matches("not written").count(), 1);
}

/// Starts a shell script, in which `$LOOP` is a schedule whose job fails, and so runs again.
fn loop_in_script(store: &dyn Store, files: &MarkerFiles, job: &str, script: &str) -> Run {
    files.write("job", &format!("{job}; echo >>runs; exit 1"));
    files.write("input", "a\nb\nc\n");
    let tenure = env!("CARGO_BIN_EXE_tenure");
    let mut command = tenure_support::clean_command("setsid");
    command
        .args(["bash", "-c", script])
        .current_dir(files.path(""));
    command.env("TENURE_STORE", store.url());
    let schedule = "schedule a --once-per 1d --retry-after=1s -- sh job";
    command.env("LOOP", format!("{tenure} {schedule}"));
    Run::start_session(command)
}

#[test]
fn each_run_reads_its_input_file_from_the_start() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    let _loop = loop_in_script(&store, &files, "cat >>read", "$LOOP <input");
    wait_until("two runs have ended", || files.read("runs").len() >= 2);
    assert!(files.read("read").starts_with("a\nb\nc\na\nb\nc\n"));
}

#[test]
fn loop_does_not_rewind_the_list_that_its_caller_reads() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    files.write("runs", "");
    let script = "while read line; do
            echo $line >>read
            if [ $line = a ]; then $LOOP <&0 & fi
            until [ $(wc -l <runs) -ge 2 ]; do sleep 0.01; done
        done <input; touch done";
    let _loop = loop_in_script(&store, &files, ":", script);
    files.wait_for("done");
    assert_eq!(files.read("read"), "a\nb\nc\n");
}

#[test]
fn loop_does_not_rewind_a_list_that_its_caller_reads_later() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    files.write("runs", "");
    let job = ": >started; until [ -e read ]; do sleep 0.01; done";
    let script = "exec <input; $LOOP <&0 &
        until [ -e started ]; do sleep 0.01; done
        read line; echo $line >>read
        until [ $(wc -l <runs) -ge 2 ]; do sleep 0.01; done
        cat >>read; touch done";
    let _loop = loop_in_script(&store, &files, job, script);
    files.wait_for("done");
    assert_eq!(files.read("read"), "a\nb\nc\n");
}

#[test]
fn later_runs_can_write_to_an_input_that_is_open_for_writing() {
    let store = Redis::start();
    let files = MarkerFiles::new();
    let job = "cat >/dev/null; echo more >&0";
    let _loop = loop_in_script(&store, &files, job, "$LOOP <>input");
    wait_until("two runs have ended", || files.read("runs").len() >= 2);
    assert!(files.read("input").contains("more\nmore\n"));
}

#[test]
fn pipe_with_data_is_refused_before_a_run_finds_it_empty() {
    let late = "until [ -e began ]; do sleep 0.02; done; echo rows";
    let idle = "until [ -e began ]; do sleep 0.02; done";
    for (writer, is_refused) in [
        ("echo rows", true),
        (late, true),
        (":", false),
        (idle, false),
    ] {
        let (store, files) = (Redis::start(), MarkerFiles::new());
        // The job fails once. Then it would succeed without input.
        let script = format!(
            "({writer}) | {} schedule a --once-per 12mo --retry-after 1s \
                -c '[ -e began ] && : >retried && kill $PPID && exit; : >began; cat; exit 1'",
            env!("CARGO_BIN_EXE_tenure")
        );
        let mut command = tenure_support::clean_command("sh");
        command.args(["-c", &script]).current_dir(files.path(""));
        let output = command.env("TENURE_STORE", store.url()).output().unwrap();
        assert_eq!(output.status.code() == Some(64), is_refused, "{output:?}");
        assert!(is_refused || files.has("retried"));
    }
}

#[test]
fn loop_reaps_the_daemons_of_earlier_runs() {
    let (store, files) = (Redis::start(), MarkerFiles::new());
    let job = "setsid -f sh -c 'echo $$ >pid; while [ -e pid ]; do sleep 0.02; done'
        until [ -s pid ]; do sleep 0.02; done";
    let run = replica(&store, &files, "log", "", job);
    wait_for_message(&files, "log", "status 0");
    let daemon = std::path::Path::new("/proc").join(files.read("pid").trim());
    assert!(daemon.exists());
    std::fs::remove_file(files.path("pid")).unwrap();
    wait_until("the daemon is reaped", || !daemon.exists());
    stop(run);
}
