//! Tests of session locks, which use `GET_LOCK` and are shared with other programs. The conformance
//! scenarios test what all session locks have in common.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::thread;
use std::time::Duration;

use tenure_blocking::{BlockingLocks, Cause};
use tenure_support::servers::mysql::{Server, on_both};
use tenure_support::{Attempted, Proxy, ServerVersion, free_address, wait_until};

const LONG: Duration = Duration::from_mins(1);

fn connect(server: &Server) -> BlockingLocks {
    let locks = server.connect_by(&format!("{}&mode=session", server.url()));
    locks.ready().unwrap();
    locks
}

fn is_taken(locks: &BlockingLocks, name: &str) -> bool {
    !locks.try_acquire(name).succeeded()
}

/// Uses the exact statements of the .NET library.
#[test]
fn the_dotnet_library_and_tenure_exclude_each_other() {
    let long = "tenant-100:billing:generate-annual-report-batch-2026-09-04-priority-alpha";
    let hash = "2C1412BB0A848BB5B5FC1D07DFA819660CF54B85201C7370B1EF6C1E8D7AC326";
    on_both(|server| {
        let (ours, mut theirs) = (connect(server), server.session());
        let mut succeeds =
            |sql: String| theirs.sql(&format!("SELECT CAST({sql} AS CHAR);"))[0] == "1";
        for (name, theirs) in [
            ("order:42", "order:42"),
            ("tenant:ü:日本", "tenant:ü:日本"),
            ("İstanbul:STRAẞE:ΟΔΟΣ", "İstanbul:STRAẞE:ΟΔΟΣ"),
            (long, hash),
        ] {
            assert!(succeeds(format!("GET_LOCK('{theirs}', 0)")));
            assert!(is_taken(&ours, name));
            thread::scope(|scope| {
                let waiting = scope.spawn(|| ours.request(name).wait(LONG).acquire().unwrap());
                assert!(succeeds(format!("RELEASE_LOCK('{theirs}')")));
                let held = waiting.join().unwrap();
                assert!(!succeeds(format!("GET_LOCK('{theirs}', 0)")));
                held.release().unwrap();
            });
        }
    });
}

#[test]
fn session_lock_names_ignore_case_only_on_mysql() {
    on_both(|server| {
        let (ours, theirs) = (connect(server), connect(server));
        let held = ours.acquire("Ab").unwrap();
        let is_same = is_taken(&theirs, "aB");
        assert_eq!(is_same, server.kind == ServerVersion::MySql);
        assert_eq!(is_taken(&ours, "aB"), is_same);
        assert!(held.is_held() && is_taken(&theirs, "Ab"));
        held.release().unwrap();
        assert!(!is_taken(&theirs, "Ab"));
    });
}

/// Both servers ignore everything after a zero byte.
#[test]
fn names_that_differ_after_a_zero_byte_are_different_locks() {
    on_both(|server| {
        let (ours, theirs) = (connect(server), connect(server));
        let _held = ours.acquire("a\0b").unwrap();
        assert!(is_taken(&theirs, "a\0b"));
        assert!(!is_taken(&theirs, "a\0c") && !is_taken(&theirs, "a"));
    });
}

#[test]
fn inspect_shows_which_session_holds_a_lock() {
    on_both(|server| {
        let (ours, theirs) = (connect(server), connect(server));
        let held = theirs.acquire("a").unwrap();
        let seen = ours.inspect("a").unwrap().unwrap();
        assert!(seen.label.unwrap().starts_with("connection="));
        let error = ours.force_release("a").unwrap_err().to_string();
        let (_, statement) = error.split_once("all its locks: ").expect(&error);
        server.sql(statement.trim_end_matches(')'));
        assert_eq!(held.lost_timeout(LONG).unwrap().cause, Cause::Gone);
        // The server closes the socket of a killed session before it frees its locks.
        wait_until("the lock is free", || ours.inspect("a").unwrap().is_none());
        assert!(ours.force_release("a").unwrap().is_none());
    });
}

/// `KILL QUERY` interrupts the statement, or prevents it from starting.
#[test]
fn killed_acquire_statement_leaves_no_lock_behind() {
    on_both(|server| {
        let (ours, theirs) = (connect(server), connect(server));
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut session = server.session();
                let ids = session.sql(
                    "select id from information_schema.processlist where db = 'tenure' and id != connection_id()",
                );
                while !is_over.load(Ordering::Relaxed) {
                    // A session may have ended in the meantime.
                    ids.iter().for_each(|id| session.try_sql(&format!("kill query {id}")));
                }
            });
            for round in 0..300 {
                drop(ours.try_acquire(format!("{}", round % 3)));
            }
            is_over.store(true, Ordering::Relaxed);
        });
        for name in ["0", "1", "2"] {
            theirs
                .request(name)
                .wait(LONG)
                .acquire()
                .unwrap()
                .release()
                .unwrap();
        }
    });
}

#[test]
fn read_only_server_is_refused() {
    on_both(|server| {
        server.sql("set global read_only = 1");
        let locks = server.connect_by(&format!("{}&mode=session", server.url()));
        let error = locks.ready().unwrap_err().to_string();
        assert!(error.contains("connect to the primary"), "{error}");
    });
}

/// Starts a proxy that announces its own connection ids, as ProxySQL does.
fn start_pooler(server: SocketAddr) -> Proxy {
    let pooler = Proxy::start(server).unwrap();
    pooler.filter(|| {
        let greeting = Once::new();
        Arc::new(move |_, bytes| {
            greeting.call_once(|| {
                // The id follows the header and the version, which ends with a zero byte.
                let version = bytes[4..].iter().position(|byte| *byte == 0).unwrap();
                bytes[4 + version + 1] ^= 0x80;
            });
        })
    });
    pooler
}

#[test]
fn pooler_is_refused_for_session_locks_but_not_for_leases() {
    for kind in ServerVersion::SQL {
        let address = free_address();
        let options = [
            format!("--port={}", address.port()),
            "--bind-address=127.0.0.1".to_owned(),
        ];
        let server = Server::start_with(kind, options.into());
        server.sql("create user app; grant all on tenure.* to app");
        let pooler = start_pooler(address);
        let url = format!("mysql://app@{}/tenure", pooler.addr());
        let locks = server.connect_by(&format!("{url}?mode=session"));
        let error = locks
            .request("a")
            .wait(LONG)
            .acquire()
            .unwrap_err()
            .to_string();
        assert!(error.contains("do not work through a proxy"), "{error}");
        assert!(
            server
                .connect_by(&url)
                .request("a")
                .wait(LONG)
                .acquire()
                .is_ok()
        );
    }
}

#[test]
fn locks_are_lost_when_the_server_becomes_read_only() {
    on_both(|server| {
        let held = connect(server).acquire("a").unwrap();
        server.sql("set global read_only = 1");
        assert_eq!(held.lost_timeout(LONG).unwrap().cause, Cause::Gone);
    });
}
