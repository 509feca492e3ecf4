//! Tenure beside kube-scheduler, with two API servers behind a balancer without health checks.

use std::hash::{DefaultHasher, Hasher};
use std::thread;
use std::time::Duration;

use tenure_blocking::{Config, open_with};
use tenure_support::clients::{LONG, Waiter};
use tenure_support::servers::kubernetes::{ALL_RIGHTS, Server};
use tenure_support::{Proxy, wait_until};

use crate::open;

const HOLDERS: usize = 16;
/// Longer than the default lease, so that each lock needs the other server.
const OUTAGE: Duration = Duration::from_secs(32);

/// One server always works, so Tenure must keep its locks even where the scheduler gives up.
#[test]
#[ignore = "takes three minutes: `cargo xtask verify balancer`"]
fn default_locks_are_kept_while_two_api_servers_are_killed_and_frozen_in_turn() {
    let namespace = Server::start(&[]).namespace(ALL_RIGHTS);
    let (second, second_address) = namespace.server.start_twin();
    let addresses = [namespace.server.address(), second_address];
    let (balancer, mut random) = (Proxy::start(addresses[0]).unwrap(), DefaultHasher::new());
    balancer.balance(move || {
        random.write_u8(0);
        addresses[random.finish() as usize % 2]
    });
    let config = Config::from_url(&namespace.url_through(balancer.addr())).unwrap();
    let held = Vec::from_iter((0..HOLDERS).map(|number| {
        let locks = open_with(&config, tenure_kubernetes::open).unwrap();
        locks
            .request(format!("job-{number}"))
            .wait(LONG)
            .acquire()
            .unwrap()
    }));
    for fault in ["killed", "frozen"] {
        let servers = [("first", &**namespace.server), ("second", &second)];
        for ((name, server), address) in servers.into_iter().zip(addresses) {
            let scheduler =
                namespace.default_scheduler(&format!("{name}-{fault}"), balancer.addr());
            wait_until("the scheduler is elected", || scheduler.has_lease());
            match fault {
                "killed" => server.kill(),
                _ => server.freeze(true),
            }
            thread::sleep(OUTAGE);
            // This job meets the refusals of the starting server.
            let new = open(&(namespace.url_through(address) + "&max_reconnect_delay=20ms"));
            let job = Waiter::start(new.unwrap().request(format!("new-{name}-{fault}")));
            match fault {
                "killed" => server.restart(),
                _ => server.freeze(false),
            }
            assert!(job.lock().is_held());
            let losses =
                Vec::from_iter(held.iter().filter_map(|it| it.lost_timeout(Duration::ZERO)));
            let (ours, theirs) = (HOLDERS - losses.len(), u8::from(scheduler.has_lease()));
            println!(
                "{name} {fault}: Tenure keeps {ours} of {HOLDERS}, the scheduler {theirs} of 1"
            );
            assert!(losses.is_empty(), "{losses:?}");
        }
    }
}
