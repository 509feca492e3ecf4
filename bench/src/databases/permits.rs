//! The part of `busy` that runs on databases: permits and readers of one client.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable as _;
use tenure_client::{Config, Locks, Request};
use tenure_support::ServerVersion;
use tokio::runtime::Runtime;
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_postgres::{NoTls, SimpleQueryMessage};

use super::server::{Kind, Server};
use crate::BenchResult;
use crate::clients::{by_hand, run_all, runtime};
use crate::measure::{in_turns, median};
use crate::table::Unit;

const TASKS: usize = 100;
const PERMITS: u32 = 50;
const WORK: Duration = Duration::from_millis(100);
const PAIRS_PER_TASK: usize = 8;
const CONNECTIONS: usize = 8;
const READERS_IN_BURST: usize = 300;
const ROUNDS: usize = 3;

const TABLES: &str = "create table semaphores (name varchar(99) primary key);
    create table permits (name varchar(99), token varchar(40), ends timestamp, primary key (name, token));
    insert into semaphores values ('permits')";

#[derive(Clone)]
enum Client {
    Tenure(Box<Locks>),
    /// Its tasks first queue for a semaphore in their process, so they never poll.
    ByHand(Arc<[Mutex<Connection>]>, Arc<Semaphore>),
}

enum Connection {
    Postgres(tokio_postgres::Client),
    MySql(mysql_async::Conn),
}

pub(crate) fn compare() -> BenchResult<()> {
    println!(
        "\n| | permits per second: Tenure | by hand | server CPU for each: Tenure | by hand | x \
         | server CPU for each reader beside a writer | slowest pair in a burst of readers |"
    );
    println!("|---|--:|--:|--:|--:|--:|--:|--:|");
    for (name, kind) in [
        ("PostgreSQL", Kind::Postgres),
        ("MariaDB", Kind::MySql(ServerVersion::MariaDb)),
        ("MySQL", Kind::MySql(ServerVersion::MySql)),
    ] {
        let server = Server::start(kind, true);
        let url = server.url(Duration::ZERO)?;
        let runtime = runtime()?;
        let locks = runtime.block_on(connect(kind, &url))?;
        let by_hand = runtime.block_on(connect_by_hand(kind, &url))?;

        let clients = &mut [Client::Tenure(Box::new(locks.clone())), by_hand];
        let rounds = in_turns(ROUNDS, clients, |client| permits(&runtime, &server, client))?;
        let rates = [0, 1].map(|at| median(rounds[at].iter().map(|it| it.0)));
        let times = [0, 1].map(|at| median(rounds[at].iter().map(|it| it.1)));

        let writers = runtime.block_on(connect(kind, &url))?;
        let reader = runtime.block_on(readers_beside_writers(&server, &locks, &writers))?;
        let bursts = (0..ROUNDS).map(|_| runtime.block_on(slowest_pair_in_burst(&locks)));
        let slowest = median(bursts.collect::<BenchResult<Vec<_>>>()?.into_iter());

        let mut cells = Vec::from(rates.map(|rate| Unit::PerSecond.show(rate)));
        cells.extend(times.map(|time| Unit::Seconds.show(time)));
        cells.push(Unit::Factor.show(times[0] / times[1]));
        cells.extend([reader, slowest].map(|time| Unit::Seconds.show(time)));
        println!("| {name} | {} |", cells.join(" | "));
    }
    Ok(())
}

async fn connect(kind: Kind, url: &str) -> BenchResult<Locks> {
    let config = Config::from_url(url)?;
    let locks = match kind {
        Kind::Postgres => tenure_tokio::open_with(&config, tenure_postgres::open)?,
        Kind::MySql(_) => tenure_tokio::open_with(&config, tenure_mysql::open)?,
    };
    locks.ready().await?;
    Ok(locks)
}

async fn connect_by_hand(kind: Kind, url: &str) -> BenchResult<Client> {
    let mut pool = Vec::new();
    for _ in 0..CONNECTIONS {
        pool.push(Mutex::new(Connection::open(kind, url).await?));
    }
    pool[0].get_mut().count_rows(TABLES).await?;
    let queue = Semaphore::new(PERMITS as usize);
    Ok(Client::ByHand(pool.into(), Arc::new(queue)))
}

/// Returns the permits per second, and the server's CPU time for each.
fn permits(runtime: &Runtime, server: &Server, client: &Client) -> BenchResult<(f64, f64)> {
    let began = Instant::now();
    let cpu_before = server.cpu_time()?;
    run_all(runtime, TASKS, |task| {
        let client = client.clone();
        async move {
            for _ in 0..PAIRS_PER_TASK {
                client.work_with_permit(task).await?;
            }
            Ok(())
        }
    })?;

    let count = (TASKS * PAIRS_PER_TASK) as f64;
    let cpu = server.cpu_time()?.saturating_sub(cpu_before);
    Ok((
        count / began.elapsed().as_secs_f64(),
        cpu.as_secs_f64() / count,
    ))
}

/// Returns the server's CPU time for each grant of a reader, while one of two writers always waits.
async fn readers_beside_writers(
    server: &Server,
    readers: &Locks,
    writers: &Locks,
) -> BenchResult<f64> {
    let repeat = async |request: Request, work, grants: Arc<AtomicU32>| {
        while let Ok(lock) = request.clone().acquire().await {
            grants.fetch_add(1, Ordering::Relaxed);
            sleep(work).await;
            let _ = lock.release().await;
        }
    };
    let grants = Arc::new(AtomicU32::new(0));
    let mut loops = JoinSet::new();
    for _ in 0..2 {
        loops.spawn(repeat(
            writers.lock("contended").fair(),
            WORK,
            Arc::default(),
        ));
    }
    for _ in 0..TASKS {
        let work = Duration::from_millis(30);
        loops.spawn(repeat(
            readers.lock("contended").shared(),
            work,
            Arc::clone(&grants),
        ));
    }

    // The first readers enter together.
    sleep(Duration::from_secs(2)).await;
    grants.store(0, Ordering::Relaxed);
    let cpu_before = server.cpu_time()?;
    sleep(Duration::from_secs(8)).await;
    let cpu = server.cpu_time()?.saturating_sub(cpu_before);
    Ok(cpu.as_secs_f64() / f64::from(grants.load(Ordering::Relaxed)))
}

/// Returns the longest time for a pair of another name, while many readers enter at once.
async fn slowest_pair_in_burst(locks: &Locks) -> BenchResult<f64> {
    let is_over = AtomicBool::new(false);
    let burst = async {
        let readers = (0..READERS_IN_BURST).map(|_| locks.lock("burst").shared().acquire());
        let readers = JoinSet::from_iter(readers).join_all().await;
        is_over.store(true, Ordering::Relaxed);
        readers
    };
    let pairs = async {
        let mut slowest = Duration::ZERO;
        while !is_over.load(Ordering::Relaxed) {
            let began = Instant::now();
            locks.acquire("other").await?.release().await?;
            slowest = slowest.max(began.elapsed());
        }
        Ok(slowest.as_secs_f64())
    };

    let (readers, slowest) = tokio::join!(burst, pairs);
    for reader in readers {
        reader?.release().await?;
    }
    slowest
}

impl Client {
    async fn work_with_permit(&self, task: usize) -> BenchResult<()> {
        let (pool, queue) = match self {
            Client::Tenure(locks) => {
                let permit = locks.lock("permits").limit(PERMITS).acquire().await?;
                sleep(WORK).await;
                assert!(permit.release().await?.confirmed);
                return Ok(());
            }
            Client::ByHand(pool, queue) => (pool, queue),
        };

        let _place = queue.acquire().await?;
        let connection = &pool[task % CONNECTIONS];
        let token = by_hand::token();
        let own = format!("from permits where name = 'permits' and token = '{token}'");
        let take = format!(
            "begin; select name from semaphores where name = 'permits' for update;
            delete from permits where name = 'permits' and ends < now();
            insert into permits select 'permits', '{token}', now() + interval '30' second
              from (select count(*) used from permits where name = 'permits') holders where used < {PERMITS};
            select token {own}; commit"
        );
        assert_eq!(connection.lock().await.count_rows(&take).await?, 2);
        sleep(WORK).await;
        connection
            .lock()
            .await
            .count_rows(&format!("delete {own}"))
            .await?;
        Ok(())
    }
}

impl Connection {
    async fn open(kind: Kind, url: &str) -> BenchResult<Connection> {
        if kind == Kind::Postgres {
            let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
            tokio::spawn(connection);
            return Ok(Connection::Postgres(client));
        }
        let mut connection = mysql_async::Conn::from_url(url).await?;
        // Locks on the gaps between rows would cause deadlocks.
        connection
            .query_drop("set session transaction isolation level read committed")
            .await?;
        Ok(Connection::MySql(connection))
    }

    /// Executes statements in one round trip, and returns how many rows they have selected.
    async fn count_rows(&mut self, sql: &str) -> BenchResult<usize> {
        match self {
            Connection::Postgres(client) => {
                let messages = client.simple_query(sql).await?;
                Ok(messages
                    .iter()
                    .filter(|it| matches!(it, SimpleQueryMessage::Row(_)))
                    .count())
            }
            Connection::MySql(connection) => {
                let mut results = connection.query_iter(sql).await?;
                let mut count = 0;
                while !results.is_empty() {
                    count += results.collect::<mysql_async::Row>().await?.len();
                }
                Ok(count)
            }
        }
    }
}
