//! Repeats a call while the store is unavailable.

use std::thread;
use std::time::{Duration, Instant};

use tenure::Error;

/// How often and for how long a call is repeated.
#[derive(Clone, Copy)]
pub(super) struct Retries {
    /// The delay between a failed call and the next one.
    pub(super) pause: Duration,
    /// A call that fails this long after the start of the first one is not repeated.
    pub(super) longest_outage: Duration,
}

/// Repeats `call` while it fails with [`Error::Unavailable`], and returns its last result. Before
/// each pause, `on_retry` gets the error.
pub(super) fn despite_outage<T>(
    retries: Retries,
    call: impl Fn() -> Result<T, Error>,
    on_retry: impl Fn(Error),
) -> Result<T, Error> {
    let began = Instant::now();
    loop {
        match call() {
            Err(error @ Error::Unavailable(_)) if began.elapsed() < retries.longest_outage => {
                on_retry(error);
                thread::sleep(retries.pause);
            }
            result => return result,
        }
    }
}
