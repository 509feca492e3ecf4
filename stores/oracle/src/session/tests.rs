use std::future::pending;
use std::net::TcpListener;
use std::thread;

use tenure_client::Config;
use tenure_client::engine::TryLockOutcome::{Granted, Refused};
use tenure_support::assert_in_time;
use tenure_support::servers::oracle::Oracle;

use super::*;
use crate::address;

const LONG: Duration = Duration::from_mins(1);
const SHORT: Duration = Duration::from_millis(50);

pub(crate) fn addresses(url: &str) -> Vec<Arc<Address>> {
    address::of(&Config::from_url(url).unwrap()).unwrap()
}

fn open(server: &Oracle) -> OracleSession {
    let mut session = OracleSession::new(addresses(&server.url()));
    session.open(LONG).unwrap();
    session
}

fn names<const N: usize>(names: [&str; N]) -> [String; N] {
    names.map(str::to_owned)
}

#[test]
fn long_lists_are_split_and_keep_their_order() {
    let server = Oracle::start();
    let (mut session, mut other) = (open(&server), open(&server));
    let names = Vec::from_iter((0..2 * MAX_LOCKS + 1).map(|at| format!("split:{at}")));
    assert_eq!(other.try_lock(&names[70..71], LONG).unwrap(), [Granted]);
    let expected = Vec::from_iter((0..names.len()).map(|at| TryLockOutcome::new(at != 70)));
    assert_eq!(session.try_lock(&names, LONG).unwrap(), expected);
    let owners = session.owners(&names, LONG).unwrap();
    let is_own = owners
        .iter()
        .map(|owner| TryLockOutcome::new(*owner == Owner::ThisSession));
    assert_eq!(Vec::from_iter(is_own), expected);
    session.unlock(&names, LONG).unwrap();
    assert_eq!(other.try_lock(&names, LONG).unwrap(), expected);
}

#[test]
fn waiters_get_the_lock_in_their_order_with_one_request_each() {
    let server = Oracle::start_stand_in();
    let (mut holder, name) = (open(&server), names(["a"]));
    holder.try_lock(&name, LONG).unwrap();
    let wait = |position| {
        let (mut session, name) = (holder.duplicate().unwrap(), name[0].clone());
        session.open(LONG).unwrap();
        let waiter = thread::spawn(move || {
            let locked = session.wait_for_lock(&name, Duration::MAX, LONG, pending());
            assert_eq!(locked, Ok(true));
            session
        });
        server.wait_for_count("waiters", |count| count == position);
        waiter
    };
    let (first, second) = (wait(1), wait(2));
    holder.unlock(&name, LONG).unwrap();
    let mut first = first.join().unwrap();
    assert_eq!(server.count("waiters"), 1);
    first.close();
    let mut second = second.join().unwrap();
    assert_eq!(server.count("requests"), 3);
    assert_eq!(second.owners(&name, LONG).unwrap(), [Owner::ThisSession]);
}

#[test]
fn wait_for_less_than_a_second_also_stands_in_the_queue() {
    let (server, name) = (Oracle::start(), names(["short wait"]));
    let (mut holder, mut waiter) = (open(&server), open(&server));
    holder.try_lock(&name, LONG).unwrap();
    let started_at = Instant::now();
    let locked = waiter.wait_for_lock(&name[0], SHORT, LONG, pending());
    assert_eq!(locked, Ok(false));
    assert!(started_at.elapsed() >= SHORT && !waiter.has_ended());
}

/// <https://github.com/oracle/go-oracledb/issues/83>
#[test]
fn on_a_silent_server_every_call_returns_by_its_deadline() {
    let (server, name) = (Oracle::start_stand_in(), names(["a"]));
    type Call = fn(&mut OracleSession, &[String]) -> Option<StoreError>;
    let calls: [Call; 7] = [
        |session, _| session.duplicate()?.open(SHORT).err(),
        |session, name| session.try_lock(name, SHORT).err(),
        |session, name| session.unlock(name, SHORT).err(),
        |session, name| session.owners(name, SHORT).err(),
        |session, _| session.owners(&[], SHORT).err(),
        |session, _| session.facts(SHORT).err(),
        |session, name| (session.wait_for_lock(&name[0], SHORT, SHORT, pending())).err(),
    ];
    let sessions = calls.map(|call| (open(&server), call));
    server.freeze(true);
    for (mut session, call) in sessions {
        let started_at = Instant::now();
        assert_eq!(
            call(&mut session, &name).unwrap().text,
            error::no_reply().text
        );
        session.close();
        assert_in_time!(started_at.elapsed() < session.addresses[0].timing.max_silence / 2);
    }
    server.freeze(false);
    server.wait_for_count("sessions", |count| count == 0);
}

#[test]
fn impatient_call_keeps_the_session_and_its_late_lock_can_be_released() {
    let server = Oracle::start_stand_in();
    let (mut session, both) = (open(&server), names(["held", "late"]));
    session.try_lock(&both[..1], LONG).unwrap();
    server.freeze(true);
    let error = session.try_lock(&both[1..], SHORT).unwrap_err();
    assert!(error.maybe_executed && !session.has_ended());
    server.freeze(false);
    session.unlock(&both[1..], LONG).unwrap();
    assert_eq!(
        open(&server).try_lock(&both, LONG).unwrap(),
        [Refused(None), Granted]
    );
}

#[test]
fn impatient_callers_share_one_login() {
    let server = Oracle::start_stand_in();
    let mut session = OracleSession::new(addresses(&server.url()));
    assert!((0..60_000).any(|_| session.open(Duration::from_millis(1)).is_ok()));
    assert!(session.addresses[0].abandoned_threads.running().is_empty());
}

#[test]
fn threads_do_not_pile_up_on_a_silent_server() {
    let server = Oracle::start_stand_in();
    let addresses = addresses(&server.url());
    let mut session = OracleSession::new(addresses.clone());
    server.freeze(true);
    for _ in 0..200 {
        session.open(SHORT).unwrap_err();
        session.close();
    }
    let threads = || addresses[0].abandoned_threads.running().len();
    assert!((1..30).contains(&threads()), "{}", threads());
    server.restart();
    server.wait_for_count("sessions", |_| threads() == 0);
    session.open(LONG).unwrap();
}

/// <https://github.com/HangfireIO/Hangfire/issues/471>
#[test]
fn lock_that_is_gone_can_be_released_and_fails_the_keep_alive() {
    let server = Oracle::start_stand_in();
    let (mut session, names) = (open(&server), names(["a", "b", "c"]));
    session.try_lock(&names, LONG).unwrap();
    server.ask("unlock b");
    session.unlock(&names, LONG).unwrap();
    assert_eq!(
        session.try_lock(&names, LONG).unwrap(),
        [Granted, Granted, Granted]
    );
    server.ask("unlock b");
    let error = (0..3).find_map(|_| session.owners(&[], LONG).err());
    assert_eq!(error.unwrap().text, error::lost_lock().text);
    assert!(session.has_ended());
}

/// <https://github.com/JasperFx/weasel/issues/599>
#[test]
fn only_a_timeout_is_a_refusal_and_each_other_status_has_its_own_error() {
    let server = Oracle::start_stand_in();
    let try_lock = |status| {
        server.ask(&format!("set request_status={status}"));
        open(&server).try_lock(&names(["a"]), LONG)
    };
    assert_eq!(try_lock(1).unwrap(), [Refused(None)]);
    for (status, cause) in [(2, "deadlock"), (3, "parameter"), (5, "handle"), (9, "9")] {
        assert!(try_lock(status).unwrap_err().text.contains(cause));
    }
}

#[test]
fn first_host_that_is_a_primary_is_used() {
    let (standby, primary) = (Oracle::start_stand_in(), Oracle::start_stand_in());
    standby.ask("set database_role=PHYSICAL STANDBY");
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let hosts = [
        silent.local_addr().unwrap(),
        standby.address(),
        primary.address(),
    ];
    let hosts = hosts.map(|host| host.to_string()).join(",");
    let mut session = OracleSession::new(addresses(&format!("oracle:tenure/secret@{hosts}/a")));
    assert!((0..30).any(|_| session.open(Duration::from_secs(1)).is_ok()));
    session.try_lock(&names(["a"]), LONG).unwrap();
    assert_eq!([&standby, &primary].map(|it| it.count("requests")), [0, 1]);
}
