//! Transaction locks, and locks that other programs take with their own SQL.

use std::assert_matches;
use std::pin::pin;
use std::time::{Duration, Instant};

use tenure_client::{Config, TransactionLockOptions};
use tenure_sqlserver::transaction::{Error, lock, lock_keeping_place, lock_with, try_lock};
use tenure_support::Proxy;
use tenure_support::dropping::sweep;
use tenure_support::servers::sqlserver::SqlServer;
use tenure_support::wait_until;
use tenure_support::{Attempted, assert_in_time};
use tenure_tokio::TokioRuntime;
use tiberius::AuthMethod;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::compat::{Compat, TokioAsyncWriteCompatExt as _};

use crate::{LONG, connect, is_taken};

type Client = tiberius::Client<Compat<TcpStream>>;

/// Opens a connection that bypasses Tenure.
async fn client(server: &SqlServer) -> Client {
    client_at(server, server.port()).await
}

async fn client_at(server: &SqlServer, port: u16) -> Client {
    let config = Config::from_url(&server.url()).unwrap();
    let setting = |name| config.database().unwrap().setting(name).unwrap();
    let mut settings = tiberius::Config::new();
    settings.authentication(AuthMethod::sql_server(setting("user"), setting("password")));
    settings.database(setting("database"));
    settings.trust_cert();
    let stream = TcpStream::connect(("127.0.0.1", port)).await;
    let client = Client::connect(settings, stream.unwrap().compat_write());
    client.await.unwrap()
}

async fn begin(server: &SqlServer) -> Client {
    let mut client = client(server).await;
    client.begin_transaction().await.unwrap();
    client
}

/// Tries to lock a name as the .NET library does, and returns the status.
async fn get_applock(client: &mut Client, name: &str) -> i32 {
    let sql = "DECLARE @res INT; EXEC @res = sys.sp_getapplock @Resource = @P1, @LockMode = 'Exclusive', @LockOwner = 'Session', \
        @LockTimeout = 0; SELECT @res;";
    let row = client.query(sql, &[&name]).await.unwrap().into_row().await;
    row.unwrap().unwrap().get(0).unwrap()
}

#[tokio::test]
async fn locks_exclude_those_of_the_dotnet_library() {
    let server = SqlServer::start();
    let config = Config::from_url(&server.url()).unwrap();
    let (locks, driver) = tenure_sqlserver::open(TokioRuntime::new(), &config).unwrap();
    tokio::spawn(driver);
    let (mut dotnet, mut transaction) = (client(&server).await, begin(&server).await);
    let hash = "FCC0108770388F352679507FFCF73B79716E81FF5C20F9BF5257AF737D001514";
    for (name, theirs) in [
        ("order:42", "order:42"),
        ("Order:42", "Order:42"),
        ("order:42 ", "order:42 "),
        ("tenant:ü:日本 {'}", "tenant:ü:日本 {'}"),
        (&"z".repeat(256), hash),
    ] {
        let lock = locks.acquire(name).await.unwrap();
        assert_eq!(get_applock(&mut dotnet, theirs).await, -1);
        assert!(!try_lock(&mut transaction, name).await.succeeded());
        lock.release().await.unwrap();
        assert_eq!(get_applock(&mut dotnet, theirs).await, 0);
        assert_matches!(
            locks.try_acquire(name).await,
            Err(tenure_client::Error::Taken { .. })
        );
        assert!(!try_lock(&mut transaction, name).await.succeeded());
    }
}

#[tokio::test]
async fn lock_is_held_until_its_transaction_ends() {
    let server = SqlServer::start();
    let locks = connect(&server.url());
    for end in ["commit", "rollback", "close"] {
        let (mut first, mut second) = (begin(&server).await, begin(&server).await);
        lock(&mut first, end).await.unwrap();
        assert!(try_lock(&mut first, end).await.succeeded());
        assert!(!try_lock(&mut second, end).await.succeeded());
        assert!(is_taken(&locks, end));
        let mut waiting = pin!(lock(&mut second, end));
        assert!(
            timeout(Duration::from_millis(100), &mut waiting)
                .await
                .is_err()
        );
        match end {
            "commit" => first.commit_transaction().await.unwrap(),
            "rollback" => first.rollback_transaction().await.unwrap(),
            _ => first.close().await.unwrap(),
        }
        waiting.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_keeps_its_place_for_as_long_as_it_asks() {
    let server = SqlServer::stand_in(&[]);
    let (mut holder, mut waiter) = (begin(&server).await, begin(&server).await);
    lock(&mut holder, "a").await.unwrap();
    let waiting =
        tokio::spawn(async move { lock_keeping_place(&mut waiter, "a", Duration::MAX).await });
    wait_until("it waits", || server.ask("waits") != "[]");
    holder.commit_transaction().await.unwrap();
    waiting.await.unwrap().unwrap();
    assert_eq!(server.ask("waits"), format!("[{}]", i32::MAX));
}

#[tokio::test(flavor = "multi_thread")]
async fn cancellation_that_is_confirmed_in_a_second_message_costs_no_lock() {
    let server = SqlServer::stand_in(&["--late-confirmation"]);
    let (mut holder, locks) = (begin(&server).await, connect(&server.url()).into_async());
    lock(&mut holder, "a").await.unwrap();
    let kept = locks.acquire("kept").await.unwrap();
    let waiting = tokio::spawn(locks.lock("a").wait(LONG).acquire());
    wait_until("it waits", || server.ask("waits") != "[]");
    waiting.abort();
    wait_until("its session is closed", || server.connections() == 2);
    holder.commit_transaction().await.unwrap();
    let _lock = locks.lock("a").wait(LONG).acquire().await.unwrap();
    assert_in_time!(kept.release().await.unwrap().confirmed);
}

#[tokio::test]
async fn lock_needs_a_transaction() {
    let server = SqlServer::start();
    let mut client = client(&server).await;
    assert_eq!(lock(&mut client, "none").await, Err(Error::NoTransaction));
    assert_eq!(
        try_lock(&mut client, "none").await,
        Err(Error::NoTransaction.into())
    );
}

#[tokio::test]
async fn deadlock_ends_one_of_two_waits() {
    let server = SqlServer::start();
    let (mut first, mut second) = (begin(&server).await, begin(&server).await);
    lock(&mut first, "left").await.unwrap();
    lock(&mut second, "right").await.unwrap();
    let finish = async |mut client: Client, name| {
        let locked = lock(&mut client, name).await;
        client.rollback_transaction().await.unwrap();
        locked
    };
    let results: [_; 2] = tokio::join!(finish(first, "right"), finish(second, "left")).into();
    assert!(results.contains(&Ok(())) && results.contains(&Err(Error::Deadlock)));
}

/// <https://github.com/HangfireIO/Hangfire/issues/2041>
#[tokio::test]
async fn wait_is_repeated_after_a_timeout_but_an_error_is_no_grant() {
    let server = SqlServer::stand_in(&[]);
    let mut client = begin(&server).await;
    server.fail_next_lock(0, Some(17750));
    let locked = lock(&mut client, "a").await;
    assert_matches!(locked, Err(Error::Driver(error)) if error.code() == Some(17750));
    server.fail_next_lock(-1, None);
    lock(&mut client, "a").await.unwrap();
    assert!(is_taken(&connect(&server.url()), "a"));
}

#[tokio::test]
async fn transaction_continues_after_a_timeout() {
    let server = SqlServer::start();
    let limit = Duration::from_millis(100);
    let [short, long] = [limit, Duration::MAX].map(|it| TransactionLockOptions::new().wait(it));
    let (mut first, mut second) = (begin(&server).await, begin(&server).await);
    lock(&mut first, "timeout").await.unwrap();
    let begun = Instant::now();
    let attempt = lock_with(&mut second, "timeout", &short).await;
    assert!(attempt.acquired().is_none() && begun.elapsed() >= limit);
    let (attempt, _) = tokio::join!(lock_with(&mut second, "timeout", &long), first.close());
    assert!(attempt.succeeded());
    assert!(is_taken(&connect(&server.url()), "timeout"));
}

#[tokio::test]
async fn rollback_after_a_dropped_call_releases_its_lock_and_leaves_no_reply_behind() {
    let server = SqlServer::start();
    let proxy = Proxy::start(([127, 0, 0, 1], server.port()).into()).unwrap();
    let mut holder = begin(&server).await;
    lock(&mut holder, "held").await.unwrap();
    let options = TransactionLockOptions::new();

    for call in ["lock", "lock_keeping_place", "try_lock", "lock_with"] {
        sweep(&proxy, call, async |moment, name| {
            let mut ours = client_at(&server, proxy.port()).await;
            ours.begin_transaction().await.unwrap();
            let request = async {
                match call {
                    "lock" => lock(&mut ours, name).await.unwrap(),
                    "lock_keeping_place" => {
                        lock_keeping_place(&mut ours, name, LONG).await.unwrap()
                    }
                    "try_lock" => try_lock(&mut ours, name).await.unwrap(),
                    _ => drop(lock_with(&mut ours, name, &options).await.unwrap()),
                }
            };
            moment.run(request).await;
            ours.rollback_transaction().await.unwrap();

            assert!(
                try_lock(&mut begin(&server).await, name).await.succeeded(),
                "{name}"
            );
            ours.begin_transaction().await.unwrap();
            assert!(!try_lock(&mut ours, "held").await.succeeded(), "{name}");
            assert!(
                try_lock(&mut ours, format!("next {name}"))
                    .await
                    .succeeded(),
                "{name}"
            );
        })
        .await;
    }
}
