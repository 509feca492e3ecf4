//! Receives signals, and sends them to the main thread as events.

use std::fs;
use std::io;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal as NixSignal};
use signal_hook::consts::{
    SIGCHLD, SIGCONT, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGUSR1,
    SIGUSR2,
};
use signal_hook::iterator::{Handle, Signals};

use super::inbox::RunEvent;
use super::terminal::Terminal;
use crate::exit;
use crate::interrupt::with_signals_blocked;

/// The signals that `tenure` forwards to the command. If no command is running, these signals end
/// or suspend `tenure` itself.
const FORWARDED_SIGNALS: [i32; 7] = [SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, SIGTSTP];

/// The terminal sends these to a group in the background, if any of its processes uses it.
const TERMINAL_SIGNALS: [i32; 2] = [SIGTTIN, SIGTTOU];

/// For this long, a repeated TERM or INT counts as the same request. `timeout` signals both its
/// child and its group, and `make` passes on a signal that its whole group has received.
const DUPLICATE_WINDOW: Duration = Duration::from_millis(250);

static SHUTDOWN: OnceLock<i32> = OnceLock::new();
static HUP_COUNT: AtomicU32 = AtomicU32::new(0);

/// Notes a Ctrl-C that only the command has got. It ends a schedule, and later reaches the caller.
pub(super) fn note_ctrl_c() {
    let _ = SHUTDOWN.set(SIGINT);
    exit::interrupt_caller_at_exit();
}

/// Returns the first TERM or INT that has arrived, even if its event was handled long ago.
pub(super) fn received_shutdown() -> Option<i32> {
    SHUTDOWN.get().copied()
}

/// Returns how often HUP has arrived, even if its event is not handled yet.
pub(super) fn hup_count() -> u32 {
    HUP_COUNT.load(Ordering::Relaxed)
}

/// Returns whether a signal concerns only job control or a child, and so interrupts nothing.
pub(super) fn is_job_control(signal: i32) -> bool {
    matches!(
        signal,
        SIGCHLD | SIGCONT | SIGTSTP | SIGTTIN | SIGTTOU | SIGURG
    )
}

/// Starts a thread that sends an event for every signal.
///
/// A parent process such as `nohup` can start `tenure` with some of the [`FORWARDED_SIGNALS`]
/// ignored. The [`ignored_signals`] stay ignored, both in `tenure` and in the command.
pub(super) fn spawn_signal_thread(
    sender: Arc<Mutex<Sender<RunEvent>>>,
) -> io::Result<TerminalSignals> {
    let ignored = ignored_signals();
    let handled = FORWARDED_SIGNALS
        .into_iter()
        .filter(|signal| !ignored.contains(signal));
    let handled: Vec<i32> = handled.chain([SIGCHLD, SIGCONT, SIGURG]).collect();
    let mut signals = with_signals_blocked(|| Signals::new(&handled))?;
    // `tenure` inherits its parent's signal mask, so unblock the signals that it handles. For
    // example, if SIGCHLD stayed blocked, `tenure` would never notice that the command has ended.
    let to_unblock = handled
        .into_iter()
        .filter_map(|signal| NixSignal::try_from(signal).ok());
    to_unblock.collect::<SigSet>().thread_unblock()?;
    let thread = signals.handle();
    thread::Builder::new()
        .name("tenure-signals".to_owned())
        .spawn(move || {
            let mut filter = DuplicateFilter::default();
            for signal in signals.forever() {
                if !filter.admit(signal, Instant::now()) {
                    continue;
                }
                if matches!(signal, SIGTERM | SIGINT) {
                    let _ = SHUTDOWN.set(signal);
                } else if signal == SIGHUP {
                    HUP_COUNT.fetch_add(1, Ordering::Relaxed);
                }
                let sender = sender.lock().unwrap_or_else(PoisonError::into_inner);
                if sender.send(RunEvent::Signal(signal)).is_err() {
                    return;
                }
            }
        })?;
    Ok(TerminalSignals { thread, ignored })
}

/// The signals that are not caught from the start.
pub(super) struct TerminalSignals {
    thread: Handle,
    ignored: Vec<i32>,
}

impl TerminalSignals {
    /// Makes events of TTIN and TTOU too, which would suspend `tenure` without its command.
    ///
    /// Afterwards, `tenure` must not read the terminal. In the background, the system would send
    /// TTIN and repeat that call without end.
    pub(super) fn catch(self, shares_group_with_command: bool) -> io::Result<()> {
        // The terminal then suspends both processes, and the parent must see by which signal.
        if shares_group_with_command && Terminal::open().is_some() {
            return Ok(());
        }
        TERMINAL_SIGNALS
            .into_iter()
            .filter(|signal| !self.ignored.contains(signal))
            .try_for_each(|signal| self.thread.add_signal(signal))
    }
}

/// Drops the second copy of a request to stop, which would kill the command without its grace.
#[derive(Default)]
struct DuplicateFilter {
    /// The last TERM or INT that has counted, and its time.
    last: Option<(i32, Instant)>,
}

impl DuplicateFilter {
    /// Returns whether a signal that arrives at `now` counts.
    fn admit(&mut self, signal: i32, now: Instant) -> bool {
        if let Some((last_signal, at)) = self.last
            && signal == last_signal
            && now < at + DUPLICATE_WINDOW
        {
            return false;
        }
        if matches!(signal, SIGTERM | SIGINT) {
            self.last = Some((signal, now));
        }
        true
    }
}

/// Returns the name of a signal without `SIG`, such as `TERM`.
pub(super) fn short_name(signal: i32) -> String {
    match signal_hook::low_level::signal_name(signal) {
        Some(name) => name.trim_start_matches("SIG").to_owned(),
        None => signal.to_string(),
    }
}

/// Returns the [`FORWARDED_SIGNALS`] and [`TERMINAL_SIGNALS`] that this process ignores. Without
/// `/proc`, it detects only HUP.
fn ignored_signals() -> Vec<i32> {
    let Ok(status) = fs::read_to_string("/proc/self/status") else {
        return Vec::from_iter(child_survives_hup().then_some(SIGHUP));
    };
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    let mask = mask.unwrap_or_default();
    let is_ignored = |signal: &i32| mask >> (signal - 1) & 1 == 1;
    let signals = FORWARDED_SIGNALS.into_iter().chain(TERMINAL_SIGNALS);
    signals.filter(is_ignored).collect()
}

/// Returns whether HUP is ignored, which a child inherits. `sigaction` would need unsafe code.
fn child_survives_hup() -> bool {
    // The child also inherits the signal mask, and would survive a HUP that is only blocked.
    if SigSet::from(NixSignal::SIGHUP).thread_unblock().is_err() {
        return false;
    }
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", "kill -HUP $$"]).env_clear();
    shell.output().is_ok_and(|output| output.status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_to_stop_counts_once_within_250_ms() {
        let start = Instant::now();
        let mut filter = DuplicateFilter::default();
        for (ms, signal, counts) in [
            (0, SIGTERM, true),
            (0, SIGHUP, true),
            (0, SIGHUP, true),
            (1, SIGTERM, false),
            (249, SIGTERM, false),
            (250, SIGTERM, true),
            (251, SIGTERM, false),
            (252, SIGINT, true),
            (253, SIGINT, false),
        ] {
            let now = start + Duration::from_millis(ms);
            assert_eq!(filter.admit(signal, now), counts, "{signal} at {ms} ms");
        }
    }

    #[test]
    fn short_name_falls_back_to_the_signal_number() {
        assert_eq!(short_name(SIGTERM), "TERM");
        assert_eq!(short_name(40), "40");
    }
}
