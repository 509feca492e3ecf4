//! Compares a first run and a replay of `once` with an acquire and release of a plain lock. The
//! work is empty, and its result is small.

use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLocks, Error};
use tenure_client::once::Origin;
use tenure_support::Server;

use crate::BenchResult;
use crate::measure::{OneCore, in_turns, median};
use crate::table::Unit;

const ROUNDS: usize = 9;
const CALLS: u32 = 100;

#[derive(Clone, Copy)]
enum Call {
    Plain,
    FirstRun,
    Replay,
}

pub(crate) fn compare() -> BenchResult<()> {
    let _one_core = OneCore::enter()?;
    println!(
        "medians, each in its turn; client and server share one core; databases wait for the disk\n"
    );
    println!("| store | acquire and release | first run | replay |");
    println!("|---|--:|--:|--:|");
    crate::on_the_newest(|kind| {
        let server = Server::start(kind, &[])?;
        print(&kind.to_string(), &tenure_blocking::connect(&server.url())?)
    })?;
    #[cfg(feature = "databases")]
    print_databases()?;
    Ok(())
}

#[cfg(feature = "databases")]
fn print_databases() -> BenchResult<()> {
    use tenure_blocking::{Config, open_with};

    use crate::databases;

    let folder = tempfile::tempdir()?;
    let file = Config::in_file(folder.path().join("locks.db"));
    print("sqlite", &open_with(&file, tenure_sqlite::open)?)?;
    for (name, kind) in databases::SERVERS {
        let server = databases::server::Server::start(kind, true);
        let config = Config::from_url(&server.url(Duration::ZERO)?)?;
        let open = match config.store_kind() {
            "postgres" => tenure_postgres::open,
            _ => tenure_mysql::open,
        };
        print(name, &open_with(&config, open)?)?;
    }
    Ok(())
}

fn print(store: &str, locks: &BlockingLocks) -> BenchResult<()> {
    let once = |name: &str| {
        let once = locks.once(name, Duration::from_hours(1), |_| {
            Ok::<_, Error>("x".repeat(100))
        });
        once.map(|once| once.origin)
    };
    once("replay")?;
    let mut names = (0..).map(|number: u32| number.to_string());
    let mut calls = [Call::Plain, Call::FirstRun, Call::Replay];
    let times = in_turns(ROUNDS, &mut calls, |call| {
        let began = Instant::now();
        // A plain lock gets new names too, because a database inserts a row for each.
        for name in names.by_ref().take(CALLS as usize) {
            match call {
                Call::Plain => assert!(locks.acquire(name)?.release()?.confirmed),
                Call::FirstRun => assert_eq!(once(&name)?, Origin::Ran),
                Call::Replay => assert_eq!(once("replay")?, Origin::Stored),
            }
        }
        Ok((began.elapsed() / CALLS).as_secs_f64())
    })?;
    let [plain, first_run, replay] = [0, 1, 2].map(|at| median(times[at].iter().copied()));
    let [first_run, replay] = [first_run, replay].map(|time| Unit::Factor.show(time / plain));
    println!(
        "| {store} | {} | {first_run} | {replay} |",
        Unit::Seconds.show(plain)
    );
    Ok(())
}
