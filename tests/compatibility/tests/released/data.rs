//! Lets the released command write locks, and checks that this command finds all of them and can
//! go on from there.

use serde_json::Value;
use tenure_support::servers::{etcd, kubernetes, mysql, postgres};
use tenure_support::{Server, ServerVersion};

use crate::rights;
use crate::shell::{self, Version};

const PROGRAMS: [(&str, Version); 2] = [("old", Version::Released), ("new", Version::Current)];

/// Writes what format 1 has: the lock of a killed holder with its fence, a minimum hold time, and a
/// waiter in a queue.
const WRITE_FORMAT_1: &str = r#"
    exits() { wanted=$1 status=0; shift; "$@" || status=$?; test $status = $wanted; }
    exits 137 old run held --lease 1h --fenced --label old -- sh -c 'echo $TENURE_TOKEN $TENURE_FENCE >held; kill -9 $PPID'
    old run cooling --at-least 1h -- true
    old run held --fair --wait 100s -- touch served &
    waiter=$!
    until old run held --max-waiters 1 --wait 2s --events-fd 3 -q -- true 3>&1 | grep -q '"queue_full":true'; do :; done
"#;

/// Format 2 adds shared locks.
const WRITE_FORMAT_2: &str = r#"
    for label in first second; do
        exits 137 old run shared --limit 3 --lease 1h --label $label -- sh -c 'kill -9 $PPID'
    done
"#;

/// Format 3 adds the results of `once`: of a success, of a period, and of an interrupted run.
const WRITE_FORMAT_3: &str = r#"
    old run done --once 1h --label old -- true
    old run period --once-per 52w --label old -- true
    exits 137 old run begun --once 1h --at-most-once -- sh -c 'echo $TENURE_TOKEN >begun; kill -9 $PPID'
    old release begun --token-stdin <begun >&2
"#;

/// Format 4 adds the histories of jobs, and their list. Only etcd has the keys of its sweep.
const WRITE_FORMAT_4: &str = r#"
    exits 3 old run job --once-per 52w --label old -- sh -c 'exit 3'
    old run job --once-per 52w --label old -- true
    # The job is listed while it runs. Killed meanwhile, it would leave the list's lock taken.
    exits 137 old run killed --once-per 52w --pass-store -- sh -c '
        until old list --jobs | grep -q killed; do :; done
        while old list tenure-jobs: --json | grep -q tenure-jobs:; do :; done
        echo $TENURE_TOKEN >killed; kill -9 $PPID'
    old release killed --token-stdin <killed >&2
"#;

/// The first two lines of the output show the locks as each command sees them.
const READ_FORMAT_1: &str = r#"
    old list --json
    new list --json
    exits 75 new run held -- true
    exits 75 new run cooling -- true
    new run held --max-waiters 1 --wait 20s --events-fd 3 -- true 3>&1 | grep -q '"queue_full":true'
    read -r token fence <held
    echo "$token" | new release held --token-stdin
    wait $waiter
    test -e served
    new run held --fenced -- sh -c "test \$TENURE_FENCE -gt $fence"
    exits 75 new run held --pass-store -- env -u TENURE_HELD old run held -- true
"#;

const READ_FORMAT_2: &str = r#"
    exits 75 new run shared -- true
    new run shared --limit 3 -- true
    exits 75 new run shared --limit 3 --pass-store -- env -u TENURE_HELD old run shared --limit 3 -- true
"#;

const READ_FORMAT_3: &str = r#"
    for name in done period begun; do
        for command in old new; do $command status $name --json | grep -o '"last_run":{[^}]*}' >$command.run; done
        cmp old.run new.run
    done
    new run done --once 1h -- false
    new run period --once-per 52w -- false
    exits 65 new run begun --once 1h --at-most-once -- true
    new run later --once 1h -- true
    old run later --once 1h -- false
    new forget done >&2
    exits 3 old run done --once 1h --at-most-once -- sh -c 'exit 3'
    exits 65 new run done --once 1h --at-most-once -- true
    # A daily job, in a zone in which it is about noon.
    daily="--once-per 1d --wait 1m --time-zone $(printf Etc/GMT%+d $(($(date -u +%-H) - 12)))"
    exits 3 new run daily $daily -- sh -c 'exit 3'
    old run daily $daily -- touch retried
    test -e retried
    new run daily $daily -- false
    new status daily --done-within 1h --json >status
    grep -q '"exit_status":3' status
    old forget daily >&2
    new run daily $daily -- rm retried
    test ! -e retried
    old run daily $daily -- false
"#;

/// The last two lines of the output show the jobs as each command sees them.
const READ_FORMAT_4: &str = r#"
    new status job --done-within 1h --json | grep -q '"exit_status":3'
    exits 1 new status killed --done-within 1h >&2
    new run killed --once-per 52w -- true
    old status killed --done-within 1h --json | grep -q '"last_failure"'
    old list --jobs --json
    new list --jobs --json
"#;

/// What each format adds: the script that writes it, and the one that reads it.
const SCRIPTS: [(&str, &str); 4] = [
    (WRITE_FORMAT_1, READ_FORMAT_1),
    (WRITE_FORMAT_2, READ_FORMAT_2),
    (WRITE_FORMAT_3, READ_FORMAT_3),
    (WRITE_FORMAT_4, READ_FORMAT_4),
];

#[test]
fn released_sqlite_files_open_whole() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("locks.db");
    check(format!("sqlite:{}", file.display()));
}

#[test]
fn released_redis_keys_open_whole() {
    let server = Server::start(ServerVersion::Redis86, &[]).unwrap();
    check(server.url());
}

#[test]
fn released_postgres_tables_open_whole() {
    let server = postgres::Server::start(&[]);
    check(server.database().url());
}

#[test]
fn released_mysql_tables_open_whole() {
    mysql::on_both(|server| check(server.url()));
}

#[test]
fn released_etcd_records_open_whole() {
    check(etcd::Server::start(&[]).url());
}

/// No time passes for etcd, so the test makes leases overdue, and ends the laps of the stopwatch.
#[test]
fn released_etcd_sweep_is_continued() {
    let server = etcd::Server::start(&[]);
    // A new client waits for its sweep for a part of this time.
    let url = format!("{}?connect_timeout=5m&reply_timeout=1m", server.url());
    let run = |script| {
        let ended = shell::run(script, &PROGRAMS, &[("TENURE_STORE", url.clone())]);
        assert!(ended.status.success(), "{script}: {ended:?}");
    };
    let keys = |start| server.ctl(&["get", "--keys-only", "--prefix", start]);
    let make_overdue = || {
        for key in keys("lock:%timer:overdue:").split_whitespace() {
            let (_, lease) = key.rsplit_once(':').unwrap();
            let earlier = format!("lock:%timer:overdue:{:016x}:{lease}", 1);
            server.ctl(&["del", key]);
            server.ctl(&["put", "--lease", lease, &earlier, ""]);
        }
    };
    run("old run timed --once 2h -- true");
    make_overdue();
    run("old run overdue --once 5h -- true");
    assert_ne!(keys("lock:%timer:overdue-timed:"), "");
    make_overdue();

    for name in ["lock:timed%record", "lock:overdue%record"] {
        assert_ne!(keys(name), "", "{name} has ended early");
        assert_eq!(server.ctl(&["del", "lock:%timer:overdue-lap"]), "1\n");
        run("new run other -- true");
        assert_eq!(keys(name), "", "{name} was not swept");
    }
}

/// Also checks the rights, because a second API server would take long to start.
#[test]
fn released_kubernetes_leases_open_whole_and_released_roles_suffice() {
    let server = kubernetes::Server::start(&[]);
    check(server.namespace(kubernetes::ALL_RIGHTS).url());
    rights::check_kubernetes(&server);
}

fn check(url: String) {
    let names = ["cooling", "held", "shared"];
    let (write, read): (String, String) = SCRIPTS.into_iter().unzip();
    let script = format!("set -x\n{write}{read}");
    let ended = shell::run(&script, &PROGRAMS, &[("TENURE_STORE", url)]);
    let trace = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success(), "{trace}");

    let mut lists = serde_json::Deserializer::from_slice(&ended.stdout).into_iter::<Value>();
    let mut next = || lists.next().unwrap().unwrap()["locks"].take();
    let (old, new) = (next(), next());
    assert_eq!(new.as_array().unwrap().len(), names.len(), "{new}");
    for (index, name) in names.iter().enumerate() {
        let (old, new) = (&old[index], &new[index]);
        assert_eq!(new["name"], *name);
        for (field, value) in old.as_object().unwrap() {
            match field.as_str() {
                // At most the time of this test has passed.
                "lease_left_ms" => {
                    assert!((3_400_000..=3_600_000).contains(&new[field].as_u64().unwrap()))
                }
                _ => assert_eq!(new[field], *value, "{field} of {name}"),
            }
        }
    }

    let output = String::from_utf8_lossy(&ended.stdout);
    let mut lines = output.lines().rev();
    let mut previous = || serde_json::from_str::<Value>(lines.next().unwrap()).unwrap();
    let new = previous();
    let old = previous();
    let jobs = old["jobs"]
        .as_array()
        .unwrap()
        .iter()
        .map(|job| &job["name"]);
    assert_eq!(Vec::from_iter(jobs), ["daily", "job", "killed", "period"]);
    assert!(contains(&new, &old), "{old}\n{new}");
}

/// Returns whether `new` is `old`, apart from added fields.
fn contains(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (_, Value::Object(old)) => old.iter().all(|(name, old)| contains(&new[name], old)),
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| contains(new, old))
        }
        _ => new == old,
    }
}
