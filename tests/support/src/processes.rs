//! Processes that race for locks. Each holder appends to a file, the witness, which is checked independently of Tenure.
//!
//! Some processes are killed while they hold a lock. Such a lock must become free soon after its lease ends, and not earlier.

use std::collections::{HashMap, HashSet};
use std::env;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, SystemTime};

use rustix::process::{Signal, getpid, kill_process};
use tenure_blocking::{BlockingLocks, Config};

/// Long enough for a busy machine to renew a lock, and short enough for many processes to die.
const LEASE: Duration = Duration::from_millis(500);
/// The environment variable that passes the parameters to a child process.
const VARIABLE: &str = "TENURE_RACE";
/// Much longer than a waiter needs to acquire an expired lock.
const SOON: Duration = Duration::from_secs(3);
/// The longest wait of a request after the end of a race. It is less than [`SOON`], so a slow connection does not count as a late take-over.
const MAX_LATE_WAIT: Duration = Duration::from_secs(2);
const NEVER: Duration = Duration::from_micros(u64::MAX);
/// The lease of session locks. It does not end during a race, so only the end of a session frees the lock of a killed process.
const SESSION_LEASE: Duration = Duration::from_secs(600);
/// How long after the end of a race a process may still wait for a lock that it must get.
const MAX_OVERTIME: Duration = Duration::from_secs(120);

/// The settings of a race.
pub struct Race<'a> {
    /// The name of the calling test. Each child process runs only this test, which must call [`compete`].
    pub test: &'static str,
    /// One URL for each process.
    pub urls: &'a [String],
    /// The number of locks.
    pub names: usize,
    /// The duration of the race. In its second half, requests are fair.
    pub time: Duration,
}

impl Race<'_> {
    /// Runs the processes. All but one are killed, one after another, and started again.
    ///
    /// # Panics
    /// If a lock had two holders, or a fence did not increase. Also if a lock of a killed process became free too early, or most of them
    /// too late.
    pub fn run(&self) {
        let folder = tempfile::tempdir().unwrap();
        let witness = folder.path().join("witness");
        File::create(&witness).unwrap();
        let start = now();
        thread::scope(|scope| {
            for (number, url) in (1..).zip(self.urls) {
                let witness = &witness;
                scope.spawn(move || {
                    let mut dies_at = start + self.time * number / self.urls.len() as u32;
                    while self.is_killed(url, witness, [start, dies_at]) {
                        dies_at = NEVER;
                    }
                });
            }
        });
        let log = fs::read_to_string(witness).unwrap();
        let is_session = has_session_locks(&self.urls[0]);
        let mode = if is_session { "session" } else { "table" };
        let summary = check_log(&log, self.urls.len() - 1, !is_session);
        println!("{mode}, {} names: {summary}", self.names);
    }

    /// Runs a child process to its end. Returns whether it was killed.
    fn is_killed(&self, url: &str, witness: &Path, times: [Duration; 2]) -> bool {
        let [start, dies_at] = times.map(|time| time.as_micros());
        let (names, time, witness) = (self.names, self.time.as_micros(), witness.display());
        let parameters = format!("{url} {witness} {names} {start} {time} {dies_at}");
        let status = Command::new(env::current_exe().unwrap())
            .args([self.test, "--exact", "--nocapture"])
            .env(VARIABLE, parameters)
            .stdout(Stdio::null())
            .status()
            .unwrap();
        let is_killed = status.signal() == Some(Signal::KILL.as_raw());
        assert!(status.success() || is_killed, "{status}");
        is_killed
    }
}

/// If this process is a child of a race, runs its part and returns `true`.
pub fn compete(connect: impl Fn(&str) -> BlockingLocks) -> bool {
    let Ok(parameters) = env::var(VARIABLE) else {
        return false;
    };
    let words: Vec<&str> = parameters.split(' ').collect();
    let names: u64 = words[2].parse().unwrap();
    let [start, time, dies_at] = [3, 4, 5].map(|at| duration(words[at]));
    let locks = connect(words[0]);
    let mut witness = File::options().append(true).open(words[1]).unwrap();
    let mut write = |line: String| witness.write_all(line.as_bytes()).unwrap();
    let is_session = has_session_locks(words[0]);
    let must_die = dies_at < start + time;
    let mut has_held = false;
    let mut last_error = None;
    loop {
        let requested_at = now();
        let left = (start + time).saturating_sub(requested_at);
        if left.is_zero() && has_held && !must_die {
            return true;
        }
        let overtime = requested_at.saturating_sub(start + time);
        assert!(
            overtime < MAX_OVERTIME,
            "no lock is granted: {last_error:?}"
        );
        // The wait also limits the time to connect, and a slow machine may need more than a lease for that.
        let wait = left.max(overtime.clamp(LEASE, MAX_LATE_WAIT));
        // Each process begins with lock 0 and dies with it. So a take-over follows every kill, even on a slow machine.
        let random = RandomState::new().hash_one(0);
        let name = if has_held && requested_at < dies_at {
            random % names
        } else {
            0
        };
        let request = locks.lock(format!("{name} of {names}")).wait(wait);
        let request = match left < time / 2 {
            _ if is_session => request.lease(SESSION_LEASE),
            true => request.lease(LEASE).fenced().fair(),
            false => request.lease(LEASE).fenced(),
        };
        let lock = match request.acquire() {
            Ok(lock) => lock,
            // The time is over, or the connection was cut.
            Err(error) if error.is_retryable() => {
                last_error = Some(error);
                continue;
            }
            Err(error) => panic!("{error:?}"),
        };
        let taken = now();
        let (id, ends) = match is_session {
            // A session lock has no fence, and is free as soon as its holder dies.
            true => (random, taken),
            false => (
                lock.fence().unwrap(),
                (requested_at + LEASE).max(taken + lock.remaining()),
            ),
        };
        let hold = format!("{name}/{id}");
        let times = [requested_at, taken, ends].map(|time| time.as_micros().to_string());
        write(format!("took {hold} {}\n", times.join(" ")));
        if must_die && name == 0 && taken > dies_at && lock.is_held() {
            kill_process(getpid(), Signal::KILL).unwrap();
        }
        write(format!("left {hold}\n"));
        if lock.is_held() {
            has_held = true;
        } else {
            // The process has stalled for a whole lease, so its lines may be out of order.
            write(format!("lost {hold}\n"));
        }
        let _ = lock.release();
    }
}

/// The state of one lock name while the log is read.
#[derive(Default)]
struct NameState<'a> {
    fence: u64,
    /// The current holder, and the end of its lease.
    held: Option<(&'a str, Duration)>,
}

/// Checks what the processes have written, and returns a summary.
fn check_log(log: &str, kills: usize, is_fenced: bool) -> String {
    let holds = |prefix| {
        log.lines()
            .filter_map(move |line| line.strip_prefix(prefix))
    };
    let left: HashSet<&str> = holds("left ").collect();
    let lost: HashSet<&str> = holds("lost ").collect();
    let mut names: HashMap<&str, NameState<'_>> = HashMap::new();
    let mut granted = 0;
    let mut delays = Vec::new();
    for line in log.lines() {
        let words: Vec<&str> = line.split(' ').collect();
        let hold = words[1];
        if lost.contains(hold) {
            continue;
        }
        let (name, fence) = hold.split_once('/').unwrap();
        let name = names.entry(name).or_default();
        if words[0] == "left" {
            name.held = None;
            continue;
        }
        let [requested_at, taken, ends] = [2, 3, 4].map(|at| duration(words[at]));
        if let Some((other, free)) = name.held {
            // The previous holder must have been killed, so it must have no `left` line.
            assert!(!left.contains(other), "{other} and {hold} are held at once");
            assert!(taken >= free, "{hold} came {:?} too early", free - taken);
            delays.push(taken - free.max(requested_at));
        }
        let fence = fence.parse().unwrap();
        assert!(
            !is_fenced || fence > name.fence,
            "{hold} came after {}",
            name.fence
        );
        *name = NameState {
            fence,
            held: Some((hold, ends)),
        };
        granted += 1;
    }
    assert_eq!(delays.len(), kills, "one take-over for each kill");
    delays.sort();
    let median = delays.get(delays.len() / 2).copied().unwrap_or_default();
    let longest = delays.last().copied().unwrap_or_default();
    assert!(
        median < SOON,
        "locks of killed processes stay taken: {delays:?}"
    );
    format!(
        "{granted} locks granted, {} of them after a holder was killed: half within {median:?} of the end of its lease or session, all within {longest:?}",
        delays.len(),
    )
}

/// Returns the time of the wall clock, which the server uses for leases.
fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap()
}

fn has_session_locks(url: &str) -> bool {
    let config = Config::from_url(url).unwrap();
    config.database().is_some_and(|url| url.has_session_locks())
}

fn duration(micros: &str) -> Duration {
    Duration::from_micros(micros.parse().unwrap())
}
