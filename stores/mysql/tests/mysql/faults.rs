//! Tests of locks and error messages when the server or the connection fails.

use std::assert_matches;
use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLocks, Config, Error, open_with};
use tenure_support::clients::assert_denied_requests_fail_alone;
use tenure_support::servers::mysql::{Server, on_both, on_shared};
use tenure_support::wait_until;
use tenure_support::{Attempted, assert_in_time};

const LONG: Duration = Duration::from_mins(1);

fn assert_can_lock(locks: &BlockingLocks) {
    let lock = locks.request("again").wait(LONG).acquire().unwrap();
    assert_in_time!(lock.release().unwrap().confirmed);
}

fn assert_contains(error: &Error, words: &str) {
    let text = error.to_string();
    assert!(text.contains(words), "{text}");
}

#[test]
fn lock_survives_a_server_that_is_killed_and_restarted() {
    on_both(|server| {
        let (ours, theirs) = (server.connect(), server.connect());
        let held = ours.request("a").lease(LONG).fenced().acquire().unwrap();
        server.kill();
        let error = theirs
            .request("a")
            .wait(Duration::from_millis(500))
            .acquire();
        let error = error.unwrap_err();
        assert_matches!(error, Error::Unavailable(_));
        assert_contains(&error, "check that the server is running");
        server.restart();
        assert_can_lock(&theirs);
        assert!(!theirs.try_acquire("a").succeeded());
        assert_can_lock(&ours);
        held.renew_now().unwrap();
        let fence = held.fence();
        assert_in_time!(held.release().unwrap().confirmed);
        let next = theirs.request("a").fenced().acquire().unwrap();
        assert!(next.fence() > fence);
    });
}

#[test]
fn unanswered_attempt_on_a_frozen_server_leaves_no_lock_behind() {
    on_both(|server| {
        let ours = server.connect_by(&format!("{}&reply_timeout=1s", server.url()));
        assert_can_lock(&ours);
        server.freeze(true);
        let error = ours.try_acquire("a").unwrap_err();
        assert_matches!(error, Error::Unavailable(_));
        assert_contains(&error, "no reply within");
        server.freeze(false);
        // The server may still execute the attempt. The client then cleans it up.
        let theirs = server.connect();
        let lock = theirs.request("a").wait(LONG / 4).acquire().unwrap();
        assert_in_time!(lock.release().unwrap().confirmed);
        assert_can_lock(&ours);
    });
}

#[test]
fn client_reconnects_after_its_connection_is_killed() {
    on_shared(|server| {
        let locks = server.connect();
        let held = locks.acquire("a").unwrap();
        server.kill_connections();
        assert_can_lock(&locks);
        assert!(held.is_held());
        assert_in_time!(held.release().unwrap().confirmed);
    });
}

/// The client notices the closed connection only when it sends the next command.
#[test]
fn requests_succeed_after_an_idle_connection_ends() {
    on_shared(|server| {
        let config = Config::from_url(&server.url()).unwrap().polling_only();
        let locks = open_with(&config, tenure_mysql::open).unwrap();
        let idle = || {
            server.kill_connections();
            thread::sleep(Duration::from_millis(1_500));
        };
        locks.ready().unwrap();
        for fair in [false, true] {
            let request = locks.request("a").fenced();
            let request = if fair { request.fair() } else { request };
            idle();
            let held = request.try_acquire().acquired().unwrap();
            idle();
            held.renew_now().unwrap();
            idle();
            assert_in_time!(held.release().unwrap().confirmed);
        }
    });
}

/// Creates a user `app` with these rights on the tables.
fn connect_as_new_user(server: &Server, rights: &str) -> BlockingLocks {
    server.sql(&format!(
        "create user app; grant {rights} on tenure.* to app"
    ));
    server.connect_by(&server.url_of("app", "tenure"))
}

/// Returns the error of a wait that can fall between two attempts to connect.
fn refusal_of(locks: &BlockingLocks) -> Error {
    let request = locks.request("a").wait(Duration::from_millis(200));
    request.acquire().unwrap_err()
}

#[test]
fn read_only_server_grants_no_lock() {
    on_both(|server| {
        let locks = connect_as_new_user(server, "all");
        assert_can_lock(&locks);
        server.sql("set global read_only = 1");
        // The administrator's client must fail too, although the server would accept its writes.
        for locks in [&locks, &server.connect()] {
            // A single attempt waits for the reply, so the client then knows the cause.
            let error = locks.try_acquire("a").unwrap_err();
            assert_contains(&error, "connect to the primary");
            for _ in 0..6 {
                assert_contains(&refusal_of(locks), "connect to the primary");
            }
        }
        server.sql("set global read_only = 0");
        assert_can_lock(&locks);
    });
}

/// `read_only` does not stop the writes of an administrator.
#[test]
fn read_only_server_gets_no_write_from_an_administrator_who_is_connected() {
    const CHECKSUMS: &str = "select concat(name, ifnull(until_us, '')) from tenure_locks
        union all select cast(count(*) as char) from tenure_results";
    on_both(|server| {
        let clients = [(); 5].map(|()| server.connect());
        let once = |locks: &BlockingLocks, name| locks.once(name, LONG, |_| Ok::<_, Error>(()));
        let hold = |at: usize| {
            clients[at]
                .request(format!("held{at}"))
                .lease(LONG)
                .acquire()
                .unwrap()
        };
        once(&clients[0], "done").unwrap();
        let [_first, renewed, released, _fourth, _fifth] = [0, 1, 2, 3, 4].map(hold);
        let before = server.sql(CHECKSUMS);

        server.sql("set global read_only = 1");
        assert_contains(
            &clients[0].try_acquire("a").unwrap_err(),
            "connect to the primary",
        );
        assert!(!released.release().is_ok_and(|it| it.confirmed));
        clients[3].force_release("held3").unwrap_err();
        clients[4].forget("done").unwrap_err();
        renewed.renew_now().unwrap_err();
        assert_eq!(server.sql(CHECKSUMS), before);

        server.sql("set global read_only = 0");
        assert_can_lock(&clients[0]);
    });
}

#[test]
fn error_names_a_wrong_password_or_database() {
    on_both(|server| {
        server.sql("create user app identified by 'right'; grant all on tenure.* to app");
        let connect = |user, database| {
            let url = server.url_of(user, database);
            server.connect_by(&url)
        };
        assert_can_lock(&connect("app:right", "tenure"));
        for (user, database, advice) in [
            ("app:wrong", "tenure", "check the user, the password"),
            ("app", "tenure", "check the user, the password"),
            ("root", "none", "check the name of the database in the URL"),
        ] {
            assert_contains(&connect(user, database).ready().unwrap_err(), advice);
        }
    });
}

#[test]
fn user_needs_only_row_privileges_on_existing_tables() {
    on_both(|server| {
        let restricted = connect_as_new_user(server, "select, insert, update, delete");
        let error = restricted.ready().unwrap_err();
        assert_matches!(error, Error::Denied(_));
        assert_contains(&error, "create");
        for table in ["locks", "holders", "queue", "results", "transactions"] {
            assert_contains(&error, &format!("tenure_{table}"));
        }
        server.sql(&format!("use tenure; {}", tenure_mysql::CREATE_TABLES));
        assert_can_lock(&server.connect_by(&server.url_of("app", "tenure")));
        server.sql("revoke insert on tenure.* from app");
        let locks = server.connect_by(&server.url_of("app", "tenure"));
        let error = locks.acquire("a").unwrap_err();
        assert_matches!(error, Error::Denied(_));
        assert_contains(&error, "grant this user");
    });
}

#[test]
fn denied_request_fails_no_other_and_a_later_grant_counts() {
    on_both(|server| {
        let admin = server.connect();
        admin.ready().unwrap();
        server.sql(
            "create user app; grant select on tenure.* to app; grant all on tenure.tenure_locks to app",
        );
        let locks = server.connect_by(&server.url_of("app", "tenure"));
        assert_denied_requests_fail_alone(&locks, &admin);
        // Only a new session gets the rights for a whole database.
        server.sql("grant all on tenure.* to app");
        wait_until("the grant counts", || {
            locks.request("b").shared().try_acquire().is_ok()
        });
    });
}

#[test]
fn request_waits_for_a_row_locked_by_another_transaction() {
    on_shared(|server| {
        let locks = server.connect();
        locks.acquire("a").unwrap().release().unwrap();
        let mut session = server.session();
        session.sql("start transaction");
        session.sql("select 1 from tenure_locks for update");
        for fair in [false, true] {
            let request = locks.request("a").wait(Duration::from_secs(4));
            let request = if fair { request.fair() } else { request };
            let error = request.acquire().unwrap_err();
            assert_contains(&error, "end the transaction");
        }
        thread::scope(|scope| {
            let waiting = scope.spawn(|| locks.request("a").wait(LONG).acquire().unwrap());
            thread::sleep(Duration::from_millis(100));
            session.sql("commit");
            assert_in_time!(waiting.join().unwrap().release().unwrap().confirmed);
        });
    });
}

#[test]
fn locks_are_committed_even_if_the_server_chains_transactions() {
    on_both(|server| {
        server.sql("set global completion_type = 1");
        let (ours, theirs) = (server.connect(), server.connect());
        // A fair lock uses `commit`, and a plain lock does not.
        let _fair = ours.request("fair").lease(LONG).fair().acquire().unwrap();
        let _plain = ours.request("a").lease(LONG).acquire().unwrap();
        assert!(theirs.inspect("a").unwrap().is_some());
    });
}

#[test]
fn list_ignores_the_row_limit_of_the_server() {
    on_both(|server| {
        server.sql("set global sql_select_limit = 1");
        let locks = server.connect();
        let _held = locks.acquire_all(["a", "b"]).unwrap();
        assert_eq!(locks.list("").unwrap().names.len(), 2);
    });
}

#[test]
fn list_reads_only_the_rows_of_its_prefix() {
    on_both(|server| {
        let locks = server.connect();
        let _held = locks
            .acquire_all((0..500).map(|number| format!("order:{number}")))
            .unwrap();
        let _job = locks.acquire("job:1").unwrap();
        let rows_read = || {
            let mut conn = mysql::Conn::new(server.url().as_str()).unwrap();
            let status = mysql::prelude::Queryable::query_first(
                &mut conn,
                "show global status like 'Handler_read_next'",
            );
            status
                .unwrap()
                .map(|(_, count): (String, u32)| count)
                .unwrap()
        };
        let before = rows_read();
        assert_eq!(locks.list("job:").unwrap().names.len(), 1);
        assert!(rows_read() - before < 250);
    });
}

#[test]
fn tables_without_row_locks_are_refused() {
    on_shared(|server| {
        server.sql(tenure_mysql::CREATE_TABLES);
        server.sql("alter table tenure_transactions engine = myisam");
        let error = server.connect_by(&server.url()).ready().unwrap_err();
        assert_contains(&error, "InnoDB");
    });
}

#[test]
fn rule_s1_renewal_that_waited_for_its_row_does_not_shorten_the_lease() {
    on_both(|server| {
        let held = server
            .connect()
            .request("a")
            .lease(10 * LONG)
            .acquire()
            .unwrap();
        let mut other = server.session();
        other.sql("begin; select 1 from tenure_locks for update");
        thread::scope(|scope| {
            scope.spawn(|| while held.renew_now().is_err() && held.is_held() {});
            while server.sql("show global status like 'Innodb_row_lock_current_waits'") == ["0"] {}
            // This is what a later renewal on another connection writes.
            other.sql("set @later = timestampdiff(microsecond, '1970-01-01', utc_timestamp(6)) + 600000000;
                update tenure_locks set until_us = @later; commit");
        });
        assert_eq!(
            other.sql("select until_us >= @later from tenure_locks"),
            ["1"]
        );
    });
}

#[test]
fn rule_s6_attempt_does_not_keep_waiting_for_a_backup() {
    on_both(|server| {
        let locks = server.connect();
        assert_can_lock(&locks);
        let mut backup = server.session();
        backup.sql("flush tables with read lock");
        // The server itself has ended the statement.
        assert_contains(&locks.try_acquire("a").unwrap_err(), "(1205)");
        backup.sql("unlock tables");
        assert!(locks.inspect("a").unwrap().is_none());
    });
}

#[test]
fn error_during_a_dump_names_the_backup() {
    on_both(|server| {
        let locks = server.connect_by(&format!("{}&reply_timeout=3s", server.url()));
        let held = locks.request("a").lease(LONG).acquire().unwrap();
        let mut dump = server.session();
        dump.sql("lock tables tenure_locks read, tenure_holders read, tenure_queue read");
        for error in [
            held.renew_now().unwrap_err(),
            locks.try_acquire("b").unwrap_err(),
        ] {
            assert_contains(&error, "--single-transaction");
            assert!(!error.to_string().contains("row"), "{error}");
        }
    });
}

#[test]
fn client_outlasts_the_restore_of_its_database() {
    on_both(|server| {
        let locks = server.connect();
        assert_can_lock(&locks);
        let mut restore = server.session();
        for (broken, mended) in [
            ("drop database tenure", "create database tenure; use tenure"),
            (
                "alter table tenure_locks drop column fence",
                "drop table tenure_locks",
            ),
            // This fails if the client has created the table.
            (
                "drop table tenure_locks",
                "create table tenure_locks (id int); drop table tenure_locks",
            ),
        ] {
            restore.sql(broken);
            let error = locks
                .request("a")
                .wait(Duration::from_millis(1_500))
                .acquire()
                .unwrap_err();
            assert!(error.is_retryable(), "{error:?}");
            restore.sql(&format!("{mended}; {}", tenure_mysql::CREATE_TABLES));
            assert_can_lock(&locks);
        }
    });
}

#[test]
fn client_that_only_reads_creates_no_tables() {
    on_shared(|server| {
        let config = Config::from_url(&server.url()).unwrap().no_table_creation();
        let locks = open_with(&config, tenure_mysql::open).unwrap();
        assert!(locks.inspect("a").unwrap().is_none());
        assert!(locks.list("").unwrap().names.is_empty());
        assert!(locks.force_release("a").unwrap().is_none());
        assert!(server.sql("show tables").is_empty());
        let _held = server.connect().acquire("a").unwrap();
        assert!(locks.inspect("a").unwrap().is_some());
        server.sql("create table orders (id int)");
        assert_eq!(locks.store_info().unwrap().fact("other_tables"), Some("1"));

        // Only a missing table shows that a lock is free.
        server.sql("alter table tenure_locks drop column until_us");
        assert!(locks.inspect("a").is_err());
    });
}

#[test]
fn empty_table_for_transaction_locks_is_filled() {
    on_shared(|server| {
        assert_can_lock(&server.connect());
        server.sql("delete from tenure_transactions");
        assert_can_lock(&server.connect());
        assert_eq!(
            server.sql("select count(*) from tenure_transactions"),
            ["16384"]
        );
    });
}

#[test]
fn locked_account_is_denied() {
    on_both(|server| {
        server.sql("create user app account lock");
        let locks = server.connect_by(&server.url_of("app", "tenure"));
        assert_matches!(locks.ready(), Err(Error::Denied(_)));
    });
}

#[test]
fn releases_of_many_locked_rows_do_not_cost_an_unrelated_lock() {
    on_shared(|server| {
        let locks = server.connect();
        let lease = Duration::from_secs(10);
        let acquire = |name: u32| {
            locks
                .request(name.to_string())
                .lease(LONG)
                .acquire()
                .unwrap()
        };
        let blocked: Vec<_> = (0..16).map(acquire).collect();
        let unrelated = locks.request("z").lease(lease).acquire().unwrap();
        let mut other = server.session();
        other.sql("begin");
        for name in 0..blocked.len() {
            other.sql(&format!(
                "select 1 from tenure_locks where name = 'lock:{name}' for update"
            ));
        }
        thread::scope(|scope| {
            for lock in blocked {
                scope.spawn(|| drop(lock));
            }
            let lost = unrelated.lost_timeout(lease);
            other.sql("commit");
            assert_eq!(lost, None);
        });
        // The client repeats the releases, so it need not wait until the lease ends.
        let next = server.connect().request("0").wait(LONG / 2).acquire();
        assert!(next.is_ok(), "{next:?}");
    });
}

#[test]
fn attempt_is_repeated_if_its_connection_ends_before_the_commit() {
    on_both(|server| {
        let locks = server.connect();
        locks.acquire("a").unwrap().release().unwrap();
        let mut other = server.session();
        let own_id = other.sql("select connection_id()").remove(0);
        let client = format!(
            "select id from information_schema.processlist where db = 'tenure' and id not in ({own_id}, connection_id())
              and info like '%insert into tenure_locks%'"
        );
        for fair in [false, true] {
            let request = locks.request("a").lease(10 * LONG).wait(LONG);
            let request = if fair { request.fair() } else { request };
            other.sql("begin; select 1 from tenure_locks for update");
            thread::scope(|scope| {
                let waiting = scope.spawn(|| request.acquire());
                let id = loop {
                    match server.sql(&client).pop() {
                        Some(id) => break id,
                        None => assert!(!waiting.is_finished()),
                    }
                };
                other.sql(&format!("kill {id}; commit"));
                let lock = waiting.join().unwrap().unwrap();
                assert_in_time!(lock.release().unwrap().confirmed);
            });
            assert!(locks.inspect("a").unwrap().is_none());
        }
    });
}

/// Here the client gives up before the server does. This also happens to attempts that share a
/// batch with the renewal of a short lease.
#[test]
fn attempts_do_not_wait_for_one_locked_row_after_another() {
    on_shared(|server| {
        let locks = server.connect_by(&format!("{}&reply_timeout=900ms", server.url()));
        let names: Vec<String> = (0..24).map(|number| number.to_string()).collect();
        for name in &names {
            drop(locks.acquire(name).unwrap());
        }
        while !locks.list("").unwrap().names.is_empty() {}
        let mut other = server.session();
        other.sql("begin; select 1 from tenure_locks for update");
        let started_at = Instant::now();
        for name in &names {
            locks.try_acquire(name).unwrap_err();
        }
        assert_in_time!(started_at.elapsed() < Duration::from_secs(16));
    });
}
