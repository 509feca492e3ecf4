//! With a default URL, a replica that is away or far costs no lock.
//! `cargo xtask verify failovers` runs these tests.

use std::time::{Duration, Instant};

use tenure_support::{Cluster, Sentinels, Server, ServerVersion};

const KINDS: [ServerVersion; 2] = [ServerVersion::Redis86, ServerVersion::Valkey91];
const LEASE: Duration = Duration::from_secs(3);

type Fault = fn(&mut tenure_support::Client);
const FAULTS: [(&str, Fault); 3] = [
    ("frozen", |replica| {
        drop(replica.ok(&["CLIENT", "PAUSE", "60000", "WRITE"]).unwrap())
    }),
    ("slow", |replica| {
        (0..100).for_each(|_| replica.send(&["CLIENT", "PAUSE", "300", "ALL"]).unwrap())
    }),
    ("dead", |replica| {
        replica.send(&["SHUTDOWN", "NOSAVE"]).unwrap()
    }),
];

fn check(url: &str, name: &str, primary: &Server, fault: impl FnOnce()) {
    let locks = tenure_blocking::connect(url).unwrap();
    let held = locks.request(name).lease(LEASE).acquire().unwrap();
    fault();
    let (began, other) = (Instant::now(), format!("{name}:other"));
    while began.elapsed() < 2 * LEASE {
        locks.try_acquire(&other).unwrap().release().unwrap();
    }
    assert!(held.is_held());
    assert!(primary.client().unwrap().calls("wait").unwrap() > 0);
}

#[test]
#[ignore = "outlasts two leases for each fault"]
fn only_replica_behind_sentinels_costs_no_lock() {
    for (kind, (name, fault)) in KINDS
        .into_iter()
        .flat_map(|it| FAULTS.map(|fault| (it, fault)))
    {
        println!("{kind}: {name}");
        let all = Sentinels::setup(kind).replicas(1).start().unwrap();
        let mut replica = all.servers()[1].client().unwrap();
        check(&all.url(), "a", &all.servers()[0], || fault(&mut replica));
    }
}

#[test]
#[ignore = "outlasts two leases for each fault"]
fn only_replica_of_a_shard_costs_no_lock() {
    for (kind, (name, fault)) in KINDS
        .into_iter()
        .flat_map(|it| FAULTS.map(|fault| (it, fault)))
    {
        println!("{kind}: {name}");
        let cluster = Cluster::start(kind).unwrap();
        let mut replica = cluster.node(3).client().unwrap();
        let name = cluster.name_on(0, "a").unwrap();
        check(&cluster.url(), &name, cluster.node(0), || {
            fault(&mut replica)
        });
    }
}
