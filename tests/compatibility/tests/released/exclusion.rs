//! Checks that released commands and clients of this checkout never hold a lock together, and that
//! their fences grow.

use std::fs::{self, File};
use std::io::Write as _;
use std::thread;
use std::time::Duration;

use tenure_blocking::{Config, open_with};
use tenure_support::servers::oracle::Oracle;
use tenure_support::servers::sqlserver::SqlServer;
use tenure_support::servers::{etcd, kubernetes, mysql, postgres};
use tenure_support::wait::LONG;
use tenure_support::{Cluster, Server, ServerVersion};

use crate::shell::{self, Version::Released};

/// Each holder creates the same directory, which fails if there is another holder.
const OLD_HOLDERS: &str = r#"
    hold='mkdir "$HELD" && echo ${TENURE_FENCE-} >>"$FENCES" && sleep 0.02 && rmdir "$HELD"'
    for round in $(seq 20); do
        old run plain --lease 10m --wait 1m -c "$hold" & first=$!
        old run plain $FENCED --lease 10m --wait 1m -c "$hold"
        wait $first
    done
"#;

const WORK: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Leases,
    /// They have no fences.
    SessionLocks,
}

#[test]
fn release_and_this_checkout_exclude_each_other_on_redis() {
    let server = Server::start(ServerVersion::Redis86, &[]).unwrap();
    race(&server.url(), Kind::Leases);
}

#[test]
fn release_and_this_checkout_exclude_each_other_on_a_redis_cluster() {
    let cluster = Cluster::setup(ServerVersion::Redis86)
        .shape(3, 0)
        .start()
        .unwrap();
    race(&cluster.url(), Kind::Leases);
}

#[test]
fn release_and_this_checkout_exclude_each_other_on_sqlite() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("locks.db");
    race(&format!("sqlite:{}", file.display()), Kind::Leases);
}

#[test]
fn release_and_this_checkout_exclude_each_other_on_postgres() {
    let server = postgres::Server::start(&[]);
    let url = server.database().url();
    race(&url, Kind::Leases);
    race(&format!("{url}?mode=session"), Kind::SessionLocks);
}

#[test]
fn release_and_this_checkout_exclude_each_other_on_mysql() {
    mysql::on_both(|server| {
        let url = server.url();
        race(&url, Kind::Leases);
        race(&format!("{url}&mode=session"), Kind::SessionLocks);
    });
}

#[test]
fn release_and_this_checkout_exclude_each_other_on_sql_server() {
    race(&SqlServer::start().url(), Kind::SessionLocks);
}

#[test]
fn release_and_this_checkout_exclude_each_other_on_oracle() {
    race(&Oracle::start().url(), Kind::SessionLocks);
}

#[test]
fn release_and_this_checkout_exclude_each_other_on_etcd() {
    race(&etcd::Server::start(&[]).url(), Kind::Leases);
}

#[test]
fn release_and_this_checkout_exclude_each_other_on_kubernetes() {
    let server = kubernetes::Server::start(&[]);
    race(
        &server.namespace(kubernetes::ALL_RIGHTS).url(),
        Kind::Leases,
    );
}

fn race(url: &str, kind: Kind) {
    let has_fences = kind == Kind::Leases;
    let directory = tempfile::tempdir().unwrap();
    let held = directory.path().join("held");
    let fences = directory.path().join("fences");
    let log = File::options()
        .create(true)
        .append(true)
        .open(&fences)
        .unwrap();
    let variables = [
        ("FENCES", fences.display().to_string()),
        (
            "FENCED",
            if has_fences { "--fenced" } else { "" }.to_owned(),
        ),
        ("TENURE_STORE", url.to_owned()),
        ("HELD", held.display().to_string()),
    ];
    let config = Config::from_url(url).unwrap();
    let connect = || open_with(&config, tenure_conformance::open).unwrap();
    // Each thread has its own client, so that its commands are not sent in batches.
    let clients = [false, has_fences, has_fences].map(|is_fenced| (connect(), is_fenced));
    let race_once = || {
        thread::scope(|scope| {
            for (locks, is_fenced) in &clients {
                scope.spawn(|| {
                    let request = locks.request("plain").lease(10 * LONG).wait(LONG);
                    let request = if *is_fenced {
                        request.fenced()
                    } else {
                        request
                    };
                    let lock = request.acquire().unwrap();
                    fs::create_dir(&held).expect("the lock has no other holder");
                    if let Some(fence) = lock.fence() {
                        writeln!(&log, "{fence}").unwrap();
                    }
                    lock.renew_now().unwrap();
                    thread::sleep(WORK);
                    fs::remove_dir(&held).unwrap();
                    lock.release().unwrap();
                });
            }
        });
    };

    // The first call builds the command.
    shell::program(Released);
    thread::scope(|scope| {
        let old = scope.spawn(|| shell::run(OLD_HOLDERS, &[("old", Released)], &variables));
        while !old.is_finished() {
            race_once();
        }
        let ended = old.join().unwrap();
        assert!(ended.status.success(), "{ended:?}");
    });

    let fences = fs::read_to_string(fences).unwrap();
    let fences = Vec::from_iter(
        fences
            .split_whitespace()
            .map(|it| it.parse::<u64>().unwrap()),
    );
    assert!(fences.is_sorted_by(|a, b| a < b), "{fences:?}");
    // The released command alone writes 20.
    assert!(!has_fences || fences.len() > 20, "{fences:?}");
}
