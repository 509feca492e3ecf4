//! Continues a request in the background, on the runtime that has polled it.

use std::thread;

use tokio::runtime::Handle;

/// The runtime of a handler. It can differ from that of the lock client, and the handler may need
/// its timers and sockets.
pub(crate) struct Spawner(Option<Handle>);

impl Spawner {
    /// Call this while the request is polled.
    pub(crate) fn current() -> Spawner {
        Spawner(Handle::try_current().ok())
    }

    pub(crate) fn spawn(self, task: impl Future<Output = ()> + Send + 'static) {
        match self.0 {
            Some(tokio) => drop(tokio.spawn(task)),
            // Other executors cannot be found, but their futures run on any thread. If the system
            // refuses one, the task is dropped, as in the shutdown of a runtime.
            None => {
                let thread = thread::Builder::new().name("tenure-http".into());
                drop(thread.spawn(|| pollster::block_on(task)));
            }
        }
    }
}
