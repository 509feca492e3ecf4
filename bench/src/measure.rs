//! Measures operations by the clock and by CPU time.

use std::fs;
use std::io;
use std::time::Instant;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};
use tenure_support::Server;

use crate::BenchResult;

/// Performs an operation the given number of times.
pub(crate) type Repeat = Box<dyn FnMut(usize) -> BenchResult<()>>;

/// The seconds that one operation takes.
#[derive(Clone, Copy)]
pub(crate) struct Cost {
    pub(crate) elapsed: f64,
    pub(crate) client_cpu: f64,
    pub(crate) server_cpu: f64,
}

/// Measures `work`, which returns how many operations it has performed.
pub(crate) fn cost(
    server: &Server,
    work: impl FnOnce() -> BenchResult<usize>,
) -> BenchResult<Cost> {
    cost_on(&[server], work)
}

/// Like [`cost`], with the CPU times of several servers added up.
pub(crate) fn cost_on(
    servers: &[&Server],
    work: impl FnOnce() -> BenchResult<usize>,
) -> BenchResult<Cost> {
    let ids: Vec<u32> = servers.iter().map(|server| server.pid()).collect();
    cost_with(&ids, work)
}

/// Like [`cost_on`], for servers with these process ids.
pub(crate) fn cost_with(
    ids: &[u32],
    work: impl FnOnce() -> BenchResult<usize>,
) -> BenchResult<Cost> {
    let servers_cpu = || {
        ids.iter()
            .copied()
            .map(server_cpu)
            .sum::<BenchResult<f64>>()
    };
    let (client_before, server_before) = (own_cpu(), servers_cpu()?);
    let began = Instant::now();
    let operations = work()? as f64;
    Ok(Cost {
        elapsed: began.elapsed().as_secs_f64() / operations,
        client_cpu: (own_cpu() - client_before) / operations,
        server_cpu: (servers_cpu()? - server_before) / operations,
    })
}

/// Measures each contender [in its turn](in_turns), and returns the medians.
pub(crate) fn medians<T>(
    rounds: usize,
    contenders: &mut [T],
    measure: impl FnMut(&mut T) -> BenchResult<Cost>,
) -> BenchResult<Vec<Cost>> {
    let costs = in_turns(rounds, contenders, measure)?;
    let medians = costs.iter().map(|costs| Cost {
        elapsed: median(costs.iter().map(|cost| cost.elapsed)),
        client_cpu: median(costs.iter().map(|cost| cost.client_cpu)),
        server_cpu: median(costs.iter().map(|cost| cost.server_cpu)),
    });
    Ok(medians.collect())
}

/// Measures each contender once a round, so that whatever else the machine does affects all of them
/// alike.
pub(crate) fn in_turns<T, M: Clone>(
    rounds: usize,
    contenders: &mut [T],
    mut measure: impl FnMut(&mut T) -> BenchResult<M>,
) -> BenchResult<Vec<Vec<M>>> {
    let mut measured = vec![Vec::new(); contenders.len()];
    for _ in 0..rounds {
        for (contender, measured) in contenders.iter_mut().zip(&mut measured) {
            measured.push(measure(contender)?);
        }
    }
    Ok(measured)
}

pub(crate) fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// The CPU time of all threads of this process, in seconds.
fn own_cpu() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// The CPU time of all threads of the server, in seconds.
fn server_cpu(pid: u32) -> BenchResult<f64> {
    let mut nanoseconds = 0;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let times = fs::read_to_string(thread?.path().join("schedstat"))?;
        let running = times.split(' ').next().unwrap_or_default();
        nanoseconds += running.parse::<u64>()?;
    }
    Ok(nanoseconds as f64 / 1e9)
}

/// Keeps this thread, and every thread and process that it starts, on one core until it is dropped.
///
/// If client and server take turns anyway, the time to wake an idle core would otherwise be most of
/// what is measured.
pub(crate) struct OneCore {
    allowed_before: CpuSet,
}

impl OneCore {
    pub(crate) fn enter() -> io::Result<OneCore> {
        let allowed_before = sched_getaffinity(None)?;
        let last = (0..CpuSet::MAX_CPU)
            .rev()
            .find(|cpu| allowed_before.is_set(*cpu));
        let mut one = CpuSet::new();
        one.set(last.unwrap_or(0));
        sched_setaffinity(None, &one)?;
        Ok(OneCore { allowed_before })
    }
}

impl Drop for OneCore {
    fn drop(&mut self) {
        // If this fails, later measurements run on one core, too.
        let _ = sched_setaffinity(None, &self.allowed_before);
    }
}
