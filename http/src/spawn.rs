//! Continues a request in the background, on the runtime that has polled it.

use std::pin::pin;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::select;
use tokio::runtime::Handle;
use tracing::{Instrument as _, Span};

/// The runtime and the tracing span of a handler. The runtime can differ from that of the lock
/// client, and the handler may need its timers and sockets.
pub(crate) struct Spawner {
    tokio: Option<Handle>,
    span: Span,
}

impl Spawner {
    /// Call this while the request is polled.
    pub(crate) fn current() -> Spawner {
        Spawner {
            tokio: Handle::try_current().ok(),
            span: Span::current(),
        }
    }

    pub(crate) fn spawn(self, task: impl Future<Output = ()> + Send + 'static) {
        let task = task.instrument(self.span);
        match self.tokio {
            Some(tokio) => drop(tokio.spawn(task)),
            // Other executors cannot be found, but their futures run on any thread.
            None => on_thread(|| pollster::block_on(task)),
        }
    }

    /// Like [`spawn`](Spawner::spawn), but drops the task after `limit`. This needs no lock client.
    pub(crate) fn spawn_for(
        self,
        limit: Duration,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        if self.tokio.is_some() {
            return self.spawn(async move { _ = tokio::time::timeout(limit, task).await });
        }
        // The drop of each sender ends the other side.
        let ((is_running, ended), (has_time, expired)) =
            (mpsc::channel::<()>(), oneshot::channel::<()>());
        on_thread(move || {
            let _has_time = has_time;
            _ = ended.recv_timeout(limit);
        });
        self.spawn(async move {
            let _is_running = is_running;
            select(pin!(task), expired).await;
        });
    }
}

/// If the system refuses a thread, the work is dropped, as in the shutdown of a runtime.
fn on_thread(work: impl FnOnce() + Send + 'static) {
    drop(
        thread::Builder::new()
            .name("tenure-http".into())
            .spawn(work),
    );
}
