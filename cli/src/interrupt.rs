//! Handles INT and TERM in subcommands that run until they are interrupted.

use std::io;
use std::thread;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::exit::{ExitError, OS_ERROR};

/// Calls `handler` on a separate thread each time this process receives INT or TERM.
///
/// # Errors
/// Fails if the system cannot start a thread.
pub(crate) fn on_interrupt(mut handler: impl FnMut() + Send + 'static) -> Result<(), ExitError> {
    let result = (|| {
        let mut signals = Signals::new([SIGINT, SIGTERM])?;
        let thread = thread::Builder::new().name("tenure-signals".to_owned());
        thread.spawn(move || signals.forever().for_each(|_| handler()))
    })();
    result.map(drop).map_err(|error: io::Error| {
        let text = format!("cannot start a thread: {error}");
        ExitError::new(OS_ERROR, "no-process", text)
    })
}
