//! Marks the thread that does a driver's work while the driver's runtime is stuck.

use std::cell::Cell;

thread_local! {
    static IS_STANDING_IN: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether this thread is the watchdog, which stands in for stuck drivers.
///
/// That thread serves all clients of the process. So it must not call the user's code, which could
/// wait for something that the stuck thread holds, such as the lock of stdout. It must also use
/// sockets directly, because a stuck runtime does not report them as ready.
#[inline]
pub fn is_standing_in() -> bool {
    IS_STANDING_IN.get()
}

/// Marks this thread for the rest of its life.
pub(crate) fn begin_standing_in() {
    IS_STANDING_IN.set(true);
}
