//! Payments under faults. Each has its own amount, and no constraint prevents a second row.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, RwLock};
use std::thread;
use std::time::{Duration, Instant};

use tenure_support::process::Signal;
use tenure_support::servers::postgres;
use tenure_support::wait::{LONG, eventually};
use tenure_support::witness::check_at_end;
use tenure_support::{Cut, Proxy, assert_in_time};

use crate::replica::{Replica, response, send_with, status};
use crate::start_redis;

const PATIENCE: Duration = Duration::from_mins(2);

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    KillBeforeCommit,
    KillInCommit,
    Pause,
    Restart,
    Outage,
}

const FAULTS: [Fault; 8] = {
    use Fault::{KillBeforeCommit, KillInCommit, Outage, Pause, Restart};
    [
        KillInCommit,
        KillBeforeCommit,
        Pause,
        Outage,
        KillInCommit,
        Restart,
        Pause,
        Restart,
    ]
};
const PER_FAULT: usize = 250;

#[test]
fn in_transaction_pays_each_of_2000_payments_exactly_once() {
    let (receipts, rows) = pay_under_faults("payment");
    assert_eq!((receipts.len(), rows.len()), (2_000, 2_000));
    assert_eq!(receipts, rows);
}

#[test]
fn for_payments_makes_none_of_2000_charges_twice() {
    let (receipts, rows) = pay_under_faults("charge");
    assert!(receipts.iter().all(|receipt| rows.contains(receipt)));
    // The charges that were killed inside their commit have a row, but no receipt.
    assert!(rows.len() >= receipts.len() + 2);
    assert_in_time!(receipts.len() > 1_800, "{}", receipts.len());
}

#[test]
fn payment_costs_one_write_transaction() {
    let postgres = postgres::Server::start(&[]);
    let database = postgres.database();
    let replica = Replica::start("only", &database, &database.url());
    let witness = database.session();
    witness.run(include_str!("writes.sql"));
    let transactions = |path: &str, key| {
        witness.run("DELETE FROM writes");
        let answer = attempt(replica.address, path, key, LONG);
        assert_eq!(status(&answer), Some(200), "{answer}");
        witness.number("SELECT count(DISTINCT transaction) FROM writes")
    };
    assert_eq!(transactions("/payments/5", 1), 1);
    assert_eq!(transactions("/payments/5", 1), 0);
    // The witness also sees the writes of a lease.
    assert!(transactions("/charges/5", 2) >= 4);
}

/// Returns the receipts that the clients have got, and those that the table has. `kind` names the
/// route and the table. Fails if an amount is paid twice.
fn pay_under_faults(kind: &'static str) -> (Vec<String>, Vec<String>) {
    use Fault::{KillBeforeCommit, KillInCommit, Outage, Pause, Restart};

    let postgres = postgres::Server::start(&[]);
    let database = postgres.database();
    let witness = database.session();
    witness.run(include_str!("../../src/schema.sql"));
    witness.run(include_str!("gate.sql"));
    let count = |rows: &str| witness.number(&format!("SELECT count(*) FROM {rows}"));
    // A missed deadline must not hide a double payment.
    let _check = check_at_end(|| {
        let doubled = witness.run(&format!(
            "SELECT cents FROM {kind}s GROUP BY cents HAVING count(*) > 1"
        ));
        match doubled.is_empty() {
            true => Ok(()),
            false => Err(format!("paid twice: {doubled:?}")),
        }
    });
    let redis = start_redis();
    let proxy = Proxy::start(redis.addr()).unwrap();
    let start = || Replica::start("any", &database, &proxy.url());
    let mut replicas = [start(), start(), start()];
    let addresses = Arc::new(replicas.each_ref().map(|it| it.address).into());
    let balancer = Balancer { addresses, kind };

    let mut clients = Vec::new();
    for (round, fault) in FAULTS.into_iter().enumerate() {
        // The fault meets one payment at a known step, and the others wherever they are.
        let (replica, first) = (&mut replicas[round % 3], 1_000 * (round + 1));
        let stopped = first - 2 + usize::from(fault == KillBeforeCommit);
        witness.run(&format!("SELECT pg_advisory_lock({stopped})"));
        let mut caller: Option<TcpStream> = None;
        wait("the payment reaches the gate", || {
            let path = format!("/{kind}s/{stopped}");
            // A payment that is refused after a stall of the machine is sent again.
            if caller.as_ref().is_none_or(|it| it.peek(&mut [0]).is_ok()) {
                let sent = send_payment(replica.address, &path, stopped).unwrap();
                sent.set_nonblocking(true).unwrap();
                caller = Some(sent);
            }
            count(&format!("pg_locks WHERE objid = {stopped} AND NOT granted")) > 0
        });
        drop(caller);
        for client in 0..8 {
            let balancer = balancer.clone();
            let amounts = (first + client..first + PER_FAULT - 1).step_by(8);
            clients.push(thread::spawn(move || {
                amounts.filter_map(|it| balancer.pay(it)).collect()
            }));
        }
        wait("others are paid", || {
            count(&format!("{kind}s WHERE cents >= {first}")) >= 30
        });
        match fault {
            KillBeforeCommit | KillInCommit => replica.process.kill(),
            Pause => replica.process.freeze(true),
            Restart => {
                replica.process.signal(Signal::TERM);
                wait("the replica drains", || replica.health() != Some(200));
            }
            Outage => {
                proxy.refuse(true);
                proxy.cut(Cut::Reset);
            }
        }
        witness.run(&format!("SELECT pg_advisory_unlock({stopped})"));
        match fault {
            Outage => {
                // The replica cannot store the response, and its lease ends.
                let direct = tenure::blocking::connect(&redis.url()).unwrap();
                wait("the leases end", || {
                    direct.list("idempotency:").unwrap().names.is_empty()
                });
                proxy.refuse(false);
            }
            Pause => {
                // Another replica gets the retry, and must not pay beside the paused one.
                let other = balancer.addresses.read().unwrap()[(round + 1) % 3];
                let path = format!("/{kind}s/{stopped}");
                wait("the retry meets the paused payment", || {
                    let answer = attempt(other, &path, stopped, Duration::from_secs(3));
                    assert!(
                        matches!(status(&answer), None | Some(409 | 410 | 503))
                            || kind == "payment",
                        "{answer}"
                    );
                    kind == "payment" || status(&answer) == Some(410)
                });
                replica.process.freeze(false);
            }
            _ => {
                wait("the replica ends", || replica.process.ended().is_some());
                *replica = start();
                balancer.addresses.write().unwrap()[round % 3] = replica.address;
            }
        }
        let balancer = balancer.clone();
        clients.push(thread::spawn(move || {
            let receipt = balancer.pay(stopped);
            if receipt.is_some() {
                let other = balancer.retry(stopped, 1);
                assert_eq!(status(&other), Some(422), "{other}");
            }
            Vec::from_iter(receipt)
        }));
    }

    let ended = clients.into_iter().map(|client| client.join());
    let ended = ended.flat_map(|it| it.unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
    let mut receipts: Vec<String> = ended.collect();
    let mut rows = witness.run(&format!(
        "SELECT format('{kind} %s: %s cents', id, cents) FROM {kind}s"
    ));
    receipts.sort();
    rows.sort();
    (receipts, rows)
}

fn wait(what: &str, condition: impl FnMut() -> bool) {
    assert_in_time!(eventually(PATIENCE, condition), "{what}");
}

fn send_payment(address: SocketAddr, path: &str, key: usize) -> io::Result<TcpStream> {
    let headers = format!("Customer: ann\r\nIdempotency-Key: {key}\r\n");
    send_with(address, "POST", path, &headers)
}

/// Sends a payment, and hangs up after `timeout`. Returns what has arrived.
fn attempt(address: SocketAddr, path: &str, key: usize, timeout: Duration) -> String {
    let sent = send_payment(address, path, key);
    let sent = sent.and_then(|it| it.set_read_timeout(Some(timeout)).map(|()| it));
    sent.map_or_default(response)
}

#[derive(Clone)]
struct Balancer {
    addresses: Arc<RwLock<[SocketAddr; 3]>>,
    kind: &'static str,
}

impl Balancer {
    /// Returns the receipt, or `None` for a charge whose outcome is not known.
    fn pay(&self, cents: usize) -> Option<String> {
        let answer = self.retry(cents, cents);
        if self.kind == "charge" && matches!(status(&answer), Some(410 | 500)) {
            return None;
        }
        assert_eq!(status(&answer), Some(200), "{answer}");
        assert!(answer.ends_with(&format!(" {cents} cents\n")), "{answer}");
        answer.lines().last().map(String::from)
    }

    /// Tries the replicas in turn, at first with little patience, until the answer is final.
    fn retry(&self, key: usize, cents: usize) -> String {
        let (began, mut turn) = (Instant::now(), key);
        let mut timeout = Duration::from_millis(1 + key as u64 % 23);
        loop {
            let address = self.addresses.read().unwrap()[turn % 3];
            let answer = attempt(address, &format!("/{}s/{cents}", self.kind), key, timeout);
            match status(&answer) {
                Some(200) if !answer.ends_with("cents\n") => {}
                Some(500) if answer.contains("idempotent-replayed") => return answer,
                None | Some(409 | 500 | 503) => {}
                Some(_) => return answer,
            }
            assert_in_time!(began.elapsed() < PATIENCE, "key {key}: {answer}");
            thread::sleep(timeout.min(Duration::from_millis(300)));
            (turn, timeout) = (turn + 1, LONG.min(4 * timeout));
        }
    }
}
