//! Compares the times and the instructions of several contenders.

use tenure_support::{Server, ServerVersion};

use crate::measure::{OneCore, cost, medians};
use crate::operations::prepare;
use crate::{BenchResult, features, valgrind};

const ROUNDS: usize = 41;
const TIMES: usize = 200;

pub(crate) fn features(kind: ServerVersion) -> BenchResult<()> {
    let _one_core = OneCore::enter()?;
    let primary = Server::start(kind, &[])?;
    let _replica = primary.start_replica()?;
    println!("{kind} with one replica");
    print(features::GROUP, features::CONTENDERS, &primary)
}

/// Prints the cost of each contender in a group. The second name is the contender with which the
/// first one is compared.
fn print(group: &str, contenders: &[(&str, &str)], server: &Server) -> BenchResult<()> {
    let address = server.addr().to_string();
    let names = || contenders.iter().map(|(name, _)| name);
    let instructions = names().map(|name| valgrind::instructions(group, name, &address));
    let instructions = instructions.collect::<BenchResult<Vec<f64>>>()?;
    // The clients connect only now, because a client that holds a lock must not be idle for long.
    let repeats = names().map(|name| prepare(group, name, &address));
    let mut repeats = repeats.collect::<BenchResult<Vec<_>>>()?;
    let costs = medians(ROUNDS, &mut repeats, |repeat| {
        cost(server, || repeat(TIMES).map(|()| TIMES))
    })?;
    println!("median of {ROUNDS} rounds of {TIMES}, all on one core\n");
    println!("| what | µs | x | user instructions | x |");
    println!("|---|--:|--:|--:|--:|");
    for (at, (name, baseline)) in contenders.iter().enumerate() {
        let baseline_at = contenders.iter().position(|(name, _)| name == baseline);
        let baseline_at = baseline_at.ok_or("there is no such contender")?;
        println!(
            "| {name} | {:.1} | {:.2} | {:.0} | {:.2} |",
            costs[at].elapsed * 1e6,
            costs[at].elapsed / costs[baseline_at].elapsed,
            instructions[at],
            instructions[at] / instructions[baseline_at],
        );
    }
    println!();
    Ok(())
}
