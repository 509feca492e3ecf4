//! Processes that race for locks.
//!
//! Some processes are killed while they hold a lock. Such a lock must become free soon after its
//! lease ends, and not earlier.

use std::os::unix::process::ExitStatusExt as _;
use std::thread;
use std::time::Duration;

use tenure_blocking::{BlockingLocks, Config};

use crate::assert_in_time;
use crate::process::{Signal, signal};
use crate::witness::{Log, Witness, now, random};

/// Long enough for a busy machine to renew a lock, and short enough for many processes to die.
const LEASE: Duration = Duration::from_millis(500);
/// Much longer than a waiter needs to acquire an expired lock.
const SOON: Duration = Duration::from_secs(3);
/// The longest wait of a request after the end of a race. It is less than [`SOON`], so a slow
/// connection does not count as a late take-over.
const MAX_LATE_WAIT: Duration = Duration::from_secs(2);
const NEVER: Duration = Duration::from_micros(u64::MAX);
/// The lease of session locks. It does not end during a race, so only the end of a session frees
/// the lock of a killed process.
const SESSION_LEASE: Duration = Duration::from_mins(10);
/// How long after the end of a race a process may still wait for a lock that it must get.
const MAX_OVERTIME: Duration = Duration::from_mins(2);

/// The settings of a race.
pub struct Race<'a> {
    /// The name of the calling test. Each child process runs only this test, which must call
    /// [`compete`].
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
    /// If a lock had two holders, or a fence did not increase. Also if a lock of a killed process
    /// became free too early, or most of them too late.
    pub fn run(&self) {
        let witness = Witness::start();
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
        let log = witness.log();
        let delays = take_over_delays(&log);
        assert_eq!(
            delays.len(),
            self.urls.len() - 1,
            "one take-over for each kill"
        );
        let median = delays[delays.len() / 2];
        assert_in_time!(
            median < SOON,
            "locks of killed processes stay taken: {delays:?}"
        );
        let (names, grants) = (self.names, log.holds().len());
        println!("{names} names, {grants} grants; half of the take-overs within {median:?}");
    }

    /// Runs a child process to its end. Returns whether it was killed.
    fn is_killed(&self, url: &str, witness: &Witness, [start, dies_at]: [Duration; 2]) -> bool {
        let [start, time, dies_at] =
            [start, self.time, dies_at].map(|it| it.as_micros().to_string());
        let process = witness.spawn(
            self.test,
            &[url, &self.names.to_string(), &start, &time, &dies_at],
        );
        let status = process.wait(self.time + 2 * MAX_OVERTIME);
        let is_killed = status.signal() == Some(Signal::KILL.as_raw());
        assert!(status.success() || is_killed, "{status}");
        is_killed
    }
}

/// If this process is a child of a race, runs its part and returns `true`.
pub fn compete(connect: impl Fn(&str) -> BlockingLocks) -> bool {
    let Some((witness, words)) = Witness::of_parent() else {
        return false;
    };
    let names: u64 = words[1].parse().unwrap();
    let [start, time, dies_at] = [2, 3, 4].map(|at| duration(&words[at]));
    let locks = connect(&words[0]);
    let is_session = has_session_locks(&words[0]);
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
        // The wait also limits the time to connect, and a slow machine may need more than a lease
        // for that.
        let wait = left.max(overtime.clamp(LEASE, MAX_LATE_WAIT));
        // Each process begins with lock 0 and dies with it. So a take-over follows every kill, even
        // on a slow machine.
        let name = if has_held && requested_at < dies_at {
            random() % names
        } else {
            0
        };
        let request = locks.request(format!("{name} of {names}")).wait(wait);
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
        assert!(is_session || lock.fence().is_some());
        let Some(hold) = witness.begin(&lock.held(), 1) else {
            continue;
        };
        if name == 0 {
            witness.note(&hold.id.to_string(), &requested_at.as_micros().to_string());
        }
        if must_die && name == 0 && hold.from > dies_at {
            // A session lock is free as soon as its holder dies.
            if !is_session {
                witness.record(
                    &hold,
                    (requested_at + LEASE).max(hold.from + lock.remaining()),
                );
            }
            witness.note("killed", &hold.id.to_string());
            signal(std::process::id(), Signal::KILL);
        }
        thread::yield_now();
        has_held |= witness.confirm(&hold, &lock.held());
        let _ = lock.release();
    }
}

/// Returns how long each lock of a killed process stayed free although it was wanted, in order.
///
/// The note with the id of a hold says when it was requested.
fn take_over_delays(log: &Log) -> Vec<Duration> {
    let killed = log
        .holds()
        .filter(|hold| log.notes("killed").contains(&hold.id.to_string()));
    let mut delays = Vec::from_iter(killed.filter_map(|dead| {
        let later = log
            .holds()
            .filter(|it| it.name == dead.name && it.from > dead.from);
        let next = later.min_by_key(|hold| hold.from)?;
        let requested_at = duration(&log.notes(&next.id.to_string())[0]);
        Some(next.from.saturating_sub(dead.until.max(requested_at)))
    }));
    delays.sort();
    delays
}

fn has_session_locks(url: &str) -> bool {
    let config = Config::from_url(url).unwrap();
    config.database().is_some_and(|url| url.has_session_locks())
}

fn duration(micros: &str) -> Duration {
    Duration::from_micros(micros.parse().unwrap())
}
