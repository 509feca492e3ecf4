//! Tests of single calls, which a client would hide.

use std::future::{pending, ready};
use std::thread;

use futures_util::FutureExt as _;
use tenure_client::engine::TryLockOutcome::{Granted, Refused};
use tenure_client::{Config, StoreFault};
use tenure_support::assert_in_time;
use tenure_support::servers::sqlserver::SqlServer;
use tokio::sync::oneshot;

use super::*;

const LONG: Duration = Duration::from_mins(1);
const SHORT: Duration = Duration::from_millis(100);

fn open(server: &SqlServer) -> SqlServerSession {
    let config = Config::from_url(&server.url()).unwrap();
    let mut session = SqlServerSession::new(Address::of(&config).unwrap());
    session.open(LONG).unwrap();
    session
}

fn select(session: &mut SqlServerSession, name: &String, statement: &str) -> i32 {
    let rows = session.for_each(slice::from_ref(name), statement, LONG);
    rows.unwrap()[0].get(0).unwrap()
}

/// A shared lock, which shows whether an exclusive request stands in the queue. Another shared
/// request could not overtake that one.
struct Obstacle {
    name: String,
    holder: SqlServerSession,
    observer: SqlServerSession,
}

impl Obstacle {
    fn new(server: &SqlServer, name: &str) -> Obstacle {
        let (name, mut holder, observer) = (name.to_owned(), open(server), open(server));
        let share = "exec @r = sp_getapplock @Resource = @name, @LockMode = 'Shared', @LockOwner = 'Session'; select @r;";
        assert_eq!(select(&mut holder, &name, share), 0);
        Obstacle {
            name,
            holder,
            observer,
        }
    }

    fn has_waiter(&mut self) -> bool {
        let test = "select cast(applock_test('public', @name, 'Shared', 'Session') as int);";
        select(&mut self.observer, &self.name, test) == 0
    }

    fn await_waiter(&mut self) {
        let until = Instant::now() + LONG;
        while !self.has_waiter() {
            assert!(Instant::now() < until, "nobody waits");
        }
    }
}

#[test]
fn many_names_are_split_and_keep_their_order() {
    let server = SqlServer::start();
    let (mut first, mut second) = (open(&server), open(&server));
    let names: Vec<String> = (0..120).map(|at| format!("@name's {at} ü")).collect();
    let is_taken = |at: usize| at.is_multiple_of(7);
    let taken: Vec<String> = names.iter().step_by(7).cloned().collect();
    assert!(
        !first
            .try_lock(&taken, LONG)
            .unwrap()
            .contains(&Refused(None))
    );
    let granted = second.try_lock(&names, LONG).unwrap();
    assert_eq!(
        granted,
        Vec::from_iter((0..120).map(|at| TryLockOutcome::new(!is_taken(at))))
    );
    assert!(!second.try_lock(&names, LONG).unwrap().contains(&Granted));
    second.unlock(&names, LONG).unwrap();
    for (at, owner) in second.owners(&names, LONG).unwrap().iter().enumerate() {
        assert_eq!(*owner == Owner::Nobody, !is_taken(at));
        assert_ne!(*owner, Owner::ThisSession);
    }
}

#[test]
fn wait_ends_at_its_limit_or_with_the_release() {
    let server = SqlServer::start();
    let mut obstacle = Obstacle::new(&server, "awaited");
    let name = obstacle.name.clone();
    let mut waiter = obstacle.holder.duplicate().unwrap();
    assert!(waiter.has_ended());
    waiter.open(LONG).unwrap();
    let started_at = Instant::now();
    let waited = waiter.wait_for_lock(&name, SHORT, LONG, pending());
    assert_eq!(waited, Ok(false));
    assert!(started_at.elapsed() >= SHORT && !obstacle.has_waiter());
    thread::scope(|scope| {
        let waiting = scope.spawn(|| waiter.wait_for_lock(&name, Duration::MAX, LONG, pending()));
        obstacle.await_waiter();
        obstacle.holder.close();
        assert_eq!(waiting.join().unwrap(), Ok(true));
    });
    assert_eq!(waiter.owners(&[name], LONG).unwrap(), [Owner::ThisSession]);
}

#[test]
fn cancelled_wait_leaves_the_queue_and_keeps_the_session() {
    let server = SqlServer::start();
    let mut obstacle = Obstacle::new(&server, "cancelled");
    let (name, mut waiter) = (obstacle.name.clone(), open(&server));
    let session_id = |session: &mut _| select(session, &name, "select cast(@@spid as int);");
    let first_id = session_id(&mut waiter);
    assert_ne!(first_id, session_id(&mut obstacle.holder));
    let (cancel, cancelled) = oneshot::channel::<()>();
    thread::scope(|scope| {
        let waiting = scope.spawn(|| waiter.wait_for_lock(&name, LONG, LONG, cancelled.map(drop)));
        obstacle.await_waiter();
        drop(cancel);
        assert_eq!(waiting.join().unwrap(), Ok(false));
    });
    assert!(!obstacle.has_waiter());
    let waited = waiter.wait_for_lock(&name, LONG, LONG, ready(()));
    assert_eq!(waited, Ok(false));
    assert_eq!(session_id(&mut waiter), first_id);
}

#[test]
fn wait_that_is_cancelled_during_its_grant_tells_the_truth_or_ends_the_session() {
    let server = SqlServer::start();
    let (mut holder, mut waiter) = (open(&server), open(&server));
    let names = ["raced".to_owned()];
    for round in 0..40 {
        let held = holder.wait_for_lock(&names[0], LONG, LONG, pending());
        assert_eq!(held, Ok(true), "a lock was left behind");
        let (cancel, cancelled) = oneshot::channel::<()>();
        let waited = thread::scope(|scope| {
            scope.spawn(|| holder.unlock(&names, LONG).unwrap());
            scope.spawn(move || {
                thread::sleep(Duration::from_micros(50 * round));
                drop(cancel);
            });
            waiter.wait_for_lock(&names[0], LONG, LONG, cancelled.map(drop))
        });
        let Ok(is_granted) = waited else {
            assert!(waiter.has_ended());
            waiter.open(LONG).unwrap();
            continue;
        };
        let is_held = waiter.owners(&names, LONG).unwrap() == [Owner::ThisSession];
        assert_eq!(is_granted, is_held);
        waiter.unlock(&names, LONG).unwrap();
    }
}

/// <https://github.com/oracle/go-oracledb/issues/83>
#[test]
fn every_call_returns_by_its_deadline_on_a_silent_server() {
    let server = SqlServer::start();
    let [mut session, mut waiter, mut canceller] = [(); 3].map(|()| open(&server));
    let names = ["silent".to_owned()];
    server.freeze(true);
    let started_at = Instant::now();
    let errors = [
        session.duplicate().unwrap().open(SHORT).err(),
        session.try_lock(&names, SHORT).err(),
        session.owners(&[], SHORT).err(),
        session.unlock(&names, SHORT).err(),
        session.facts(SHORT).err(),
        (session.wait_for_lock(&names[0], LONG, SHORT, pending())).err(),
        (waiter.wait_for_lock(&names[0], SHORT, SHORT, pending())).err(),
        (canceller.wait_for_lock(&names[0], LONG, SHORT, ready(()))).err(),
    ];
    session.close();
    assert_in_time!(started_at.elapsed() < Duration::from_secs(10));
    for error in errors.map(Option::unwrap) {
        assert!(error.to_string().contains("no reply within"), "{error:?}");
        assert_eq!(error.fault, StoreFault::Io);
    }
    assert!(waiter.has_ended() && canceller.has_ended());
}

#[tokio::test]
async fn late_reply_costs_no_lock_and_answers_no_other_call() {
    let server = SqlServer::start();
    let mut session = open(&server);
    let names = ["early", "late", "never"].map(str::to_owned);
    assert_eq!(session.try_lock(&names[..1], LONG).unwrap(), [Granted]);
    server.freeze(true);
    session.try_lock(&names[1..2], SHORT).unwrap_err();
    session.try_lock(&names[2..], SHORT).unwrap_err();
    server.freeze(false);
    let expected = [Owner::ThisSession, Owner::ThisSession, Owner::Nobody];
    assert_eq!(session.owners(&names, LONG).unwrap(), expected);
}

/// <https://github.com/JasperFx/weasel/issues/599> and <https://github.com/HangfireIO/Hangfire/issues/2041>
#[test]
fn each_failure_of_sp_getapplock_is_an_error_of_its_own() {
    let server = SqlServer::stand_in(&[]);
    let mut session = open(&server);
    let names = ["failed".to_owned()];
    for (status, raised, fault, text) in [
        (-2, None, StoreFault::Busy, "cancelled"),
        (-3, None, StoreFault::Busy, "deadlock"),
        (-999, None, StoreFault::Unusable, "rejected"),
        (7, None, StoreFault::Unusable, "unexpected"),
        (0, Some(17750), StoreFault::Unusable, "collation"),
        (0, Some(229), StoreFault::Denied, "execute sp_getapplock"),
    ] {
        server.fail_next_lock(status, raised);
        let error = session.try_lock(&names, LONG).unwrap_err();
        assert!(error.to_string().contains(text), "{error:?}");
        assert_eq!((error.fault, session.has_ended()), (fault, false));
    }
    server.fail_next_lock(-1, None);
    assert_eq!(session.try_lock(&names, LONG).unwrap(), [Refused(None)]);
    server.fail_next_lock(0, Some(17750));
    let waited = session.wait_for_lock(&names[0], LONG, LONG, pending());
    assert!(waited.unwrap_err().text.contains("17750"));
}

#[test]
fn database_that_has_disappeared_may_come_back() {
    let server = SqlServer::stand_in(&[]);
    let mut session = open(&server);
    session.close();
    let missing = Config::from_url(&server.url().replace("/tenure?", "/missing?"));
    session.server = Address::of(&missing.unwrap()).unwrap();
    assert_eq!(session.open(LONG).unwrap_err().fault, StoreFault::Io);
}
