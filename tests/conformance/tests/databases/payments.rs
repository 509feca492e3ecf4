//! Payments under `IdempotencyLayer::in_transaction`, with each driver and in both forms.

#[path = "payments/faults.rs"]
mod faults;
#[path = "payments/on_postgres.rs"]
mod on_postgres;
#[path = "payments/replica.rs"]
mod replica;

use std::future::ready;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tenure_support::Failure;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::replica::{Answer, Bank, Driver, Form, Pool, Replica, layer};
use super::*;

/// One way to pay, in an empty database.
struct Case<'a> {
    database: &'a InDatabase,
    driver: Driver,
    form: Form,
}

impl Case<'_> {
    async fn replica(&self, pool_size: u32) -> Replica {
        self.replica_at(&self.database.url(), pool_size).await
    }

    async fn replica_at(&self, url: &str, pool_size: u32) -> Replica {
        Replica {
            pool: Pool::open(url, self.driver, pool_size).await,
            form: self.form,
            layer: layer(),
        }
    }

    /// Returns the keys that were paid, with repeats.
    fn paid(&self) -> Vec<String> {
        let mut keys = self.database.run("select name from payments").unwrap();
        keys.sort();
        keys
    }
}

fn in_each_case(kinds: &[Database], forms: &[Form], test: impl AsyncFn(&Case<'_>)) {
    for &kind in kinds {
        let database = &InDatabase::on_own_server(kind).unwrap();
        drop(connect(database));
        database.run("create table payments (name text)").unwrap();
        for driver in [Driver::Native, Driver::Sqlx] {
            for &form in forms {
                println!("on {}, {driver:?}, {form:?}", kind.name());
                let case = Case {
                    database,
                    driver,
                    form,
                };
                let runtime = Builder::new_current_thread().enable_all().build().unwrap();
                let ended = runtime.block_on(async { timeout(5 * LONG, test(&case)).await });
                ended.expect("the test hangs");
                drop(runtime);
                database
                    .run("delete from payments; delete from tenure_results")
                    .unwrap();
            }
        }
    }
}

fn everywhere(test: impl AsyncFn(&Case<'_>)) {
    in_each_case(&Database::ALL, &[Form::OneCall, Form::Long], test);
}

fn quick() -> Bank {
    Box::pin(ready(Ok(())))
}

/// A payment that has made its insert, and waits for the bank.
struct Stuck {
    client: JoinHandle<Answer>,
    bank: oneshot::Sender<Result<(), Failure>>,
}

impl Stuck {
    async fn at(replica: &Replica, key: &str) -> Stuck {
        let ((has_begun, begun), (bank, answer)) = (oneshot::channel(), oneshot::channel());
        let work = Box::pin(async move {
            has_begun.send(()).unwrap();
            answer.await?
        });
        let client = tokio::spawn(replica.pay(key, work));
        begun.await.unwrap();
        Stuck { client, bank }
    }

    async fn finish(self) -> Answer {
        self.bank.send(Ok(())).unwrap();
        self.client.await.unwrap()
    }
}

async fn hang_up(client: &mut JoinHandle<Answer>) {
    client.abort();
    client.await.unwrap_err();
}

fn replay_of(first: &Answer) -> Answer {
    assert_eq!(first.status, 200, "{first:?}");
    Answer {
        is_replay: true,
        ..first.clone()
    }
}

/// Counts the handlers without a client.
#[derive(Clone, Default)]
struct Unattended(watch::Sender<i8>);

impl Observer for Unattended {
    fn event(&self, event: &Event<'_>) {
        if let Event::Unattended { change, .. } = event {
            self.0.send_modify(|count| *count += change);
        }
    }
}

impl Unattended {
    async fn reaches(&self, count: i8) {
        self.0
            .subscribe()
            .wait_for(|it| *it == count)
            .await
            .unwrap();
    }
}

#[test]
fn retries_of_a_stuck_payment_leave_the_pool_to_other_customers() {
    everywhere(async |case| {
        let stuck = Stuck::at(&case.replica(1).await, "a").await;
        let (mut healthy, unattended) = (case.replica(3).await, Unattended::default());
        healthy.layer = layer()
            .max_waiting(2)
            .wait(LONG)
            .observe(unattended.clone());

        let retry = |_| healthy.pay("a", quick());
        let mut retries = FuturesUnordered::from_iter((0..10).map(retry));
        for _ in 0..8 {
            assert_eq!(retries.next().await.unwrap().status, 409);
        }
        assert_eq!(healthy.pay("b", quick()).await.status, 200);

        // The statements of the other two still wait after their clients have left.
        drop(retries);
        unattended.reaches(2).await;
        assert_eq!(retry(0).await.status, 409);

        let first = stuck.finish().await;
        unattended.reaches(0).await;
        assert_eq!(retry(0).await, replay_of(&first));
        assert_eq!(case.paid(), ["a", "b"]);
    });
}

#[test]
fn retry_with_a_place_gets_the_receipt_or_pays_after_a_rollback() {
    everywhere(async |case| {
        let mut replica = case.replica(3).await;
        replica.layer = layer().max_waiting(1).wait(LONG);
        for (key, is_declined) in [("a", false), ("b", true)] {
            let stuck = Stuck::at(&replica, key).await;
            // Once one retry is refused, the other has the place.
            let mut retries =
                FuturesUnordered::from_iter([(); 2].map(|()| replica.pay(key, quick())));
            assert_eq!(retries.next().await.unwrap().status, 409);
            let verdict = (!is_declined).ok_or("declined".into());
            stuck.bank.send(verdict).unwrap();
            let (first, retry) = (stuck.client.await.unwrap(), retries.next().await.unwrap());
            match is_declined {
                true => assert_eq!(
                    (first.status, retry.status, retry.is_replay),
                    (500, 200, false)
                ),
                false => assert_eq!(retry, replay_of(&first)),
            }
        }
        assert_eq!(case.paid(), ["a", "b"]);
    });
}

#[test]
fn payments_outlive_their_clients_only_in_the_places() {
    everywhere(async |case| {
        let (mut replica, unattended) = (case.replica(3).await, Unattended::default());
        replica.layer = layer().max_waiting(2).observe(unattended.clone());
        let mut banks = Vec::new();
        // With a pool of three, the fourth begins only if the third has left its connection.
        for key in ["a", "b", "c", "d"] {
            let mut stuck = Stuck::at(&replica, key).await;
            hang_up(&mut stuck.client).await;
            banks.push(stuck.bank);
        }
        let continues = banks.into_iter().map(|bank| bank.send(Ok(())).is_ok());
        assert_eq!(Vec::from_iter(continues), [true, true, false, false]);
        unattended.reaches(0).await;
        assert_eq!(case.paid(), ["a", "b"]);
        assert!(replica.pay("a", quick()).await.is_replay);
    });
}

#[test]
fn caller_without_a_limit_waits_for_the_work_of_another() {
    in_each_case(&Database::ALL, &[Form::Plain], async |case| {
        let mut replica = case.replica(2).await;
        replica.layer = layer().max_waiting(0);
        let stuck = Stuck::at(&replica, "a").await;
        let mut second = tokio::spawn(replica.pay("a", quick()));
        // A limit would end its wait after 100 ms at most.
        timeout(Duration::from_millis(500), &mut second)
            .await
            .unwrap_err();
        let first = stuck.finish().await;
        assert_eq!(second.await.unwrap(), replay_of(&first));
    });
}

#[test]
fn rule_s25_key_pays_once_beside_a_caller_without_a_limit() {
    everywhere(async |case| {
        let new = case.replica(1).await;
        let mut old = case.replica(1).await;
        old.form = Form::Plain;
        for (key, first, second) in [("a", &old, &new), ("b", &new, &old)] {
            let stuck = Stuck::at(first, key).await;
            let mut second = tokio::spawn(second.pay(key, quick()));
            // Depending on the database, the second waits or overtakes the first.
            let early = timeout(Duration::from_millis(300), &mut second).await;
            let first = stuck.finish().await;
            let second = match early {
                Ok(answer) => answer.unwrap(),
                Err(_) => second.await.unwrap(),
            };
            let mut winners = [first, second].into_iter().filter(|it| it.status == 200);
            let receipt = replay_of(&winners.next().unwrap());
            assert!(winners.all(|other| other.text == receipt.text));
            assert_eq!(new.pay(key, quick()).await, receipt);
            assert_eq!(old.pay(key, quick()).await, receipt);
        }
        assert_eq!(case.paid(), ["a", "b"]);
    });
}

#[test]
fn one_call_pays_again_after_the_record_has_expired() {
    in_each_case(&Database::ALL, &[Form::OneCall], async |case| {
        let replica = case.replica(1).await;
        replica.pay("a", quick()).await;
        case.database
            .run("update tenure_results set until_us = 5")
            .unwrap();
        let second = replica.pay("a", quick()).await;
        assert_eq!(replica.pay("a", quick()).await, replay_of(&second));
        assert_eq!(case.paid(), ["a", "a"]);
    });
}

#[test]
fn one_call_refuses_the_key_of_another_request() {
    in_each_case(&Database::ALL, &[Form::OneCall], async |case| {
        let pool = case.replica(1).await.pool;
        let pay = |body| {
            let key = tenure_http::IdempotencyKey::for_test("a", body);
            pool.clone().pay(case.form, key, "select 1".into(), quick())
        };
        let receipt = pay("5").await.unwrap();
        assert_eq!(pay("5").await.unwrap(), receipt);
        let error = pay("6").await.unwrap_err();
        assert_matches!(error.downcast_ref(), Some(Error::Misconfigured(_)));
    });
}

/// The counts include what the pools do in the background, so each is that of four payments.
#[test]
fn one_call_takes_few_round_trips() {
    in_each_case(&Database::ALL, &[Form::OneCall], async |case| {
        let (proxy, url) = start_proxy(&case.database.url());
        let mut replica = case.replica_at(&url, 1).await;
        let mut fewest = async |form, round: u32| {
            replica.form = form;
            let mut counts = Vec::new();
            for payment in 0..5 {
                let before = proxy.counts().round_trips;
                for next in 0..4 {
                    let key = format!("{round}-{payment}-{next}");
                    assert_eq!(replica.pay(&key, quick()).await.status, 200);
                }
                counts.push(proxy.counts().round_trips - before);
            }
            counts.into_iter().skip(1).min().unwrap().div_ceil(4)
        };
        let (one_call, long) = (fewest(Form::OneCall, 0).await, fewest(Form::Plain, 1).await);
        match (url.starts_with("postgres"), case.driver) {
            (true, Driver::Native) => assert_eq!((one_call, long), (3, 5)),
            _ => assert!(one_call <= long, "{one_call} > {long}"),
        }
    });
}

/// A wrapper that cannot tell a timeout from another error.
#[test]
fn mysql_wrapper_without_error_codes_waits_too() {
    use mysql_async::prelude::Queryable as _;
    use tenure_client::internal::{Attempt, Places, keep_for_attempt};
    use tenure_mysql::transaction::any::{Statements, once};

    struct Wrapper(mysql_async::Conn, Arc<watch::Sender<bool>>);

    impl Statements for Wrapper {
        type Error = mysql_async::Error;

        async fn execute(&mut self, sql: &str) -> Result<(), Self::Error> {
            let result = self.0.query_drop(sql).await;
            result.inspect_err(|_| _ = self.1.send_replace(true))
        }

        async fn query(&mut self, sql: &str) -> Result<Option<Vec<u8>>, Self::Error> {
            self.0.query_first(sql).await
        }
    }

    let kinds = [Database::MariaDb, Database::MySql];
    in_each_case(&kinds, &[Form::Long], async |case| {
        let has_timed_out = Arc::new(watch::Sender::new(false));
        let begin = async || {
            let mut conn = mysql_async::Conn::from_url(case.database.url())
                .await
                .unwrap();
            conn.query_drop("begin").await.unwrap();
            Wrapper(conn, Arc::clone(&has_timed_out))
        };
        let (mut first, mut retry) = (begin().await, begin().await);
        let ran = once(&mut first, "a", LONG, async |_| Ok::<_, Failure>(1)).await;
        assert_eq!(ran.unwrap().value, 1);

        let mut places = Places::default();
        places.wait = LONG;
        let keep = keep_for_attempt(LONG, Some(Attempt::new(places)));
        let commit = async {
            has_timed_out.subscribe().wait_for(|it| *it).await.unwrap();
            first.0.query_drop("commit").await.unwrap();
        };
        let retried = once(&mut retry, "a", keep, async |_| Ok::<_, Failure>(2));
        assert_eq!(tokio::join!(retried, commit).0.unwrap().value, 1);
    });
}
