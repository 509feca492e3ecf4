//! Readers, writers and semaphore users race for one lock, on every store. A witness checks the
//! holders.
//!
//! The contenders are child processes that run this same program. For the store in memory, they are
//! threads.

#[path = "race/once.rs"]
mod once;

use std::process::{ExitCode, Termination as _};
use std::thread;
use std::time::{Duration, Instant};

use libtest_mimic::{Arguments, Trial};
use tempfile::TempDir;
use tenure_blocking::{BlockingLocks, Config, Error, open_with};
use tenure_conformance::backends::{Database, InDatabase};
use tenure_conformance::{Failure, Outcome, open};
use tenure_core::rng::Rng;
use tenure_support::retry::verdict;
use tenure_support::servers::{etcd, kubernetes};
use tenure_support::witness::Witness;
use tenure_support::{Server, ServerVersion};

const NAME: &str = "rule_s20_readers_writers_and_permits_never_conflict";
const CONTENDERS: u64 = 8;
const RACE_TIME: Duration = Duration::from_secs(10);
const MIN_GRANTS: usize = 100;
/// The lease of the locks that are abandoned.
const SHORT_LEASE: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    if let Some((witness, words)) = Witness::of_parent() {
        let result = match &words[..] {
            [_, url, seed] => {
                connect(url).and_then(|locks| contend(&locks, &witness, seed.parse()?))
            }
            words => once::child(&words[0], &words[1], witness),
        };
        return result.report();
    }
    let mut trials = vec![trial("memory", || {
        let (locks, witness) = (tenure_blocking::memory(), Witness::start());
        thread::scope(|scope| {
            let contend = |seed| {
                let (locks, witness) = (&locks, &witness);
                scope.spawn(move || contend(locks, witness, seed))
            };
            let contenders: Vec<_> = (0..CONTENDERS).map(contend).collect();
            let mut ended = contenders.into_iter().map(|one| one.join());
            ended.try_for_each(|ended| ended.map_err(|_| "it has panicked")?)
        })
    })];
    trials.push(trial("SQLite", || {
        let folder = TempDir::new()?;
        race(&format!(
            "sqlite:{}",
            folder.path().join("locks.db").display()
        ))
    }));
    for kind in ServerVersion::selected() {
        trials.push(trial(&kind.to_string(), move || {
            race(&Server::start(kind, &[])?.url())
        }));
    }
    for kind in Database::ALL {
        trials.push(trial(kind.name(), move || {
            race(&InDatabase::on_own_server(kind)?.url())
        }));
    }
    trials.extend(swap_trials(NAME, race));
    trials.extend(once::trials());
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

fn trial(store: &str, race: impl FnOnce() -> Outcome + Send + 'static) -> Trial {
    named_trial(format!("{NAME}::{store}"), race)
}

fn named_trial(name: String, race: impl FnOnce() -> Outcome + Send + 'static) -> Trial {
    Trial::test(name, || verdict(race()))
}

fn connect(url: &str) -> Result<BlockingLocks, Failure> {
    let locks = open_with(&Config::from_url(url)?, open)?;
    // With many processes, a busy machine can take longer to connect than one call waits.
    for _ in 0..10 {
        match locks.ready() {
            Err(error) if error.is_retryable() => {}
            result => return Ok(result.map(|()| locks)?),
        }
    }
    Err(format!("no connection to {url}").into())
}

/// Returns a trial for etcd and one for Kubernetes, if these stores are built.
fn swap_trials(name: &str, race: fn(&str) -> Outcome) -> Vec<Trial> {
    let mut trials = Vec::new();
    if cfg!(feature = "etcd") {
        trials.push(named_trial(format!("{name}::etcd"), move || {
            race(&etcd::Server::start(&[]).url())
        }));
    }
    if cfg!(feature = "kubernetes") {
        trials.push(named_trial(format!("{name}::Kubernetes"), move || {
            let namespace = kubernetes::Server::start(&[]).namespace(kubernetes::ALL_RIGHTS);
            race(&(namespace.url() + "&max_clock_difference=0s"))
        }));
    }
    trials
}

fn race(url: &str) -> Outcome {
    let witness = Witness::start();
    // Create the tables before the contenders start.
    connect(url)?;
    let contend = |seed: u64| witness.spawn(NAME, &["contend", url, &seed.to_string()]);
    for contender in Vec::from_iter((0..CONTENDERS).map(contend)) {
        assert!(contender.wait(30 * RACE_TIME).success());
    }
    println!("{} grants", witness.log().holds().len());
    Ok(())
}

fn contend(locks: &BlockingLocks, witness: &Witness, seed: u64) -> Outcome {
    let mut random = Rng::new(seed);
    let until = Instant::now() + RACE_TIME;
    // A slow machine needs more time for enough grants.
    while Instant::now() < until || witness.log().holds().len() < MIN_GRANTS {
        let limit = [1, 1, u32::MAX, u32::MAX, 3][random.next_u64() as usize % 5];
        let request = locks.request("a").fenced();
        let request = match limit {
            1 if random.next_u64().is_multiple_of(2) => request.fair(),
            1 => request,
            u32::MAX => request.shared(),
            limit => request.limit(limit),
        };
        let is_abandoned = random.next_u64().is_multiple_of(300);
        let request = match is_abandoned {
            true => request.lease(SHORT_LEASE).no_renew(),
            false => request,
        };
        let lock = match request.acquire() {
            // A busy server can be too slow for the short lease.
            Err(Error::Unavailable(_)) if is_abandoned => continue,
            lock => lock?,
        };
        lock.fence().ok_or("no fence")?;
        let work = Duration::from_micros(random.next_u64() % 2_000);
        witness.watch(&lock.held(), limit, || thread::sleep(work));
        match is_abandoned {
            true => lock.abandon(),
            false => drop(lock.release()?),
        }
    }
    Ok(())
}
