//! Compares locks in a database with `select 1`, and with locks written by hand on the same driver.

pub(crate) mod neighbours;
pub(crate) mod payments;
pub(crate) mod permits;
pub(crate) mod pooler;
pub(crate) mod server;

use std::time::{Duration, Instant};

use stats_alloc::Region;
use tenure_support::ServerVersion;

use crate::BenchResult;
use crate::clients::mysql::MySqlClient;
use crate::clients::postgres::PostgresClient;
use crate::clients::tenure::Tenure;
use crate::clients::{DatabaseClient, WorkloadClient, pool};
use crate::measure::{OneCore, Repeat, in_turns, median};
use crate::table::Unit;
use crate::workloads::hand_over::HandOver;

use server::{Kind, Server};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Workload {
    Pairs,
    Tasks,
    HandOver,
    Renewals,
    Names,
    Held,
}

// The arguments select from these four lists.
const WORKLOADS: [(&str, Workload); 6] = [
    ("pairs", Workload::Pairs),
    ("tasks", Workload::Tasks),
    ("hand-over", Workload::HandOver),
    ("renewals", Workload::Renewals),
    ("names", Workload::Names),
    ("held", Workload::Held),
];
pub(crate) const SERVERS: [(&str, Kind); 3] = [
    ("postgres", Kind::Postgres),
    ("mariadb", Kind::MySql(ServerVersion::MariaDb)),
    ("mysql", Kind::MySql(ServerVersion::MySql)),
];
const DURABILITIES: [(&str, bool); 2] = [("durable", true), ("not-durable", false)];
const DELAYS: [(&str, Duration); 2] = [("0ms", Duration::ZERO), ("2ms", Duration::from_millis(2))];

const BY_HAND: &str = "a session lock by hand";
const SESSION: &str = "the same with `mode=session`";

pub(crate) fn compare(arguments: &[&str]) -> BenchResult<()> {
    let mut unknown = arguments.to_vec();
    let workloads = select(&WORKLOADS, &mut unknown);
    let servers = select(&SERVERS, &mut unknown);
    let durabilities = select(&DURABILITIES, &mut unknown);
    let delays = select(&DELAYS, &mut unknown);
    if !unknown.is_empty() {
        return Err(crate::USAGE.into());
    }
    println!(
        "medians, each in its turn; for pairs and hand-overs, client and server share one core\n"
    );
    println!("| server | what | Tenure | beside | | x |");
    println!("|---|---|--:|---|--:|--:|");
    for &(_, workload) in &workloads {
        let takes_turns = matches!(workload, Workload::Pairs | Workload::HandOver);
        let _one_core = takes_turns.then(OneCore::enter).transpose()?;
        for &(name, kind) in &servers {
            for &(durability, is_durable) in &durabilities {
                let server = Server::start(kind, is_durable);
                let postgres = (workload == Workload::HandOver && kind != Kind::Postgres)
                    .then(|| Server::start(Kind::Postgres, is_durable));
                for &(round_trip, delay) in &delays {
                    let postgres_url = postgres.as_ref().map(|server| server.url(delay));
                    let setup = Setup {
                        label: format!("{name}, {durability}, {round_trip}"),
                        url: server.url(delay)?,
                        postgres_url: postgres_url.transpose()?,
                    };
                    match kind {
                        Kind::Postgres => setup.measure::<PostgresClient>(workload)?,
                        Kind::MySql(_) => setup.measure::<MySqlClient>(workload)?,
                    }
                }
            }
        }
    }
    Ok(())
}

/// Returns the choices that the arguments name, or all if they name none. Removes those arguments.
fn select<T: Copy>(
    choices: &[(&'static str, T)],
    arguments: &mut Vec<&str>,
) -> Vec<(&'static str, T)> {
    let mut named = choices.to_vec();
    named.retain(|(name, _)| arguments.contains(name));
    arguments.retain(|argument| named.iter().all(|(name, _)| name != argument));
    match named.is_empty() {
        true => choices.to_vec(),
        false => named,
    }
}

/// A server at some distance.
struct Setup {
    label: String,
    url: String,
    /// A PostgreSQL server with the same settings, with which hand-overs are compared.
    postgres_url: Option<String>,
}

impl Setup {
    fn measure<C: DatabaseClient>(&self, workload: Workload) -> BenchResult<()> {
        match workload {
            Workload::Pairs => self.pairs::<C>(),
            Workload::Tasks => self.tasks::<C>(),
            Workload::HandOver => self.hand_over::<C>(),
            Workload::Renewals => self.renewals::<C>(),
            Workload::Names => self.names(),
            Workload::Held => self.held(),
        }
    }

    fn session_url(&self) -> String {
        let separator = if self.url.contains('?') { '&' } else { '?' };
        format!("{}{separator}mode=session", self.url)
    }

    fn print(&self, what: &str, beside: &str, unit: Unit, [tenure, other]: [f64; 2]) {
        let (shown, other_shown) = (unit.show(tenure), unit.show(other));
        let (label, times) = (&self.label, tenure / other);
        println!("| {label} | {what} | {shown} | {beside} | {other_shown} | {times:.2} |");
    }

    /// Measures one acquire and release after another.
    fn pairs<C: DatabaseClient>(&self) -> BenchResult<()> {
        let url = &self.url;
        let (mut tenure, mut bare, mut by_hand) =
            (Tenure::open(url)?, C::connect(url)?, C::connect(url)?);
        let mut session = Tenure::open(&self.session_url())?;
        let mut pairs: [Repeat; 4] = [
            Box::new(move |times| tenure.pairs(1, times)),
            Box::new(move |times| session.pairs(1, times)),
            Box::new(move |times| bare.round_trips(2 * times)),
            Box::new(move |times| by_hand.pairs(1, times)),
        ];
        let [lease, session, selects, by_hand] = median_times(15, 30, &mut pairs)?;
        for (what, pair) in [("acquire and release", lease), (SESSION, session)] {
            self.print(what, "two `select 1`", Unit::Seconds, [pair, selects]);
            self.print(what, BY_HAND, Unit::Seconds, [pair, by_hand]);
        }

        if let Some(lease_by_hand) = C::lease_pairs(url)? {
            let [tenure, ..] = pairs;
            let times = median_times(15, 30, &mut [tenure, lease_by_hand])?;
            self.print(
                "acquire and release",
                "a lease by hand",
                Unit::Seconds,
                times,
            );
        }
        Ok(())
    }

    /// Measures acquire and release in many tasks that share one client.
    fn tasks<C: DatabaseClient>(&self) -> BenchResult<()> {
        const TASKS: usize = 64;
        const POOL: usize = 16;
        let pool = pool::connect::<C::Pooled>(&self.url, POOL, TASKS)?;
        let mut observer = C::connect(&self.url)?;
        let mut tenure = Tenure::open(&self.url)?;
        let mut clients: [Repeat; 2] = [Box::new(move |times| tenure.pairs(TASKS, times)), pool];
        let rates = median_times(7, 10 * TASKS, &mut clients)?.map(f64::recip);
        let connections = [observer.later_connections()?.into(), POOL as f64];
        let beside = "a pool, insert and delete";
        self.print("pairs of 64 tasks", beside, Unit::PerSecond, rates);
        self.print("their connections", beside, Unit::Number, connections);
        Ok(())
    }

    fn hand_over<C: DatabaseClient>(&self) -> BenchResult<()> {
        // The releases are spread over this time, because a waiter may poll.
        const SPREAD: Duration = Duration::from_millis(100);
        let start = |url: &String| {
            let url = url.clone();
            HandOver::start(move || Ok(Box::new(Tenure::open(&url)?)), SPREAD)
        };
        let url = self.url.clone();
        let by_hand = HandOver::start(move || Ok(Box::new(C::connect(&url)?)), SPREAD)?;
        let mut hand_overs = vec![start(&self.session_url())?, start(&self.url)?, by_hand];
        hand_overs.extend(self.postgres_url.as_ref().map(start).transpose()?);
        let times = in_turns(5, &mut hand_overs, HandOver::several)?;
        let time = |at: usize| median(times[at].concat().into_iter());
        for (at, beside) in (2..times.len()).zip([BY_HAND, "the same on PostgreSQL"]) {
            self.print("hand-over", beside, Unit::Seconds, [time(1), time(at)]);
        }
        self.print(SESSION, BY_HAND, Unit::Seconds, [time(0), time(2)]);
        Ok(())
    }

    fn renewals<C: DatabaseClient>(&self) -> BenchResult<()> {
        let (mut tenure, mut by_hand) = (Tenure::open(&self.url)?, C::connect(&self.url)?);
        let mut clients: [&mut dyn WorkloadClient; 2] = [&mut tenure, &mut by_hand];
        for client in &mut clients {
            client.hold(1_000)?;
        }
        let times = in_turns(3, &mut clients, |client| timed(1, || client.renew_all(1)))?;
        let times = [0, 1].map(|at| median(times[at].iter().copied()));
        self.print("1,000 renewals at once", "one by one", Unit::Seconds, times);
        tenure.release_all()
    }

    /// Measures how the cost grows with the number of names that a client has used. Each name is
    /// acquired and released once.
    fn names(&self) -> BenchResult<()> {
        let measure = |count| {
            let mut tenure = Tenure::open(&self.url)?;
            time_and_memory(|| {
                (0..count)
                    .step_by(1_000)
                    .try_for_each(|first| tenure.pair_on_each(first..first + 1_000))
            })
        };
        let (few, many) = (measure(10_000)?, measure(100_000)?);
        for (at, (figure, unit)) in GROWTH.into_iter().take(2).enumerate() {
            let what = format!("100,000 names: {figure}");
            self.print(&what, "10,000", unit, [many[at], few[at]]);
        }
        Ok(())
    }

    /// Measures how the cost grows with the number of locks that a client holds.
    fn held(&self) -> BenchResult<()> {
        let measure = |count| {
            let mut tenure = Tenure::open(&self.url)?;
            tenure.make_room(count);
            let [acquire, memory] = time_and_memory(|| tenure.hold(count))?;
            let renew = timed(1, || tenure.renew_all(1))?;
            BenchResult::Ok([acquire, memory, renew, timed(1, || tenure.release_all())?])
        };
        let (few, many) = (measure(1_000)?, measure(10_000)?);
        for (at, (figure, unit)) in GROWTH.into_iter().enumerate() {
            let what = format!("10,000 held locks: {figure}");
            self.print(&what, "1,000", unit, [many[at], few[at]]);
        }
        Ok(())
    }
}

/// The figures of the workloads that measure growth.
const GROWTH: [(&str, Unit); 4] = [
    ("time", Unit::Seconds),
    ("client memory", Unit::Bytes),
    ("time to renew", Unit::Seconds),
    ("time to release", Unit::Seconds),
];

/// Returns how many seconds `work` takes, and how many bytes of heap memory it leaves allocated.
fn time_and_memory(work: impl FnOnce() -> BenchResult<()>) -> BenchResult<[f64; 2]> {
    let region = Region::new(crate::ALLOCATOR);
    let time = timed(1, work)?;
    let change = region.change();
    let bytes = change.bytes_allocated as f64 - change.bytes_deallocated as f64;
    Ok([time, bytes])
}

/// Returns how many seconds one operation of each contender takes. Each performs `times` operations
/// in a round.
fn median_times<const N: usize>(
    rounds: usize,
    times: usize,
    contenders: &mut [Repeat; N],
) -> BenchResult<[f64; N]> {
    let all = in_turns(rounds, contenders, |repeat| timed(times, || repeat(times)))?;
    Ok(std::array::from_fn(|at| median(all[at].iter().copied())))
}

/// Returns how many seconds one operation takes. `work` performs `times` operations.
fn timed(times: usize, work: impl FnOnce() -> BenchResult<()>) -> BenchResult<f64> {
    let began = Instant::now();
    work()?;
    Ok(began.elapsed().as_secs_f64() / times as f64)
}
