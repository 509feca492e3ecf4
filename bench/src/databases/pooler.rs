//! Times leases and calls in a transaction on PostgreSQL, directly and behind PgBouncer. The server
//! does not wait for the disk, so the statements make up all of the time.

use std::cell::Cell;
use std::time::{Duration, Instant};

use tenure_postgres::transaction;
use tenure_support::Failure;
use tenure_support::process::Process;
use tenure_support::servers::postgres::{Database, Server, connect, pgbouncer};
use tokio::runtime::Builder;
use tokio_postgres::NoTls;
use tokio_postgres::types::Type;

use crate::BenchResult;
use crate::measure::{OneCore, in_turns, median};

const ROUNDS: usize = 31;
const CALLS: u32 = 40;

#[derive(Clone, Copy)]
enum Call {
    ByHand,
    TransactionLock,
    Once,
    Lease,
    Login,
}

/// The others are compared with the first.
const ROWS: [(&str, Call); 5] = [
    ("a transaction with a hand-written lock", Call::ByHand),
    ("a transaction lock", Call::TransactionLock),
    ("`transaction::once`", Call::Once),
    ("a lease", Call::Lease),
    ("a lease with a login", Call::Login),
];

/// Starts PgBouncer with one session, in transaction mode. Returns it, and the URL of the database.
pub(super) fn start(database: &Database<'_>) -> (Process, String) {
    let folder = database.server.folder().display();
    let pooler = pgbouncer(&format!(
        "[databases]\n* = host={folder} port=5432 user=tenure\n[pgbouncer]\nlisten_addr =\n\
         unix_socket_dir = {folder}\nlisten_port = 6432\nauth_type = any\n\
         pool_mode = transaction\ndefault_pool_size = 1\nlog_connections = 0\n"
    ));
    let path = format!("/{}", database.name);
    (
        pooler,
        database.url().replace(&path, &format!(":6432{path}")),
    )
}

pub(crate) fn compare() -> BenchResult<()> {
    let _one_core = OneCore::enter()?;
    let server = Server::start(&[]);
    let database = server.database();
    let (_pooler, pooled) = start(&database);
    println!("| connection | call | median | ratio |");
    println!("|---|---|--:|--:|");
    print("direct", &database.url())?;
    print("PgBouncer", &pooled)
}

fn print(title: &str, url: &str) -> BenchResult<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let (mut client, connection) = runtime.block_on(tokio_postgres::connect(url, NoTls))?;
    runtime.spawn(connection);
    let locks = connect(url, "")?;
    let calls = Cell::new(0);

    let mut in_transaction = async |call| {
        let mut open = client.transaction().await?;
        match call {
            Call::TransactionLock => transaction::lock(&open, "a").await?,
            Call::Once => {
                let name = format!("{title}:{}", calls.replace(calls.get() + 1));
                let work = async |_: &mut tokio_postgres::Transaction<'_>| Ok::<_, Failure>(());
                transaction::once(&mut open, name, Duration::from_hours(1), work).await?;
            }
            _ => {
                let lock = "select pg_advisory_xact_lock($1)";
                open.query_typed(lock, &[(&1_i64, Type::INT8)]).await?;
            }
        }
        Ok::<_, Failure>(open.commit().await?)
    };
    let mut time = |call: &mut Call| {
        let began = Instant::now();
        for _ in 0..CALLS {
            match *call {
                Call::Lease => drop(locks.acquire("a")?.release()?),
                Call::Login => drop(connect(url, "")?.acquire("a")?.release()?),
                call => runtime.block_on(in_transaction(call))?,
            }
        }
        Ok((began.elapsed() / CALLS).as_secs_f64())
    };
    // The server ends its process after a logout, which would slow down the next row.
    let [mut logged_in @ .., login] = ROWS.map(|(_, call)| call);
    let mut times = in_turns(ROUNDS, &mut logged_in, &mut time)?;
    times.extend(in_turns(ROUNDS, &mut [login], time)?);

    for ((name, _), own) in ROWS.iter().zip(&times) {
        let micros = 1e6 * median(own.iter().copied());
        let ratio = median(own.iter().zip(&times[0]).map(|(own, first)| own / first));
        println!("| {title} | {name} | {micros:.0} µs | {ratio:.2} |");
    }
    Ok(())
}
