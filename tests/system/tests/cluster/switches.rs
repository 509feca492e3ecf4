//! The planned switches that the manual calls safe, while a client stores results and takes locks.
//! `cargo xtask verify failovers` runs those that are ignored.

use std::thread;
use std::time::Duration;

use tenure_blocking::{BlockingLock, BlockingLocks, Error};
use tenure_client::once::Origin;
use tenure_support::{
    Cluster, Proxy, Sentinels, Server, ServerVersion, assert_in_time, wait_until,
};

use crate::MINUTE;

const KINDS: [ServerVersion; 2] = [ServerVersion::Redis86, ServerVersion::Valkey91];

/// A client with default settings, and what the servers have confirmed to it.
struct Load {
    locks: BlockingLocks,
    records: Vec<String>,
    held: Vec<BlockingLock>,
}

/// How much of what was confirmed is gone.
#[derive(Debug, Default, PartialEq)]
struct Losses {
    records: usize,
    locks: usize,
}

impl Load {
    fn start(url: &str) -> Load {
        let locks = tenure_blocking::connect(url).unwrap();
        let mut load = Load {
            locks,
            records: Vec::new(),
            held: Vec::new(),
        };
        load.write();
        assert_in_time!(load.records.len() == 1);
        load
    }

    /// Stores a result, and takes a lock of the next kind.
    fn write(&mut self) {
        let number = self.held.len();
        let request = |name: &str| self.locks.request(name).lease(5 * MINUTE).wait(MINUTE);
        let job = format!("job{number}");
        match request(&job).once(10 * MINUTE, |_| Ok::<_, Error>(())) {
            Ok(once) if once.origin == Origin::Ran => self.records.push(job),
            unconfirmed => println!("{job}: {unconfirmed:?}"),
        }

        let request = request(&format!("lock{number}"));
        let request = match number % 4 {
            0 => request,
            1 => request.fair().fenced(),
            2 => request.shared(),
            _ => request.limit(1),
        };
        self.held.push(request.acquire().unwrap());
    }

    /// Makes these replicas lag for three seconds, and writes what they then lack.
    fn write_ahead_of(&mut self, primary: &Server, replicas: &[&Server]) {
        replicas
            .iter()
            .for_each(|it| send(it, "CLIENT PAUSE 3000 WRITE"));
        (0..12).for_each(|_| self.write());
        assert_in_time!(self.records.len() == self.held.len());
        let key_count = |server: &Server| server.client().unwrap().keys().unwrap().len();
        assert_in_time!(replicas.iter().all(|it| key_count(it) < key_count(primary)));
    }

    /// Writes from before the switch until the old primary follows a new one.
    fn losses_in(mut self, old: &Server, switch: impl FnOnce() + Send) -> Losses {
        thread::scope(|scope| {
            let switch = scope.spawn(|| {
                switch();
                wait_until("the old primary is a replica", || {
                    Ok(old
                        .client()?
                        .info("replication")?
                        .contains("master_link_status:up"))
                });
            });
            while !switch.is_finished() {
                self.write();
                // This only limits the number of locks.
                thread::sleep(Duration::from_millis(30));
            }
        });
        self.write();

        let is_forgotten = |job: &&String| self.locks.last_run(job).unwrap().is_none();
        let is_lost = |lock: &&BlockingLock| {
            !lock.is_held() || self.locks.inspect(lock.name()).unwrap().is_none()
        };
        let losses = Losses {
            records: self.records.iter().filter(is_forgotten).count(),
            locks: self.held.iter().filter(is_lost).count(),
        };
        println!("{}: {losses:?} of {}", old.kind(), self.held.len());
        losses
    }
}

fn send(server: &Server, command: &str) {
    server
        .client()
        .unwrap()
        .ok(&Vec::from_iter(command.split(' ')))
        .unwrap();
}

/// Switches to a lagging replica, and then moves the address that the client uses.
fn switch_behind_an_address(kind: ServerVersion, switch: fn(&Server, &Server)) -> Losses {
    let old = Server::start(kind, &[]).unwrap();
    let new = old.start_replica().unwrap();
    let address = Proxy::start(old.addr()).unwrap();
    let mut load = Load::start(&address.url());
    load.write_ahead_of(&old, &[&new]);
    load.losses_in(&old, || {
        switch(&old, &new);
        address.redirect(new.addr());
    })
}

#[test]
#[ignore = "a planned switch"]
fn failover_to_a_lagging_replica_loses_nothing() {
    for kind in KINDS {
        let losses = switch_behind_an_address(kind, |old, _| send(old, "FAILOVER"));
        assert_eq!(losses, Losses::default());
    }
}

/// The control: these tests can see a loss.
#[test]
#[ignore = "a planned switch"]
fn forced_promotion_of_a_lagging_replica_loses_records_and_locks() {
    let losses = switch_behind_an_address(KINDS[0], |old, new| {
        new.promote().unwrap();
        send(old, &format!("REPLICAOF 127.0.0.1 {}", new.port()));
    });
    assert_in_time!(losses.records > 0 && losses.locks > 0, "{losses:?}");
}

#[test]
#[ignore = "a planned switch"]
fn cluster_failover_to_a_lagging_replica_loses_nothing() {
    for kind in KINDS {
        let cluster = Cluster::start(kind).unwrap();
        let [old, new] = [0, 3].map(|node| cluster.node(node));
        let mut load = Load::start(&cluster.url_with_seeds());
        load.write_ahead_of(old, &[new]);
        let losses = load.losses_in(old, || send(new, "CLUSTER FAILOVER"));
        assert_eq!(losses, Losses::default());
    }
}

/// Starts two replicas, with the timeout that the manual advises, and the default for a failover.
fn start_sentinels(kind: ServerVersion) -> Sentinels {
    let all = Sentinels::setup(kind)
        .down_after(Duration::from_secs(5))
        .start()
        .unwrap();
    for sentinel in all.sentinels() {
        send(
            sentinel,
            &format!("SENTINEL SET {} failover-timeout 180000", Sentinels::NAME),
        );
    }
    all
}

#[test]
#[ignore = "a planned switch"]
fn coordinated_failover_to_a_lagging_replica_loses_nothing() {
    let all = start_sentinels(ServerVersion::Valkey91);
    let [old, first, second] = [0, 1, 2].map(|index| &all.servers()[index]);
    let mut load = Load::start(&all.url());
    load.write_ahead_of(old, &[first, second]);
    let command = format!("SENTINEL FAILOVER {} COORDINATED", Sentinels::NAME);
    let losses = load.losses_in(old, || send(&all.sentinels()[0], &command));
    assert_eq!(losses, Losses::default());
}

fn plain_sentinel_failover(kind: ServerVersion, parameters: &str) -> Losses {
    let all = start_sentinels(kind);
    Load::start(&(all.url() + parameters))
        .losses_in(&all.servers()[0], || _ = all.fail_over().unwrap())
}

#[test]
#[ignore = "a planned switch"]
fn sentinel_failover_loses_nothing() {
    for kind in KINDS {
        for parameters in ["", "?replicas=1"] {
            let losses = plain_sentinel_failover(kind, parameters);
            assert_eq!(losses, Losses::default(), "{parameters}");
        }
    }
}

#[test]
#[ignore = "a planned switch"]
fn failover_by_a_sentinel_that_the_url_lacks_loses_nothing() {
    for kind in KINDS {
        let all = start_sentinels(kind);
        let last = all.sentinels()[2].addr();
        let load = Load::start(&format!("redis+sentinel://{last}/{}", Sentinels::NAME));
        let losses = load.losses_in(&all.servers()[0], || _ = all.fail_over().unwrap());
        assert_eq!(losses, Losses::default());
    }
}

/// The control for the default rule.
#[test]
#[ignore = "a planned switch"]
fn sentinel_failover_loses_records_of_a_client_that_trusts_the_primary() {
    let losses = plain_sentinel_failover(KINDS[0], "?replicas=0");
    assert_in_time!(
        losses.records > 0,
        "nothing was written right after the promotion"
    );
}
