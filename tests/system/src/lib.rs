//! Processes that contend for every kind of lock. They write each hold to a file, the witness, which is checked independently of Tenure.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use tenure_client::{Held, LockOptions, Locks, Wait};

use tenure_support::Folder;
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
#[derive(Debug)]
pub struct Contenders {
    processes: Vec<Child>,
    contest: Contest,
    folder: Folder,
}

/// The result of a contest without overlaps.
#[derive(Debug)]
pub struct Verdict {
    /// The number of holds.
    pub holds: usize,
    /// The errors that callers got, including losses.
    pub errors: Vec<String>,
}

/// A time during which a process was sure to hold a lock.
#[derive(Clone, Copy, Debug)]
struct Hold {
    from_us: u64,
    until_us: u64,
    /// How many holders this one allows, including itself.
    limit: u64,
    /// Zero for none.
    fence: u64,
}

impl Contenders {
    /// Starts one process for each URL. `program` is the path of `tenure-child`.
    ///
    /// # Errors
    /// If a process does not start.
    pub fn start(program: &str, urls: &[String], contest: Contest) -> Result<Self, Failure> {
        let mut all = Self {
            processes: Vec::new(),
            contest,
            folder: Folder::new()?,
        };
        File::create(all.witness())?;
        let contest = match &all.contest {
            Contest::EveryKind => String::new(),
            Contest::Replicated(name, replicas) => format!("{name} {replicas}"),
        };
        for url in urls {
            let process = Command::new(program)
                .args(["contend", url, &contest])
                .stdin(Stdio::piped())
                .stdout(File::options().append(true).open(all.witness())?)
                .spawn()?;
            all.processes.push(process);
        }
        Ok(all)
    }

    /// Waits until every lock has been acquired and released again.
    ///
    /// # Errors
    /// On timeout.
    pub fn wait_for_progress(&self) -> Result<(), Failure> {
        match &self.contest {
            Contest::EveryKind => self.wait_for_holds(&NAMES),
            Contest::Replicated(name, _) => self.wait_for_holds(&[name]),
        }
    }

    /// Waits until each of these locks has been acquired and released again.
    ///
    /// # Errors
    /// On timeout.
    pub fn wait_for_holds(&self, names: &[&str]) -> Result<(), Failure> {
        let (start, known) = (now_us(), fs::metadata(self.witness())?.len());
        wait_until("further holds", || {
            let log = fs::read_to_string(self.witness())?;
            let holds = holds(&log[usize::try_from(known)?..]);
            let is_new = |holds: &Vec<Hold>| holds.iter().any(|hold| hold.from_us > start);
            match names.iter().find(|it| !holds.get(*it).is_some_and(is_new)) {
                Some(name) => Err(format!("nobody got {name}; errors: {:?}", errors(&log)).into()),
                None => Ok(true),
            }
        });
        Ok(())
    }

    /// Lets the processes close their clients and end. Then checks the witness.
    ///
    /// # Errors
    /// If a process failed, if a lock had too many holders, or if a fence did not increase.
    pub fn finish(mut self) -> Result<Verdict, Failure> {
        for process in &mut self.processes {
            drop(process.stdin.take());
        }
        for process in &mut self.processes {
            wait_until("the end of a process", || Ok(process.try_wait()?.is_some()));
            if !process.wait()?.success() {
                return Err("a process has failed".into());
            }
        }
        judge(&fs::read_to_string(self.witness())?)
    }

    fn witness(&self) -> PathBuf {
        self.folder.path().join("witness")
    }
}

impl Drop for Contenders {
    fn drop(&mut self) {
        for process in &mut self.processes {
            process.kill().and_then(|()| process.wait()).ok();
        }
    }
}

fn judge(log: &str) -> Result<Verdict, Failure> {
    let mut count = 0;
    for (name, mut holds) in holds(log) {
        holds.sort_by_key(|hold| hold.from_us);
        count += holds.len();
        let (mut current, mut last_fence) = (Vec::<Hold>::new(), 0);
        for hold in holds {
            current.retain(|other| other.until_us > hold.from_us);
            current.push(hold);
            if current.iter().any(|it| it.limit < current.len() as u64) {
                return Err(format!("holds of {name} overlap: {current:?}").into());
            }
            if hold.fence != 0 && hold.fence <= last_fence {
                return Err(format!("{hold:?} of {name} follows the fence {last_fence}").into());
            }
            last_fence = last_fence.max(hold.fence);
        }
    }
    Ok(Verdict {
        holds: count,
        errors: errors(log),
    })
}

fn holds(log: &str) -> BTreeMap<&str, Vec<Hold>> {
    let mut holds = BTreeMap::<_, Vec<_>>::new();
    for line in log.lines().filter_map(|line| line.strip_prefix("held ")) {
        let mut words = line.split(' ');
        let name = words.next().unwrap_or_default();
        let numbers: Vec<u64> = words.filter_map(|word| word.parse().ok()).collect();
        if let [from_us, until_us, limit, fence] = numbers[..] {
            holds.entry(name).or_default().push(Hold {
                from_us,
                until_us,
                limit,
                fence,
            });
        }
    }
    holds
}

fn errors(log: &str) -> Vec<String> {
    let errors = log.lines().filter(|line| !line.starts_with("held "));
    errors.map(str::to_owned).collect()
}

/// The part of one process. It contends until its input ends. Its output is the witness.
///
/// # Errors
/// If the client does not connect, or a task panics.
pub async fn contend(url: &str, contest: &str) -> Result<(), Failure> {
    let locks = tenure_tokio::connect(url).await?;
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
        tasks.spawn(async move {
            while !has_ended.load(Ordering::Relaxed) {
                if let Err(error) = take_turn(&locks, &names, limit, options.clone()).await {
                    write(&format!("{names:?}: {error}"));
                }
                // The pause lets the other processes have a turn.
                tokio::time::sleep(Duration::from_millis(10 + now_us() % 90)).await;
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
                work(vec![term], limit)
            };
            request.lead(std::future::pending::<()>(), lead).await?;
            if terms > 1 {
                return Err("a term was lost".into());
            }
        }
        [name] => {
            let lock = locks.lock(name).options(options).acquire().await?;
            work(vec![lock.held()], limit).await;
            lock.release().await?;
        }
        _ => {
            let set = locks.lock_all(names).options(options).acquire().await?;
            work(set.locks().iter().map(|it| it.held()).collect(), limit).await;
            set.release().await?;
        }
    }
    Ok(())
}

/// Holds locks for a moment, or now and then for a few renewals.
///
/// A time is recorded only if the locks were still held after it was read. So a stalled process causes no false overlap.
async fn work(locks: Vec<Held>, limit: u32) {
    let from = now_us();
    let mut until = None;
    for _ in 0..if from.is_multiple_of(7) { 20 } else { 1 } {
        tokio::time::sleep(Duration::from_millis(5)).await;
        let now = now_us();
        if !locks.iter().all(Held::is_held) {
            break;
        }
        until = Some(now);
    }
    let Some(until) = until else { return };
    for lock in locks {
        let name = String::from_utf8_lossy(lock.name());
        let fence = lock.fence().unwrap_or_default();
        write(&format!("held {name} {from} {until} {limit} {fence}"));
    }
}

/// Appends a line with one write, so that the lines of processes do not mix.
fn write(line: &str) {
    let written = io::stdout().write_all(format!("{line}\n").as_bytes());
    written.expect("the witness can be written");
}

fn now_us() -> u64 {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(now.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::judge;

    #[test]
    fn the_witness_finds_overlaps_and_falling_fences() {
        for (log, is_right) in [
            ("held a 1 5 1 1\nheld a 6 9 1 2\nheld b 2 7 1 0", true),
            ("held a 1 5 1 0\nheld a 4 9 1 0", false),
            ("held a 1 5 1 2\nheld a 6 9 1 2", false),
            ("held a 1 9 2 0\nheld a 2 9 2 0", true),
            ("held a 1 9 2 0\nheld a 2 9 2 0\nheld a 3 4 2 0", false),
            ("held a 1 9 1 0\nheld a 2 3 99 0", false),
        ] {
            assert_eq!(judge(log).is_ok(), is_right, "{log}");
        }
    }
}
