//! Locks that belong to a transaction of the caller.

use tenure_blocking::Attempt;
use tenure_databases::postgres::{Database, Server};
use tenure_postgres::{lock_id, transaction};
use tokio::runtime::Runtime;
use tokio_postgres::{Client, NoTls};

async fn connect(database: &Database<'_>) -> Client {
    let (client, connection) = tokio_postgres::connect(&database.url(), NoTls)
        .await
        .unwrap();
    tokio::spawn(connection);
    client
}

#[test]
fn lock_is_released_when_its_transaction_ends() {
    let database = Server::shared().database();
    let admin = database.session();
    admin.run("create table total (value int); insert into total values (0)");
    let sessions = database.connect_with("mode=session").unwrap();
    let is_taken = || matches!(sessions.try_acquire("a").unwrap(), Attempt::Held(_));
    Runtime::new().unwrap().block_on(async {
        let (mut ours, mut theirs) = (connect(&database).await, connect(&database).await);
        for commits in [true, false] {
            let first = ours.transaction().await.unwrap();
            transaction::lock(&first, "a").await.unwrap();
            let second = theirs.transaction().await.unwrap();
            assert!(!transaction::try_lock(&second, "a").await.unwrap());
            assert!(transaction::try_lock(&second, "b").await.unwrap());
            assert!(tokio::task::block_in_place(is_taken));
            first
                .batch_execute("update total set value = value + 1")
                .await
                .unwrap();
            let waiting = transaction::lock(&second, "a");
            let end = async {
                match commits {
                    true => first.commit().await.unwrap(),
                    false => first.rollback().await.unwrap(),
                }
            };
            let (locked, ()) = tokio::join!(waiting, end);
            locked.unwrap();
            // The second transaction sees the previous holder's write.
            let row = second
                .query_one("select value from total", &[])
                .await
                .unwrap();
            assert_eq!(row.get::<_, i32>(0), 1);
            second.rollback().await.unwrap();
            assert!(!tokio::task::block_in_place(is_taken));
        }
        let held = tokio::task::block_in_place(|| sessions.acquire("a").unwrap());
        let first = ours.transaction().await.unwrap();
        assert!(!transaction::try_lock(&first, "a").await.unwrap());
        tokio::task::block_in_place(|| held.release().unwrap());
        assert!(transaction::try_lock(&first, "a").await.unwrap());
        // The statement of the .NET library also finds the lock taken.
        let sql = format!("SELECT pg_try_advisory_xact_lock({});", lock_id("a"));
        assert_eq!(tokio::task::block_in_place(|| admin.run(&sql)), ["f"]);
    });
}

#[cfg(feature = "sqlx")]
#[test]
fn sqlx_transactions_use_the_same_locks() {
    use sqlx::{Connection as _, PgConnection};

    let database = Server::shared().database();
    Runtime::new().unwrap().block_on(async {
        let mut ours = PgConnection::connect(&database.url()).await.unwrap();
        let mut theirs = PgConnection::connect(&database.url()).await.unwrap();
        let mut other = connect(&database).await;
        let mut first = ours.begin().await.unwrap();
        let mut second = theirs.begin().await.unwrap();
        let third = other.transaction().await.unwrap();
        transaction::sqlx::lock(&mut first, "a").await.unwrap();
        assert!(!transaction::sqlx::try_lock(&mut second, "a").await.unwrap());
        assert!(!transaction::try_lock(&third, "a").await.unwrap());
        let waiting = transaction::sqlx::lock(&mut second, "a");
        let (locked, ended) = tokio::join!(waiting, first.commit());
        ended.and(locked).unwrap();
        assert!(!transaction::try_lock(&third, "a").await.unwrap());
    });
}

#[test]
fn numeric_ids_exclude_other_programs() {
    let database = Server::shared().database();
    let other = database.session();
    let locks = database
        .connect_with("mode=session&numeric_ids=true")
        .unwrap();
    let is_free = |name| locks.try_acquire(name).unwrap().acquired().is_some();
    other.run("select pg_advisory_lock(12345), pg_advisory_lock(-7)");
    assert_eq!(
        ["12345", "-7", "012345", "+12345"].map(is_free),
        [false, false, true, true]
    );
    // Without the parameter, a number is a name like any other.
    let by_name = database.connect_with("mode=session").unwrap();
    assert!(by_name.try_acquire("12345").unwrap().acquired().is_some());
    let _held = locks.acquire("1").unwrap();
    assert_eq!(other.run("select pg_try_advisory_lock(1)"), ["f"]);
    Runtime::new().unwrap().block_on(async {
        let mut client = connect(&database).await;
        let ours = client.transaction().await.unwrap();
        assert!(!transaction::try_lock_by_id(&ours, 12345).await.unwrap());
        transaction::lock_by_id(&ours, 2).await.unwrap();
        assert!(!tokio::task::block_in_place(|| is_free("2")));
    });
}
