//! Gives a user only the rights that the release has documented. With them, this command must behave
//! like the released one, and the calls of this library must work.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tenure_blocking::{BlockingLocks, Config, Error, LockOptions, open_with};
use tenure_compatibility::target_folder;
use tenure_support::servers::{etcd, kubernetes, mysql, postgres};
use tenure_support::{Sentinels, Server, ServerVersion, assert_in_time};

use crate::command::names;
use crate::shell::{self, Version};

const HOUR: Duration = Duration::from_hours(1);

/// The rights for plain locks on Redis 8.4 and newer.
const REDIS_LOCKS: &str = "+set +delex +eval +evalsha +get +pexpire";
const REDIS_FAIR: &str = "+eval +evalsha +get +set +del +time +pttl +zrange +zrangebyscore +zscore +zadd +zrem +pexpireat";
const REDIS_SHARED: &str = "+type +zcard +zremrangebyscore +zrank";
/// The rights for all commands of `tenure`, on Redis 8.4 and newer.
const REDIS_ALL: &str = "+delex +set +get +del +getrange +pttl +pexpire +pexpireat +type +eval +evalsha +time +info +scan \
    +zadd +zrem +zrange +zrangebyscore +zremrangebyscore +zscore +zcard +zrank +wait +select +client|tracking +client|caching";
const SENTINEL: &str = "+sentinel|master +sentinel|get-master-addr-by-name +subscribe &+switch-master &+elected-leader";

/// Something for which the release has documented rights.
struct Feature {
    /// Whether the user also has the rights for plain locks.
    takes_locks: bool,
    /// The documented commands on Redis.
    redis: &'static [&'static str],
    /// `$NAME` is a new name. `$APP` is the URL of the user, and `$ADMIN` one that can take locks.
    script: &'static str,
    /// Gets the client of the user, that of `$ADMIN`, and a new name.
    calls: fn(&BlockingLocks, &BlockingLocks, &str) -> Result<(), Error>,
}

static FEATURES: [Feature; 13] = [
    Feature {
        takes_locks: true,
        redis: &[],
        script: "tenure run $NAME --events-fd 3 -- sh -c 'env -u TENURE_HELD tenure run $NAME --store $APP -q -- true; test $? = 75' 3>&1",
        calls: |app, _, name| hold(app, name, LockOptions::new()),
    },
    Feature {
        takes_locks: true,
        redis: &["+eval +evalsha +get +time +set"],
        script: "tenure run $NAME --fenced -- env",
        calls: |app, _, name| hold(app, name, LockOptions::new().fenced()),
    },
    Feature {
        takes_locks: true,
        redis: &[REDIS_FAIR],
        script: "tenure run $NAME --fair --wait 1m -- true",
        calls: |app, _, name| hold(app, name, LockOptions::new().fair()),
    },
    Feature {
        takes_locks: true,
        redis: &["+eval +evalsha +get +set"],
        script: "tenure run $NAME --at-least 1h -- true; tenure run $NAME -E 0 -- false",
        calls: |app, _, name| hold(app, name, LockOptions::new().min_hold(HOUR)),
    },
    Feature {
        takes_locks: true,
        redis: &[REDIS_FAIR, REDIS_SHARED],
        script: "tenure run $NAME --shared -- tenure run $NAME --store $APP --shared -- true",
        calls: |app, _, name| hold(app, name, LockOptions::new().limit(2)),
    },
    Feature {
        takes_locks: true,
        redis: &["+eval +evalsha +get +set"],
        script: "for job in true false; do
            tenure run $NAME --once-per 52w -E 0 --events-fd 3 -- $job 3>&1
        done",
        calls: |app, _, name| {
            for value in [1_u32, 2] {
                assert_eq!(app.once(name, HOUR, |_| Ok::<_, Error>(value))?.value, 1);
            }
            assert!(app.last_run(name)?.is_some());
            Ok(())
        },
    },
    Feature {
        takes_locks: true,
        redis: &["+eval +evalsha +get +set +del"],
        script: "for job in true false; do
            tenure run $NAME --once-per 52w --at-most-once -E 0 --events-fd 3 -- $job 3>&1
        done",
        calls: |app, _, name| {
            app.once(name, HOUR, |_| Ok::<_, Error>(()))?;
            assert!(app.forget(name)?);
            Ok(())
        },
    },
    Feature {
        takes_locks: true,
        // The command inspects the lock first.
        redis: &["+eval +evalsha +get +set +del", "+getrange +pttl"],
        script: "tenure run $NAME --once 1h -- true; tenure forget $NAME --json
            tenure run $NAME --once 1h -- touch again; test -e again",
        calls: |app, _, name| app.forget(name).map(drop),
    },
    Feature {
        takes_locks: false,
        redis: &["+getrange +pttl +get", "+zrangebyscore +time"],
        script: "tenure run $NAME --store $ADMIN --limit 2 -- tenure status $NAME --store $APP --json",
        calls: |app, admin, name| {
            let _held = admin.request(name).limit(2).acquire()?;
            assert_eq!(app.inspect(name)?.unwrap().limit, Some(2));
            Ok(())
        },
    },
    Feature {
        takes_locks: false,
        redis: &["+getrange +pttl +get"],
        script: "tenure run $NAME --store $ADMIN --once-per 52w -- tenure status $NAME --store $APP --json
            tenure status $NAME --done-within 1h --json; tenure list --jobs $NAME --json",
        calls: |app, admin, name| {
            admin.once(name, HOUR, |_| Ok::<_, Error>(()))?;
            assert!(app.history(name)?.last_success.is_some());
            app.jobs().map(drop)
        },
    },
    Feature {
        takes_locks: false,
        redis: &["+scan +getrange +pttl"],
        script: "tenure run $NAME --store $ADMIN -- tenure list $NAME --store $APP --json",
        calls: |app, admin, name| {
            let _held = admin.acquire(name)?;
            assert_eq!(app.list(name)?.names.len(), 1);
            Ok(())
        },
    },
    Feature {
        takes_locks: false,
        // The command inspects the lock first.
        redis: &["+eval +evalsha +get +pttl +del +set", "+getrange"],
        script: "tenure run $NAME --store $ADMIN --at-least 1h -- true
            tenure release $NAME --force --json",
        calls: |app, admin, name| {
            let _held = admin.acquire(name)?;
            assert!(app.force_release(name)?.is_some());
            Ok(())
        },
    },
    Feature {
        takes_locks: false,
        // The command inspects the lock first.
        redis: &[REDIS_FAIR, REDIS_SHARED, "+getrange"],
        script: "tenure run $NAME --store $ADMIN --shared -c 'kill -9 $PPID' || tenure release $NAME --force --json",
        calls: |app, admin, name| {
            let _held = admin.request(name).shared().acquire()?;
            assert!(app.force_release(name)?.is_some());
            Ok(())
        },
    },
];

fn hold(app: &BlockingLocks, name: &str, options: LockOptions) -> Result<(), Error> {
    let lock = app.request(name).options(options).acquire()?;
    lock.renew_now()?;
    assert_in_time!(lock.release()?.confirmed);
    Ok(())
}

#[test]
fn released_rights_suffice_on_redis() {
    let server = Server::start(ServerVersion::Redis86, &[]).unwrap();
    let mut client = server.client().unwrap();
    let app = format!("redis://app:secret@{}", server.addr());
    for feature in &FEATURES {
        let mut rights = vec!["ACL SETUSER app reset on >secret ~lock:*"];
        rights.extend(feature.takes_locks.then_some(REDIS_LOCKS));
        rights.extend(feature.redis);
        let words = rights.iter().flat_map(|rights| rights.split(' '));
        client.ok(&Vec::from_iter(words)).unwrap();
        check(feature, &app, &server.url());
    }
}

#[test]
fn released_rights_suffice_behind_sentinels() {
    let all = Sentinels::start(ServerVersion::Redis86).unwrap();
    let on_servers = format!("~lock:* {REDIS_ALL}");
    for (servers, rights) in [(all.servers(), &*on_servers), (all.sentinels(), SENTINEL)] {
        let command = format!("ACL SETUSER app reset on >secret {rights}");
        let command = Vec::from_iter(command.split(' '));
        for server in servers {
            server.client().unwrap().ok(&command).unwrap();
        }
    }
    let url = all.url().replace("://", "://app:secret@");
    check_all(&format!(
        "{url}?sentinel_username=app&sentinel_password=secret"
    ));

    // Without some of these rights, locks work but are unsafe in a failover.
    for server in all.servers().iter().chain(all.sentinels()) {
        let refusals = server.client().unwrap().ok(&["ACL", "LOG"]).unwrap();
        assert_eq!(refusals.text(), "");
    }
}

/// The example `shards` reads the cursor of each shard, and writes it after four items.
#[test]
fn released_rights_suffice_for_fenced_writes() {
    let server = Server::start(ServerVersion::Redis86, &[]).unwrap();
    let mut client = server.client().unwrap();
    let command = format!("ACL SETUSER app reset on >secret ~lock:* {REDIS_ALL} +hget +hset");
    client.ok(&Vec::from_iter(command.split(' '))).unwrap();
    let mut worker = Command::new("timeout")
        .arg("120")
        .arg(target_folder().join("debug/shards"))
        .args([&format!("redis://app:secret@{}", server.addr()), "worker"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(worker.stdout.take().unwrap()).lines();
    let has_written = lines.any(|line| line.unwrap().starts_with("shard 0 item 4 "));
    // This closes its input, which ends it.
    let status = worker.wait().unwrap();
    assert!(has_written && status.success(), "{status}");
    assert!(client.exists("lock:{lock:shard:0}:data:cursor").unwrap());
}

#[test]
fn released_grants_suffice_on_postgres() {
    let server = postgres::Server::start(&[]);
    server.session("tenure", "postgres").run("create user app");
    let database = server.database();
    database.session().run(&schema("postgres"));
    check_all(&database.url_of("app"));
}

#[test]
fn released_grants_suffice_on_mariadb() {
    let server = mysql::Server::start(ServerVersion::MariaDb);
    server.sql("create user app");
    server.sql("create database released");
    server.session_in("released").sql(&schema("mysql"));
    check_all(&server.url_of("app", "released"));
}

#[test]
fn released_role_suffices_on_etcd() {
    let server = etcd::Server::start(&["--bcrypt-cost=4"]);
    for command in [
        "user add root:unused",
        "user grant-role root root",
        "user add app:secret",
        "role add locks",
        "role grant-permission --prefix locks readwrite lock:",
        "user grant-role app locks",
        "auth enable",
    ] {
        server.ctl(&Vec::from_iter(command.split(' ')));
    }
    check_all(&format!("etcd://app:secret@{}", server.address));
}

/// Checks the smallest documented Role. The check of the data has the Role of `tenure schema`.
pub(crate) fn check_kubernetes(server: &Arc<kubernetes::Server>) {
    let app = server.namespace("get, create, update").url();
    for feature in FEATURES.iter().filter(|feature| feature.takes_locks) {
        check(feature, &app, &app);
    }
}

/// Returns the statements that the released `tenure schema` prints, and then the grants in its
/// comments.
fn schema(scheme: &str) -> String {
    let script = format!("tenure schema --store {scheme}://");
    let ended = shell::run(&script, &[("tenure", Version::Released)], &[]);
    let schema = String::from_utf8(ended.stdout).unwrap();
    let grants = schema.lines().filter_map(|line| line.strip_prefix("--   "));
    let grants = String::from_iter(grants);
    assert!(grants.starts_with("grant "), "{schema}");
    format!("{schema}{grants}")
}

/// Checks a user whose rights are the same for all features.
fn check_all(app: &str) {
    FEATURES.iter().for_each(|feature| check(feature, app, app));
}

fn check(feature: &Feature, app: &str, admin: &str) {
    let Feature { script, calls, .. } = feature;
    println!("with the released rights: {script}");
    let [old, new] = [Version::Released, Version::Current].map(|version| {
        let variables = [
            ("TENURE_STORE", app.to_owned()),
            ("APP", app.to_owned()),
            ("ADMIN", admin.to_owned()),
            ("NAME", new_name()),
        ];
        let ended = shell::run(script, &[("tenure", version)], &variables);
        assert!(ended.status.success(), "{version:?}: {ended:?}");
        ended
    });
    // Cron mails every message.
    assert!(new.stderr.is_empty() || !old.stderr.is_empty(), "{new:?}");
    let [old, new] = [old, new].map(|ended| names(&String::from_utf8_lossy(&ended.stdout)));
    let gone = Vec::from_iter(old.difference(&new));
    assert!(gone.is_empty(), "gone: {gone:?}");

    calls(&connect(app), &connect(admin), &new_name()).unwrap();
}

fn connect(url: &str) -> BlockingLocks {
    open_with(&Config::from_url(url).unwrap(), tenure_conformance::open).unwrap()
}

/// Returns a name that is no prefix of another one.
fn new_name() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    format!("name-{:04}", COUNT.fetch_add(1, Ordering::Relaxed))
}
