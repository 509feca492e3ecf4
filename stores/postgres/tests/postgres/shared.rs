//! Tests of shared locks and semaphores on a real server.

use std::time::Duration;

use tenure_blocking::{BlockingLock, BlockingLocks, BlockingRequest};
use tenure_support::clients::Waiter;
use tenure_support::race::race;
use tenure_support::servers::postgres::{Server, connect_without_polls};
use tenure_support::wait_until;
use tenure_support::{Attempted, assert_in_time};

/// Long enough that no lock expires before a test times out.
const LEASE: Duration = Duration::from_mins(5);

fn reader(locks: &BlockingLocks) -> BlockingRequest {
    locks.request("a").lease(LEASE).shared()
}

#[test]
fn rule_s20_number_of_permits_never_exceeds_the_limit() {
    let server = Server::start(&[]);
    let database = server.database();
    let clients: Vec<BlockingLocks> = (0..8).map(|_| database.connect()).collect();
    // In a race, most requests wait in the queue. Only by chance does one find all permits taken
    // and nobody waiting.
    let permit = |locks: &BlockingLocks| locks.request("a").lease(LEASE).limit(3).try_acquire();
    let held = Vec::from_iter(clients.iter().filter_map(|locks| permit(locks).acquired()));
    assert_eq!(held.len(), 3);
    for names in [1, 5] {
        let three = |request: BlockingRequest| request.fenced().limit(3);
        let granted = race(&clients, names, (3, three), Duration::from_secs(2));
        println!("{granted} permits for {names} names granted");
    }
}

#[test]
fn rule_s9_one_release_wakes_all_waiting_readers() {
    let database = Server::shared().database();
    let clients = [(); 4].map(|()| connect_without_polls(&database.url()));
    let admin = database.session();
    for _ in 0..10 {
        let writer = clients[0].request("a").lease(LEASE).acquire().unwrap();
        // Without a poll or a heartbeat, only a notification can wake them.
        let start = |locks| Waiter::start(reader(locks).waiter_lease(LEASE));
        let waiters = clients.each_ref().map(start);
        // The reader of the holder's client waits locally, and is not in the server's queue.
        wait_until("they wait", || {
            admin.number("select count(*) from tenure_queue") >= 3
        });
        writer.release().unwrap();
        let readers = waiters.map(Waiter::woken);
        assert!(readers.iter().all(|lock| lock.is_held()));
        readers.into_iter().for_each(|lock| drop(lock.release()));
    }
}

#[test]
fn rule_s9_every_hand_over_wakes_the_first_waiter() {
    for cause in ["release", "fair attempt", "shared attempt"] {
        let database = Server::shared().database();
        let [holder, next, other] = [(); 3].map(|()| connect_without_polls(&database.url()));
        let admin = database.session();
        let fair = |locks: &BlockingLocks| locks.request("a").lease(LEASE).waiter_lease(LEASE);
        let lock = fair(&holder).acquire().unwrap();

        let log = database.server.log().len();
        let waiter = Waiter::start(fair(&next));
        wait_until("it subscribes", || {
            database.statements(log, "listen tenure_released") > 0
        });
        // The client executes these queries after the attempt that follows its subscription.
        next.inspect("a").unwrap();
        next.inspect("a").unwrap();

        // The holder's lease has ended, and another request finds that it is not the first.
        let attempt = |request: BlockingRequest| {
            admin.run("update tenure_locks set until_us = 1");
            assert!(request.try_acquire().acquired().is_none());
        };
        match cause {
            "release" => drop(lock.release().unwrap()),
            "fair attempt" => attempt(fair(&other)),
            _ => attempt(reader(&other)),
        }
        assert!(waiter.woken().is_held(), "{cause}");
    }
}

#[test]
fn shared_locks_of_one_client_are_renewed_together() {
    let database = Server::shared().database();
    let (locks, admin) = (database.connect(), database.session());
    // With this lease, no renewal becomes due while a slow machine takes the locks.
    let request = |name: u32| locks.request(format!("{name}")).lease(LEASE).shared();
    let hold = |name| request(name).acquire().unwrap();
    let held: Vec<BlockingLock> = (0..200).map(hold).collect();
    let until = || admin.number("select min(until_us) from tenure_holders");
    let before = admin.number("select max(until_us) from tenure_holders");
    let log = database.server.log().len();
    // After a reconnect every lock is renewed at once.
    database.cut_connections(&admin);
    wait_until("all are renewed", || until() > before);
    assert!(held.iter().all(|lock| lock.is_held()));
    let renewals = database.statements(log, "execute tenure_");
    assert_in_time!((1..=5).contains(&renewals), "{renewals} statements");
}
