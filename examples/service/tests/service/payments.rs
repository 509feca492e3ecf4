//! Payments under faults. Each has its own amount, and no constraint prevents a second row.

use std::net::SocketAddr;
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

const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    KillBeforeCommit,
    KillInCommit,
    Restart,
    Outage,
}

#[test]
fn thousand_payments_have_thousand_effects_despite_an_outage_restarts_and_kills() {
    use Fault::{KillBeforeCommit, KillInCommit, Outage, Restart};

    let postgres = postgres::Server::start(&[]);
    let database = postgres.database();
    let witness = database.session();
    witness.run(include_str!("../../src/schema.sql"));
    witness.run(include_str!("gate.sql"));
    let count = |rows: &str| witness.number(&format!("SELECT count(*) FROM {rows}"));
    // A missed deadline must not hide a double payment.
    let _check = check_at_end(|| {
        let doubled = witness.run("SELECT cents FROM payments GROUP BY cents HAVING count(*) > 1");
        match doubled.is_empty() {
            true => Ok(()),
            false => Err(format!("paid twice: {doubled:?}")),
        }
    });
    let redis = start_redis();
    let proxy = Proxy::start(redis.addr()).unwrap();
    let start = || Replica::start("any", &database, &proxy.url());
    let mut replicas = [start(), start(), start()];
    let balancer = Balancer(Arc::new(replicas.each_ref().map(|it| it.address).into()));

    let faults = [
        KillInCommit,
        KillBeforeCommit,
        KillInCommit,
        Outage,
        KillInCommit,
        Restart,
        Restart,
        Restart,
    ];
    let mut clients = Vec::new();
    for (round, fault) in faults.into_iter().enumerate() {
        // The fault meets one payment at a known step, and the 124 others wherever they are.
        let (replica, first) = (&mut replicas[round % 3], 1_000 * (round + 1));
        let stopped = first - 2 + usize::from(fault == KillBeforeCommit);
        witness.run(&format!("SELECT pg_advisory_lock({stopped})"));
        wait("the payment reaches the gate", || {
            attempt(
                replica.address,
                stopped,
                stopped,
                Duration::from_millis(300),
            );
            count(&format!("pg_locks WHERE objid = {stopped} AND NOT granted")) > 0
        });
        for client in 0..8 {
            let (balancer, amounts) = (balancer.clone(), (first + client..first + 124).step_by(8));
            clients.push(thread::spawn(move || {
                amounts.map(|it| balancer.pay(it)).collect()
            }));
        }
        wait("others are paid", || {
            count(&format!("payments WHERE cents >= {first}")) >= 30
        });
        match fault {
            KillBeforeCommit | KillInCommit => replica.process.kill(),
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
        if fault == Outage {
            thread::sleep(Duration::from_secs(35));
            proxy.refuse(false);
        } else {
            wait("the replica ends", || replica.process.ended().is_some());
            *replica = start();
            balancer.0.write().unwrap()[round % 3] = replica.address;
        }
        let balancer = balancer.clone();
        clients.push(thread::spawn(move || {
            if fault != KillBeforeCommit {
                let other = balancer.retry(stopped, 1);
                assert_eq!(status(&other), Some(422), "{other}");
            }
            vec![balancer.pay(stopped)]
        }));
    }

    let ended = clients.into_iter().map(|client| client.join());
    let ended = ended.flat_map(|it| it.unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
    let mut receipts: Vec<String> = ended.collect();
    let mut rows = witness.run("SELECT format('payment %s: %s cents', id, cents) FROM payments");
    assert_eq!((receipts.len(), rows.len()), (1_000, 1_000));
    receipts.sort();
    rows.sort();
    assert_eq!(receipts, rows);
}

fn wait(what: &str, condition: impl FnMut() -> bool) {
    assert_in_time!(eventually(PATIENCE, condition), "{what}");
}

/// Sends a payment, and hangs up after `timeout`. Returns what has arrived.
fn attempt(address: SocketAddr, key: usize, cents: usize, timeout: Duration) -> String {
    let headers = format!("Customer: ann\r\nIdempotency-Key: {key}\r\n");
    let sent = send_with(address, "POST", &format!("/payments/{cents}"), &headers);
    let sent = sent.and_then(|it| it.set_read_timeout(Some(timeout)).map(|()| it));
    sent.map(response).unwrap_or_default()
}

#[derive(Clone)]
struct Balancer(Arc<RwLock<[SocketAddr; 3]>>);

impl Balancer {
    /// Returns the receipt.
    fn pay(&self, cents: usize) -> String {
        let answer = self.retry(cents, cents);
        assert_eq!(status(&answer), Some(200), "{answer}");
        assert!(answer.ends_with(&format!(" {cents} cents\n")), "{answer}");
        answer.lines().last().unwrap().into()
    }

    /// Tries the replicas in turn, at first with little patience, until the answer is final.
    fn retry(&self, key: usize, cents: usize) -> String {
        let (began, mut turn) = (Instant::now(), key);
        let mut timeout = Duration::from_millis(1 + key as u64 % 23);
        loop {
            let address = self.0.read().unwrap()[turn % 3];
            let answer = attempt(address, key, cents, timeout);
            match status(&answer) {
                Some(200) if !answer.ends_with("cents\n") => {}
                None | Some(409 | 500 | 503) => {}
                Some(_) => return answer,
            }
            assert_in_time!(began.elapsed() < PATIENCE, "key {key}: {answer}");
            thread::sleep(timeout.min(Duration::from_millis(300)));
            (turn, timeout) = (turn + 1, LONG.min(4 * timeout));
        }
    }
}
