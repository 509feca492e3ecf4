//! Asks the store repeatedly, for `tenure watch` and `tenure wait`.

use std::sync::mpsc::Sender;
use std::thread;
use std::time::Duration;

use tenure::Error;

use crate::exit::{ExitError, is_refusal_of_the_system};

/// The shortest pause between two requests to the store.
const MIN_PAUSE: Duration = Duration::from_millis(20);

/// Calls `ask` and sends its result, with a `pause` between the calls, until the receiver of the
/// channel is dropped.
///
/// A separate thread does this, so that the caller can end even while the store does not reply.
pub(crate) fn start_polling<T: Send + 'static>(
    pause: impl Fn() -> Duration + Send + 'static,
    sender: Sender<T>,
    mut ask: impl FnMut() -> T + Send + 'static,
) -> Result<(), ExitError> {
    let thread = thread::Builder::new().name("tenure-poll".to_owned());
    let spawned = thread.spawn(move || {
        while sender.send(ask()).is_ok() {
            thread::sleep(pause().max(MIN_PAUSE));
        }
    });
    spawned.map(drop).map_err(ExitError::no_thread)
}

/// Returns `Ok(error)` if the error is temporary, such as a lost connection. Returns `Err` for a
/// permanent error, such as a missing permission.
pub(crate) fn fail_if_permanent(error: Error) -> Result<Error, ExitError> {
    if error.is_retryable() && !is_refusal_of_the_system(&error) {
        Ok(error)
    } else {
        Err(error.into())
    }
}
