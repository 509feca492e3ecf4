//! Tells the guard process for how long the locks are valid, because `tenure` can be suspended
//! without its command.
//!
//! After each renewal, the pipe gets the time that is left. The thread that has renewed the lock
//! writes it, so a busy main thread costs no job.
//!
//! It is a duration, because the two processes can see different clocks, as under `faketime`. A
//! delay can then only make the deadline later, so it never ends a job whose locks are valid.

use std::io::{self, ErrorKind};
use std::process::ChildStdin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tenure::Error;
use tenure::blocking::BlockingHeld;

use super::guard_message::GuardMessage;

/// On macOS, `poll` refuses to wait for more than 24 days.
const MAX_WAIT: Duration = Duration::from_hours(24);

/// The side of `tenure`. It serves one command at a time.
#[derive(Default)]
pub(super) struct DeadlineSender(Mutex<Option<Watch>>);

/// The locks of a command, and the pipe to its guard process.
struct Watch {
    locks: Vec<BlockingHeld>,
    pipe: Arc<ChildStdin>,
}

impl DeadlineSender {
    /// Sends the first deadline of these locks.
    pub(super) fn start(&self, locks: Vec<BlockingHeld>, pipe: Arc<ChildStdin>) {
        *self.watch() = Some(Watch { locks, pipe });
        self.extend();
    }

    /// Sends the time that is left. Call this after each renewal.
    pub(super) fn extend(&self) {
        if let Some(watch) = &*self.watch()
            && let Some(time) = watch.locks.iter().map(time_left).min()
        {
            // If the pipe is full, the guard process is suspended, and has earlier lines to read.
            let rounded_up = time.saturating_add(Duration::from_micros(1));
            let _ = GuardMessage::TimeLeft(rounded_up).send(&watch.pipe);
        }
    }

    pub(super) fn stop(&self) {
        *self.watch() = None;
    }

    fn watch(&self) -> MutexGuard<'_, Option<Watch>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns for how long nobody else can acquire the lock, even if it is reported as lost.
fn time_left(lock: &BlockingHeld) -> Duration {
    // Read this first, because a loss makes it zero.
    let remaining = lock.remaining();
    match lock.check() {
        Err(Error::Lost(lost)) => lock.stop_window(&lost),
        _ => remaining,
    }
}

/// The side of the guard process: the other messages on its standard input. They end when `tenure`
/// dies, or at the deadline.
pub(super) struct MessagesUntilDeadline {
    deadline: Option<Instant>,
}

impl MessagesUntilDeadline {
    pub(super) fn from_input() -> io::Result<MessagesUntilDeadline> {
        // A read of half a line must not outlast the deadline.
        rustix::io::ioctl_fionbio(io::stdin(), true)?;
        Ok(MessagesUntilDeadline { deadline: None })
    }

    pub(super) fn cancel_deadline(&mut self) {
        self.deadline = None;
    }

    /// The deadline counts only once the pipe is empty, because this process may have been
    /// suspended while the locks were renewed.
    fn read_line(&self) -> Option<String> {
        let input = io::stdin();
        let mut line = String::new();
        loop {
            let now = Instant::now();
            match input.read_line(&mut line) {
                Ok(_) => return line.strip_suffix('\n').map(str::to_owned),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(_) => return None,
            }

            let time_left = match self.deadline {
                Some(deadline) => deadline.checked_duration_since(now)?,
                None => MAX_WAIT,
            };
            let timeout = Timespec::try_from(time_left.min(MAX_WAIT)).ok();
            let _ = poll(&mut [PollFd::new(&input, PollFlags::IN)], timeout.as_ref());
        }
    }
}

impl Iterator for MessagesUntilDeadline {
    type Item = GuardMessage;

    fn next(&mut self) -> Option<GuardMessage> {
        loop {
            match GuardMessage::parse(&self.read_line()?) {
                Some(GuardMessage::TimeLeft(time)) => {
                    self.deadline = self.deadline.max(Some(Instant::now() + time));
                }
                Some(message) => return Some(message),
                None => {}
            }
        }
    }
}
