//! Runs the example `shards` through failovers. `cargo xtask verify failovers` runs these tests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::thread;
use std::time::Duration;

use tenure_support::{Cluster, Proxy, Reply, Sentinels, Server, ServerVersion, wait_until};

use crate::{Outcome, Program};

const KINDS: [ServerVersion; 2] = [ServerVersion::Redis86, ServerVersion::Valkey91];
/// Longer than the time between two saves of a shard.
const DOWN_AFTER: Duration = Duration::from_secs(3);

/// The workers, and what their output has shown.
#[derive(Default)]
struct Workers {
    programs: Vec<Program>,
    shards: BTreeMap<String, Shard>,
    faults: BTreeSet<&'static str>,
}

#[derive(Default)]
struct Shard {
    fence: u64,
    /// The worker that has processed the last item, since this was last cleared.
    owner: Option<usize>,
    /// The highest cursor whose write was `Done`.
    saved: u64,
}

impl Workers {
    /// Starts a worker, and waits until it has saved each shard.
    fn first(url: &str) -> Workers {
        let mut workers = Workers::default();
        workers.add(url);
        workers.watch(&[], |it| {
            it.shards.values().filter(|it| it.saved > 0).count() == 16
        });
        workers
    }

    fn add(&mut self, url: &str) {
        let name = ["a", "b"][self.programs.len()];
        (self.programs).push(Program::start(env!("CARGO_BIN_EXE_shards"), &[url, name]).unwrap());
    }

    /// Checks the output until `is_done`. Those of `servers` that are primaries must have each save.
    fn watch(&mut self, servers: &[&Server], is_done: impl Fn(&Workers) -> bool) {
        wait_until("the workers get there", || {
            self.read_lines();
            let primaries = servers.iter().filter(|it| is_primary(it));
            for mut client in primaries.map(|it| it.client().unwrap()) {
                for (number, shard) in &self.shards {
                    let key = format!("lock:{{lock:shard:{number}}}:data:cursor");
                    // A node of a cluster refuses the keys of the others.
                    let stored = client.ok(&["HGET", &key, "value"]).ok();
                    let cursor = |it: Reply| it.text().parse().unwrap_or(0u64);
                    if stored.map(cursor).is_some_and(|it| it < shard.saved) {
                        self.faults.insert("a lost write");
                    }
                }
            }
            // This only limits the load.
            thread::sleep(Duration::from_millis(50));
            is_done(self)
        });
    }

    fn read_lines(&mut self) {
        for (worker, program) in self.programs.iter().enumerate() {
            for line in program.lines.try_iter() {
                let words = Vec::from_iter(line.split(' '));
                let shard = self.shards.entry(words[1].to_owned()).or_default();
                match words[2..] {
                    ["saved", cursor] => shard.saved = shard.saved.max(cursor.parse().unwrap()),
                    ["item", _, "fence", fence] => {
                        let fence: u64 = fence.parse().unwrap();
                        if fence < shard.fence {
                            self.faults.insert("two owners");
                        }
                        (shard.fence, shard.owner) = (fence.max(shard.fence), Some(worker));
                    }
                    _ => panic!("{line}"),
                }
            }
        }
    }

    /// Adds a second worker. Returns the faults when it works, and each shard is saved twice more.
    fn finish(mut self, url: &str, servers: &[&Server]) -> Vec<&'static str> {
        self.add(url);
        self.watch(servers, |it| {
            it.shards.values().any(|it| it.owner == Some(1))
        });
        let saved = Vec::from_iter(self.shards.values().map(|it| it.saved));
        self.watch(servers, |it| {
            it.faults.len() == 2
                || (it.shards.values().zip(&saved)).all(|(it, old)| it.saved > old + 4)
        });
        self.faults.into_iter().collect()
    }
}

fn is_primary(server: &Server) -> bool {
    let info = server.client().and_then(|mut it| it.info("replication"));
    info.is_ok_and(|it| it.contains("role:master"))
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Planned,
    Kill,
    /// The first worker is beside the old primary.
    Partition,
}

fn behind_sentinels(kind: ServerVersion, fault: Fault, parameters: &str) -> Vec<&'static str> {
    let setup = Sentinels::setup(kind).down_after(DOWN_AFTER).with_proxies();
    let mut all = setup.start().unwrap();
    let doors = Vec::from_iter(
        all.sentinels()
            .iter()
            .map(|it| Proxy::start(it.addr()).unwrap()),
    );
    let hosts = Vec::from_iter(doors.iter().map(|it| it.addr().to_string())).join(",");
    let mut workers = Workers::first(&format!(
        "redis+sentinel://{hosts}/{}{parameters}",
        Sentinels::NAME
    ));
    match fault {
        Fault::Planned => {
            let command = ["SENTINEL", "FAILOVER", Sentinels::NAME];
            wait_until("the failover begins", || {
                all.sentinels()[0].client()?.ok(&command).map(|_| true)
            });
        }
        Fault::Kill => all.kill(0),
        Fault::Partition => {
            doors.iter().for_each(|it| it.black_hole(true));
            all.cut_off(0, true);
        }
    }
    let replicas = Vec::from_iter(&all.servers()[1..]);
    workers.watch(&replicas, |_| all.primary().is_ok_and(|it| it != 0));
    all.wait_until_settled(all.primary().unwrap()).unwrap();
    workers.finish(&(all.url() + parameters), &replicas)
}

fn in_cluster(kind: ServerVersion, fault: Fault) -> Vec<&'static str> {
    let setup = Cluster::setup(kind).node_timeout(DOWN_AFTER).with_proxies();
    let mut cluster = setup.start().unwrap();
    let url = cluster.url_with_seeds();
    let mut workers = Workers::first(&url);
    match fault {
        Fault::Planned => drop(
            cluster
                .node(3)
                .client()
                .unwrap()
                .ok(&["CLUSTER", "FAILOVER"])
                .unwrap(),
        ),
        Fault::Kill => cluster.kill(0),
        Fault::Partition => {
            cluster.cut_off(0, true);
            (1..6).for_each(|node| cluster.proxy(node).shut_out(&[Ipv4Addr::LOCALHOST.into()]));
        }
    }
    let others = Vec::from_iter(cluster.nodes().skip(1));
    workers.watch(&others, |_| is_primary(cluster.node(3)));
    cluster.cut_off(0, false);
    workers.finish(&url, &others)
}

fn on_both_kinds(faults_of: impl Fn(ServerVersion, Fault) -> Vec<&'static str> + Sync) {
    for kind in KINDS {
        thread::scope(|scope| {
            for fault in [Fault::Planned, Fault::Kill, Fault::Partition] {
                let faults_of = &faults_of;
                scope
                    .spawn(move || assert_eq!(faults_of(kind, fault), [""; 0], "{kind} {fault:?}"));
            }
        });
    }
}

#[test]
#[ignore = "takes a minute"]
fn shards_survive_failovers_behind_sentinels() {
    on_both_kinds(|kind, fault| behind_sentinels(kind, fault, ""));
}

#[test]
#[ignore = "takes a minute"]
fn shards_survive_failovers_in_a_cluster() {
    on_both_kinds(in_cluster);
}

/// The control: these tests can see both faults.
#[test]
#[ignore = "takes half a minute"]
fn shards_that_trust_the_primary_get_two_owners_and_lose_writes() {
    let faults = behind_sentinels(KINDS[0], Fault::Partition, "?replicas=0");
    assert_eq!(faults, ["a lost write", "two owners"]);
}

#[test]
#[ignore = "takes half a minute"]
fn shards_survive_a_moving_slot() -> Outcome {
    for kind in KINDS {
        let cluster = Cluster::start(kind)?;
        let (url, nodes) = (cluster.url_with_seeds(), Vec::from_iter(cluster.nodes()));
        let mut workers = Workers::first(&url);
        let (slot, from) = (
            cluster.slot("lock:shard:0")?,
            cluster.owner("lock:shard:0")?,
        );
        let to = (from + 1) % 3;
        let watch_a_save = |workers: &mut Workers| {
            let saved = workers.shards["0"].saved;
            workers.watch(&nodes, |it| it.shards["0"].saved > saved);
        };
        cluster.open_slot(slot, from, to)?;
        watch_a_save(&mut workers);
        cluster.move_keys(slot, from, to)?;
        watch_a_save(&mut workers);
        cluster.close_slot(slot, from, to)?;
        assert_eq!(workers.finish(&url, &nodes), [""; 0], "{kind}");
    }
    Ok(())
}
