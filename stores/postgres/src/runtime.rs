//! Runs a connection, so that the store works with every runtime, and without one.
//!
//! A thread that waits for a reply reads it itself, because waking another thread takes longer than
//! a short statement. Between statements, a thread of the connection receives notifications, and
//! notices if the connection ends.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread::{self, Thread};
use std::time::Duration;

use tenure_client::engine::StoreError;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time;

use crate::error::{self, PostgresError};

/// The thread of the connection takes over when no call has run for this long.
const IDLE_AFTER: Duration = Duration::from_millis(1);

/// The runtime of one connection. Dropping it ends its tasks.
pub(crate) struct ConnectionRuntime {
    shared: Arc<Shared>,
    thread: Thread,
}

struct Shared {
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
    /// Counts the starts and the ends of calls. So it is odd during a call.
    call_sequence: AtomicU64,
    /// Whether the thread of the connection runs all calls.
    never_pauses: AtomicBool,
    is_stopped: AtomicBool,
    /// Makes the thread of the connection check `call_sequence` and `is_stopped`.
    interrupt: Notify,
    /// A task that must end before the runtime does.
    last_task: Mutex<Option<JoinHandle<()>>>,
}

impl ConnectionRuntime {
    pub(crate) fn start() -> Result<ConnectionRuntime, PostgresError> {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(start_failed)?;
        let shared = Arc::new(Shared {
            runtime: Some(runtime),
            call_sequence: AtomicU64::new(0),
            never_pauses: AtomicBool::new(false),
            is_stopped: AtomicBool::new(false),
            interrupt: Notify::new(),
            last_task: Mutex::new(None),
        });

        let for_thread = Arc::clone(&shared);
        let handle = thread::Builder::new()
            .name("tenure-postgres".to_owned())
            .spawn(move || for_thread.run_between_calls())
            .map_err(start_failed)?;
        let thread = handle.thread().clone();
        Ok(ConnectionRuntime { shared, thread })
    }

    /// Runs a future, and waits for its result.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, PostgresError> {
        let shared = &self.shared;
        // Tokio does not let a thread of another runtime run this one.
        if !is_outside_runtime() || shared.never_pauses.load(Ordering::Relaxed) {
            return self.run_long(work);
        }

        // Only one thread at a time drives the socket, so make the connection's thread give way.
        shared.call_sequence.fetch_add(1, Ordering::SeqCst);
        shared.interrupt.notify_one();
        let output = shared.runtime().block_on(work);
        shared.call_sequence.fetch_add(1, Ordering::SeqCst);
        Ok(output)
    }

    /// Like [`run`](ConnectionRuntime::run), on the thread of the connection. That thread then does
    /// not wake every millisecond to see whether the call has ended.
    pub(crate) fn run_long<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, PostgresError> {
        let (sender, receiver) = mpsc::channel();
        self.spawn(async move { drop(sender.send(work.await)) });
        self.thread.unpark();
        receiver.recv().map_err(|_| error::closed())
    }

    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.shared.runtime().spawn(work);
    }

    /// Keeps the runtime running until this task has ended, even if the connection is dropped.
    pub(crate) fn finish_before_stop(&self, task: JoinHandle<()>) {
        let last_task = self.shared.last_task.lock();
        *last_task.unwrap_or_else(PoisonError::into_inner) = Some(task);
    }

    /// Sets whether notifications must be received without a pause after each call.
    pub(crate) fn set_never_pauses(&self, never_pauses: bool) {
        let flag = &self.shared.never_pauses;
        flag.store(never_pauses, Ordering::Relaxed);
    }
}

impl Shared {
    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().expect("it is not being dropped")
    }

    fn call_sequence(&self) -> u64 {
        self.call_sequence.load(Ordering::SeqCst)
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::SeqCst)
    }

    /// Waits until a call begins after `sequence`, or the connection is dropped.
    async fn wait_for_call_or_stop(&self, sequence: u64) {
        while self.call_sequence() == sequence && !self.is_stopped() {
            self.interrupt.notified().await;
        }
    }

    /// Drives the runtime while no caller does. This is the main loop of the connection's thread.
    fn run_between_calls(&self) {
        let mut sequence = 0;
        while !self.is_stopped() {
            // Take over only after a pause without any call, so that a series of calls need not
            // interrupt this thread each time.
            let was_between_calls = sequence % 2 == 0;
            if was_between_calls && self.call_sequence() == sequence {
                self.runtime()
                    .block_on(self.wait_for_call_or_stop(sequence));
            }
            sequence = self.call_sequence();
            thread::park_timeout(IDLE_AFTER);
        }

        let last_task = self.last_task.lock();
        if let Some(task) = last_task.unwrap_or_else(PoisonError::into_inner).take() {
            let _ = self.runtime().block_on(task);
        }
    }
}

impl Drop for ConnectionRuntime {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        self.shared.interrupt.notify_one();
        self.thread.unpark();
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // Do not wait for the end of the runtime, because this may be a task of another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn start_failed(error: io::Error) -> PostgresError {
    StoreError::no_thread(error).into()
}

/// Returns whether this thread is known to be in no Tokio runtime. That is not known while its
/// thread-local variables are being destroyed.
fn is_outside_runtime() -> bool {
    match Handle::try_current() {
        Ok(_) => false,
        Err(error) => error.is_missing_context(),
    }
}

/// `time::timeout` needs the runtime when it is called, not only when it is awaited.
pub(crate) async fn time_limited(timeout: Duration, work: impl Future) {
    let _ = time::timeout(timeout, work).await;
}
