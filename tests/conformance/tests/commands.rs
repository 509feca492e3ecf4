//! Tests that every store gives the same replies to random commands. Set `TENURE_SEEDS=1000..9000`
//! to run other sequences.

use std::env;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use rusqlite::Connection;
use tempfile::TempDir;
use tenure_client::Config;
use tenure_client::engine::Engine;
use tenure_conformance::Failure;
use tenure_conformance::backends::{Database, InDatabase};
use tenure_conformance::commands::{
    Quirks, TestedStore, compare, compare_bursts, compare_crowd, redis,
};
use tenure_core::connection::{self, ServerInfo};
use tenure_support::{Server, ServerVersion};

/// The default seeds. Each one gives a sequence of 60 steps.
const SEEDS: Range<u64> = 0..60;
const REGRESSION_SEEDS: [u64; 2] = [74, 1017];

#[test]
fn postgresql_replies_match_the_reference() {
    check(database(Database::PostgreSql));
}

#[test]
fn mariadb_replies_match_the_reference() {
    check(database(Database::MariaDb));
}

#[test]
fn mysql_replies_match_the_reference() {
    check(database(Database::MySql));
}

#[test]
fn rule_s20_batches_of_a_busy_client_match_the_reference() {
    for kind in Database::ALL {
        let compared = compare_bursts(&mut database(kind).unwrap(), seeds().unwrap());
        compared.unwrap_or_else(|difference| panic!("{kind:?}: {difference}"));
    }
}

#[cfg(feature = "etcd")]
#[test]
fn etcd_replies_match_the_reference() {
    let server = tenure_support::servers::etcd::Server::start(&[]);
    let config = Config::from_url(&server.url()).unwrap();
    check_without_clock(|clock| {
        server.ctl(&["del", "--prefix", "lock:"]);
        Box::new(tenure_etcd::internal::engine(&config, clock).unwrap())
    });
}

#[cfg(feature = "kubernetes")]
#[test]
fn kubernetes_replies_match_the_reference() {
    use tenure_support::servers::kubernetes::{ALL_RIGHTS, Server};

    let namespace = Server::start(&[]).namespace(ALL_RIGHTS);
    // The reference keeps a fence for a day.
    let config = Config::from_url(&(namespace.url() + "&max_clock_difference=1440m")).unwrap();
    check_without_clock(|clock| {
        namespace.kubectl(&["delete", "leases", "--all", "--wait=false"]);
        Box::new(tenure_kubernetes::internal::engine(&config, clock).unwrap())
    });
}

/// Each sequence has a new client on an empty store, because the clocks of a client cannot go back.
#[cfg(any(feature = "etcd", feature = "kubernetes"))]
fn check_without_clock(start: impl Fn(tenure_swap::SystemClock) -> Box<dyn Engine>) {
    for seed in seeds().unwrap() {
        let clock = tenure_swap::SystemClock::default();
        let mut is_new = true;
        let mut store = TestedStore {
            quirks: Quirks {
                forgets_expired: true,
                has_no_clock: true,
                ..Quirks::default()
            },
            engine: start(clock.clone()),
            clear: Box::new(move || match std::mem::take(&mut is_new) {
                true => Ok(()),
                false => Err("this store cannot start again".into()),
            }),
            advance_time: Box::new(move |seconds| {
                clock.skip(Duration::from_secs(seconds.try_into()?));
                Ok(())
            }),
        };
        compare(&mut store, [seed]).unwrap_or_else(|difference| panic!("{difference}"));
    }
}

#[test]
fn sqlite_replies_match_the_reference() {
    let folder = TempDir::new().unwrap();
    check(file(&folder.path().join("locks.db")));
}

#[test]
fn redis_and_valkey_replies_match_the_reference() {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[]).unwrap();
        let mut info = ServerInfo::default();
        info.server_kind = match kind {
            ServerVersion::Redis70 | ServerVersion::Redis86 => connection::ServerKind::Redis,
            _ => connection::ServerKind::Valkey,
        };
        let mut version = server
            .version()
            .split('.')
            .map(|part| part.parse().unwrap());
        info.version = version.next().zip(version.next());
        println!("on {info:?}");
        check(redis::tested_store(&server, &info));
    }
}

fn check(store: Result<TestedStore, Failure>) {
    let compared = store.and_then(|mut store| {
        compare_crowd(&mut store)?;
        assert_clock_shows_unix_time(&*store.engine);
        compare(&mut store, seeds()?)
    });
    compared.unwrap_or_else(|difference| panic!("{difference}"));
}

/// The client watches this clock for jumps (rule S12). The servers use the clock of this machine.
fn assert_clock_shows_unix_time(engine: &dyn Engine) {
    let estimate = Duration::from_micros(engine.unix_time_us());
    let error = estimate.abs_diff(UNIX_EPOCH.elapsed().unwrap());
    assert!(error < Duration::from_mins(10), "{error:?}");
}

fn file(path: &Path) -> Result<TestedStore, Failure> {
    let path = path.to_owned();
    let other = {
        let path = path.clone();
        move |sql: &str| -> Result<(), Failure> { Ok(Connection::open(&path)?.execute_batch(sql)?) }
    };
    let clear = other.clone();
    Ok(TestedStore {
        quirks: Quirks::default(),
        engine: Box::new(tenure_sqlite::internal::engine(&Config::in_file(&path))?),
        clear: Box::new(move || {
            clear(
                "delete from tenure_locks; delete from tenure_fences; delete from tenure_forced;
                delete from tenure_queue; delete from tenure_holders;",
            )
        }),
        advance_time: Box::new(move |seconds| {
            let (ms, us) = (seconds * 1_000, seconds * 1_000_000);
            // The reference follows a clock that goes back, as only rows without a stamp do.
            let stamp = format!("boot = iif({ms} < 0, null, boot)");
            other(&format!(
                "update tenure_locks set until_ms = until_ms - {ms}, {stamp};
                update tenure_holders set until_ms = until_ms - {ms}, {stamp};
                update tenure_locks set value = cast('*' || (cast(substr(cast(value as text), 2) as integer) - {us}) as blob)
                where substr(value, 1, 1) = x'2a' and length(value) > 1;
                update tenure_forced set until_ms = until_ms - {ms};
                update tenure_fences set fence = fence - {us};
                update tenure_queue set came_us = came_us - {us}, alive_ms = alive_ms - {ms}, {stamp};"
            ))
        }),
    })
}

fn database(kind: Database) -> Result<TestedStore, Failure> {
    let database = std::sync::Arc::new(InDatabase::new(kind)?);
    let config = Config::from_url(&database.url())?;
    let other = database.clone();
    Ok(TestedStore {
        quirks: Quirks {
            releases_first: !matches!(kind, Database::PostgreSql),
            ..Quirks::default()
        },
        engine: match kind {
            Database::PostgreSql => Box::new(tenure_postgres::internal::engine(&config)?),
            Database::MariaDb | Database::MySql => {
                Box::new(tenure_mysql::internal::engine(&config)?)
            }
        },
        clear: Box::new(move || {
            let clear =
                "delete from tenure_locks; delete from tenure_holders; delete from tenure_queue";
            other.run(clear).map(drop)
        }),
        advance_time: Box::new(move |seconds| {
            let us = seconds * 1_000_000;
            let advance_time = format!(
                "update tenure_locks set until_us = until_us - {us}, note_until_us = note_until_us - {us},
                  fence = case when fence > 0 then fence - {us} else 0 end;
                update tenure_holders set until_us = until_us - {us};
                update tenure_queue set came_us = came_us - {us}, alive_us = alive_us - {us}"
            );
            database.run(&advance_time).map(drop)
        }),
    })
}

fn seeds() -> Result<Vec<u64>, Failure> {
    let Ok(seeds) = env::var("TENURE_SEEDS") else {
        return Ok(SEEDS.chain(REGRESSION_SEEDS).collect());
    };
    let (from, to) = seeds
        .split_once("..")
        .ok_or("TENURE_SEEDS needs two numbers, such as 1000..9000")?;
    Ok((from.parse()?..to.parse()?).collect())
}
