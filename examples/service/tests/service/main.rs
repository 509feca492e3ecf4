//! Runs replicas of the service on real servers. Triggers in the database are the witness: see
//! `witness.sql`.

mod backups;
mod blocked_worker;
mod payments;
mod replica;

use std::assert_matches;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, RwLock, Weak};
use std::time::{Duration, Instant};
use std::{io, thread};

use replica::{Replica, response, send, status};
use tenure_support::process::Signal;
use tenure_support::servers::postgres::{self};
use tenure_support::wait_until;
use tenure_support::{Proxy, Server, ServerVersion, Side};

#[test]
fn shipments_and_leaders_never_overlap_and_no_restart_cuts_off_a_shipment() {
    let postgres = postgres::Server::start(&[]);
    let database = postgres.database();
    let witness = database.session();
    witness.run(include_str!("../../src/schema.sql"));
    witness.run(include_str!("witness.sql"));
    let count = |rows: &str| witness.number(&format!("SELECT count(*) FROM {rows}"));

    let redis = start_redis();
    let proxy = Proxy::start(redis.addr()).unwrap();
    proxy.delay(Side::ToServer, Duration::from_millis(5));
    proxy.delay(Side::ToClient, Duration::from_millis(5));

    let start = |name: String| Replica::start(&name, &database, &proxy.url());
    let old = [1, 2, 3].map(|number| start(format!("old{number}")));
    let balancer = Arc::new(Balancer {
        addresses: RwLock::new(old.iter().map(|replica| replica.address).collect()),
        requests: AtomicUsize::new(0),
    });
    let clients = [false, false, false, false, true, true].map(|leaves_early| {
        let balancer = Arc::downgrade(&balancer);
        thread::spawn(move || client(&balancer, leaves_early))
    });
    let wait_for_shipments = || {
        let shipped = || count("shipments WHERE receipt IS NOT NULL");
        let goal = shipped() + 5;
        wait_until("more orders are shipped", || shipped() >= goal);
    };
    wait_until("an old replica leads", || count("terms") > 0);

    let (mut new, mut ended) = (Vec::new(), Vec::new());
    for (number, replica) in (1..).zip(old) {
        wait_for_shipments();

        // The signal always meets the hardest case: a shipment has begun, its client has left, and
        // it has no permit yet.
        let order = -number;
        witness.run(&format!("SELECT pg_advisory_lock({order})"));
        let ship = || {
            let request = send(replica.address, "POST", &format!("/orders/{order}/ship")).unwrap();
            request.set_nonblocking(true).unwrap();
            request
        };
        let mut request = ship();
        wait_until("the shipment has begun", || {
            if request.peek(&mut [0]).is_ok() {
                request = ship(); // It was refused, after a stall of the machine.
            }
            count("pg_locks WHERE locktype = 'advisory' AND NOT granted") > 0
        });
        drop(request);
        replica.process.signal(Signal::TERM);
        wait_until("the replica drains", || replica.health() != Some(200));
        let addresses = || balancer.addresses.write().unwrap();
        addresses().retain(|address| *address != replica.address);
        witness.run(&format!("SELECT pg_advisory_unlock({order})"));
        ended.push((
            replica.process.wait(tenure_support::wait::LONG).code(),
            replica.process.log(),
        ));

        let replica = start(format!("new{number}"));
        addresses().push(replica.address);
        new.push(replica);
    }
    wait_for_shipments();
    wait_until("a new replica leads", || {
        count("terms WHERE writer LIKE 'new%'") > 0
    });
    drop(balancer);
    let responses = clients.map(|client| client.join().unwrap()).concat();
    for replica in new {
        replica.process.signal(Signal::INT);
        ended.push((
            replica.process.wait(tenure_support::wait::LONG).code(),
            replica.process.log(),
        ));
    }

    for view in ["cut_off", "overlapped", "overlapping_terms"] {
        let rows = witness.run(&format!("SELECT found::text FROM {view} AS found"));
        assert!(rows.is_empty(), "{view}: {rows:?}\n{ended:?}");
    }
    assert_eq!(count("shipments WHERE order_id < 0"), 3);
    let contested = count("histories WHERE writers[1] <> ANY (writers)");
    assert!(contested > 0, "no order has reached two replicas");
    assert!(ended.iter().all(|(code, _)| *code == Some(0)), "{ended:?}");
    let shipped = witness.run("SELECT order_id FROM shipments WHERE receipt IS NOT NULL");
    for (order, status) in responses {
        match status {
            200 => assert!(shipped.contains(&order.to_string()), "order {order}"),
            _ => assert_matches!(status, 409 | 503, "{status}: {ended:?}"),
        }
    }
}

#[test]
fn health_and_metrics_show_that_the_lock_server_is_gone() {
    let postgres = postgres::Server::start(&[]);
    let redis = start_redis();
    let replica = Replica::start("only", &postgres.database(), &redis.url());
    let has_connections = |count| {
        let metrics = replica.get("/metrics");
        let mut lines = metrics.lines();
        lines.any(|line| line.starts_with("tenure_connections") && line.ends_with(count))
    };
    wait_until("the gauge is 1", || has_connections(" 1"));

    redis.kill();
    // The very first answer is right. Only its speed gets more tries, because the machine may
    // stall.
    wait_until("an answer takes less than a second", || {
        let asked = Instant::now();
        assert_eq!(replica.health(), Some(503));
        asked.elapsed() < Duration::from_secs(1)
    });
    wait_until("the gauge is 0", || has_connections(" 0"));
}

/// Starts the first kind of Redis or Valkey that is installed.
fn start_redis() -> Server {
    let mut kinds = ServerVersion::selected().into_iter();
    let server = kinds.find_map(|kind| Server::start(kind, &[]).ok());
    server.expect("no Redis or Valkey starts: run `cargo xtask servers`")
}

/// Sends three requests for each order, each to the next replica.
struct Balancer {
    addresses: RwLock<Vec<SocketAddr>>,
    requests: AtomicUsize,
}

impl Balancer {
    fn send(&self) -> (usize, io::Result<TcpStream>) {
        let request = self.requests.fetch_add(1, Ordering::Relaxed);
        let (order, addresses) = (request / 3, self.addresses.read().unwrap());
        let address = addresses[request % addresses.len()];
        (
            order,
            send(address, "POST", &format!("/orders/{order}/ship")),
        )
    }
}

/// Ships orders until the balancer is dropped. Returns the order and the status of each response.
fn client(balancer: &Weak<Balancer>, leaves_early: bool) -> Vec<(usize, u16)> {
    let mut responses = Vec::new();
    while let Some((order, sent)) = balancer.upgrade().map(|balancer| balancer.send()) {
        let Ok(connection) = sent else { continue };
        if leaves_early {
            let patience = Duration::from_millis(60);
            connection.set_read_timeout(Some(patience)).unwrap();
        }
        responses.extend(status(&response(connection)).map(|status| (order, status)));
    }
    responses
}
