//! A replica of a payment service, with each driver. Its clients call it without a socket.

use std::sync::atomic::AtomicU64;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use mysql_async::prelude::Queryable as _;
use sqlx::pool::PoolOptions;
use sqlx::{AssertSqlSafe, Executor as _};
use tenure_http::{IdempotencyKey, IdempotencyLayer, InTransaction};
use tenure_mysql::transaction as mysql;
use tenure_postgres::transaction as postgres;
use tenure_support::Failure;
use tokio::sync::{Mutex, Semaphore};
use tower::{Layer as _, Service as _, service_fn};

use crate::*;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Driver {
    /// tokio-postgres or mysql_async.
    Native,
    Sqlx,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Form {
    OneCall,
    Long,
    /// The long form without a limit on its wait, which sends the statements of 0.2.0.
    Plain,
}

/// What the work of a payment awaits after its insert.
pub(crate) type Bank = BoxFuture<'static, Result<(), Failure>>;

#[derive(Clone)]
pub(crate) enum Pool {
    TokioPostgres(Arc<(Semaphore, Vec<Mutex<tokio_postgres::Client>>)>),
    MySqlAsync(mysql_async::Pool),
    SqlxPostgres(sqlx::PgPool),
    SqlxMySql(sqlx::MySqlPool),
}

/// Runs the work in the chosen form. `$begin` begins the transaction of the long form.
macro_rules! pay {
    ($calls:path, $form:ident, $key:ident, $pool:expr, $begin:expr, |$open:ident| $work:expr) => {{
        use $calls as calls;

        if $form == Form::OneCall {
            return calls::commit_once($pool, &$key, async |$open| $work).await;
        }
        let keep = match $form {
            Form::Plain => Duration::from_hours(1).into(),
            _ => $key.keep(),
        };
        let mut open = $begin.await?;
        let paid = calls::once(&mut open, $key.name(), keep, async |$open| {
            Ok::<_, Failure>($key.bind($work?))
        });
        let paid = paid.await?;
        open.commit().await?;
        Ok($key.check(paid)?)
    }};
}

impl Pool {
    pub(crate) async fn open(url: &str, driver: Driver, size: u32) -> Pool {
        match (url.starts_with("postgres"), driver) {
            (true, Driver::Native) => {
                let mut clients = Vec::new();
                for _ in 0..size {
                    let connected = tokio_postgres::connect(url, tokio_postgres::NoTls).await;
                    let (client, connection) = connected.unwrap();
                    tokio::spawn(connection);
                    clients.push(client.into());
                }
                Pool::TokioPostgres(Arc::new((Semaphore::new(size as usize), clients)))
            }
            (false, Driver::Native) => {
                let url = format!("{url}?prefer_socket=false&pool_min={size}&pool_max={size}");
                Pool::MySqlAsync(mysql_async::Pool::from_url(url).unwrap())
            }
            (true, Driver::Sqlx) => Pool::SqlxPostgres(options(size).connect_lazy(url).unwrap()),
            (false, Driver::Sqlx) => {
                let url = format!("{url}?ssl-mode=disabled");
                Pool::SqlxMySql(options(size).connect_lazy(&url).unwrap())
            }
        }
    }

    /// Executes `sql` and awaits the bank, once for the key. Returns a receipt that no other run has.
    pub(crate) async fn pay(
        self,
        form: Form,
        key: IdempotencyKey,
        sql: String,
        bank: Bank,
    ) -> Result<u64, Failure> {
        static RUNS: AtomicU64 = AtomicU64::new(0);
        let receipt = RUNS.fetch_add(1, Ordering::Relaxed);
        match self {
            Pool::TokioPostgres(pool) => {
                let _permit = pool.0.acquire().await?;
                let mut client = pool.1.iter().find_map(|it| it.try_lock().ok()).unwrap();
                pay!(
                    postgres,
                    form,
                    key,
                    &mut client,
                    client.transaction(),
                    |open| {
                        open.batch_execute(&sql).await?;
                        bank.await.map(|()| receipt)
                    }
                )
            }
            Pool::MySqlAsync(pool) => {
                pay!(
                    mysql,
                    form,
                    key,
                    &pool,
                    pool.start_transaction(Default::default()),
                    |open| {
                        open.query_drop(sql).await?;
                        bank.await.map(|()| receipt)
                    }
                )
            }
            Pool::SqlxPostgres(pool) => {
                pay!(postgres::sqlx, form, key, &pool, pool.begin(), |open| {
                    open.execute(AssertSqlSafe(sql)).await?;
                    bank.await.map(|()| receipt)
                })
            }
            Pool::SqlxMySql(pool) => {
                pay!(
                    mysql::sqlx,
                    form,
                    key,
                    &pool,
                    mysql::sqlx::begin_read_committed(&pool),
                    |open| {
                        open.execute(AssertSqlSafe(sql)).await?;
                        bank.await.map(|()| receipt)
                    }
                )
            }
        }
    }
}

fn options<D: sqlx::Database>(size: u32) -> PoolOptions<D> {
    PoolOptions::new()
        .max_connections(size)
        .acquire_timeout(10 * LONG)
}

pub(crate) fn layer() -> IdempotencyLayer<InTransaction> {
    IdempotencyLayer::in_transaction(Duration::from_hours(1), |_| Some("ann".into()))
}

#[derive(Clone)]
pub(crate) struct Replica {
    pub(crate) pool: Pool,
    pub(crate) form: Form,
    pub(crate) layer: IdempotencyLayer<InTransaction>,
}

/// What a client sees.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    /// The receipt, or the error of the handler.
    pub(crate) text: String,
    pub(crate) is_replay: bool,
}

impl Replica {
    /// Sends a request whose work inserts its key into the table `payments`.
    pub(crate) fn pay(&self, key: &str, bank: Bank) -> impl Future<Output = Answer> + Send + use<> {
        self.run(key, format!("insert into payments values ('{key}')"), bank)
    }

    pub(crate) fn run(
        &self,
        key: &str,
        sql: String,
        bank: Bank,
    ) -> impl Future<Output = Answer> + Send + use<> {
        let (pool, form) = (self.pool.clone(), self.form);
        let work = Arc::new(std::sync::Mutex::new(Some((sql, bank))));
        let handler = service_fn(move |request: Request<_>| {
            let key = request.extensions().get().cloned().unwrap();
            let (sql, bank) = work.lock().unwrap().take().unwrap();
            let paid: BoxFuture<'static, _> = Box::pin(pool.clone().pay(form, key, sql, bank));
            async move {
                match paid.await {
                    Ok(receipt) => Response::builder().body(receipt.to_string()),
                    Err(error) => Response::builder().status(500).body(format!("{error:?}")),
                }
            }
        });
        let request = Request::post("/").header("idempotency-key", key);
        let response = (self.layer.layer(handler)).call(request.body(String::new()).unwrap());
        response.map(|response| {
            let (head, body) = response.unwrap().into_parts();
            let body = body.collect().now_or_never().unwrap().unwrap().to_bytes();
            Answer {
                status: head.status.as_u16(),
                text: String::from_utf8_lossy(&body).into(),
                is_replay: head.headers.contains_key("idempotent-replayed"),
            }
        })
    }
}
