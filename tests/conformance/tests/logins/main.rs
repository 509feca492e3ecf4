//! Passwords, users and certificates that change while clients run.

mod stores;

use std::assert_matches;
use std::future::pending;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, thread};

use tenure_blocking::{BlockingLocks, Config, Credentials, Error, open_with};
use tenure_client::ConnectionFault::{LoginRefused, NoCredentials};
use tenure_client::once::Origin;
use tenure_support::clients::{ENDLESS, Waiter, hold};
use tenure_support::servers::postgres::{self, new_folder, write_private};
use tenure_support::servers::sqlserver::SqlServer;
use tenure_support::{Authority, Cut, Observed, Proxy, Recorder, assert_in_time, wait_until};

use stores::{Change, Store};

/// How long after the server a file changes.
const LATE: Duration = Duration::from_secs(2);

fn connect(config: &Config) -> Result<BlockingLocks, Error> {
    let open = match config.database().map(|url| url.kind()) {
        Some("postgres") => tenure_postgres::open,
        Some("mysql") => tenure_mysql::open,
        Some("sqlserver") => tenure_sqlserver::open,
        Some("oracle") => tenure_oracle::open,
        Some(_) => tenure_etcd::open,
        None => tenure_client::runtime::connect_with,
    };
    let locks = open_with(config, open)?;
    locks.ready().map(|()| locks)
}

/// A client behind a relay of its own.
struct Client {
    locks: BlockingLocks,
    proxy: Proxy,
    events: Arc<Recorder>,
}

impl Client {
    fn new(
        store: &Store,
        query: &str,
        configure: impl FnOnce(Config) -> Config,
    ) -> Result<Client, Error> {
        let (proxy, events) = (
            Proxy::start(store.address).unwrap(),
            Arc::<Recorder>::default(),
        );
        let url = store.url.replace('@', &proxy.addr().to_string()) + query;
        let config = Config::from_url(&url)?.connect_timeout(Duration::from_secs(15));
        let config = config.max_poll_interval(Duration::from_secs(1));
        let locks = connect(&configure(config.observe(Arc::clone(&events))))?;
        Ok(Client {
            locks,
            proxy,
            events,
        })
    }

    /// The file contains a user, a space and a password.
    fn with_file(store: &Store, file: &Path) -> Result<Client, Error> {
        let file = file.to_owned();
        Client::new(store, "", |config| {
            config.blocking_credentials(move || {
                let text = fs::read_to_string(&file)?;
                let (user, password) = text.split_once(' ').ok_or("the file is empty")?;
                Ok(Credentials::password(password).user(user))
            })
        })
    }

    fn refusals(&self) -> usize {
        self.events
            .count(|it| matches!(it, Observed::ConnectFailed(LoginRefused, _)))
    }

    fn wait_for_connection(&self) {
        wait_until("the client has logged in", || {
            self.locks.inspect("job").is_ok()
        });
    }
}

/// Cuts the connections, and calls `mend` late, when all clients have reported a refusal.
fn cut_and_mend(clients: &[&Client], mend: impl FnOnce()) {
    let cut_at = Instant::now();
    let before = Vec::from_iter(clients.iter().map(|it| it.refusals()));
    clients.iter().for_each(|it| it.proxy.cut(Cut::Reset));
    for (client, before) in clients.iter().zip(before) {
        wait_until("a refusal is reported", || client.refusals() > before);
    }
    thread::sleep(LATE.saturating_sub(cut_at.elapsed()));
    mend();
    clients.iter().for_each(|it| it.wait_for_connection());
}

fn live_through_rotations(mut store: Store) {
    let folder = new_folder();
    let file = folder.path().join("login");
    (store.change)(Change::Create("user0", "secret0"));
    fs::write(&file, "user0 wrong").unwrap();
    let error = Client::with_file(&store, &file).err().unwrap();
    assert_matches!(error, Error::Denied(_));

    fs::write(&file, "user0 secret0").unwrap();
    let [holder, standby] = [(); 2].map(|()| Client::with_file(&store, &file).unwrap());
    let lock = holder
        .locks
        .request("job")
        .lease(Duration::from_secs(90))
        .acquire()
        .unwrap();
    let waiter = Waiter::start(standby.locks.request("job"));
    // A session lock ends with its connection, whatever the password is.
    let has_leases = holder.locks.capabilities().survives_reconnect;
    let clients = &[&standby, &holder][..=usize::from(has_leases)];
    for round in 1..=10 {
        let (user, password) = (format!("user{}", round / 2), format!("secret{round}"));
        if round % 2 == 0 {
            (store.change)(Change::Create(&user, &password));
            (store.change)(Change::Drop(&format!("user{}", round / 2 - 1)));
        } else {
            (store.change)(Change::Password(&user, &password));
        }
        cut_and_mend(clients, || {
            fs::write(&file, format!("{user} {password}")).unwrap()
        });
        lock.renew_now().unwrap();
        assert!(waiter.is_waiting(), "round {round}: {:?}", waiter.lock());
    }
    assert_in_time!(lock.release().unwrap().confirmed);
    drop(waiter.lock());
}

/// MariaDB and both stand-ins lock an account after ten failures in a row.
#[test]
fn a_holder_and_a_waiter_live_through_ten_rotations() {
    let stores: [(_, fn() -> Store); 6] = [
        ("Redis", stores::redis),
        ("PostgreSQL", || stores::postgres(&[])),
        ("MariaDB", || stores::mariadb(&[])),
        ("etcd", stores::etcd),
        ("SQL Server", stores::sqlserver),
        ("Oracle", stores::oracle),
    ];
    let runs = stores.map(|(name, start)| {
        let thread = thread::Builder::new().name(name.into());
        thread
            .spawn(move || live_through_rotations(start()))
            .unwrap()
    });
    for result in runs.map(thread::JoinHandle::join) {
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    }
}

#[test]
fn dropped_user_is_replaced_on_a_connection_that_stays_open() {
    for mut store in [stores::postgres(&[]), stores::etcd()] {
        let folder = new_folder();
        let file = folder.path().join("login");
        (store.change)(Change::Create("first", "secret"));
        fs::write(&file, "first secret").unwrap();
        let [holder, standby] = [(); 2].map(|()| Client::with_file(&store, &file).unwrap());
        let lock = hold(&holder.locks, "job");
        let waiter = Waiter::start(standby.locks.request("job"));
        (store.change)(Change::Create("second", "secret"));
        (store.change)(Change::Drop("first"));
        wait_until("a refusal is reported", || standby.refusals() > 0);
        fs::write(&file, "second secret").unwrap();
        lock.release().unwrap();
        drop(waiter.lock());
    }
}

#[test]
fn once_goes_on_as_the_new_user_after_the_old_one_is_dropped() {
    for mut store in [stores::postgres(&[]), stores::mariadb(&[])] {
        let folder = new_folder();
        let file = folder.path().join("login");
        (store.change)(Change::Create("first", "secret"));
        fs::write(&file, "first secret").unwrap();
        let client = Client::with_file(&store, &file).unwrap();
        let mut replace_user = |old, new| {
            (store.change)(Change::Create(new, "secret"));
            fs::write(&file, format!("{new} secret")).unwrap();
            (store.change)(Change::Drop(old));
            Ok::<_, Error>(())
        };
        // The first command of the dropped user is the write of a result, and then a read.
        let first = client
            .locks
            .once("a", ENDLESS, |_| replace_user("first", "second"));
        assert_eq!(first.unwrap().origin, Origin::Ran);
        replace_user("second", "third").unwrap();
        let second = client.locks.once("a", ENDLESS, |_| Ok::<_, Error>(()));
        assert_eq!(second.unwrap().origin, Origin::Stored);
    }
}

#[test]
fn provider_that_takes_a_second_causes_no_failed_login() {
    for mut store in [stores::mariadb(&[]), stores::etcd()] {
        (store.change)(Change::Create("app", "old"));
        let password = Arc::new(Mutex::new("old"));
        let source = Arc::clone(&password);
        let provider = move || {
            thread::sleep(Duration::from_secs(1));
            Ok(Credentials::password(*source.lock().unwrap()).user("app"))
        };
        let client = Client::new(&store, "", |it| it.blocking_credentials(provider)).unwrap();
        let lock = hold(&client.locks, "job");
        // A provider that has just answered is not waited for.
        thread::sleep(2 * LATE);
        *password.lock().unwrap() = "new";
        (store.change)(Change::Password("app", "new"));
        client.proxy.cut(Cut::Reset);
        client.wait_for_connection();
        lock.renew_now().unwrap();
        assert_eq!(client.refusals(), 0);
    }
}

#[test]
fn refused_password_has_the_schedule_of_its_store_or_of_the_url() {
    let mariadb = || stores::mariadb(&["--max-password-errors=100"]);
    let postgres = || stores::postgres(&[]);
    let cases: [(fn() -> Store, _, _); 4] = [
        (mariadb, "", 2..=2),
        (mariadb, "&login_retry=quick", 3..=5),
        (postgres, "", 3..=5),
        (postgres, "&login_retry=slow", 2..=2),
    ];
    let run = |(start, query, expected): (fn() -> Store, &str, RangeInclusive<u64>)| {
        let mut store = start();
        (store.change)(Change::Create("app", "old"));
        // Each login is then one connection.
        let query = format!("?user=app&password=old&polling_only=true&tls=off{query}");
        let standby = Client::new(&store, &query, |it| it).unwrap();
        let leader = Client::new(&store, &query, |it| it).unwrap();
        let _lock = hold(&leader.locks, "job");
        let waiter = Waiter::start(standby.locks.request("job"));
        (store.change)(Change::Password("app", "new"));
        let before = standby.proxy.counts().connections;
        standby.proxy.cut(Cut::Reset);
        wait_until("the password is refused", || standby.refusals() > 0);
        // The logins are counted for this long.
        thread::sleep(Duration::from_secs(8));
        let failures = standby.proxy.counts().connections - before;
        assert!(failures <= *expected.end(), "{query}: {failures}");
        assert_in_time!(failures >= *expected.start(), "{query}: {failures}");
        assert!(waiter.is_waiting());
    };
    thread::scope(|scope| cases.map(|case| drop(scope.spawn(move || run(case)))));
}

#[test]
fn lock_survives_seven_seconds_in_which_pgbouncer_refuses_logins() {
    let (mut store, folder) = (stores::postgres(&[]), new_folder());
    (store.change)(Change::Create("app", "secret"));
    let start = |name: &str, users: &str| {
        let (address, file) = (tenure_support::free_address(), folder.path().join(name));
        write_private(&file, users);
        let settings = format!(
            "[databases]\n* = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {}\n\
             unix_socket_dir =\nauth_type = plain\nauth_file = {}\npool_mode = transaction\nuser = nobody\n",
            store.address.port(),
            address.port(),
            file.display()
        );
        (postgres::pgbouncer(&settings), address)
    };
    let (_working, address) = start("users", "\"app\" \"secret\"\n");
    let (_restarted, without_users) = start("none", "");
    store.address = address;
    let client = Client::new(&store, "?user=app&password=secret", |it| it).unwrap();
    let lock = client.locks.acquire("job").unwrap();
    client.proxy.divert(Some(without_users));
    // This is the length of the fault.
    thread::sleep(Duration::from_secs(7));
    assert!(client.refusals() > 0);
    client.proxy.divert(None);
    // On the slow schedule, the next login would come after 290 s.
    client.wait_for_connection();
    lock.renew_now().unwrap();
}

#[test]
fn missing_right_is_final_with_a_provider_too() {
    let (server, address) = stores::mariadb_server(&[]);
    server.connect().ready().unwrap();
    server.sql("grant select on tenure.* to app identified by 'secret'");
    let config = Config::from_url(&format!("mysql://app@{address}/tenure")).unwrap();
    let config = config.credentials(|| async { Ok(Credentials::password("secret")) });
    let error = connect(&config).unwrap().try_acquire("job").unwrap_err();
    assert_matches!(error, Error::Denied(_));
}

#[test]
fn new_user_cannot_select_another_database() {
    let server = SqlServer::stand_in(&[]);
    let config = Config::from_url(&format!("sqlserver://old@127.0.0.1:{}", server.port())).unwrap();
    let config =
        config.credentials(|| async { Ok(Credentials::password("secret").user("tenure")) });
    let error = connect(&config).unwrap_err();
    assert!(error.to_string().contains("name the database"), "{error:?}");
}

#[test]
fn provider_that_fails_or_hangs_does_not_stop_renewals() {
    for mut store in [stores::postgres(&[]), stores::etcd()] {
        (store.change)(Change::Create("app", "secret"));
        let calls = AtomicUsize::new(0);
        let provider = move || {
            let call = calls.fetch_add(1, Ordering::Relaxed);
            async move {
                match call {
                    0 => Ok(Credentials::password("secret").user("app")),
                    1 => Err("the vault is sealed".into()),
                    _ => pending().await,
                }
            }
        };
        let client = Client::new(&store, "", |it| it.credentials(provider)).unwrap();
        let (lock, started_at) = (hold(&client.locks, "job"), Instant::now());
        for _ in 0..3 {
            // This ends the token on etcd.
            (store.change)(Change::Password("app", "secret"));
            client.proxy.cut(Cut::Reset);
            client.wait_for_connection();
            lock.renew_now().unwrap();
        }
        assert_in_time!(started_at.elapsed() < Duration::from_secs(14));
    }
}

#[test]
fn sessions_of_waiters_report_an_old_password_and_rarely_repeat_it() {
    let server = SqlServer::stand_in(&[]);
    let (config, events) = (
        Config::from_url(&server.url()).unwrap(),
        Arc::<Recorder>::default(),
    );
    let other = connect(&config).unwrap();
    let locks = connect(&config.observe(Arc::clone(&events))).unwrap();
    let names = ["a", "b", "c", "d"];
    let (own, taken) = (hold(&locks, "own"), names.map(|name| hold(&other, name)));
    server.ask("login tenure changed");
    let refusals = || events.count(|it| matches!(it, Observed::ConnectFailed(LoginRefused, _)));
    let waiters = names.map(|name| {
        let waiter = Waiter::start(locks.request(name).lease(ENDLESS));
        // Logins that begin before the first refusal cannot know of it.
        wait_until("a session could not be opened", || refusals() > 0);
        waiter
    });
    wait_until("seven sessions could not be opened", || refusals() >= 7);
    let failures: u32 = server.ask("failures tenure").parse().unwrap();
    assert!(failures <= 3, "{failures}");
    drop(taken);
    drop(waiters.map(Waiter::lock));
    assert!(own.is_held());
}

#[test]
fn changed_password_file_is_tried_at_once() {
    let (mut store, folder) = (stores::postgres(&[]), new_folder());
    let file = folder.path().join("pgpass");
    (store.change)(Change::Create("app", "old"));
    write_private(&file, "*:*:*:app:old");
    // On this schedule, an unchanged password is sent for the third time only after 290 s.
    let query = format!("?user=app&login_retry=slow&passfile={}", file.display());
    let [holder, standby] = [(); 2].map(|()| Client::new(&store, &query, |it| it).unwrap());
    let lock = hold(&holder.locks, "job");
    let waiter = Waiter::start(standby.locks.request("job"));
    (store.change)(Change::Password("app", "new"));
    let before = standby.proxy.counts().connections;
    standby.proxy.cut(Cut::Reset);
    wait_until("the old password was sent twice", || {
        standby.proxy.counts().connections >= before + 2
    });
    write_private(&file, "*:*:*:app:new");
    lock.release().unwrap();
    drop(waiter.lock());
}

#[test]
fn certificate_that_follows_its_key_ends_no_waiter() {
    let (authority, folder) = (Authority::new().unwrap(), new_folder());
    let [ca, cert, key] = stores::tls_files(&authority, folder.path());
    let mut stores = [
        stores::postgres(&[
            "ssl=on",
            &format!("ssl_ca_file={ca}"),
            &format!("ssl_cert_file={cert}"),
            &format!("ssl_key_file={key}"),
        ]),
        stores::mariadb(&[
            &format!("--ssl-ca={ca}"),
            &format!("--ssl-cert={cert}"),
            &format!("--ssl-key={key}"),
        ]),
    ];
    for store in &mut stores {
        (store.change)(Change::Create("app", "secret"));
        let [old, new] = [(); 2].map(|()| authority.client().unwrap());
        let (cert, key) = old.write(folder.path(), "client").unwrap();
        let query = format!(
            "?user=app&password=secret&ca={ca}&cert={}&key={}",
            cert.display(),
            key.display()
        );
        let [holder, standby] = [(); 2].map(|()| Client::new(store, &query, |it| it).unwrap());
        let lock = hold(&holder.locks, "job");
        let waiter = Waiter::start(standby.locks.request("job"));
        fs::write(key, new.key).unwrap();
        cut_and_mend(&[&holder, &standby], || {
            fs::write(cert, new.certificate).unwrap()
        });
        assert_in_time!(lock.release().unwrap().confirmed);
        drop(waiter.lock());
    }
}

fn connect_with_token(url: &str, token: &'static str) -> Result<BlockingLocks, Error> {
    connect(
        &Config::from_url(url)?.credentials(move || async move { Ok(Credentials::token(token)) }),
    )
}

#[test]
fn sql_server_takes_an_access_token_only_over_tls() {
    let server = SqlServer::stand_in(&[]);
    server.ask("login token right");
    let url = format!("sqlserver://127.0.0.1:{}/tenure", server.port());
    drop(hold(&connect_with_token(&url, "right").unwrap(), "job"));
    let error = connect_with_token(&url, "wrong").unwrap_err();
    assert_matches!(error, Error::Denied(_));
    let error = connect_with_token(&format!("{url}?tls=off"), "right").unwrap_err();
    assert_matches!(error, Error::Misconfigured(_));
}

#[test]
fn later_user_that_could_select_another_database_is_reported_and_not_used() {
    let (mut store, folder) = (stores::postgres(&[]), new_folder());
    let file = folder.path().join("login");
    // Each server has a database with this name.
    (store.change)(Change::Create("template1", "secret"));
    store.url = "postgres://@?user=template1&mode=session";
    fs::write(&file, "template1 secret").unwrap();
    let client = Client::with_file(&store, &file).unwrap();
    fs::write(&file, "other secret").unwrap();
    client.proxy.cut(Cut::Reset);
    wait_until("the new user is reported", || {
        client.wait_for_connection();
        client
            .events
            .count(|it| matches!(it, Observed::ConnectFailed(NoCredentials, _)))
            > 0
    });
    client.proxy.cut(Cut::Reset);
    client.wait_for_connection();
}

#[test]
fn new_user_keeps_the_schema_and_may_get_its_rights_late() {
    let (address, folder) = (tenure_support::free_address(), new_folder());
    let port = format!("port={}", address.port());
    let (file, rules) = (folder.path().join("login"), folder.path().join("rules"));
    fs::write(&rules, "local all all trust\nhost all all all trust").unwrap();
    let rules = format!("hba_file={}", rules.display());
    let server = postgres::Server::start(&["listen_addresses=127.0.0.1", &port, &rules]);
    let admin = server.session("tenure", "postgres");
    admin.run("create user b; create schema authorization b; set role b");
    admin.run(tenure_postgres::CREATE_TABLES);
    admin.run("reset role");
    admin.run(tenure_postgres::CREATE_TABLES);
    let store = Store {
        url: "postgres://@/postgres",
        address,
        change: Box::new(|_| ()),
    };
    fs::write(&file, "tenure secret").unwrap();
    let [holder, standby] = [(); 2].map(|()| Client::with_file(&store, &file).unwrap());
    let lock = hold(&holder.locks, "job");
    let waiter = Waiter::start(standby.locks.request("job"));
    fs::write(&file, "b secret").unwrap();
    standby.proxy.cut(Cut::Reset);
    thread::sleep(2 * LATE);
    admin.run("grant all on all tables in schema public to b");
    standby.wait_for_connection();
    assert!(waiter.is_waiting(), "{:?}", waiter.lock());
    lock.release().unwrap();
    drop(waiter.lock());
}

#[test]
fn refusal_by_one_host_delays_only_the_logins_to_that_host() {
    let [mut store, mut other] = [(); 2].map(|()| stores::postgres(&[]));
    (store.change)(Change::Create("app", "old"));
    (other.change)(Change::Create("app", "another"));
    let refusing = Proxy::start(other.address).unwrap();
    let down = tenure_support::free_address();
    store.url = format!("postgres://{down},{},@/postgres", refusing.addr()).leak();
    let client = Client::new(&store, "?user=app&password=old", |it| it).unwrap();
    let _lock = hold(&client.locks, "job");
    for _ in 0..5 {
        client.proxy.cut(Cut::Reset);
        client.wait_for_connection();
    }
    assert_eq!(client.refusals(), 0);
    // The client does not wait for a refusal that comes a second after the primary's answer.
    assert_in_time!(refusing.counts().connections <= 4);

    (store.change)(Change::Password("app", "new"));
    let before = client.proxy.counts().connections;
    client.proxy.cut(Cut::Reset);
    wait_until("the client has tried again and again", || {
        client.refusals() >= 6
    });
    let sent = client.proxy.counts().connections - before;
    assert!(sent <= 3, "{sent}");
}
