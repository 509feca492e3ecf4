//! Compares the step driver with the tokio client.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use tenure_blocking::{Config, SystemHost, step_driver};
use tenure_core::{Driver, EventKind, LeaseConfig, Options, Step, Wait};
use tenure_support::{Sentinels, Server, ServerVersion};

use crate::BenchResult;
use crate::clients::{run_all, runtime};
use crate::measure::{in_turns, median};
use crate::table::Unit;

const ROUNDS: usize = 5;
const ROUND_TIME: Duration = Duration::from_secs(1);
const LEASE: LeaseConfig = LeaseConfig::new(Duration::from_secs(30));

pub(crate) fn compare() -> BenchResult<()> {
    let server = Server::start(ServerVersion::Redis86, &[])?;
    let all = Sentinels::setup(ServerVersion::Redis86)
        .replicas(1)
        .start()?;
    println!("| pairs per second | locks | step driver | tokio | x |");
    println!("|---|--:|--:|--:|--:|");
    for (name, url) in [
        ("one server", server.url()),
        ("behind sentinels", all.url()),
    ] {
        for count in [1, 64] {
            let mut driver = step_driver(&Config::from_url(&url)?)?;
            let runtime = runtime()?;
            let locks = runtime.block_on(tenure_tokio::connect(&url))?;
            let rates = in_turns(ROUNDS, &mut [true, false], |is_driver| {
                let began = Instant::now();
                let pairs = match is_driver {
                    true => pairs_of_driver(&mut driver, count, began)?,
                    false => pairs_of_tasks(&runtime, &locks, count, began)?,
                };
                Ok(f64::from(pairs) / began.elapsed().as_secs_f64())
            })?;
            let [ours, tokio] = [0, 1].map(|at| median(rates[at].iter().copied()));
            let factor = Unit::Factor.show(ours / tokio);
            let [ours, tokio] = [ours, tokio].map(|rate| Unit::PerSecond.show(rate));
            println!("| {name} | {count} | {ours} | {tokio} | {factor} |");
        }
    }
    Ok(())
}

/// Keeps `count` locks busy for one round.
fn pairs_of_driver(
    driver: &mut Driver<SystemHost>,
    count: usize,
    began: Instant,
) -> BenchResult<u32> {
    let mut pairs = 0;
    let mut numbers = 0..;
    let mut acquire = |driver: &mut Driver<SystemHost>| {
        let name = format!("n{}", numbers.next().unwrap_or(0) % (2 * count));
        driver.acquire(name, LEASE, Wait::Forever, Options::NONE)
    };
    for _ in 0..count {
        acquire(driver)?;
    }
    while !driver.is_idle() {
        match driver.step() {
            Step::Lock(event) => match event.kind {
                EventKind::Acquired { .. } => driver.release(event.id),
                EventKind::Released { confirmed: true } => {
                    pairs += 1;
                    if began.elapsed() < ROUND_TIME {
                        acquire(driver)?;
                    }
                }
                other => return Err(format!("{other:?}").into()),
            },
            Step::Sleep(sleep) => driver.host_mut().sleep(sleep),
            _ => {}
        }
    }
    Ok(pairs)
}

/// Lets each of `count` tasks take and release a lock for one round.
pub(crate) fn pairs_of_tasks(
    runtime: &tokio::runtime::Runtime,
    locks: &tenure_client::Locks,
    count: usize,
    began: Instant,
) -> BenchResult<u32> {
    let pairs = Arc::new(AtomicU32::new(0));
    run_all(runtime, count, |task| {
        let (locks, pairs, name) = (locks.clone(), pairs.clone(), format!("n{task}"));
        async move {
            while began.elapsed() < ROUND_TIME {
                assert!(locks.acquire(&name).await?.release().await?.confirmed);
                pairs.fetch_add(1, Relaxed);
            }
            Ok(())
        }
    })?;
    Ok(pairs.load(Relaxed))
}
