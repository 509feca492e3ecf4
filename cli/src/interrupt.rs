//! Installs signal handlers, and handles INT and TERM in subcommands that run until they are
//! interrupted.

use std::io;
use std::thread;

use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::exit::ExitError;

/// Calls `handler` on a separate thread each time this process receives INT or TERM.
///
/// # Errors
/// Fails if the system cannot start a thread.
pub(crate) fn on_interrupt(mut handler: impl FnMut() + Send + 'static) -> Result<(), ExitError> {
    let result = (|| {
        let mut signals = with_signals_blocked(|| Signals::new([SIGINT, SIGTERM]))?;
        let thread = thread::Builder::new().name("tenure-signals".to_owned());
        thread.spawn(move || signals.forever().for_each(|_| handler()))
    })();
    result.map(drop).map_err(ExitError::no_thread)
}

/// Blocks signals on this thread while `action` runs. A thread that `action` starts keeps them
/// blocked.
///
/// `signal-hook` drops a signal that arrives while it installs the handler. So install handlers
/// inside this function, which delays the signal. Threads that start earlier must also start inside
/// this function, or they would receive the signal instead.
pub(crate) fn with_signals_blocked<T>(action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let mut blocked = SigSet::all();
    // Blocking TTOU would let a background job write to a terminal that forbids it.
    blocked.remove(Signal::SIGTTOU);
    let previous_mask = blocked.thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let result = action();
    previous_mask.thread_set_mask()?;
    result
}
