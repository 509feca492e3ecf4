//! Checks that the commands of the releases before `once` keep working on a store that contains
//! results, and that the newest release shares jobs and payments with this checkout.

use std::sync::Barrier;
use std::thread;
use std::time::Duration;

use tenure_blocking::{Config, Error, open_with};
use tenure_compatibility::{RELEASES, releases_since};
use tenure_support::servers::{mysql, postgres};
use tenure_support::{Cut, Proxy, Server, ServerVersion};

use crate::shell;

/// More results than one step of `list` reads.
const RESULTS: u32 = 1_200;
const WRITERS: u32 = 20;

/// The names `0` and `1` have results. The output is one list.
const SCRIPT: &str = r#"
    set -x
    exits() { wanted=$1 status=0; shift; "$@" || status=$?; test $status = $wanted; }
    old run 0 --fenced -- true
    exits 137 old run 1 --lease 1h --label old -- sh -c 'kill -9 $PPID'
    exits 75 old run 1 -- true
    old status 1 --json | grep -q '"old@'
    old list --json
    old release 1 --force >&2
    old run 1 -- true
"#;

#[test]
#[ignore = "an earlier release"]
fn released_commands_work_beside_results_in_sqlite() {
    for commit in &RELEASES[..2] {
        let folder = tempfile::tempdir().unwrap();
        check(
            commit,
            &format!("sqlite:{}", folder.path().join("locks.db").display()),
        );
    }
}

#[test]
#[ignore = "an earlier release"]
fn released_commands_work_beside_results_on_redis() {
    for commit in &RELEASES[..2] {
        check(
            commit,
            &Server::start(ServerVersion::Redis86, &[]).unwrap().url(),
        );
    }
}

#[test]
#[ignore = "an earlier release"]
fn released_commands_work_beside_results_in_databases() {
    for commit in &RELEASES[1..2] {
        check(commit, &postgres::Server::start(&[]).database().url());
        mysql::on_both(|server| check(commit, &server.url()));
    }
}

/// The clocks went back by an hour 20 minutes ago, and the job's minute came again 10 minutes ago.
/// The zone is a file, because a yearly rule in `TZ` cannot say that around New Year.
const AUTUMN: &str = r#"
    set -x
    change=$(date -u -d '20 minutes ago' '+%Y %b %d %H:%M:%Su')
    printf 'Zone Autumn 1 - BBB %s\n0 - AAA\n' "$change" | PATH=$PATH:/usr/sbin zic -d . -
    export TZ=$PWD/Autumn
    period="$(date -u -d '10 minutes ago' +%M) * * * *"
    for client in old new old new; do $client run job --once-per "$period" -- echo $client; done
"#;

#[test]
#[ignore = "an earlier release"]
fn job_beside_the_fourth_release_runs_again_in_the_repeated_hour_and_only_once() {
    let server = Server::start(ServerVersion::Redis86, &[]).unwrap();
    let programs = [("old", RELEASES[3]), ("new", shell::CURRENT)];
    let ended = shell::run(AUTUMN, &programs, &[("TENURE_STORE", server.url())]);
    assert!(
        ended.status.success() && ended.stdout == b"old\nnew\n",
        "{ended:?}"
    );
}

#[test]
fn late_result_serves_a_release_and_leaves_its_runs_alone() {
    releases_since(3).for_each(|release| check_late_result(RELEASES[release]));
}

fn check_late_result(commit: &'static str) {
    let server = Server::start(ServerVersion::Redis86, &[]).unwrap();
    let proxy = Proxy::start(server.addr()).unwrap();
    let old = |script| {
        shell::run(
            script,
            &[("old", commit)],
            &[("TENURE_STORE", server.url())],
        )
    };
    old("old list");
    let locks = tenure_blocking::connect(&proxy.url()).unwrap();
    let all_have_begun = Barrier::new(2);
    thread::scope(|scope| {
        for name in ["quiet", "retried"] {
            let work = |_| {
                all_have_begun.wait();
                proxy.refuse(true);
                proxy.cut(Cut::Reset);
                Ok::<_, Error>(())
            };
            let request = locks.lock(name).lease(Duration::from_secs(3));
            scope.spawn(move || request.once(Duration::from_secs(3_600), work).unwrap());
        }
    });
    assert_eq!(
        old("old run retried --once 1h --wait 1m --label old echo paid").stdout,
        b"paid\n"
    );
    proxy.refuse(false);
    assert!(!locks.drain(Duration::from_secs(60)).unwrap().stored);
    assert_eq!(old("old run quiet --once 1h echo paid").stdout, b"");
    assert!(
        old("old status retried --json | grep -q old@")
            .status
            .success()
    );
}

fn check(commit: &'static str, url: &str) {
    let old = |script| {
        let ended = shell::run(
            script,
            &[("old", commit)],
            &[("TENURE_STORE", url.to_owned())],
        );
        assert!(
            ended.status.success(),
            "{commit}: {}",
            String::from_utf8_lossy(&ended.stderr)
        );
        ended.stdout
    };
    // The released command creates the tables.
    old("old run first -- true");
    let config = Config::from_url(url)
        .unwrap()
        .reply_timeout(Duration::from_secs(60));
    let locks = open_with(&config, tenure_conformance::open).unwrap();
    let once = |name: u32, value: u32| {
        let once = locks.once(name.to_string(), Duration::from_secs(3_600), |_| {
            Ok::<_, Error>(value)
        });
        once.unwrap().value
    };
    thread::scope(|scope| {
        for first in 0..WRITERS {
            scope.spawn(move || {
                (first..RESULTS)
                    .step_by(WRITERS as usize)
                    .for_each(|name| assert_eq!(once(name, name), name))
            });
        }
    });
    // `once` does not wait for the release of its lock.
    assert!(tenure_support::eventually(Duration::from_secs(60), || {
        locks.list("").unwrap().names.is_empty()
    }));

    let list: serde_json::Value = serde_json::from_slice(&old(SCRIPT)).unwrap();
    let names = list["locks"]
        .as_array()
        .unwrap()
        .iter()
        .map(|lock| &lock["name"]);
    assert_eq!(Vec::from_iter(names), ["1"], "{commit}");
    assert_eq!([once(0, 9), once(1, 9)], [0, 1], "{commit}");
}
