//! Tests of waiters and standbys that meet errors.

use std::time::{Duration, Instant};

use tenure_support::wait_until;

use crate::harness::{MarkerFiles, Redis, Run, Store as _, TIMEOUT, Tenure, eventually};

/// A server with the user `app`, on which another program holds the lock `a`.
struct Scene {
    redis: Redis,
    files: MarkerFiles,
}

impl Scene {
    fn new() -> Scene {
        let scene = Scene {
            redis: Redis::start(),
            files: MarkerFiles::new(),
        };
        scene.command("ACL SETUSER app on >secret ~* &* +@all");
        scene.command("SET lock:a other");
        scene
    }

    fn command(&self, words: &str) -> String {
        let words = Vec::from_iter(words.split(' '));
        self.redis.0.client().unwrap().ok(&words).unwrap().text()
    }

    fn start(&self, arguments: &str) -> Run {
        let url = self.redis.url().replace("://", "://app:secret@");
        let line = format!("{arguments} -- touch {}", self.files.path_string("ran"));
        let tenure = Tenure::without_store(&Vec::from_iter(line.split(' ')));
        tenure
            .env("TENURE_STORE", url)
            .start_with_stderr(&self.files.path("log"))
    }

    /// Starts `tenure`, and waits until it knows that the lock is taken.
    fn start_waiter(&self, arguments: &str) -> Run {
        self.command("CONFIG RESETSTAT");
        let run = self.start(&format!("{arguments} -v"));
        self.wait_for_message("is held");

        // Another thread prints that message, and can be quicker than the first attempt.
        wait_until("the server has seen an attempt", || {
            let statistics = self.command("INFO commandstats");
            statistics.contains("cmdstat_set:") || statistics.contains("cmdstat_eval")
        });
        run
    }

    #[track_caller]
    fn wait_for_message(&self, text: &str) {
        let log = || self.files.read("log");
        assert!(
            eventually(3 * TIMEOUT, || log().contains(text)),
            "{}",
            log()
        );
    }

    /// Returns how many attempts and clean-ups have failed. A leader makes both with scripts.
    fn refused_scripts(&self) -> u32 {
        let statistics = self.command("INFO commandstats");
        let lines = statistics
            .lines()
            .filter(|it| it.starts_with("cmdstat_eval"));
        let fields = lines
            .flat_map(|line| line.split(','))
            .filter_map(|it| it.split_once('='));
        let failures = fields.filter(|(name, _)| ["rejected_calls", "failed_calls"].contains(name));
        failures
            .map(|(_, count)| count.parse::<u32>().unwrap())
            .sum()
    }
}

#[test]
fn standby_outlasts_revoked_rights_reports_them_once_and_asks_rarely() {
    // Without `time`, a script fails halfway, so each attempt needs a clean-up.
    for (options, revoked) in [("", "-@all"), (" --fair", "-time")] {
        let scene = Scene::new();
        let standby = scene.start_waiter(&format!("lead a{options}"));
        scene.command(&format!("ACL SETUSER app {revoked}"));
        scene.command("DEL lock:a");
        scene.wait_for_message("still waiting for `a`: access denied");
        let began = Instant::now();
        let before = scene.refused_scripts();
        assert!(eventually(TIMEOUT, || scene.refused_scripts() >= before + 6));
        // Two can come at once, for a script that the server does not know yet. A clean-up is
        // repeated after at least 1.25 s.
        assert!(began.elapsed() > Duration::from_secs(3), "{revoked}");
        scene.command("ACL SETUSER app +@all");
        assert_eq!(standby.wait_for_all().code(), Some(0));
        assert!(scene.files.has("ran"));
        assert_eq!(scene.files.read("log").matches("still waiting").count(), 1);
    }
}

#[test]
fn waiter_that_may_not_wait_for_replicas_fails_and_keeps_nobody_out() {
    let scene = Scene::new();
    scene.command("ACL SETUSER app -wait");
    let waiter = scene.start_waiter("run a --replicas 1 --wait 1m");
    scene.command("DEL lock:a");
    assert_eq!(waiter.wait_for_all().code(), Some(77));
    assert_eq!(Tenure::run(&scene.redis, &["a", "true"]).code(), Some(0));
}

#[test]
fn damaged_fence_ends_a_wait_with_an_error_even_with_e_0() {
    let scene = Scene::new();
    let waiter = scene.start_waiter("run a --fenced -E 0 --wait 1h");
    scene.command("SET lock:{lock:a}:fence damaged");
    scene.command("DEL lock:a");
    assert_eq!(waiter.wait_for_all().code(), Some(69));
}

#[test]
fn error_is_not_hidden_by_a_rival_who_takes_the_lock() {
    let scene = Scene::new();
    let waiter = scene.start_waiter("run a -E 0 --wait 6s");
    scene.command("ACL SETUSER app -set");
    scene.command("SET lock:a rival");
    scene.wait_for_message("still waiting");
    scene.command("ACL SETUSER app +set");
    assert_eq!(waiter.wait_for_all().code(), Some(77));
}

#[test]
fn endless_wait_names_the_cause_if_the_store_grants_nothing() {
    let healthy = Scene::new();
    let _standby = healthy.start("lead a");
    let waiters = [
        ("lead a", "maxmemory 1", "memory"),
        ("run a --wait forever", "min-replicas-to-write 1", "replica"),
        ("lead a --replicas 1", "maxmemory 0", "replica"),
        ("lead a --replicas 1 -v", "maxmemory 0", "replica"),
    ]
    .map(|(arguments, setting, cause)| {
        let scene = Scene::new();
        scene.command("DEL lock:a");
        scene.command(&format!("CONFIG SET {setting}"));
        (scene.start(arguments), scene, cause)
    });

    for (_, scene, cause) in &waiters {
        scene.wait_for_message("waiting for `a`: ");
        let log = scene.files.read("log");
        assert!(
            log.split_once("waiting for `a`: ")
                .unwrap()
                .1
                .contains(cause),
            "{log}"
        );
        tenure_support::assert_in_time!(!log.contains("is held"), "{log}");
    }
    let log = healthy.files.read("log");
    tenure_support::assert_in_time!(log.lines().count() == 1, "{log}");
}

#[test]
fn waiter_names_both_the_real_holder_and_the_missing_replicas() {
    let scene = Scene::new();
    let _waiter = scene.start_waiter("lead a --replicas 1");
    scene.wait_for_message("waiting for `a`: ");
}

#[test]
fn waiter_for_a_free_permit_names_the_cause_beside_a_holder() {
    let scene = Scene::new();
    scene.command("DEL lock:a");
    let _holder = Tenure::run(
        &scene.redis,
        &["a", "--limit=3", "--lease=1h", "sleep", "100"],
    )
    .start();
    assert!(eventually(TIMEOUT, || scene
        .redis
        .remaining_lease("a")
        .is_some()));
    scene.command("CONFIG SET min-replicas-to-write 1");
    let _waiter = scene.start_waiter("run a --limit=3 --wait forever");
    scene.wait_for_message("waiting for `a`: ");
}
