//! Checks a race independently of Tenure. Threads and processes append their holds to one file.
//!
//! A time is recorded only if the lock was still held after the clock was read. So a stalled
//! process causes no false overlap.

mod log;

use std::ffi::OsStr;
use std::fmt::Display;
use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::mem::DropGuard;
use std::path::Path;
use std::process::Stdio;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use std::{env, thread};

use rustix::time::{ClockId, clock_gettime};
use tenure_client::{Cause, Error, Held};

pub use self::log::{Hold, Log};
use crate::process::{Launch, Process};
use crate::retry::VIOLATION;
use crate::{Folder, locked};

/// Passes the path of the file and the parameters to a racing process, one on each line.
const VARIABLE: &str = "TENURE_RACE";

/// A kill can cut a write where it crosses a page. So lines are padded to a size that divides one.
const LINE: usize = 128;

/// The record of a race.
///
/// The witness of the test checks the record when it is dropped, and panics after a violation. So
/// a test that ends early, even with a timeout, cannot hide one.
pub struct Witness {
    file: File,
    /// The unread part of the file, and what came before it.
    unread: File,
    log: Mutex<Log>,
    /// Only the witness of the test has the folder.
    folder: Option<Folder>,
}

impl Witness {
    /// Begins the record of a test.
    pub fn start() -> Witness {
        let folder = Folder::new().unwrap();
        Witness::open(&folder.path().join("witness"), Some(folder))
    }

    /// If a witness has started this process, returns that witness and the parameters.
    pub fn of_parent() -> Option<(Witness, Vec<String>)> {
        let text = env::var(VARIABLE).ok()?;
        let mut lines = text.split('\n');
        let witness = Witness::open(lines.next()?.as_ref(), None);
        Some((witness, lines.map(str::to_owned).collect()))
    }

    fn open(path: &Path, folder: Option<Folder>) -> Witness {
        Witness {
            file: File::options()
                .create(true)
                .append(true)
                .open(path)
                .unwrap(),
            unread: File::open(path).unwrap(),
            log: Mutex::default(),
            folder,
        }
    }

    /// Runs one test of this program in a new process. It must call [`Witness::of_parent`] first.
    pub fn spawn(&self, test: &str, parameters: &[&str]) -> Process {
        let arguments = [test, "--exact", "--nocapture"];
        self.spawn_program(env::current_exe().unwrap(), &arguments, parameters)
    }

    /// Like [`Witness::spawn`], for another program.
    pub fn spawn_program(
        &self,
        program: impl AsRef<OsStr>,
        arguments: &[&str],
        parameters: &[&str],
    ) -> Process {
        let path = self.folder.as_ref().unwrap().path().join("witness");
        let lines = [&[path.to_str().unwrap()], parameters].concat();
        let mut launch = Launch::new(program, &Folder::new().unwrap());
        launch
            .command
            .args(arguments)
            .env(VARIABLE, lines.join("\n"));
        launch.command.stderr(Stdio::inherit());
        launch.start(|_| true).unwrap()
    }

    /// Records that a lock is held now. Returns `None` if it is already lost.
    ///
    /// `limit` is the number of holders that this one allows, including itself.
    pub fn begin(&self, lock: &Held, limit: u32) -> Option<Hold> {
        let hold = Hold {
            fence: lock.fence(),
            limit,
            ..Hold::new(&String::from_utf8_lossy(lock.name()))
        };
        self.confirm(&hold, lock).then_some(hold)
    }

    /// Records that a hold has lasted until now. Returns `false` if the lock is lost.
    pub fn confirm(&self, hold: &Hold, lock: &Held) -> bool {
        let time = now();
        lock.is_held().then(|| self.record(hold, time)).is_some()
    }

    /// Does the work, and records the hold around it.
    ///
    /// # Panics
    /// If the store has taken the lock away before the end of its lease.
    pub fn watch(&self, lock: &Held, limit: u32, work: impl FnOnce()) {
        let valid_until = now() + lock.remaining();
        if let Some(hold) = self.begin(lock, limit) {
            work();
            self.confirm(&hold, lock);
        }
        if let Err(Error::Lost(lost)) = lock.check() {
            let has_expired = matches!(lost.cause, Cause::Expired { .. }) || now() >= valid_until;
            assert!(has_expired, "the lock was taken from its holder: {lost:?}");
        }
    }

    /// Records that a hold lasts until this time.
    pub fn record(&self, hold: &Hold, until: Duration) {
        self.write(&hold.line(until));
    }

    /// Records the stored result that a caller of `once` has got.
    pub fn result(&self, name: &str, value: u64) {
        self.write(&log::result_line(name, value, now()));
    }

    /// Records something for the test. The witness does not check it.
    pub fn note(&self, kind: &str, text: &str) {
        self.write(&log::note_line(kind, text));
    }

    /// Returns all that has been recorded.
    pub fn log(&self) -> MutexGuard<'_, Log> {
        let mut log = locked(&self.log);
        log.feed(&io::read_to_string(&self.unread).unwrap());
        log
    }

    /// Appends a line with one write, so that the lines of processes do not mix.
    fn write(&self, line: &str) {
        let padding = " ".repeat(LINE - 1 - line.len() % LINE);
        (&self.file)
            .write_all(format!("{line}{padding}\n").as_bytes())
            .unwrap();
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        if self.folder.is_some()
            && let Err(violation) = self.log().check()
        {
            report(violation);
        }
    }
}

/// Runs `check` when the result is dropped, however the test ends. Its error is a violation.
#[must_use]
pub fn check_at_end(check: impl FnMut() -> Result<(), String>) -> impl Sized {
    DropGuard::new(check, |mut check| check().unwrap_or_else(report))
}

/// Fails the test for good. A second panic would abort the other tests of the process.
fn report(violation: impl Display) {
    assert!(thread::panicking(), "{VIOLATION}{violation}");
    eprintln!("{VIOLATION}{violation}");
}

/// Returns the time of a clock that all processes share, and that nobody can set.
pub fn now() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().unwrap()
}

/// Returns a number that differs between processes and calls.
pub fn random() -> u64 {
    RandomState::new().hash_one(0)
}
