//! What a call costs the server, alone and beside the data of other programs.

use std::thread;
use std::time::Duration;

use tenure_blocking::{BlockingLocks, Config, open_with};
use tenure_support::ServerVersion;
use tenure_support::servers::{mysql, postgres};

use super::server::cpu_time;
use crate::BenchResult;

const OTHER_LOCKS: usize = 9_000;
const OTHER_STATEMENTS: usize = 1_000;
const OTHER_TABLES: usize = 50_000;

const REPETITIONS: u32 = 1_000;
const WAIT: Duration = Duration::from_secs(30);
/// Longer than the benchmark, so that no renewal is counted.
const LEASE: Duration = Duration::from_hours(2);

/// A server, and how a client connects to it.
struct Subject<'a> {
    title: &'a str,
    pid: u32,
    connect: &'a dyn Fn() -> BenchResult<BlockingLocks>,
}

/// Does some work with a client, and returns the number of units: calls, or seconds.
type Workload = fn(&Subject<'_>, &BlockingLocks) -> BenchResult<u32>;

const PAIR: (&str, Workload) = ("an acquire and release", |_, locks| repeat(|| pair(locks)));
const RUN: (&str, Workload) = ("the same with a login", |subject, _| {
    repeat(|| pair(&(subject.connect)()?))
});
const REFUSAL: (&str, Workload) = ("a refusal", |_, locks| {
    repeat(|| match locks.try_acquire("0") {
        Err(tenure_client::Error::Taken { .. }) => Ok(()),
        attempt => Ok(attempt.map(drop)?),
    })
});
const WAITER: (&str, Workload) = ("a second of waiting", |_, locks| wait(locks, 1));
const WAITERS: (&str, Workload) = ("the same for ten names", |_, locks| wait(locks, 10));

pub(crate) fn compare() -> BenchResult<()> {
    println!("| store | the server's CPU for | alone | beside the neighbour | ratio |");
    println!("|---|---|--:|--:|--:|");
    session_locks()?;
    leases_behind_a_pooler()?;
    leases_on_mariadb()
}

fn session_locks() -> BenchResult<()> {
    let server = postgres::Server::start(&["max_locks_per_transaction=256"]);
    let database = server.database();
    let report = database.session();
    let subject = Subject {
        title: "PostgreSQL, session locks",
        pid: server.pid(),
        connect: &|| Ok(database.connect_with("mode=session")?),
    };
    subject.compare(&[PAIR, REFUSAL, WAITER, WAITERS], || {
        let ids = format!("generate_series(1, {OTHER_LOCKS}) id");
        report.run(&format!("select pg_advisory_lock(7, id) from {ids}"));
    })
}

fn leases_behind_a_pooler() -> BenchResult<()> {
    let server = postgres::Server::start(&[]);
    let database = server.database();
    let (_pooler, url) = super::pooler::start(&database);
    let subject = Subject {
        title: "PgBouncer, leases",
        pid: server.pid(),
        connect: &|| Ok(postgres::connect(&url, "")?),
    };
    subject.compare(&[PAIR, REFUSAL, WAITER], || {
        let application = postgres::Session::open(&url);
        for number in 0..OTHER_STATEMENTS {
            application.run(&format!("prepare s{number} as select {number}"));
        }
    })
}

fn leases_on_mariadb() -> BenchResult<()> {
    let server = mysql::Server::start(ServerVersion::MariaDb);
    let config = Config::from_url(&server.url())?;
    let subject = Subject {
        title: "MariaDB, leases",
        pid: server.pid(),
        connect: &|| Ok(open_with(&config, tenure_mysql::open)?),
    };
    subject.compare(&[PAIR, RUN, REFUSAL, WAITER], || {
        // A login would only read the names, so the files need no content.
        for number in 0..OTHER_TABLES {
            let file = format!("data/tenure/orders{number}.frm");
            std::fs::write(server.folder().join(file), "").expect("the file is created");
        }
    })
}

impl Subject<'_> {
    fn compare(
        &self,
        workloads: &[(&str, Workload)],
        add_neighbour: impl FnOnce(),
    ) -> BenchResult<()> {
        let holder = (self.connect)()?;
        let hold = |name: u8| holder.request(name.to_string()).lease(LEASE).acquire();
        let _held = (0..10).map(hold).collect::<Result<Vec<_>, _>>()?;
        let locks = (self.connect)()?;
        let measure = || -> BenchResult<Vec<f64>> {
            let costs = workloads.iter().map(|(_, it)| self.measure(&locks, *it));
            costs.collect()
        };

        let alone = measure()?;
        add_neighbour();
        let beside = measure()?;
        for (at, (name, _)) in workloads.iter().enumerate() {
            let [alone, beside] = [alone[at], beside[at]];
            let ratio = beside / alone;
            let title = self.title;
            println!("| {title} | {name} | {alone:.2} ms | {beside:.2} ms | {ratio:.1} |");
        }
        Ok(())
    }

    /// Returns the milliseconds of CPU time for one unit of the workload.
    fn measure(&self, locks: &BlockingLocks, workload: Workload) -> BenchResult<f64> {
        let before = cpu_time(self.pid)?;
        let units = workload(self, locks)?;
        let used = cpu_time(self.pid)?.saturating_sub(before);
        Ok(used.as_secs_f64() * 1_000.0 / f64::from(units))
    }
}

fn repeat(mut call: impl FnMut() -> BenchResult<()>) -> BenchResult<u32> {
    (0..REPETITIONS).try_for_each(|_| call())?;
    Ok(REPETITIONS)
}

fn pair(locks: &BlockingLocks) -> BenchResult<()> {
    locks.acquire("free")?.release()?;
    Ok(())
}

fn wait(locks: &BlockingLocks, name_count: usize) -> BenchResult<u32> {
    thread::scope(|scope| {
        for name in 0..name_count {
            scope.spawn(move || {
                locks
                    .request(name.to_string())
                    .wait(WAIT)
                    .acquire()
                    .is_err()
            });
        }
    });
    Ok(u32::try_from(WAIT.as_secs())?)
}
