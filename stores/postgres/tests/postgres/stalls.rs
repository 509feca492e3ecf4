//! Tests of statements that stall on the server, while the client gives up on them and continues.

use std::time::{Duration, Instant};

use tenure_blocking::LockOptions;
use tenure_support::assert_in_time;
use tenure_support::servers::postgres::{Server, connect};
use tenure_support::wait::LONG;
use tenure_support::wait_until;

use crate::batches::{Kind, Request, execute, open};

/// A trigger function. Its first call waits until the test releases the advisory lock 1, even if
/// the client cancels it.
const STALL_ONCE: &str = "create sequence calls; select pg_advisory_lock(1);
    create function stall_once() returns trigger language plpgsql set lock_timeout = 0 as $$ begin
      if nextval('calls') = 1 then
        loop begin perform pg_advisory_xact_lock(1); exit; exception when query_canceled then null; end; end loop;
      end if; return null;
    end $$;";
/// Lets the stalled statement continue, and waits for its commit.
const RESUME: &str = "select pg_advisory_unlock(1); select pg_advisory_lock(1)";
pub(crate) const BLOCKED_COUNT: &str = "select count(*) from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'";

#[test]
fn rule_s1_stalled_renewal_does_not_shorten_a_later_one() {
    // A single plain renewal is one update. All other renewals lock the row first.
    for is_shared in [false, true] {
        let database = Server::shared().database();
        let locks = connect(&database.url(), "reply_timeout=1s").unwrap();
        let session = database.session();
        let request = locks.request("a");
        let request = if is_shared { request.shared() } else { request };
        let lock = request.lease(10 * LONG).acquire().unwrap();
        session.run(STALL_ONCE);
        session.run(
            "create trigger stall before update on tenure_locks execute function stall_once()",
        );
        // The first renewal stalls. The client repeats it on a new connection.
        wait_until("it is renewed", || lock.renew_now().is_ok());
        let expiry = || session.number("select until_us from tenure_locks");
        let confirmed_expiry = expiry();
        assert_eq!(session.number(BLOCKED_COUNT), 1);
        session.run(RESUME);
        assert!(expiry() >= confirmed_expiry);
    }
}

#[test]
fn rule_s1_stalled_batch_does_not_shorten_a_later_renewal() {
    let database = Server::shared().database();
    let session = database.session();
    let requests = ["a", "b"].map(|key| Request::new(key, Kind::Plain, 1));
    let renew = || {
        execute(
            &mut open(&database),
            &requests.each_ref().map(Request::renew),
        )
    };
    let expiry = || session.number("select min(until_us) from tenure_locks");
    execute(
        &mut open(&database),
        &requests.each_ref().map(Request::acquire),
    );
    session.run(STALL_ONCE);
    session.run("create trigger stall before update on tenure_locks execute function stall_once()");

    std::thread::scope(|scope| {
        scope.spawn(renew);
        wait_until("the batch stalls", || session.number(BLOCKED_COUNT) == 1);
        renew();
        let confirmed_expiry = expiry();
        session.run(RESUME);
        assert!(expiry() > confirmed_expiry);
    });
}

#[test]
fn rule_s3_renewal_does_not_restore_a_row_that_is_being_deleted() {
    let database = Server::shared().database();
    let (locks, operator, session) = (database.connect(), database.session(), database.session());
    let lock = locks.request("a").lease(10 * LONG).acquire().unwrap();
    operator.run("begin; delete from tenure_locks");
    std::thread::scope(|scope| {
        let renewal = scope.spawn(|| lock.renew_now());
        wait_until("the renewal waits", || session.number(BLOCKED_COUNT) == 1);
        operator.run("commit");
        renewal.join().unwrap().unwrap_err();
    });
    assert!(locks.inspect("a").unwrap().is_none());
}

#[test]
fn rule_s6_cleanup_waits_for_a_grant_whose_commit_is_slow() {
    let database = Server::shared().database();
    let (locks, session) = (database.connect(), database.session());
    session.run(STALL_ONCE);
    session.run("create trigger stall after insert on tenure_locks execute function stall_once()");
    let request = locks.request("a").lease(10 * LONG);
    request.wait(Duration::from_secs(1)).acquire().unwrap_err();
    wait_until("the clean-up waits for the grant", || {
        session.number(BLOCKED_COUNT) == 2
    });
    session.run(RESUME);
    wait_until("the lock is free", || locks.inspect("a").unwrap().is_none());
}

#[test]
fn rule_s6_attempt_does_not_keep_waiting_for_a_locked_table() {
    let database = Server::shared().database();
    let (locks, migration, session) = (database.connect(), database.session(), database.session());
    migration.run("begin; lock tenure_locks");
    locks.try_acquire("a").unwrap_err();
    wait_until("no statement is blocked", || {
        session.number(BLOCKED_COUNT) == 0
    });
    migration.run("commit");
    assert!(locks.inspect("a").unwrap().is_none());
}

#[test]
fn rule_s7_many_locked_rows_do_not_cost_an_unrelated_lock() {
    let database = Server::shared().database();
    let (locks, session) = (database.connect(), database.session());
    let options = LockOptions::new().lease(Duration::from_secs(10));
    let acquire = |name: String| {
        locks
            .request(name)
            .options(options.clone())
            .acquire()
            .unwrap()
    };
    let blocked: Vec<_> = (0..16).map(|number| acquire(number.to_string())).collect();
    let unrelated = acquire("z".to_owned());
    session.run("begin; select 1 from tenure_locks where key <> 'lock:z' for update");
    wait_until("the blocked locks are lost", || {
        blocked.iter().all(|lock| !lock.is_held())
    });
    session.run("commit");
    unrelated.renew_now().unwrap();
}

/// Renewals wait behind these attempts. With one second for each row, unrelated locks would be
/// lost.
#[test]
fn attempts_do_not_wait_for_one_locked_row_after_another() {
    let database = Server::shared().database();
    let (locks, session) = (database.connect(), database.session());
    let names: Vec<String> = (0..16).map(|number| number.to_string()).collect();
    // The row of a fenced lock stays after the release, even if a sweep runs.
    for name in &names {
        locks
            .request(name)
            .fenced()
            .acquire()
            .unwrap()
            .release()
            .unwrap();
    }
    session.run("begin; select 1 from tenure_locks for update");
    let started_at = Instant::now();
    for name in &names {
        locks.try_acquire(name).unwrap_err();
    }
    assert_in_time!(started_at.elapsed() < Duration::from_secs(10));
}

#[test]
fn statements_are_never_compiled_just_in_time() {
    let database = Server::shared().database();
    let (locks, session) = (database.connect(), database.session());
    session.run("alter table tenure_locks add check (current_setting('jit') = 'off')");
    assert!(locks.request("a").shared().try_acquire().is_ok());
}
