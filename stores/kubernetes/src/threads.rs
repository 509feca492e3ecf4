//! Runs work that can block, so that a timeout still ends the call. Tokio's `spawn_blocking` panics
//! if the system refuses a thread.

use std::{io, thread};

use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Starts the work at once. A refused thread gives `WouldBlock`.
pub(crate) fn spawn<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
    work: F,
) -> impl Future<Output = io::Result<T>> + use<T, F> {
    let (sender, result) = oneshot::channel();
    let thread = thread::Builder::new().name("tenure-login".to_owned());
    let runtime = Handle::current();
    let thread = thread.spawn(move || {
        let _context = runtime.enter();
        let _ = sender.send(work());
    });
    async move {
        let thread = thread?;
        let result = result
            .await
            .map_err(|_| io::Error::other("a thread has panicked"));
        // The next step may need the room of this thread.
        let _ = thread.join();
        result
    }
}
