//! Measures the cost of Tenure, compared with a client written by hand and with a raw socket. It
//! needs Linux.
//!
//! Times depend on the load of the machine. So the contenders are measured in turns, and only the
//! ratios of their times are meaningful. Counted figures (instructions, allocations, system calls
//! and bytes) do not depend on the load, so they have [budgets](counts).

mod busy;
mod clients;
mod compare;
mod counts;
#[cfg(feature = "databases")]
mod databases;
mod event_loop;
mod features;
mod growth;
mod measure;
mod once;
mod operations;
mod replicas;
mod startup;
#[cfg(feature = "etcd")]
mod swap;
mod table;
mod valgrind;
mod workloads;

use std::process::ExitCode;

use tenure_support::{Failure, ServerVersion};

type BenchResult<T> = Result<T, Failure>;

const USAGE: &str = "\
usage: tenure-bench [COMMAND]

  (none)      count instructions, allocations and system calls of an operation, and bytes of a held lock
  --check     count those of Tenure only, and fail if one is over its budget
  workloads [pairs] [tasks] [hand-over] [renewals] [held] [--chart]
              time these workloads, or all; --chart draws docs/images/workloads.svg
  busy        pairs, permits and one contended name, with 100 callers and a round trip of 2 ms;
              permits and readers on databases
  swap [pairs] [hand-over] [held] [waiters] [crowd]
              what locks on etcd and Kubernetes cost, beside the Lock service of etcd; needs `--features swap`,
              or `--features etcd` to leave out Kubernetes
  features    what the options of a lock cost
  replicas    what waiting for a replica costs behind sentinels, beside `replicas=0`
  event-loop  the step driver beside the tokio client, with one server and behind sentinels
  growth      an await under many locks; with `--features etcd`, also renewals of many permits of one name
  once        what a first run and a replay of `once` cost, beside a plain lock, on each kind of store
  databases [pairs] [tasks] [hand-over] [renewals] [names] [held]
            [postgres] [mariadb] [mysql] [durable] [not-durable] [0ms] [2ms]
              what locks in a database cost, beside SQL written by hand; the arguments select
              workloads, servers, durability and the added round-trip time (default: all)
  neighbours  what a call costs a database server, alone and beside the data of other programs
  payments    payments through `IdempotencyLayer` on PostgreSQL, beside hand-written ones
  pooler      leases, transaction locks and `transaction::once` on PostgreSQL, directly and behind PgBouncer
  start-up    what `tenure run` costs, beside `flock`; needs `cargo build --release -p tenure-cli`";

#[global_allocator]
static ALLOCATOR: &stats_alloc::StatsAlloc<std::alloc::System> = &stats_alloc::INSTRUMENTED_SYSTEM;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let done = match words[..] {
        [] => counts::print(),
        ["--check"] => counts::check(),
        ["workloads", ref names @ ..] => workloads::run(names),
        #[cfg(feature = "etcd")]
        ["swap", ref names @ ..] => swap::compare(names),
        ["busy"] => busy::compare(),
        ["features"] => on_the_newest(compare::features),
        ["replicas"] => replicas::compare(),
        ["event-loop"] => event_loop::compare(),
        ["growth"] => growth::compare(),
        ["once"] => once::compare(),
        #[cfg(feature = "databases")]
        ["databases", ref choices @ ..] => databases::compare(choices),
        #[cfg(feature = "databases")]
        ["neighbours"] => databases::neighbours::compare(),
        #[cfg(feature = "databases")]
        ["payments"] => databases::payments::compare(),
        #[cfg(feature = "databases")]
        ["pooler"] => databases::pooler::compare(),
        ["start-up"] => on_the_newest(startup::compare),
        // This program starts itself with these arguments, usually under valgrind.
        [valgrind::REPEAT, group, name, times, address] => {
            valgrind::repeat(group, name, times, address)
        }
        _ => Err(USAGE.into()),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs a comparison on the newest Redis and the newest Valkey, if the tests run on them.
fn on_the_newest(compare: impl FnMut(ServerVersion) -> BenchResult<()>) -> BenchResult<()> {
    let selected = ServerVersion::selected();
    [ServerVersion::Redis86, ServerVersion::Valkey91]
        .into_iter()
        .filter(|kind| selected.contains(kind))
        .try_for_each(compare)
}
