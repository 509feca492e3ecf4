//! Compares payments through `IdempotencyLayer` with a hand-written insert that has a unique key.
//! Each caller has its own connection to PostgreSQL, and calls its service without a socket.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use http::{Request, Response};
use tenure_client::{Config, Locks};
use tenure_http::{IdempotencyKey, IdempotencyLayer};
use tenure_postgres::transaction;
use tenure_support::Failure;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls, Statement};
use tower::{Layer as _, ServiceExt as _, service_fn};

use super::server::{Kind, Server};
use crate::BenchResult;
use crate::measure::{in_turns, median};

const ROUNDS: usize = 9;
const ROUND: Duration = Duration::from_millis(400);
const INSERT: &str = "insert into payments (key) values ($1) on conflict do nothing returning id";

type Caller = Arc<Mutex<(Client, Statement)>>;

pub(crate) fn compare() -> BenchResult<()> {
    println!("medians, each in its turn; the server waits for the disk\n");
    println!("| round trip | callers | by hand | `in_transaction` | `may_repeat` and `once` |");
    println!("|---|--:|--:|--:|--:|");
    let server = Server::start(Kind::Postgres, true);
    let runtime = tokio::runtime::Runtime::new()?;
    let _entered = runtime.enter();
    for (round_trip, delay) in super::DELAYS {
        let url = server.url(delay)?;
        let locks = tenure_tokio::open_with(&Config::from_url(&url)?, tenure_postgres::open)?;
        // Otherwise, two sessions could create the tables at the same time.
        runtime.block_on(locks.ready())?;
        for count in [1, 8] {
            let callers = runtime.block_on(connect(&url, count))?;
            let rates = in_turns(ROUNDS, &mut layers(&locks), |layer| {
                runtime.block_on(rate(&callers, layer))
            })?;
            let by_hand = median(rates[0].iter().copied());
            let [new, leased] =
                [1, 2].map(|at| median(rates[at].iter().zip(&rates[0]).map(|(a, b)| a / b)));
            println!("| {round_trip} | {count} | {by_hand:.0}/s | {new:.2} | {leased:.2} |");
        }
    }
    Ok(())
}

fn layers(locks: &Locks) -> [Option<IdempotencyLayer>; 3] {
    let (day, scope) = (Duration::from_hours(24), |_: &_| Some("ann".to_owned()));
    [
        None,
        Some(IdempotencyLayer::in_transaction(day, scope)),
        Some(IdempotencyLayer::may_repeat(locks.clone(), day, scope)),
    ]
}

async fn connect(url: &str, count: usize) -> BenchResult<Vec<Caller>> {
    let mut callers = Vec::new();
    for _ in 0..count {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        tokio::spawn(connection);
        let payments = "create table if not exists payments (id bigserial, key text unique)";
        client.batch_execute(payments).await?;
        client.batch_execute(tenure_postgres::CREATE_TABLES).await?;
        let insert = client.prepare(INSERT).await?;
        callers.push(Arc::new(Mutex::new((client, insert))));
    }
    Ok(callers)
}

/// Returns the payments per second.
async fn rate(callers: &[Caller], layer: &Option<IdempotencyLayer>) -> BenchResult<f64> {
    let began = Instant::now();
    let tasks = callers.iter().cloned().map(|caller| {
        let layer = layer.clone();
        async move {
            let mut payments = 0;
            while began.elapsed() < ROUND {
                pay(&caller, layer.as_ref()).await?;
                payments += 1;
            }
            BenchResult::Ok(payments)
        }
    });
    let payments = JoinSet::from_iter(tasks).join_all().await;
    let payments: u32 = payments.into_iter().sum::<BenchResult<_>>()?;
    Ok(f64::from(payments) / began.elapsed().as_secs_f64())
}

async fn pay(caller: &Caller, layer: Option<&IdempotencyLayer>) -> BenchResult<()> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let Some(layer) = layer else {
        let (client, insert) = &*caller.lock().await;
        client.query_one(insert, &[&number.to_string()]).await?;
        return Ok(());
    };
    let caller = Arc::clone(caller);
    let service = layer.layer(service_fn(move |request: Request<_>| {
        let key = request.extensions().get().cloned();
        handle(Arc::clone(&caller), key.expect("the layer adds it"), number)
    }));
    let request = Request::post("/").header("idempotency-key", number);
    let response = service.oneshot(request.body(String::new())?).await?;
    assert_eq!(response.status(), 200);
    Ok(())
}

async fn handle(caller: Caller, key: IdempotencyKey, number: u64) -> BenchResult<Response<String>> {
    let (client, insert) = &mut *caller.lock().await;
    let (mut open, insert) = (client.transaction().await?, insert.clone());
    let bound = key.clone();
    let paid = transaction::once(&mut open, key.name(), key.keep(), async move |open| {
        let row = open.query_one(&insert, &[&number.to_string()]).await?;
        Ok::<_, Failure>(bound.bind(row.get::<_, i64>(0)))
    })
    .await?;
    open.commit().await?;
    key.check(paid)?;
    Ok(Response::new(String::new()))
}
