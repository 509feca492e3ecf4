//! Checks that the commands of the releases before `once` keep working on a store that contains results.

use std::thread;
use std::time::Duration;

use tenure_blocking::{Config, Error, open_with};
use tenure_compatibility::RELEASES;
use tenure_support::servers::{mysql, postgres};
use tenure_support::{Server, ServerVersion};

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
fn released_commands_work_beside_results_on_redis() {
    for commit in &RELEASES[..2] {
        check(
            commit,
            &Server::start(ServerVersion::Redis86, &[]).unwrap().url(),
        );
    }
}

#[test]
fn released_commands_work_beside_results_in_databases() {
    for commit in &RELEASES[1..2] {
        check(commit, &postgres::Server::start(&[]).database().url());
        mysql::on_both(|server| check(commit, &server.url()));
    }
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
