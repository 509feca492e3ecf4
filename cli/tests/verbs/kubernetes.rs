//! The command and its recipes on a real API server of Kubernetes.

use std::time::{Duration, Instant};

use tenure_support::clients::{LONG, crash, hold};
use tenure_support::servers::kubernetes::{ALL_RIGHTS, Server};
use tenure_support::wait_until;

use crate::harness::{answer_of, output_of, tenure_on};

const RECIPES: &str = concat!(
    include_str!("../../../docs/scheduled-jobs.md"),
    include_str!("../../../docs/recipes.md")
);

#[test]
#[ignore = "starts an API server: `cargo xtask verify stores`"]
fn printed_role_gives_the_recipes_and_doctor_all_that_they_need_on_kubernetes() {
    let namespace = Server::start(&[]).namespace("get");
    let run = |arguments: &[&str]| output_of(&mut tenure_on(&namespace.url(), arguments));
    let (status, out, _) = run(&["doctor"]);
    assert_eq!(status, 1, "{out}");
    assert!(
        out.contains(&format!(
            "locks          namespace {} at https:",
            namespace.name
        )),
        "{out}"
    );
    assert!(
        out.contains("may not create, update, delete, list, watch"),
        "{out}"
    );

    let apply = |objects: &str| {
        let arguments = ["create", "--validate=strict", "-n", &namespace.name, "-f-"];
        let output = namespace.server.try_kubectl(&arguments, objects);
        assert!(
            output.status.success() && output.stderr.is_empty(),
            "{objects}: {output:?}"
        );
    };
    apply(&run(&["schema"]).1);
    let token = namespace.kubectl(&["create", "token", "tenure"]);
    std::fs::write(namespace.token_file(), token.trim()).unwrap();
    wait_until("the rights have taken effect", || {
        let (status, out, _) = run(&["doctor"]);
        status == 0 && out.contains("has all that it needs") && !out.contains("warn")
    });

    let blocks = RECIPES
        .split("```")
        .filter_map(|block| block.strip_prefix("yaml\n"));
    let mut kinds = Vec::new();
    for manifest in blocks {
        apply(manifest);
        assert!(
            manifest.contains("serviceAccountName: tenure\n"),
            "{manifest}"
        );
        let value = |name| manifest.split_once(name).unwrap().1.lines().next().unwrap();
        let words: Vec<String> = serde_json::from_str(value("  command: ")).unwrap();
        let mut words = Vec::from_iter(words[1..].iter().map(String::as_str));
        *words.last_mut().unwrap() = "pwd";
        let (status, out, err) = run(&words);
        assert!(status == 0 && out.starts_with('/'), "{words:?}: {err}");
        kinds.push(value("\nkind: "));
    }
    assert_eq!(kinds, ["CronJob", "Deployment"]);
}

#[test]
#[ignore = "starts an API server: `cargo xtask verify stores`"]
fn job_works_with_a_list_of_kubeconfigs_and_a_role_for_one_lease() {
    let namespace = Server::start(&[]).namespace("create");
    namespace.allow_only("job", "get,update");
    let real = namespace.kubeconfig(namespace.server.address());
    let missing = real.with_extension("missing");
    let list = std::env::join_paths([missing, real]).unwrap();
    let run =
        |words: &[&str]| answer_of(tenure_on("kubernetes://", words).env("KUBECONFIG", &list));
    let (status, _, err) = run(&["run", "--wait=1m", "job", "--", "true"]);
    assert_eq!(status, 0, "{err}");
    let (status, _, err) = run(&["run", "--wait=1m", "other", "--", "true"]);
    assert!(status == 77 && !err.contains("I/O"), "{err}");
    let (status, out, _) = run(&["doctor"]);
    assert!(
        status == 0 && out.contains("only these Leases: job"),
        "{out}"
    );
}

#[test]
#[ignore = "starts an API server: `cargo xtask verify stores`"]
fn crashed_holder_is_shown_as_overdue_and_replaced_after_one_watched_lease() {
    let namespace = Server::start(&[]).namespace(ALL_RIGHTS);
    let (url, lease) = (
        namespace.url() + "&max_clock_difference=60m",
        Duration::from_secs(6),
    );
    let run = |words: &[&str]| answer_of(&mut tenure_on(&url, words));
    let locks = tenure::blocking::connect(&url).unwrap();
    let _alive = hold(&locks, "alive");
    crash(
        locks
            .request("job")
            .lease(lease)
            .wait(LONG)
            .acquire()
            .unwrap(),
    );
    wait_until("the lock is overdue", || {
        run(&["status", "job"]).1.contains("Lease:   overdue")
    });
    let (_, out, err) = run(&["status", "job", "--json"]);
    assert!(out.contains("\"overdue\""), "{out}{err}");
    assert_eq!(run(&["list"]).1.matches("overdue").count(), 1);

    let (status, _, err) = run(&["run", "-n", "job", "--", "true"]);
    assert!(status == 75 && err.contains("--wait-overdue"), "{err}");
    assert_eq!(run(&["run", "--wait-overdue", "alive", "--", "true"]).0, 75);
    let started_at = Instant::now();
    let (status, _, err) = run(&["run", "--wait-overdue", "job", "--", "true"]);
    assert!(status == 0 && started_at.elapsed() >= lease, "{err}");
}
