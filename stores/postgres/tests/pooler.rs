//! Tests through PgBouncer in transaction mode. Each statement may use a different session, and notifications do not work.

use std::fs;
use std::net::TcpListener;
use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLocks, BlockingRequest, Cause, Error};
use tenure_databases::postgres::{Database, LONG, Server, connect, pgbouncer, wait_until};
use tenure_databases::witness::race;
use tenure_postgres::transaction;
use tokio_postgres::NoTls;

struct Pooler {
    process: Child,
    url: String,
}

impl Pooler {
    fn start(database: &Database<'_>) -> Pooler {
        Pooler::start_with(database, |settings| settings)
    }

    fn start_with(database: &Database<'_>, change: impl FnOnce(String) -> String) -> Pooler {
        let folder = database.server.folder();
        // The port is used only in the name of the Unix socket.
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = port.local_addr().unwrap().port();
        let settings = format!(
            "[databases]\n* = host={folder} port=5432\n[pgbouncer]\nlisten_addr =\nunix_socket_dir = {folder}\n\
             listen_port = {port}\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 3\nuser = nobody\n",
            folder = folder.display()
        );
        // With `auth_type = any`, all clients connect as this user.
        let settings = settings.replace("port=5432", "port=5432 user=tenure");
        let file = folder.join(format!("{port}.ini"));
        fs::write(&file, change(settings)).unwrap();
        let process = pgbouncer()
            .arg(&file)
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let name = format!("/{}", database.name);
        let socket = folder.join(format!(".s.PGSQL.{port}"));
        let pooler = Pooler {
            process,
            url: database.url().replace(&name, &format!(":{port}{name}")),
        };
        wait_until("PgBouncer listens", || UnixStream::connect(&socket).is_ok());
        pooler
    }

    fn connect(&self) -> BlockingLocks {
        connect(&self.url, "").unwrap()
    }
}

impl Drop for Pooler {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn clients_with_and_without_a_pooler_exclude_each_other() {
    let database = Server::shared().database();
    let pooler = Pooler::start(&database);
    let mut clients: Vec<BlockingLocks> = (0..6).map(|_| pooler.connect()).collect();
    assert_eq!(
        clients[0].store_info().unwrap().fact("notifications"),
        Some("no")
    );
    clients.push(database.connect());
    let in_order = |request: BlockingRequest| request.fenced().fair();
    let three = |request: BlockingRequest| request.fenced().limit(3);
    for names in [1, 20] {
        for options in [
            (1, BlockingRequest::fenced as fn(_) -> _),
            (1, in_order),
            (3, three),
        ] {
            let granted = race(&clients, names, options, Duration::from_secs(1));
            println!("{granted} locks of {names} granted");
        }
    }
}

#[test]
fn session_locks_are_refused_behind_a_pooler() {
    let database = Server::shared().database();
    let pooler = Pooler::start(&database);
    let error = connect(&pooler.url, "mode=session").unwrap_err();
    assert!(matches!(error, Error::Misconfigured(_)), "{error:?}");
    let text = error.to_string();
    assert!(text.contains("connect to PostgreSQL itself"), "{text}");
}

#[test]
fn transaction_locks_work_behind_a_pooler() {
    let database = Server::shared().database();
    let pooler = Pooler::start(&database);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let connect = async || {
            let (client, connection) = tokio_postgres::connect(&pooler.url, NoTls).await.unwrap();
            tokio::spawn(connection);
            client
        };
        let (mut ours, mut theirs) = (connect().await, connect().await);
        for _ in 0..10 {
            let first = ours.transaction().await.unwrap();
            let second = theirs.transaction().await.unwrap();
            transaction::lock(&first, "a").await.unwrap();
            assert!(!transaction::try_lock(&second, "a").await.unwrap());
            first.commit().await.unwrap();
            assert!(transaction::try_lock(&second, "a").await.unwrap());
        }
    });
}

#[test]
fn waiter_behind_a_pooler_gets_a_released_lock_by_polling() {
    let database = Server::shared().database();
    let pooler = Pooler::start(&database);
    let (ours, theirs) = (pooler.connect(), pooler.connect());
    let mut delays = Vec::new();
    for round in 0..10 {
        let request_on = |locks: &BlockingLocks| match round % 3 {
            0 => locks.lock("a"),
            1 => locks.lock("a").fair(),
            _ => locks.lock("a").limit(2),
        };
        let _others = (round % 3 == 2).then(|| request_on(&ours).acquire().unwrap());
        let held = request_on(&ours).acquire().unwrap();
        let request = request_on(&theirs);
        let waiting = thread::spawn(move || {
            let lock = request.acquire().unwrap();
            (lock, Instant::now())
        });
        thread::sleep(Duration::from_millis(30));
        let released = Instant::now();
        held.release().unwrap();
        let (_lock, at) = waiting.join().unwrap();
        delays.push(at.saturating_duration_since(released));
    }
    delays.sort();
    println!(
        "half of them within {:?}, all within {:?}",
        delays[5], delays[9]
    );
    assert!(delays[5] < Duration::from_secs(2), "{delays:?}");
    // A holder learns of a forced release with its next renewal.
    let held = ours
        .lock("b")
        .lease(Duration::from_secs(2))
        .acquire()
        .unwrap();
    assert!(theirs.force_release("b").unwrap().is_some());
    assert_eq!(held.lost_timeout(LONG).unwrap().cause, Cause::Forced);
}

#[test]
fn rule_s10_wrong_password_or_database_is_a_permanent_error() {
    let database = Server::shared().database();
    let users = database.server.folder().join("users.txt");
    fs::write(&users, "\"tenure\" \"right\"\n").unwrap();
    let auth = format!("= md5\nauth_file = {}", users.display());
    let pooler = Pooler::start_with(&database, |settings| {
        settings
            .replace("= any", &auth)
            .replace("* =", &format!("{} =", database.name))
    });
    let error = connect(&pooler.url.replace('@', ":wrong@"), "").unwrap_err();
    assert!(matches!(error, Error::Denied(_)), "{error}");
    let unknown_database = pooler.url.replace('@', ":right@") + "_unknown";
    let error = connect(&unknown_database, "").unwrap_err();
    assert!(matches!(error, Error::Misconfigured(_)), "{error}");
}
