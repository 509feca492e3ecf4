//! The rows of the table "Partitions" in `docs/failures.md`.
//!
//! The first of three servers is cut off together with some clients. The other side fails over.

use std::thread;
use std::time::Duration;

use libtest_mimic::Trial;
use serde_json::Value;
use tenure_support::process::Process;
use tenure_support::servers::etcd;
use tenure_support::witness::Witness;
use tenure_support::{eventually, wait_until};

use crate::client::{Leader, tenure};
use crate::network::{Fault, Host};
use crate::pass;
use crate::stores::{ETCD_LISTENS, ask_redis, start_postgres, start_redis};
use Overlap::{Never, UntilHealed, WithinLease};
use Taken::{Before, JustAfter};

pub(crate) fn trials() -> Vec<Trial> {
    let tests: [(&str, fn()); 6] = [
        ("sentinels_with_default_settings", default_sentinels),
        ("sentinels_with_a_quick_failover", quick_sentinels),
        ("cluster", cluster),
        (
            "postgres_with_an_asynchronous_standby",
            asynchronous_standby,
        ),
        ("postgres_with_a_synchronous_standby", synchronous_standby),
        ("etcd", etcd),
    ];
    let trial = |(name, test): (&str, fn())| {
        Trial::test(format!("partition::{name}"), move || {
            test();
            Ok(())
        })
    };
    tests.map(trial).into()
}

/// When the client beside the old primary takes the lock, relative to the cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Taken {
    Before,
    JustAfter,
}

/// For how long the lock can have two holders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Overlap {
    Never,
    /// The old holder stops within this many seconds of the cut.
    WithinLease(u64),
    UntilHealed,
}

/// The parameters of the URL, and what happens to a lock.
type Row = (&'static str, Taken, Overlap);

/// The hosts of the servers. The clients run on the first and on the last.
struct Hosts([Host; 3]);

impl Hosts {
    fn new() -> Hosts {
        Hosts([(); 3].map(|()| Host::new()))
    }

    fn list(&self, suffix: &str) -> String {
        let hosts = self
            .0
            .each_ref()
            .map(|it| format!("{}{suffix}", it.address));
        hosts.join(",")
    }

    /// Returns what `tenure doctor` says in its check with this name.
    fn doctor(&self, url: &str, check: &str) -> String {
        let report = tenure(&self.0[2], url, &["doctor", "--json"]).stdout;
        let report: Vec<Value> = serde_json::from_slice(&report).unwrap();
        let check = report.iter().find(|it| it["check"] == check);
        let check = check.unwrap_or_else(|| panic!("{report:?}"));
        format!("{} {}", check["status"].as_str().unwrap(), check["fix"])
    }

    /// Lets two leaders compete for each row, during a partition. Returns that partition.
    fn check(&self, url: &str, rows: &[Row], fail_over: impl FnOnce()) -> Fault {
        let (witness, [near, middle, far]) = (Witness::start(), &self.0);
        let connect = |(number, row): (usize, &Row)| {
            let (url, name) = (format!("{url}?label=test{}", row.0), format!("n{number}"));
            [(near, "near"), (far, "far")].map(|(host, side)| {
                // The witness fails the test if holds with the same name overlap.
                let side = if row.2 == Never { "" } else { side };
                Leader::connect(&witness, host, &url, [&name, &format!("{name} {side}")])
            })
        };
        let leaders = Vec::from_iter(rows.iter().enumerate().map(connect));
        let all = || rows.iter().zip(&leaders);
        for (_, [old, _]) in all().filter(|(row, _)| row.1 == Before) {
            old.start();
            wait_until("a leader has its lock", || !old.holds(&witness).is_empty());
        }
        pass(1.0);
        let partition = Fault::partition(&[near.address], &[middle.address, far.address]);
        let cut_at = tenure_support::witness::now();
        pass(0.5);
        leaders.iter().flatten().for_each(Leader::start);
        fail_over();
        let have_successors = eventually(Duration::from_mins(2), || {
            pass(1.0);
            all().all(|(_, [_, new])| !new.holds(&witness).is_empty())
        });
        assert!(have_successors, "{url}");
        // A holder that is not renewed has stopped by then.
        pass(35.0);
        let end = tenure_support::witness::now();
        for (row, [old, _]) in all() {
            let last = old.holds(&witness).iter().map(|it| it.until).max();
            let seconds = last.unwrap_or(cut_at).saturating_sub(cut_at).as_secs();
            println!("{url} {row:?}: the old leader stops after {seconds} s");
            match row.2 {
                Never => {}
                WithinLease(limit) => assert!(seconds <= limit, "{row:?}: {seconds} s"),
                UntilHealed => assert!(seconds + 5 >= (end - cut_at).as_secs(), "{row:?}"),
            }
        }
        partition
    }
}

fn start_sentinels(hosts: &Hosts, down_after_ms: u32) -> (String, Vec<Process>) {
    let primary = hosts.0[0].address;
    let mut servers = vec![start_redis(&hosts.0[0], "repl-diskless-sync-delay 0", &[])];
    let settings = format!("repl-diskless-sync-delay 0\nreplicaof {primary} 6379");
    servers.extend(
        hosts.0[1..]
            .iter()
            .map(|host| start_redis(host, &settings, &[])),
    );
    wait_until("the replicas are there", || {
        ask_redis(&hosts.0[0], 6379, &["INFO"])
            .matches("state=online")
            .count()
            == 2
    });
    let settings = format!(
        "sentinel monitor main {primary} 6379 2\nsentinel down-after-milliseconds main {down_after_ms}
        sentinel failover-timeout main 10000"
    );
    for host in &hosts.0 {
        servers.push(start_redis(host, &settings, &["--sentinel"]));
    }
    for host in &hosts.0 {
        wait_until("the sentinels know everybody", || {
            ask_redis(host, 26379, &["INFO"]).contains("slaves=2,sentinels=3")
        });
    }
    (format!("redis+sentinel://{}/main", hosts.list("")), servers)
}

/// Checks that `doctor` is content unless the URL allows two holders.
fn check_advice_on_replicas(hosts: &Hosts, url: &str) {
    let advice = hosts.doctor(url, "old-primary");
    assert!(advice.starts_with("ok"), "{advice}");
    let advice = hosts.doctor(&format!("{url}?replicas=0"), "old-primary");
    assert!(advice.starts_with("warn"), "{advice}");
}

fn default_sentinels() {
    let hosts = Hosts::new();
    let (url, _servers) = start_sentinels(&hosts, 30_000);
    let rows = [
        ("", Before, Never),
        ("", JustAfter, Never),
        ("&replicas=0", Before, UntilHealed),
    ];
    drop(hosts.check(&url, &rows, || ()));
}

fn quick_sentinels() {
    let hosts = Hosts::new();
    let (url, _servers) = start_sentinels(&hosts, 5_000);
    check_advice_on_replicas(&hosts, &url);
    let rows = [
        ("", Before, Never),
        ("", JustAfter, Never),
        ("&replicas=1", Before, Never),
        ("&replicas=1", JustAfter, Never),
    ];
    drop(hosts.check(&url, &rows, || ()));
}

fn cluster() {
    let hosts = Hosts::new();
    let [first, second, third] = &hosts.0;
    // Two more primaries vote in the failover. The replicas of the first are on their hosts.
    let nodes = [
        (first, 6379),
        (second, 6379),
        (third, 6379),
        (second, 6380),
        (third, 6380),
    ];
    let _servers = nodes.map(|(host, port)| {
        // Without the barrier, a replica can move to a primary that has none. After the failover,
        // no replica would then be left to confirm a lock.
        let settings = "cluster-enabled yes\ncluster-node-timeout 5000\nrepl-diskless-sync-delay 0
            cluster-migration-barrier 2";
        start_redis(host, &format!("{settings}\nport {port}"), &[])
    });
    for (host, [from, to]) in hosts.0.iter().zip([["2", "16383"], ["0", "0"], ["1", "1"]]) {
        ask_redis(host, 6379, &["CLUSTER", "ADDSLOTSRANGE", from, to]);
    }
    for (host, port) in &nodes[1..] {
        ask_redis(
            host,
            *port,
            &["CLUSTER", "MEET", &first.address.to_string(), "6379"],
        );
    }
    let id = ask_redis(first, 6379, &["CLUSTER", "MYID"]);
    let all_say = |command: &[&str], text: &str, count: usize| {
        let says = |&(host, port): &(&Host, u16)| {
            ask_redis(host, port, command).matches(text).count() == count
        };
        wait_until(text, || nodes.iter().all(says));
    };
    all_say(&["CLUSTER", "NODES"], "master -", nodes.len());
    for (host, port) in &nodes[3..] {
        ask_redis(host, *port, &["CLUSTER", "REPLICATE", &id]);
    }
    all_say(&["CLUSTER", "NODES"], "slave ", 2);
    all_say(&["CLUSTER", "INFO"], "cluster_state:ok", 1);
    wait_until("the replicas are there", || {
        ask_redis(first, 6379, &["INFO"])
            .matches("state=online")
            .count()
            == 2
    });
    let url = format!("redis+cluster://{}", hosts.list(""));
    check_advice_on_replicas(&hosts, &url);
    let rows = [
        ("", Before, Never),
        ("", JustAfter, Never),
        ("&replicas=0", JustAfter, WithinLease(38)),
        ("&replicas=1", Before, Never),
        ("&replicas=1", JustAfter, Never),
    ];
    let _partition = hosts.check(&url, &rows, || ());

    // This client reaches all nodes, and the old primary is its first seed.
    let bystander = Host::new();
    for _ in 0..5 {
        let run = tenure(&bystander, &url, &["run", "job", "/bin/true"]);
        assert!(run.status.success(), "{run:?}");
    }
}

/// Runs the rows with a primary on the first host, and its standby on the second.
fn with_standby(standby_names: &str, rows: &[Row], verdict: &str, afterwards: fn(&Host, &str)) {
    let hosts = Hosts::new();
    let primary = start_postgres(&hosts.0[0]);
    let standby = hosts.0[1].run(|| {
        let standby = primary.start_standby();
        standby.restart_with(&["-c", "listen_addresses=*"]);
        standby
    });
    let session = primary.session("tenure", "postgres");
    session.run(&format!(
        "alter system set synchronous_standby_names = '{standby_names}'"
    ));
    session.run("select pg_reload_conf()");
    wait_until("the standby streams", || {
        session.number("select count(*) from pg_stat_replication where state = 'streaming'") == 1
    });
    let url = format!(
        "postgres://tenure@{},{}/postgres",
        hosts.0[0].address, hosts.0[1].address
    );
    let advice = hosts.doctor(&url, "standby");
    assert!(advice.starts_with(verdict), "{advice}");
    let advice = hosts.doctor(&format!("{url}?mode=session"), "standby");
    assert!(advice.starts_with("warn"), "{advice}");
    // The standby streams through a Unix socket, so it is the promotion that ends that.
    let promote = || {
        drop(
            standby
                .session("tenure", "postgres")
                .run("select pg_promote()"),
        )
    };
    let _partition = hosts.check(&url, rows, promote);
    afterwards(
        &hosts.0[0],
        &format!("postgres://tenure@{}/postgres", hosts.0[0].address),
    );
}

fn asynchronous_standby() {
    with_standby("", &[("", Before, UntilHealed)], "warn", |_, _| ());
}

fn synchronous_standby() {
    let rows = [("", Before, Never), ("&mode=session", Before, UntilHealed)];
    with_standby("*", &rows, "ok", |host, url| {
        for wait in ["0", "2s", "12s"] {
            let run = tenure(host, url, &["run", wait, "--wait", wait, "/bin/true"]);
            let error = String::from_utf8_lossy(&run.stderr);
            assert!(
                error.contains("start the synchronous standby"),
                "{wait}: {error}"
            );
            assert_eq!(run.status.code(), Some(69));
        }
    });
}

fn etcd() {
    let hosts = Hosts::new();
    let members = hosts
        .0
        .each_ref()
        .map(|it| format!("{0}=http://{0}:2380", it.address));
    let members = &format!("--initial-cluster={}", members.join(","));
    let start = |host: &Host| {
        let name = format!("--name={}", host.address);
        let own = format!("--initial-advertise-peer-urls=http://{}:2380", host.address);
        let listens = "--listen-peer-urls=http://0.0.0.0:2380";
        host.run(|| etcd::Server::start(&[ETCD_LISTENS, listens, &name, &own, members]))
    };
    // No member is ready without the others.
    let _servers = thread::scope(|scope| {
        let starts = hosts.0.each_ref().map(|host| scope.spawn(|| start(host)));
        starts.map(|it| it.join().unwrap())
    });
    let rows = [("", Before, Never), ("", JustAfter, Never)];
    drop(hosts.check(&format!("etcd://{}", hosts.list("")), &rows, || ()));
}
