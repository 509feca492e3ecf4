//! Processes that contend for every kind of lock. A witness checks them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tenure_client::{Held, LockOptions, Locks, Wait};
use tenure_support::process::Process;
use tenure_support::wait::LONG;
use tenure_support::witness::{Witness, now, random};
use tenure_support::{Failure, wait_until};

/// The locks of [`Contest::EveryKind`]. Each name says how it is requested.
pub const NAMES: [&str; 7] = [
    "plain",
    "fenced",
    "fair",
    "read-write",
    "permits",
    "leader",
    "replicated",
];
const PERMITS: u32 = 2;

/// What the processes contend for.
#[derive(Clone, Debug)]
pub enum Contest {
    /// All of [`NAMES`], with leases that outlast a busy machine. `replicated` needs one replica.
    EveryKind,
    /// The lock with this name, with a short lease, confirmed by this many replicas.
    Replicated(String, u8),
}

/// Running processes and their witness. They are killed on drop.
pub struct Contenders {
    processes: Vec<Process>,
    contest: Contest,
    witness: Witness,
}

/// The result of a contest without overlaps.
#[derive(Debug)]
pub struct Verdict {
    /// The number of holds.
    pub holds: usize,
    /// The errors that callers got, including losses.
    pub errors: Vec<String>,
}

impl Contenders {
    /// Starts one process for each URL. `program` is the path of `tenure-child`.
    pub fn start(program: &str, urls: &[String], contest: Contest) -> Self {
        let witness = Witness::start();
        let words = match &contest {
            Contest::EveryKind => String::new(),
            Contest::Replicated(name, replicas) => format!("{name} {replicas}"),
        };
        let start = |url: &String| witness.spawn_program(program, &["contend", url, &words], &[]);
        let processes = urls.iter().map(start).collect();
        wait_until("all processes are connected", || {
            witness.log().notes("connected").len() == urls.len()
        });
        Self {
            processes,
            contest,
            witness,
        }
    }

    /// Waits until every lock has been held again.
    pub fn wait_for_progress(&self) {
        match &self.contest {
            Contest::EveryKind => self.wait_for_holds(&NAMES),
            Contest::Replicated(name, _) => self.wait_for_holds(&[name]),
        }
    }

    /// Waits until each of these locks has been held again.
    pub fn wait_for_holds(&self, names: &[&str]) {
        let start = now();
        wait_until("further holds", || {
            let log = self.witness.log();
            let is_new = |name: &str| {
                log.holds()
                    .any(|it| start < it.from && it.from < it.until && it.name == name)
            };
            match names.iter().find(|name| !is_new(name)) {
                Some(name) => Err(format!("nobody got {name}: {:?}", log.notes("error")).into()),
                None => Ok(true),
            }
        });
    }

    /// Lets the processes close their clients and end. Then checks the witness.
    pub fn finish(self) -> Verdict {
        self.processes.iter().for_each(Process::close_input);
        for process in &self.processes {
            assert!(process.wait(LONG).success(), "a process has failed");
        }
        let log = self.witness.log();
        Verdict {
            holds: log.holds().len(),
            errors: log.notes("error").to_vec(),
        }
    }
}

/// The part of one process. It contends until its input ends.
///
/// # Errors
/// If the client does not connect, or a task panics.
pub async fn contend(url: &str, contest: &str) -> Result<(), Failure> {
    let witness = Arc::new(Witness::of_parent().ok_or("no witness")?.0);
    let locks = tenure_tokio::connect(url).await?;
    witness.note("connected", "");
    let seconds = Duration::from_secs;
    let often = || LockOptions::new().renew_every(Duration::from_millis(60));
    let patient = || often().lease(seconds(60)).wait(Wait::Forever);
    let requests = match contest.split_once(' ') {
        Some((name, replicas)) => {
            let options = often().lease(seconds(1)).wait(seconds(1));
            let within = Duration::from_millis(150);
            vec![(vec![name], 1, options.replicas(replicas.parse()?, within))]
        }
        None => vec![
            (vec!["plain"], 1, patient()),
            (vec!["fenced"], 1, patient().fenced().rotate_token()),
            (vec!["plain", "fenced"], 1, patient()),
            (vec!["fair"], 1, patient().fair()),
            (vec!["read-write"], 1, patient().fair()),
            (
                vec!["read-write"],
                u32::MAX,
                patient().shared().rotate_token(),
            ),
            (vec!["permits"], PERMITS, patient().limit(PERMITS)),
            (vec!["leader"], 1, patient()),
            (vec!["replicated"], 1, patient().replicas(1, seconds(1))),
        ],
    };
    let has_ended = Arc::new(AtomicBool::new(false));
    let mut tasks = tokio::task::JoinSet::new();
    for (names, limit, options) in requests {
        let names: Vec<String> = names.into_iter().map(str::to_owned).collect();
        let (locks, has_ended) = (locks.clone(), Arc::clone(&has_ended));
        let witness = Arc::clone(&witness);
        tasks.spawn(async move {
            while !has_ended.load(Ordering::Relaxed) {
                if let Err(error) =
                    take_turn(&witness, &locks, &names, limit, options.clone()).await
                {
                    witness.note("error", &format!("{names:?}: {error}"));
                }
                // The pause lets the other processes have a turn.
                tokio::time::sleep(Duration::from_millis(10 + random() % 90)).await;
            }
        });
    }
    tokio::task::spawn_blocking(|| io::read_to_string(io::stdin())).await??;
    has_ended.store(true, Ordering::Relaxed);
    tasks.join_all().await;
    locks.close().await;
    Ok(())
}

async fn take_turn(
    witness: &Witness,
    locks: &Locks,
    names: &[String],
    limit: u32,
    options: LockOptions,
) -> Result<(), Failure> {
    match names {
        [name] if name == "leader" => {
            let request = locks.lock(name).options(options);
            // `lead` would hide a loss by waiting for the next term.
            let mut terms = 0;
            let lead = |term| {
                terms += 1;
                let working = work(witness, vec![term], limit);
                async {
                    working.await;
                    Ok::<_, Failure>(())
                }
            };
            request.lead(std::future::pending::<()>(), lead).await?;
            if terms > 1 {
                return Err("a term was lost".into());
            }
        }
        [name] => {
            let lock = locks.lock(name).options(options).acquire().await?;
            work(witness, vec![lock.held()], limit).await;
            lock.release().await?;
        }
        _ => {
            let set = locks.lock_all(names).options(options).acquire().await?;
            work(
                witness,
                set.locks().iter().map(|it| it.held()).collect(),
                limit,
            )
            .await;
            set.release().await?;
        }
    }
    Ok(())
}

/// Holds locks for a moment, or now and then for a few renewals.
async fn work(witness: &Witness, locks: Vec<Held>, limit: u32) {
    let holds = Vec::from_iter(
        locks
            .iter()
            .filter_map(|lock| Some((witness.begin(lock, limit)?, lock))),
    );
    for _ in 0..if random().is_multiple_of(7) { 20 } else { 1 } {
        tokio::time::sleep(Duration::from_millis(5)).await;
        if !holds.iter().all(|(hold, lock)| witness.confirm(hold, lock)) {
            break;
        }
    }
}
