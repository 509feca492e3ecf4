//! Tests the store with the real driver. The tests that call [`Oracle::start`] can also run on a
//! real server.

mod faults;
mod settings;
mod transactions;

use std::time::Duration;

use oracledb::{Connection, DB_TYPE_NUMBER};
use tenure_blocking::{BlockingLocks, Config, open_with};
use tenure_support::Attempted;
use tenure_support::race::{Race, compete};
use tenure_support::servers::oracle::Oracle;
use tenure_tokio::TokioRuntime;

/// Long enough for anything that must happen.
const LONG: Duration = Duration::from_mins(1);

fn connect(url: &str) -> BlockingLocks {
    open_with(&Config::from_url(url).unwrap(), tenure_oracle::open).unwrap()
}

fn is_free(locks: &BlockingLocks, name: &str) -> bool {
    let lock = locks.try_acquire(name).acquired();
    lock.map(|lock| lock.release().unwrap()).is_some()
}

/// Opens a connection that bypasses Tenure.
fn connect_driver(server: &Oracle) -> Connection {
    let config = Config::from_url(&server.url()).unwrap();
    let setting = |name| config.database().unwrap().setting(name).unwrap();
    let address = format!("{}/{}", server.address(), setting("database"));
    let config = oracledb::Config::default().set_credentials(setting("user"), setting("password"));
    oracledb::connect(config.set_connect_string(&address).unwrap()).unwrap()
}

/// Tries to lock a name with the calls of the .NET library, and returns the status.
fn request_by_hand(connection: &Connection, name: &str) -> i32 {
    let sql = "declare handle varchar2(128); begin dbms_lock.allocate_unique(:name, handle); \
        :status := dbms_lock.request(handle, 6, 0, false); end;";
    let result = connection.execute(sql, &[&name, &DB_TYPE_NUMBER]);
    result.unwrap().out_bind_data().get(0).unwrap()
}

#[test]
fn locks_exclude_the_calls_of_the_dotnet_library() {
    let server = Oracle::start();
    let (locks, connection) = (connect(&server.url()), connect_driver(&server));
    let hash = "BE5AAB1A91C510A74CF7010CF9ABA7D181268D499D81386950D365263B182203";
    let (long, odd) = ("z".repeat(129), "tenant:{ü}:日本 '); 100% :h0");
    for (name, dotnet_name) in [(odd, odd), (&long, hash)] {
        let lock = locks.acquire(name).unwrap();
        assert_eq!(request_by_hand(&connection, dotnet_name), 1);
        lock.release().unwrap();
        assert_eq!(request_by_hand(&connection, dotnet_name), 0);
        assert!(!is_free(&locks, name));
    }
}

#[test]
fn long_name_is_hashed_only_if_the_character_set_needs_it() {
    let (server, name) = (Oracle::start_stand_in(), "ü".repeat(65));
    for (character_set, sent) in [
        ("AL32UTF8", tenure_oracle::lock_name(&name)),
        ("WE8MSWIN1252", name.clone()),
    ] {
        server.ask(&format!("set language=GERMAN_GERMANY.{character_set}"));
        let connections = [(); 2].map(|()| connect_driver(&server));
        assert_eq!(request_by_hand(&connections[0], &sent), 0);
        assert!(!is_free(&connect(&server.url()), &name));
        assert!(!tenure_oracle::transaction::try_lock(&connections[1], &name).succeeded());
    }
}

#[tokio::test]
async fn cancelled_wait_leaves_no_lock_behind() {
    let server = Oracle::start_stand_in();
    let holder = connect_driver(&server);
    request_by_hand(&holder, "a");
    let config = Config::from_url(&server.url()).unwrap();
    let (locks, driver) = tenure_oracle::open(TokioRuntime::new(), &config).unwrap();
    tokio::spawn(driver);
    let waiter = locks.clone();
    let waiter = tokio::spawn(async move { waiter.lock("a").wait(LONG).acquire().await });
    let in_queue = move || {
        server.wait_for_count("waiters", |count| count == 1);
        server
    };
    let server = tokio::task::spawn_blocking(in_queue).await.unwrap();
    waiter.abort();
    assert!(waiter.await.unwrap_err().is_cancelled());
    locks.acquire("b").await.unwrap().release().await.unwrap();
    drop(holder);
    let other = connect(&server.url()).into_async();
    let lock = other.lock("a").wait(LONG).acquire().await.unwrap();
    lock.release().await.unwrap();
}

#[test]
fn ten_processes_never_overlap() {
    if compete(connect) {
        return;
    }
    let server = Oracle::start();
    let race = Race {
        test: "ten_processes_never_overlap",
        urls: &vec![server.url(); 10],
        names: 2,
        time: Duration::from_secs(5),
    };
    race.run();
}
