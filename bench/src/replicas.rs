//! Compares the rules for replicas with a client that waits for none, behind sentinels.

use std::time::{Duration, Instant};

use tenure_client::Locks;
use tenure_support::proxy::{Proxy, Side};
use tenure_support::{Sentinels, ServerVersion, wait_until};

use crate::BenchResult;
use crate::clients::runtime;
use crate::event_loop::pairs_of_tasks;
use crate::measure::{in_turns, median};
use crate::table::Unit;

const ROUNDS: usize = 5;

pub(crate) fn compare() -> BenchResult<()> {
    let all = Sentinels::setup(ServerVersion::Redis86)
        .replicas(1)
        .start()?;
    println!("| pairs per second | tasks | rate | with `replicas=0` | x |");
    println!("|---|--:|--:|--:|--:|");
    measure(&all, "a local replica", "", 1)?;
    measure(&all, "a local replica", "", 64)?;

    // The replica follows its primary through a proxy, and the sentinels may not undo that.
    let link = Proxy::start(all.servers()[0].addr())?;
    let mut replica = all.servers()[1].client()?;
    replica.ok(&["ACL", "SETUSER", "link", "on", "nopass", "+@all"])?;
    replica.ok(&["ACL", "SETUSER", "default", "-replicaof", "-slaveof"])?;
    replica.ok(&["AUTH", "link", ""])?;
    replica.ok(&["REPLICAOF", "127.0.0.1", &link.port().to_string()])?;
    wait_until("the replica is back", || {
        Ok(replica
            .info("replication")?
            .contains("master_link_status:up"))
    });

    link.delay(Side::ToClient, Duration::from_millis(2));
    measure(&all, "a replica 2 ms away", "", 256)?;
    measure(&all, "the same with `replicas=1`", "?replicas=1", 256)?;
    link.delay(Side::ToClient, Duration::from_millis(60));
    measure(&all, "a replica 60 ms away", "", 64)
}

fn measure(all: &Sentinels, name: &str, parameters: &str, tasks: usize) -> BenchResult<()> {
    let runtime = runtime()?;
    let connect = |parameters| runtime.block_on(tenure_tokio::connect(&(all.url() + parameters)));
    let mut clients = [connect(parameters)?, connect("?replicas=0")?];
    let rates = in_turns(ROUNDS, &mut clients, |locks: &mut Locks| {
        let began = Instant::now();
        let pairs = pairs_of_tasks(&runtime, locks, tasks, began)?;
        Ok(f64::from(pairs) / began.elapsed().as_secs_f64())
    })?;
    let [ours, plain] = [0, 1].map(|at| median(rates[at].iter().copied()));
    let [rate, without] = [ours, plain].map(|rate| Unit::PerSecond.show(rate));
    let factor = Unit::Factor.show(ours / plain);
    println!("| {name} | {tasks} | {rate} | {without} | {factor} |");
    Ok(())
}
