//! Gives a user only the rights that a release has documented. With them, this command must behave
//! like the released one, and the calls of this library must work.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tenure_blocking::{BlockingLocks, Config, Error, LockOptions, open_with};
use tenure_compatibility::{NEWEST, RELEASES, releases_since};
use tenure_support::servers::{etcd, kubernetes, mysql, postgres};
use tenure_support::{Server, ServerVersion, assert_in_time};

use crate::command::names;
use crate::shell::{self, CURRENT};

const HOUR: Duration = Duration::from_secs(3_600);
const ALL: usize = RELEASES.len();

/// The rights for plain locks on Redis 8.4 and newer. For the first release, the last four were
/// optional. It renewed with a command that can crash Redis 8.6, so the changelog tells its users
/// to add them.
const REDIS_LOCKS: &str = "+set +delex +eval +evalsha +get +pexpire";
const REDIS_FAIR: &str = "+eval +evalsha +get +set +del +time +pttl +zrange +zrangebyscore +zscore +zadd +zrem +pexpireat";

/// Something for which the releases have documented rights.
struct Feature {
    /// The indexes of these releases.
    releases: Range<usize>,
    /// Whether the user also has the rights for plain locks.
    takes_locks: bool,
    /// The documented commands on Redis.
    redis: &'static [&'static str],
    /// `$NAME` is a new name. `$APP` is the URL of the user, and `$ADMIN` one that can take locks.
    script: &'static str,
    /// Gets the client of the user, that of `$ADMIN`, and a new name.
    calls: fn(&BlockingLocks, &BlockingLocks, &str) -> Result<(), Error>,
}

/// `status` and `release` may warn of the runs that they cannot read, so their messages are
/// dropped.
static FEATURES: [Feature; 10] = [
    Feature {
        releases: 0..ALL,
        takes_locks: true,
        redis: &[],
        script: "tenure run $NAME --events-fd 3 -- sh -c 'env -u TENURE_HELD tenure run $NAME --store $APP -q -- true; test $? = 75' 3>&1",
        calls: |app, _, name| hold(app, name, LockOptions::new()),
    },
    Feature {
        releases: 0..ALL,
        takes_locks: true,
        redis: &["+eval +evalsha +get +time +set"],
        script: "tenure run $NAME --fenced -- env",
        calls: |app, _, name| hold(app, name, LockOptions::new().fenced()),
    },
    Feature {
        releases: 0..ALL,
        takes_locks: true,
        redis: &[REDIS_FAIR],
        script: "tenure run $NAME --fair --wait 1m -- true",
        calls: |app, _, name| hold(app, name, LockOptions::new().fair()),
    },
    Feature {
        releases: 0..ALL,
        takes_locks: true,
        redis: &["+eval +evalsha +get +set"],
        script: "tenure run $NAME --at-least 1h -- true; tenure run $NAME -E 0 -- false",
        calls: |app, _, name| hold(app, name, LockOptions::new().min_hold(HOUR)),
    },
    Feature {
        releases: 1..ALL,
        takes_locks: true,
        redis: &[REDIS_FAIR, "+type +zcard +zremrangebyscore +zrank"],
        script: "tenure run $NAME --shared -- tenure run $NAME --store $APP --shared -- true",
        calls: |app, _, name| hold(app, name, LockOptions::new().limit(2)),
    },
    Feature {
        releases: 2..ALL,
        takes_locks: true,
        redis: &["+eval +evalsha +get +set +del"],
        script: "for job in true false; do
            tenure run $NAME --once-per 52w --at-most-once -E 0 --events-fd 3 -- $job 3>&1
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
        releases: 0..3,
        takes_locks: false,
        redis: &["+getrange +pttl"],
        script: "exec 2>/dev/null; tenure status $NAME --json
            tenure run $NAME --store $ADMIN -- tenure status $NAME --store $APP --json",
        calls: |app, admin, name| {
            let _held = admin.acquire(name)?;
            assert!(app.inspect(name)?.is_some());
            Ok(())
        },
    },
    Feature {
        releases: 3..ALL,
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
        releases: 0..ALL,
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
        releases: 0..ALL,
        takes_locks: false,
        // The command inspects the lock first.
        redis: &["+eval +evalsha +get +pttl +del +set", "+getrange"],
        script: "exec 2>/dev/null; tenure run $NAME --store $ADMIN --at-least 1h -- true
            tenure release $NAME --force --json",
        calls: |app, admin, name| {
            let _held = admin.acquire(name)?;
            assert!(app.force_release(name)?.is_some());
            Ok(())
        },
    },
];

fn hold(app: &BlockingLocks, name: &str, options: LockOptions) -> Result<(), Error> {
    let lock = app.lock(name).options(options).acquire()?;
    lock.renew_now()?;
    assert_in_time!(lock.release()?.confirmed);
    Ok(())
}

#[test]
fn released_rights_suffice_on_redis() {
    let server = Server::start(ServerVersion::Redis86, &[]).unwrap();
    let mut client = server.client().unwrap();
    let app = format!("redis://app:secret@{}", server.addr());
    for release in releases_since(0) {
        for feature in features(release) {
            let mut rights = vec!["ACL SETUSER app reset on >secret ~lock:*"];
            rights.extend(feature.takes_locks.then_some(REDIS_LOCKS));
            rights.extend(feature.redis);
            let words = rights.iter().flat_map(|rights| rights.split(' '));
            client.ok(&Vec::from_iter(words)).unwrap();
            check(release, feature, &app, &server.url());
        }
    }
}

#[test]
fn released_grants_suffice_on_postgres() {
    let server = postgres::Server::start(&[]);
    server.session("tenure", "postgres").run("create user app");
    for release in releases_since(1) {
        let database = server.database();
        database.session().run(&schema(release, "postgres"));
        check_database(release, &database.url_of("app"), &database.url());
    }
}

#[test]
fn released_grants_suffice_on_mariadb() {
    let server = mysql::Server::start(ServerVersion::MariaDb);
    server.sql("create user app");
    for release in releases_since(1) {
        let database = format!("release{release}");
        server.sql(&format!("create database {database}"));
        server.session_in(&database).sql(&schema(release, "mysql"));
        let [app, root] = ["app", "root"].map(|user| server.url_of(user, &database));
        check_database(release, &app, &root);
    }
}

/// The rights on etcd and Kubernetes have never changed, so the newest release stands for all.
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
    let app = format!("etcd://app:secret@{}", server.address);
    features(NEWEST).for_each(|feature| check(NEWEST, feature, &app, &app));
}

/// Checks the smallest documented Role. The check of the data has the Role of `tenure schema`.
pub(crate) fn check_kubernetes(server: &Arc<kubernetes::Server>) {
    let app = server.namespace("get, create, update").url();
    for feature in features(NEWEST).filter(|feature| feature.takes_locks) {
        check(NEWEST, feature, &app, &app);
    }
}

fn features(release: usize) -> impl Iterator<Item = &'static Feature> {
    FEATURES
        .iter()
        .filter(move |it| it.releases.contains(&release))
}

/// Returns the statements that the released `tenure schema` prints, and then the grants in its
/// comments.
fn schema(release: usize, scheme: &str) -> String {
    let script = format!("tenure schema --store {scheme}://");
    let ended = shell::run(&script, &[("tenure", RELEASES[release])], &[]);
    let schema = String::from_utf8(ended.stdout).unwrap();
    let grants = schema.lines().filter_map(|line| line.strip_prefix("--   "));
    let grants = String::from_iter(grants);
    assert!(grants.starts_with("grant "), "{schema}");
    format!("{schema}{grants}")
}

fn check_database(release: usize, app: &str, owner: &str) {
    features(release).for_each(|feature| check(release, feature, app, app));
    if RELEASES[release] == "67530cce" {
        // This client adds the table for results, on which the user has no rights.
        connect(owner).ready().unwrap();
        features(release).for_each(|feature| check(release, feature, app, app));
    }
}

fn check(release: usize, feature: &Feature, app: &str, admin: &str) {
    let Feature { script, calls, .. } = feature;
    let commit = RELEASES[release];
    println!("with the rights of {commit}: {script}");
    let [old, new] = [commit, CURRENT].map(|commit| {
        let variables = [
            ("TENURE_STORE", app.to_owned()),
            ("APP", app.to_owned()),
            ("ADMIN", admin.to_owned()),
            ("NAME", new_name()),
        ];
        let ended = shell::run(script, &[("tenure", commit)], &variables);
        assert!(ended.status.success(), "{commit}: {ended:?}");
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
