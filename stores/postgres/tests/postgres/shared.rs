//! Tests of shared locks and semaphores on a real server.

use std::thread;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLock, BlockingLocks, BlockingRequest};
use tenure_support::assert_in_time;
use tenure_support::race::race;
use tenure_support::servers::postgres::Server;
use tenure_support::wait_until;

/// Long enough that no lock expires before a test times out.
const LEASE: Duration = Duration::from_secs(300);

fn reader(locks: &BlockingLocks) -> BlockingRequest {
    locks.lock("a").lease(LEASE).shared()
}

fn spawn_waiter(request: BlockingRequest) -> thread::JoinHandle<BlockingLock> {
    thread::spawn(move || request.acquire().unwrap())
}

#[test]
fn rule_s20_number_of_permits_never_exceeds_the_limit() {
    let server = Server::start(&[]);
    let database = server.database();
    let clients: Vec<BlockingLocks> = (0..8).map(|_| database.connect()).collect();
    // In a race, most requests wait in the queue. Only by chance does one find all permits taken
    // and nobody waiting.
    let permit = |locks: &BlockingLocks| locks.lock("a").lease(LEASE).limit(3).try_acquire();
    let permits = clients.iter().map(|locks| permit(locks).unwrap());
    let held = Vec::from_iter(permits.filter_map(|permit| permit.acquired()));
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
    let clients: Vec<BlockingLocks> = (0..4).map(|_| database.connect()).collect();
    let admin = database.session();
    let mut delays = Vec::new();
    for _ in 0..10 {
        let writer = clients[0].lock("a").lease(LEASE).acquire().unwrap();
        let readers = clients.iter().map(|locks| spawn_waiter(reader(locks)));
        let readers: Vec<_> = readers.collect();
        // The reader of the holder's client waits locally, and is not in the server's queue.
        wait_until("they wait", || {
            admin.number("select count(*) from tenure_queue") >= 3
        });
        let released = Instant::now();
        writer.release().unwrap();
        let readers: Vec<BlockingLock> =
            readers.into_iter().map(|one| one.join().unwrap()).collect();
        delays.push(released.elapsed());
        assert!(readers.iter().all(|lock| lock.is_held()));
        readers.into_iter().for_each(|lock| drop(lock.release()));
    }
    delays.sort();
    println!(
        "half of them within {:?}, all within {:?}",
        delays[5], delays[9]
    );
    // Without notifications, the next attempt would come only after seconds.
    assert_in_time!(delays[5] < Duration::from_secs(1), "{delays:?}");
}

#[test]
fn shared_locks_of_one_client_are_renewed_together() {
    let database = Server::shared().database();
    let (locks, admin) = (database.connect(), database.session());
    // With this lease, no renewal becomes due while a slow machine takes the locks.
    let request = |name: u32| locks.lock(format!("{name}")).lease(LEASE).shared();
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
