//! Compares locks in a database with `select 1`, and with locks written by hand on the same driver.

use std::time::{Duration, Instant};

// The tests use the same servers. Their durability is set below.
use tenure_databases::{mysql as mysql_server, postgres as postgres_server};
use xtask::servers::ServerVersion;

use crate::BenchResult;
use crate::clients::mysql::MySqlClient;
use crate::clients::postgres::PostgresClient;
use crate::clients::tenure::Tenure;
use crate::clients::{DatabaseClient, WorkloadClient};
use crate::measure::{OneCore, in_turns, median};
use crate::operations::Repeat;
use crate::table::Unit;
use crate::workloads::hand_over::HandOver;

const ROUNDS: usize = 15;
/// The number of pairs of acquire and release in a round.
const PAIRS: usize = 50;
const HELD: usize = 1_000;

pub(crate) fn compare() -> BenchResult<()> {
    println!("medians, each in its turn, client and server on one core\n");
    println!("| server | what | Tenure | beside | | x |");
    println!("|---|---|--:|---|--:|--:|");
    let _one_core = OneCore::enter()?;
    for (durability, setting) in [("durable", "on"), ("not durable", "off")] {
        let settings = ["fsync=on", &format!("synchronous_commit={setting}")];
        let server = postgres_server::Server::start(&settings);
        let url = server.database().url();
        measure::<PostgresClient>(&format!("PostgreSQL, {durability}"), &url)?;
    }
    for kind in ServerVersion::SQL {
        for (durability, flush) in [("durable", 1), ("not durable", 2)] {
            let options = mysql_options(kind, flush);
            let server = mysql_server::Server::start_with(kind, options);
            let name = match kind {
                ServerVersion::MariaDb => "MariaDB",
                _ => "MySQL",
            };
            measure::<MySqlClient>(&format!("{name}, {durability}"), &server.url())?;
        }
    }
    Ok(())
}

/// By default, MySQL has a binary log and MariaDB has none.
fn mysql_options(kind: ServerVersion, flush: usize) -> Vec<String> {
    let mut options = vec![
        "--skip-networking".to_owned(),
        format!("--innodb-flush-log-at-trx-commit={flush}"),
    ];
    if kind == ServerVersion::MySql {
        options.push("--log-bin=binlog".to_owned());
        options.push(format!("--sync-binlog={}", flush % 2));
    }
    options
}

/// Measures a server, and prints a line for each comparison.
fn measure<C: DatabaseClient>(server: &str, url: &str) -> BenchResult<()> {
    let print = |what: &str, beside: &str, tenure: f64, other: f64| {
        let (shown, other_shown) = (Unit::Seconds.show(tenure), Unit::Seconds.show(other));
        let times = tenure / other;
        println!("| {server} | {what} | {shown} | {beside} | {other_shown} | {times:.2} |");
    };
    let (mut tenure, mut bare, mut by_hand) =
        (Tenure::open(url)?, C::connect(url)?, C::connect(url)?);
    let separator = if url.contains('?') { '&' } else { '?' };
    let mut session = Tenure::open(&format!("{url}{separator}mode=session"))?;
    let mut pairs: [Repeat; 4] = [
        Box::new(move |times| tenure.pairs(1, times)),
        Box::new(move |times| session.pairs(1, times)),
        Box::new(move |times| bare.round_trips(2 * times)),
        Box::new(move |times| by_hand.pairs(1, times)),
    ];
    let pairs = in_turns(ROUNDS, &mut pairs, |repeat| timed(PAIRS, || repeat(PAIRS)))?;
    let [lease, session, selects, by_hand] =
        [0, 1, 2, 3].map(|at| median(pairs[at].iter().copied()));
    for (what, pair) in [
        ("acquire and release", lease),
        ("the same with `mode=session`", session),
    ] {
        print(what, "two `select 1`", pair, selects);
        print(what, "a session lock by hand", pair, by_hand);
    }

    let (ours, theirs) = (url.to_owned(), url.to_owned());
    let mut hand_overs = [
        HandOver::start(move || Ok(Box::new(Tenure::open(&ours)?)), Duration::ZERO)?,
        HandOver::start(move || Ok(Box::new(C::connect(&theirs)?)), Duration::ZERO)?,
    ];
    let hand_overs = in_turns(3, &mut hand_overs, HandOver::several)?;
    let [ours, theirs] = [0, 1].map(|at| median(hand_overs[at].concat().into_iter()));
    print("hand-over", "a session lock by hand", ours, theirs);

    let mut clients: [Box<dyn WorkloadClient>; 2] =
        [Box::new(Tenure::open(url)?), Box::new(C::connect(url)?)];
    for client in &mut clients {
        client.hold(HELD)?;
    }
    let renewals = in_turns(3, &mut clients, |client| timed(1, || client.renew_all(1)))?;
    let [ours, theirs] = [0, 1].map(|at| median(renewals[at].iter().copied()));
    print("1,000 renewals at once", "one by one", ours, theirs);
    Ok(())
}

/// Returns how many seconds one operation takes. `work` performs `times` operations.
fn timed(times: usize, work: impl FnOnce() -> BenchResult<()>) -> BenchResult<f64> {
    let began = Instant::now();
    work()?;
    Ok(began.elapsed().as_secs_f64() / times as f64)
}
