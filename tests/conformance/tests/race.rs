//! Readers, writers and semaphore users race for one lock, on every store. A file, the witness, checks the holders independently of Tenure.
//!
//! The contenders are child processes that run this same program. For the store in memory, they are threads.

#[path = "race/once.rs"]
mod once;

use std::env;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use libtest_mimic::{Arguments, Failed, Trial};
use tempfile::TempDir;
use tenure_blocking::{BlockingLocks, Config, Error, open_with};
use tenure_conformance::backends::{Database, InDatabase};
use tenure_conformance::{Failure, Outcome, open};
use tenure_core::rng::Rng;
use tenure_support::servers::{etcd, kubernetes};
use tenure_support::{Server, ServerVersion};

const NAME: &str = "rule_s20_readers_writers_and_permits_never_conflict";
const CONTENDERS: u64 = 8;
const RACE_TIME: Duration = Duration::from_secs(10);
const MIN_GRANTS: u64 = 100;
/// The lease of the locks that are abandoned.
const SHORT_LEASE: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    let words: Vec<String> = env::args().collect();
    let child = match &words[1..] {
        [mode, url, witness, seed] if mode == "contend" => {
            Some(connect(url).and_then(|locks| contend(&locks, witness.as_ref(), seed.parse()?)))
        }
        [first, mode, url, witness] if first == "call-once" => {
            Some(once::child(mode, url, witness))
        }
        _ => None,
    };
    if let Some(result) = child {
        if let Err(why) = &result {
            eprintln!("{why}");
        }
        return ExitCode::from(u8::from(result.is_err()));
    }
    let mut trials = vec![trial("memory", || {
        let folder = TempDir::new()?;
        let (locks, witness) = (tenure_blocking::memory(), folder.path().join("witness"));
        thread::scope(|scope| {
            let contend = |seed| {
                let (locks, witness) = (&locks, &witness);
                scope.spawn(move || contend(locks, witness, seed))
            };
            let contenders: Vec<_> = (0..CONTENDERS).map(contend).collect();
            let mut ended = contenders.into_iter().map(|one| one.join());
            ended.try_for_each(|ended| ended.map_err(|_| "it has panicked")?)
        })?;
        Witness::open(&witness)?.print_summary()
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
    Trial::test(name, || race().map_err(|why| Failed::from(why.to_string())))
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
    let folder = TempDir::new()?;
    let witness = folder.path().join("witness");
    // Create the tables before the contenders start.
    connect(url)?;
    let contend = |seed: u64| {
        let mut contend = Command::new(env::current_exe()?);
        contend
            .args(["contend", url])
            .arg(&witness)
            .arg(seed.to_string());
        contend.stderr(Stdio::piped()).spawn()
    };
    let contenders = (0..CONTENDERS)
        .map(contend)
        .collect::<io::Result<Vec<_>>>()?;
    // All must have ended before a failure is reported, so that none outlives the test.
    let outputs = Vec::from_iter(contenders.into_iter().map(|one| one.wait_with_output()));
    for output in outputs {
        let output = output?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into());
        }
    }
    Witness::open(&witness)?.print_summary()
}

fn contend(locks: &BlockingLocks, witness: &Path, seed: u64) -> Outcome {
    let mut random = Rng::new(seed);
    let until = Instant::now() + RACE_TIME;
    let mut grants = 0;
    // A slow machine needs more time for enough grants.
    while Instant::now() < until || grants < MIN_GRANTS {
        let limit = [1, 1, u32::MAX, u32::MAX, 3][random.next_u64() as usize % 5];
        let request = locks.lock("a").fenced();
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
        let begun = Instant::now();
        let lock = match request.acquire() {
            // A busy server can be too slow for the short lease.
            Err(Error::Unavailable(_)) if is_abandoned => continue,
            lock => lock?,
        };
        let (waited, fence) = (begun.elapsed(), lock.fence().ok_or("no fence")?);
        let mut record = Witness::open(witness)?;
        // The lease may have ended if the machine has stalled.
        if !lock.is_held() {
            continue;
        }
        record.enter(limit, fence, waited)?;
        grants = record.grants;
        if is_abandoned {
            // Leave while the witness is still locked, because the short lease can end at any time.
            record.leave(limit)?;
            lock.abandon();
            continue;
        }
        drop(record);
        thread::sleep(Duration::from_micros(random.next_u64() % 2_000));
        Witness::open(witness)?.leave(limit)?;
        lock.release()?;
    }
    Ok(())
}

/// A file that records the current holders. The file is locked while this value exists.
struct Witness {
    file: File,
    /// The limit of each current holder.
    holder_limits: Vec<u32>,
    last_fence: u64,
    /// Whether the holder of the last fence shared the lock.
    was_shared: bool,
    grants: u64,
    longest_wait_ms: u64,
}

impl Witness {
    fn open(path: &Path) -> Result<Witness, Failure> {
        let mut options = OpenOptions::new();
        let mut file = options
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(path)?;
        file.lock()?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let numbers: Result<Vec<u64>, _> = text.split_whitespace().map(str::parse).collect();
        let numbers = numbers?;
        let (first, holder_limits) = numbers.split_at(numbers.len().min(4));
        let first = |at: usize| first.get(at).copied().unwrap_or(0);
        Ok(Witness {
            file,
            holder_limits: holder_limits.iter().map(|limit| *limit as u32).collect(),
            last_fence: first(0),
            was_shared: first(1) == 1,
            grants: first(2),
            longest_wait_ms: first(3),
        })
    }

    fn enter(&mut self, limit: u32, fence: u64, waited: Duration) -> Outcome {
        self.holder_limits.push(limit);
        let lowest_limit = self.holder_limits.iter().min().copied().unwrap_or(u32::MAX);
        if self.holder_limits.len() > lowest_limit as usize {
            return Err(format!(
                "too many holders; their limits are {:?}",
                self.holder_limits
            )
            .into());
        }
        let joins = fence == self.last_fence && self.was_shared && limit > 1;
        if fence <= self.last_fence && !joins {
            return Err(format!("fence {fence} after {}", self.last_fence).into());
        }
        (self.last_fence, self.was_shared) = (fence, limit > 1);
        self.grants += 1;
        if limit == 1 {
            let waited = waited.as_millis() as u64;
            self.longest_wait_ms = self.longest_wait_ms.max(waited);
        }
        self.write()
    }

    fn leave(&mut self, limit: u32) -> Outcome {
        let at = self.holder_limits.iter().position(|other| *other == limit);
        self.holder_limits
            .swap_remove(at.ok_or("the holder is not recorded")?);
        self.write()
    }

    fn write(&mut self) -> Outcome {
        let shared = u64::from(self.was_shared);
        let mut text = format!(
            "{} {shared} {} {}",
            self.last_fence, self.grants, self.longest_wait_ms
        );
        for limit in &self.holder_limits {
            text += &format!(" {limit}");
        }
        self.file.rewind()?;
        self.file.set_len(0)?;
        Ok(self.file.write_all(text.as_bytes())?)
    }

    fn print_summary(self) -> Outcome {
        println!(
            "{} grants; a writer waited for {} ms at most",
            self.grants, self.longest_wait_ms
        );
        Ok(())
    }
}
