//! Tests of `tenure lead`, and of commands that hold several locks.

use rustix::process::Signal;

use crate::harness::{
    DefaultTimeouts, MarkerFiles, Redis, Store as _, TIMEOUT, Tenure, ending_signal, eventually,
    on_redis_and_sqlite,
};

/// Returns a script that appends its fencing token to the file `terms`, and then keeps running.
fn fence_script(markers: &MarkerFiles) -> String {
    // A child that the shell is just starting can miss a signal to the group.
    format!(
        "echo $TENURE_FENCE >>{}; exec sleep 100",
        markers.path_string("terms")
    )
}

/// Returns the fencing tokens that the scripts have written.
fn written_fences(markers: &MarkerFiles) -> Vec<u64> {
    let written_fences = markers.read("terms");
    written_fences
        .lines()
        .map(|term| term.parse().unwrap())
        .collect()
}

#[test]
fn standby_warns_of_a_missing_command_at_its_start() {
    let store = Redis::start();
    let markers = MarkerFiles::new();
    let _leader = Tenure::lead(&store, &["a", "sh", "-c", &fence_script(&markers)]).start();
    markers.wait_for("terms");

    let standby = Tenure::lead(&store, &["a", "/no/such/command"]);
    let _standby = standby.start_with_stderr(&markers.path("log"));
    let warns = || {
        markers
            .read("log")
            .contains("`/no/such/command` is missing")
    };
    assert!(eventually(TIMEOUT, warns), "{}", markers.read("log"));
}

on_redis_and_sqlite! {
    fn leader_restarts_the_command_after_losing_its_lock(store) {
        let markers = MarkerFiles::new();
        let script = fence_script(&markers);
        let leader = Tenure::lead(store, &["a", "--", "sh", "-c", &script]).start();
        for count in 1..=3 {
            assert!(eventually(TIMEOUT, || written_fences(&markers).len() == count), "term {count}");
            if count < 3 {
                store.delete("a");
            }
        }
        assert!(written_fences(&markers).is_sorted_by(|earlier, later| earlier < later));
        leader.signal(Signal::TERM);
        assert_eq!(ending_signal(leader.wait_for_all()), Some(15));
        assert_eq!(store.remaining_lease("a"), None);
    }

    fn leader_exits_if_it_receives_sigterm_while_it_steps_down(store) {
        let store = &DefaultTimeouts(store);
        let markers = MarkerFiles::new();
        // When the command receives TERM because of the loss, it sends TERM to `tenure`.
        let script = format!("trap 'kill $PPID' TERM; touch {}; while :; do sleep 100 & wait; done", markers.path_string("runs"));
        let mut leader = Tenure::lead(store, &["a", "--lease", "5s", "--", "sh", "-c", &script]).start();
        markers.wait_for("runs");
        store.freeze();
        assert_eq!(leader.wait().code(), Some(76));
        store.thaw();
    }

    fn leader_exits_if_it_receives_sigterm_while_it_cleans_up_after_a_loss(store) {
        let markers = MarkerFiles::new();
        let leader = Tenure::lead(store, &["a", "--lease", "3s", "sh", "-c", &fence_script(&markers)]).start();
        markers.wait_for("terms");
        store.freeze();
        // The cleanup begins when the command and the guard process have ended.
        assert!(eventually(TIMEOUT, || leader.processes().len() == 1));
        leader.signal(Signal::TERM);
        store.thaw();
        let status = leader.wait_for_all();
        // On a busy machine, the cleanup can time out. Then `tenure` ends by the signal.
        assert!(status.code() == Some(76) || ending_signal(status) == Some(15), "{status}");
    }

    fn the_next_host_leads_when_the_command_ends(store) {
        let markers = MarkerFiles::new();
        let script = format!("{}; test -e {}", fence_script(&markers).replace("exec sleep 100", "true"), markers.path_string("works"));
        let arguments = ["a", "--", "sh", "-c", &fence_script(&markers)];
        let first_run = Tenure::run(store, &["a", "sleep", "100"]).start();
        assert!(eventually(TIMEOUT, || store.remaining_lease("a").is_some()));
        let leader = Tenure::lead(store, &["a", "sh", "-c", &script]).start();
        first_run.signal(Signal::TERM);
        first_run.wait_for_all();
        // The command of this leader fails, and `tenure lead` exits with its status.
        assert_eq!(leader.wait_for_all().code(), Some(1));
        let next_leader = Tenure::lead(store, &arguments).start();
        assert!(eventually(TIMEOUT, || written_fences(&markers).len() == 2));
        drop(next_leader);
    }

    fn a_command_can_hold_several_locks(store) {
        let markers = MarkerFiles::new();
        let script = format!("touch {}; sleep 100", markers.path_string("runs"));
        let arguments = ["b", "--also", "c", "--also", "a", "--", "sh", "-c", &script];
        let run = Tenure::run(store, &arguments).start();
        markers.wait_for("runs");
        for name in ["a", "b", "c"] {
            assert!(store.remaining_lease(name).is_some(), "{name}");
            assert_eq!(Tenure::run(store, &[name, "true"]).code(), Some(75));
        }
        let refused = Tenure::run(store, &["d", "--also", "c", "true"]).output();
        let text = String::from_utf8(refused.stderr).unwrap();
        assert!(text.starts_with("tenure: `c` is held by"), "{text}");
        assert_eq!(store.remaining_lease("d"), None);
        store.delete("c");
        assert_eq!(run.wait_for_all().code(), Some(76));
        assert_eq!((store.remaining_lease("a"), store.remaining_lease("b")), (None, None));
    }

    fn minimum_hold_time_does_not_apply_if_the_wait_fails(store) {
        let _holder = Tenure::run(store, &["b", "sleep", "100"]).start();
        assert!(eventually(TIMEOUT, || store.remaining_lease("b").is_some()));
        let run = |wait| Tenure::run(store, &["a", "--also", "b", "--at-least", "1h", "-v", "-w", wait, "true"]);
        for wait in ["0", "1s"] {
            assert_eq!(run(wait).code(), Some(75));
            assert_eq!(store.remaining_lease("a"), None, "{wait}");
        }
        let markers = MarkerFiles::new();
        let waiter = run("forever").start_with_stderr(&markers.path("stderr"));
        assert!(eventually(TIMEOUT, || markers.read("stderr").contains("waiting for `b`")));
        waiter.signal(Signal::TERM);
        waiter.wait_for_all();
        assert_eq!(store.remaining_lease("a"), None);
    }

    fn minimum_hold_time_applies_only_if_the_command_starts(store) {
        for (command, status) in [("/no/such/command", 127), ("true", 0)] {
            assert_eq!(Tenure::run(store, &["a", "--also", "b", "--at-least", "1h", command]).code(), Some(status));
            for name in ["a", "b"] {
                assert_eq!(store.remaining_lease(name).is_some(), status == 0, "{command} {name}");
            }
        }
    }

    /// Each run acquires its locks in the order of their names. Otherwise each run could hold a
    /// lock for which the other run waits.
    fn runs_that_take_the_same_locks_in_different_order_do_not_deadlock(store) {
        let a_then_b = ["a", "--also", "b", "-w", "forever", "true"];
        let b_then_a = ["b", "--also", "a", "-w", "forever", "true"];
        for _ in 0..10 {
            let runs = [a_then_b, b_then_a, a_then_b, b_then_a].map(|arguments| Tenure::run(store, &arguments).start());
            for run in runs {
                assert_eq!(run.wait_for_all().code(), Some(0));
            }
        }
    }
}

#[test]
fn lead_command_refuses_shared_locks_and_wait_limits() {
    let store = &Redis::start();
    for (options, advice) in [
        (&["--shared"][..], "only one host leads"),
        (&["--limit", "2"], "only one host leads"),
        (&["--wait", "5s"], "always waits without limit"),
        (&["-n"], "always waits without limit"),
    ] {
        let arguments = [&["a"], options, &["true"]].concat();
        let refused = Tenure::lead(store, &arguments).output();
        let text = String::from_utf8(refused.stderr).unwrap();
        assert_eq!(refused.status.code(), Some(64), "{text}");
        assert!(text.contains(advice), "{text}");
    }
}

#[test]
fn limit_option_sets_how_many_commands_run_at_once() {
    let store = &Redis::start();
    let markers = MarkerFiles::new();
    let runs = ["one", "two"].map(|mark| {
        let script = format!("touch {}; sleep 100", markers.path_string(mark));
        let run = Tenure::run(store, &["a", "--limit", "2", "--", "sh", "-c", &script]).start();
        markers.wait_for(mark);
        run
    });
    let status = Tenure::run(store, &["a", "--limit", "2", "true"]).code();
    assert_eq!(status, Some(75));
    assert_eq!(Tenure::run(store, &["a", "true"]).code(), Some(75));
    runs[0].signal(Signal::TERM);
    let next_arguments = ["a", "--limit", "2", "-w", "20s", "true"];
    assert_eq!(Tenure::run(store, &next_arguments).code(), Some(0));
    let status = Tenure::run(store, &["a", "--limit", "0", "true"]).code();
    assert_eq!(status, Some(64));
}

#[test]
fn first_line_names_the_store_unless_it_is_quiet() {
    let store = crate::harness::Redis::start();
    let messages = |option| {
        let output = Tenure::lead(&store, &["a", option, "true"]).output();
        String::from_utf8(output.stderr).unwrap()
    };
    let line = format!(
        "tenure: asking to lead `a` with redis at {} (TENURE_STORE)\n",
        store.0.socket_path().display()
    );
    assert_eq!(messages("--lease=30s").replace("valkey", "redis"), line);
    assert_eq!(messages("--quiet"), "");
}
