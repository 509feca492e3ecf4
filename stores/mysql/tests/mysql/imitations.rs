//! Imitations of MaxScale, ProxySQL and TiDB. None of these products runs here: a relay in front of
//! a real MariaDB applies the rule that each test names.

pub(crate) mod relay;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use mysql_async::Conn;
use tenure_blocking::{BlockingLocks, Config, Error, open_with};
use tenure_client::TransactionLockOptions;
use tenure_mysql::transaction::{self, any::Statements};
use tenure_support::servers::mysql::Server;
use tenure_support::wait::LONG;
use tenure_support::{
    Attempted, Proxy, ServerVersion, Side, assert_in_time, free_address, wait_until,
};
use tokio::runtime::Runtime;

use relay::{Relay, Route};

pub(crate) fn start_mariadb(id: u32) -> (Server, SocketAddr) {
    let address = free_address();
    let options = vec![
        format!("--bind-address={}", address.ip()),
        format!("--port={}", address.port()),
        format!("--server-id={id}"),
        "--log-bin=binlog".to_owned(),
    ];
    (Server::start_with(ServerVersion::MariaDb, options), address)
}

pub(crate) fn config(relay: &Relay) -> Config {
    Config::from_url(&format!("{}?tls=off", relay.url())).unwrap()
}

pub(crate) fn connect(relay: &Relay) -> BlockingLocks {
    open_with(&config(relay), tenure_mysql::open).unwrap()
}

fn begins_with(message: &str, word: &str) -> bool {
    message.trim_start().to_lowercase().starts_with(word)
}

/// Uses each kind of lease and of read.
fn use_all_reads(locks: &BlockingLocks) -> Result<(), Error> {
    let request = || locks.request("a").wait(LONG);
    for request in [
        request(),
        request().fenced().fair(),
        request().shared(),
        request().limit(2),
    ] {
        let lock = request.acquire()?;
        assert!(locks.inspect("a")?.is_some());
        assert_eq!(locks.list("")?.names.len(), 1);
        lock.renew_now()?;
        assert_in_time!(lock.release()?.confirmed);
        assert!(locks.inspect("a")?.is_none());
    }
    for value in [1_u32, 2] {
        assert_eq!(locks.once("b", LONG, |_| Ok::<_, Error>(value))?.value, 1);
    }
    assert!(locks.last_run("b")?.is_some());
    locks.store_info().map(drop)
}

/// MaxScale's `readwritesplit` sends a lone `select` to a replica, and all else to the primary.
fn maxscale(_: &[String], message: &str) -> Route {
    let is_lone = !message.trim_end_matches(';').contains(';');
    if is_lone && begins_with(message, "select") && !message.contains("for update") {
        return Route::Replica;
    }
    Route::Primary(message.to_owned())
}

#[test]
fn imitated_maxscale_sends_no_read_to_a_real_replica_that_lags() {
    let (primary, primary_address) = start_mariadb(1);
    let (replica, replica_address) = start_mariadb(2);
    let replication = Proxy::start(primary_address).unwrap();
    replica.sql(&format!(
        "change master to master_host = '{}', master_port = {}, master_user = 'root'; start slave",
        replication.addr().ip(),
        replication.addr().port(),
    ));
    primary.sql(tenure_mysql::CREATE_TABLES);
    wait_until("the replica has the tables", || {
        replica.sql("show tables") == primary.sql("show tables")
    });
    replication.delay(Side::ToClient, Duration::from_millis(300));
    let relay = Relay::start(primary_address, replica_address, maxscale);

    // Three hosts start the same job, while one of them holds another lock.
    let hosts = [(); 3].map(|()| connect(&relay));
    let held = hosts[0].acquire("held").unwrap();
    let runs = AtomicU32::new(0);
    let job = |_| Ok::<_, Error>(runs.fetch_add(1, Ordering::Relaxed));
    thread::scope(|scope| {
        for locks in &hosts {
            scope.spawn(|| locks.request("job").wait(LONG).once(LONG, job).unwrap());
        }
    });
    assert_eq!(runs.into_inner(), 1);
    assert_eq!(held.lost_timeout(Duration::from_secs(1)), None);
    held.release().unwrap();

    use_all_reads(&hosts[1]).unwrap();

    // The prefix takes no message of its own. A few checks of the holder can fall between these.
    relay.take_messages();
    for _ in 0..50 {
        hosts[0].acquire("pair").unwrap().release().unwrap();
    }
    let messages = relay.take_messages();
    assert_in_time!(messages.len() < 125, "{messages:?}");
}

/// ProxySQL ties a session to the writer after a `set` that it cannot parse. From then on, it
/// refuses each message that the usual rule `^SELECT` sends to the readers.
fn proxysql(earlier: &[String], message: &str) -> Route {
    let is_tied = earlier.iter().any(|earlier| begins_with(earlier, "set"));
    if is_tied && begins_with(message, "select") {
        let text =
            "ProxySQL Error: connection is locked to hostgroup 10 but trying to reach hostgroup 20";
        return Route::Error(9006, text);
    }
    Route::Primary(message.to_owned())
}

#[test]
fn imitated_proxysql_refuses_no_message() {
    let (_server, address) = start_mariadb(1);
    let relay = Relay::start(address, address, proxysql);
    use_all_reads(&connect(&relay)).unwrap();

    // ProxySQL recognizes these only as the first statement.
    for message in relay.take_messages() {
        let rest = message.strip_prefix("do 0;").unwrap_or("select");
        assert!(rest.starts_with("select"), "{message}");
    }
}

/// With `transaction_persistent = 0`, that rule applies inside a transaction too.
#[test]
fn imitated_proxysql_keeps_transaction_locks_on_the_primary_with_few_round_trips() {
    let (server, address) = start_mariadb(1);
    server.sql(tenure_mysql::CREATE_TABLES);
    let relay = Relay::start(address, address, |_, message| {
        match begins_with(message, "select") && message.contains("tenure_") {
            true => Route::Error(1290, "this message has reached a replica"),
            false => Route::Primary(message.to_owned()),
        }
    });
    let url = format!("{}?prefer_socket=false", relay.url());

    Runtime::new().unwrap().block_on(async {
        let mut conn = Conn::from_url(&url).await.unwrap();
        let mut open = transaction::begin_read_committed(&mut conn).await.unwrap();
        relay.take_messages();
        transaction::lock(&mut open, "a").await.unwrap();
        assert!(transaction::try_lock(&mut open, "b").await.succeeded());
        let work = async |_: &mut transaction::ReadCommitted<'_>| anyhow::Ok(7_u32);
        transaction::once(&mut open, "c", LONG, work).await.unwrap();

        // The application's own SQL goes to the server as it is.
        let own = "select 'a; release savepoint tenure'";
        let value = Statements::query(&mut open, own).await.unwrap();
        assert_eq!(value.unwrap(), b"a; release savepoint tenure");

        // Once a minute, a call also checks for a cluster.
        let mut messages = relay.take_messages();
        messages.retain(|it| !begins_with(it, "show"));
        assert_eq!(messages[4..], [own], "{messages:?}");
    });
}

/// TiDB executes `/*T! .. */`, reads without a lock for `skip locked`, and has no `select .. into`.
fn tidb(_: &[String], message: &str) -> Route {
    if message.contains("into @") {
        return Route::Error(1064, "You have an error in your SQL syntax");
    }
    let mut message = message.replace("for update skip locked", "");
    if let Some((before, rest)) = message.split_once("/*T!") {
        message = before.to_owned() + &rest.replacen("*/", "", 1);
    }
    Route::Primary(message)
}

#[test]
fn imitated_tidb_grants_no_transaction_lock_beside_its_holder() {
    let (server, address) = start_mariadb(1);
    server.sql(tenure_mysql::CREATE_TABLES);
    let relay = Relay::start(address, address, tidb);
    let url = format!("{}?prefer_socket=false", relay.url());

    Runtime::new().unwrap().block_on(async {
        let mut ours = Conn::from_url(&url).await.unwrap();
        let mut theirs = Conn::from_url(&url).await.unwrap();
        let mut holder = transaction::begin_read_committed(&mut ours).await.unwrap();
        transaction::lock(&mut holder, "a").await.unwrap();

        let mut rival = transaction::begin_read_committed(&mut theirs)
            .await
            .unwrap();
        let tried = transaction::try_lock(&mut rival, "a").await.map(drop);
        let options = TransactionLockOptions::new();
        let waited = transaction::lock_with(&mut rival, "a", &options).await;
        for result in [tried, waited.map(drop)] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains("tidb_cannot_skip_locked_rows"), "{error}");
        }
    });
}

#[test]
fn imitated_tidb_is_refused_before_a_table_is_created() {
    let (server, address) = start_mariadb(1);
    let run_short_job = |rule| {
        let relay = Relay::start(address, address, rule);
        // Creating the tables can take seconds on a busy machine.
        let config = config(&relay).connect_timeout(LONG).reply_timeout(LONG);
        let locks = open_with(&config, tenure_mysql::open)?;
        locks.try_acquire("a")?.release().unwrap();
        Ok::<_, Error>(())
    };
    let error = run_short_job(tidb).unwrap_err();
    assert!(
        !error.is_retryable() && error.to_string().contains("TiDB"),
        "{error}"
    );
    assert!(server.sql("show tables").is_empty());
    run_short_job(maxscale).unwrap();
}

/// Moving the locks to another store begins with these queries.
#[test]
fn imitated_tidb_shows_its_locks_to_a_client_that_creates_no_tables() {
    let (server, address) = start_mariadb(1);
    let direct = server.connect();
    let _held = direct.acquire("a").unwrap();
    direct
        .once("paid", 10 * LONG, |_| Ok::<_, Error>(()))
        .unwrap();

    let relay = Relay::start(address, address, tidb);
    let config = config(&relay).connect_timeout(LONG).reply_timeout(LONG);
    let reader = open_with(&config.no_table_creation(), tenure_mysql::open).unwrap();
    assert!(reader.list("a").unwrap().names.len() == 1 && reader.inspect("a").unwrap().is_some());
    assert!(reader.last_run("paid").unwrap().is_some());
    let error = reader.try_acquire("b").unwrap_err();
    assert!(
        !error.is_retryable() && error.to_string().contains("TiDB"),
        "{error}"
    );
}
