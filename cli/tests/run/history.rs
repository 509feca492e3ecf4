//! Tests of what `status`, `list --jobs` and `release` do with the runs of periodic jobs.

use tenure_support::ServerVersion;

use crate::harness::{Redis, on_redis_and_sqlite};
use crate::once::{json, parts, run, set_record, tenure};
use crate::statuses::start_holder;

const JOB: &str = "run a --once-per 52w --lease 1h";

on_redis_and_sqlite! {
    fn status_and_list_show_failed_killed_and_successful_runs(store) {
        let check = |limit| tenure(store, &format!("status a --done-within {limit}"), None).code();
        assert_eq!(run(store, "payment --once 1h"), (0, true));
        for (line, status) in [("exit 3", 3), ("kill -9 $$", 137)] {
            assert_eq!(tenure(store, JOB, Some(line)).code(), Some(status));
            let failure = &json(store, "status a")["last_failure"];
            assert!(failure["exit_status"] == status && failure["duration_ms"].is_u64(), "{failure}");
        }
        assert_eq!(json(store, "list --jobs")["jobs"][0]["state"], "failed");
        assert_eq!(check("26h"), Some(1));

        assert_eq!(tenure(store, &format!("{JOB} --label killed"), Some("kill -9 $PPID")).code(), None);
        assert_eq!(json(store, "list --jobs")["jobs"][0]["state"], "running");
        json(store, "release a --force --keep-run");
        let text = || parts(tenure(store, "status a", None).output()).1;
        assert!(text().contains("Failed:  on killed@"));

        assert_eq!(tenure(store, &format!("{JOB} --label good"), Some("true")).code(), Some(0));
        let text = text();
        for part in ["was killed", "Done:    on good@", ", took ", "exit status 0"] {
            assert!(text.contains(part), "{text}");
        }
        assert_eq!([check("26h"), check("1ms")], [Some(0), Some(1)]);
        let table = parts(tenure(store, "list --jobs", None).output()).1;
        assert!(table.lines().count() == 2 && table.contains("\na     done "), "{table}");
        assert!(json(store, "list --jobs b")["jobs"][0].is_null());
    }

    fn lock_can_be_forced_free_without_forgetting_the_success(store) {
        assert_eq!(run(store, "a --once-per 52w"), (0, true));
        let _holder = start_holder(store, "a");
        assert_eq!(json(store, "release a --force --keep-run")["freed"], true);
        assert_eq!(run(store, "a --once-per 52w"), (0, false));
    }
}

/// Each job ends with status 0 when it is stopped.
#[test]
fn rule_s8_history_shows_no_success_for_a_run_that_was_stopped() {
    let store = Redis::start();
    let release = concat!(env!("CARGO_BIN_EXE_tenure"), " release --force --keep-run");
    for (name, options, first_step, status) in [
        ("a", "--pass-store", format!("{release} a"), 76),
        ("b", "--pass-store --also=c", format!("{release} c"), 76),
        ("d", "--time-limit=2s", "true".to_owned(), 124),
    ] {
        let words = format!("run {name} --once-per 52w {options}");
        let job = format!("trap 'exit 0' TERM; {first_step}; sleep 100 & wait");
        assert_eq!(tenure(&store, &words, Some(&job)).code(), Some(status));

        let history = json(&store, &format!("status {name}"));
        assert_eq!(history["last_failure"]["exit_status"], status, "{history}");
        assert!(history["last_success"].is_null(), "{history}");
    }
}

#[test]
fn history_needs_only_the_rights_of_once_and_the_job_does_not_need_the_history() {
    let release = match ServerVersion::selected().last() {
        Some(ServerVersion::Redis86) => "+delex",
        Some(ServerVersion::Valkey91) => "+delifeq",
        _ => "+del",
    };
    for (keys, warns) in [("~lock:*", false), ("~lock:a ~lock:{lock:a}:*", true)] {
        let user = format!(
            "--user default on nopass {keys} +ping +info +set {release} +eval +evalsha +get +pexpire +del +getrange +pttl"
        );
        let store = Redis::with_arguments(&Vec::from_iter(user.split(' ')));
        let (status, out, err) = parts(tenure(&store, JOB, Some("echo ran")).output());
        assert_eq!(
            (status, &*out, err.contains("history")),
            (0, "ran\n", warns),
            "{err}"
        );
        assert_eq!(run(&store, "a --once-per 52w"), (0, false));
        let (status, out, err) = parts(tenure(&store, "status a", None).output());
        assert!(status == 0 && out.contains("Done:"), "{out}{err}");
    }
}

#[test]
fn missing_rights_for_the_list_of_jobs_cause_no_mail_from_cron() {
    let user = "--user default on nopass ~lock:shop:* ~lock:{lock:shop:* +@all";
    let store = Redis::with_arguments(&Vec::from_iter(user.split(' ')));
    let output = |words| parts(tenure(&store, words, Some("true")).output());
    let silence = (0, String::new(), String::new());
    assert_eq!(output("run shop:a -E 0 --once-per 52w"), silence);

    let (status, _, err) = output("run shop:b --once-per 52w");
    assert_eq!(status, 0, "{err}");
    // The right for the lock that the warning names is enough.
    let list = err.split('`').find(|part| part.starts_with("tenure-jobs:"));
    let list = list.expect(&err);
    let keys = [format!("~lock:{list}"), format!("~lock:{{lock:{list}}}:*")];
    let mut client = store.0.client().unwrap();
    client
        .ok(&["ACL", "SETUSER", "default", &keys[0], &keys[1]])
        .unwrap();
    json(&store, "forget shop:b");
    assert_eq!(output("run shop:b --once-per 52w"), silence);
}

#[test]
fn damaged_record_or_one_from_the_future_is_no_recent_success() {
    let store = Redis::start();
    set_record(&store, "damaged");
    for (words, expected) in [("status a", 0), ("status a --done-within 1h", 69)] {
        let (status, _, err) = parts(tenure(&store, words, None).output());
        assert!(
            status == expected && err.contains("unknown format"),
            "{words}: {err}"
        );
    }
    set_record(&store, "tr1:d:9000000000000:9000000000001:0:other\n");
    let (status, out, _) = parts(tenure(&store, "status a --done-within 1h", None).output());
    assert!(status == 1 && out.contains("in the future"), "{out}");
}

#[test]
fn flock_line_of_a_service_account_runs() {
    let store = Redis::start();
    for shell in ["/bin/false", "/usr/sbin/nologin"] {
        let run = tenure(&store, "run a --timeout 60", Some("echo ran")).env("SHELL", shell);
        assert_eq!(parts(run.output()).1, "ran\n");
    }
}

#[test]
fn slow_history_does_not_use_up_the_time_limit() {
    let store = Redis::start();
    let _holder = start_holder(&store, "a:tenure-history");
    let options = "a --once-per 52w --at-most-once --lease 1h --time-limit 4900ms";
    assert_eq!(run(&store, options), (0, true));
}

#[test]
fn failed_rerun_is_listed_until_the_history_is_removed() {
    let store = Redis::start();
    let output = |words| parts(tenure(&store, words, None).output());
    assert_eq!(run(&store, "b --once-per 52w"), (0, true));
    assert_eq!(tenure(&store, JOB, Some("true")).code(), Some(0));
    json(&store, "forget a");
    assert_eq!(tenure(&store, JOB, Some("exit 3")).code(), Some(3));
    let jobs = &json(&store, "list --jobs")["jobs"];
    assert_eq!([&jobs[0]["state"], &jobs[1]["state"]], ["failed", "done"]);
    assert_eq!(output("status a --done-within 1h").0, 0);

    let (_, out, err) = output("forget a:tenure-history");
    assert!(
        out.contains("removed its record") && !err.contains("unknown holder"),
        "{out}{err}"
    );
    let (status, _, err) = output("status a --done-within 1h");
    assert!(
        status == 1 && err.contains("only runs with --once"),
        "{err}"
    );
}

#[test]
fn advice_of_status_does_not_repeat_a_killed_job() {
    let store = Redis::start();
    let job = "run a --once 1h --at-most-once --lease 1h";
    assert_eq!(tenure(&store, job, Some("kill -9 $PPID")).code(), None);

    let (_, text, _) = parts(tenure(&store, "status a", None).output());
    let (_, advice) = text.rsplit_once("`release").unwrap();
    let (options, _) = advice.split_once('`').unwrap();
    assert_eq!(
        tenure(&store, &format!("release a{options}"), None).code(),
        Some(0)
    );
    assert_eq!(tenure(&store, job, Some("true")).code(), Some(65));
}
