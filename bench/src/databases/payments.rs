//! Compares payments through `IdempotencyLayer` with hand-written ones that give the same promise.
//! Each caller calls its service without a socket, and finds a free connection to PostgreSQL.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use http::{Request, Response};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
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
const DAY: Duration = Duration::from_hours(24);

const TABLES: &str = "create table if not exists payments (id bigserial primary key, cents int8);
    create table if not exists keys (key text primary key, fingerprint bytea, receipt int8, until timestamptz)";
const PAY: &str = "insert into payments (cents) values ($1) returning id";
/// By hand, a record has a fingerprint, a receipt and an expiry, and a retry has a limited wait.
const CLAIM: &str = "insert into keys (key, fingerprint, until)
    select $1, $2, now() + interval '1 day' where set_config('lock_timeout', '2s', true) is not null
    on conflict (key) do update set fingerprint = excluded.fingerprint, until = excluded.until
    where keys.until < now() returning key";
const STORE: &str = "update keys set receipt = $2 where key = $1";

#[derive(Clone, Copy)]
enum Way {
    ByHand,
    OneCall,
    /// `transaction::once`, between a `begin` and a `commit` of the driver.
    LongForm,
    SqlxByHand,
    SqlxOneCall,
}

struct Caller {
    client: Mutex<Client>,
    /// [`PAY`], [`CLAIM`] and [`STORE`].
    statements: [Statement; 3],
    pool: PgPool,
}

pub(crate) fn compare() -> BenchResult<()> {
    use Way::{ByHand, LongForm, OneCall, SqlxByHand, SqlxOneCall};

    println!("medians, each in its turn; the server waits for the disk\n");
    println!(
        "| round trip | callers | tokio-postgres by hand | `commit_once` | `once` | sqlx by hand | `commit_once` |"
    );
    println!("|---|--:|--:|--:|--:|--:|--:|");
    let server = Server::start(Kind::Postgres, true);
    let runtime = tokio::runtime::Runtime::new()?;
    for (round_trip, delay) in super::DELAYS {
        let url = server.url(delay)?;
        for count in [1, 8] {
            let callers = runtime.block_on(connect(&url, count))?;
            let mut ways = [ByHand, OneCall, LongForm, SqlxByHand, SqlxOneCall];
            let rates = in_turns(ROUNDS, &mut ways, |way| {
                runtime.block_on(rate(&callers, *way))
            })?;
            runtime.block_on(callers[0].pool.close());
            let [by_hand, sqlx] = [0, 3].map(|at| median(rates[at].iter().copied()));
            let [one_call, long, sqlx_one_call] = [(1, 0), (2, 0), (4, 3)]
                .map(|(at, base)| median(rates[at].iter().zip(&rates[base]).map(|(a, b)| a / b)));
            println!(
                "| {round_trip} | {count} | {by_hand:.0}/s | {one_call:.2} | {long:.2} | {sqlx:.0}/s | {sqlx_one_call:.2} |"
            );
        }
    }
    Ok(())
}

async fn connect(url: &str, count: u32) -> BenchResult<Vec<Arc<Caller>>> {
    // sqlx returns a connection to its pool in the background.
    let pool = PgPoolOptions::new()
        .max_connections(2 * count)
        .connect(url)
        .await?;
    let mut callers = Vec::new();
    for _ in 0..count {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        tokio::spawn(connection);
        client.batch_execute(TABLES).await?;
        client.batch_execute(tenure_postgres::CREATE_TABLES).await?;
        let prepared = tokio::try_join!(
            client.prepare(PAY),
            client.prepare(CLAIM),
            client.prepare(STORE)
        )?;
        callers.push(Arc::new(Caller {
            client: client.into(),
            statements: prepared.into(),
            pool: pool.clone(),
        }));
    }
    Ok(callers)
}

/// Returns the payments per second.
async fn rate(callers: &[Arc<Caller>], way: Way) -> BenchResult<f64> {
    let began = Instant::now();
    let tasks = callers.iter().cloned().map(|caller| async move {
        let mut payments = 0;
        while began.elapsed() < ROUND {
            pay(Arc::clone(&caller), way).await?;
            payments += 1;
        }
        BenchResult::Ok(payments)
    });
    let payments = JoinSet::from_iter(tasks).join_all().await;
    let payments: u32 = payments.into_iter().sum::<BenchResult<_>>()?;
    Ok(f64::from(payments) / began.elapsed().as_secs_f64())
}

async fn pay(caller: Arc<Caller>, way: Way) -> BenchResult<()> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    match way {
        Way::ByHand => return by_hand(&caller, &number.to_string()).await,
        Way::SqlxByHand => return by_hand_with_sqlx(&caller.pool, &number.to_string()).await,
        _ => {}
    }
    let layer = IdempotencyLayer::in_transaction(DAY, |_| Some("ann".to_owned()));
    let service = layer.layer(service_fn(move |request: Request<_>| {
        let key = request.extensions().get().cloned();
        handle(Arc::clone(&caller), key.expect("the layer adds it"), way)
    }));
    let request = Request::post("/").header("idempotency-key", number);
    let response = service.oneshot(request.body(String::new())?).await?;
    assert_eq!(response.status(), 200);
    Ok(())
}

async fn handle(
    caller: Arc<Caller>,
    key: IdempotencyKey,
    way: Way,
) -> BenchResult<Response<String>> {
    let (client, pay) = (
        &mut *caller.client.lock().await,
        caller.statements[0].clone(),
    );
    let receipt: i64 = match way {
        Way::OneCall => {
            transaction::commit_once(client, &key, async move |client| {
                Ok::<_, Failure>(client.query_one(&pay, &[&5i64]).await?.get(0))
            })
            .await?
        }
        Way::SqlxOneCall => {
            transaction::sqlx::commit_once(&caller.pool, &key, async |open| {
                let pay = sqlx::query_scalar(PAY).bind(5i64);
                Ok::<_, Failure>(pay.fetch_one(&mut **open).await?)
            })
            .await?
        }
        _ => {
            let (mut open, bound) = (client.transaction().await?, key.clone());
            let paid = transaction::once(&mut open, key.name(), key.keep(), async move |open| {
                Ok::<_, Failure>(bound.bind(open.query_one(&pay, &[&5i64]).await?.get(0)))
            })
            .await?;
            open.commit().await?;
            key.check(paid)?
        }
    };
    Ok(Response::new(receipt.to_string()))
}

/// Three round trips, because the driver sends joined statements without waiting.
async fn by_hand(caller: &Caller, key: &str) -> BenchResult<()> {
    let (client, [pay, claim, store]) = (caller.client.lock().await, &caller.statements);
    let claimed = async { client.query_one(claim, &[&key, &&[7u8; 32][..]]).await };
    tokio::try_join!(biased; client.batch_execute("begin"), claimed)?;
    let receipt: i64 = client.query_one(pay, &[&5i64]).await?.get(0);
    let stored = async { client.execute(store, &[&key, &receipt]).await };
    tokio::try_join!(biased; stored, client.batch_execute("commit"))?;
    Ok(())
}

async fn by_hand_with_sqlx(pool: &PgPool, key: &str) -> BenchResult<()> {
    let mut open = pool.begin().await?;
    let claim = sqlx::query(CLAIM).bind(key).bind([7u8; 32]);
    claim.fetch_one(&mut *open).await?;
    let pay = sqlx::query_scalar(PAY).bind(5i64);
    let receipt: i64 = pay.fetch_one(&mut *open).await?;
    let store = sqlx::query(STORE).bind(key).bind(receipt);
    store.execute(&mut *open).await?;
    Ok(open.commit().await?)
}
