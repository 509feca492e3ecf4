//! Implements [`Engine`] on top of a store.
//!
//! The thread that calls the engine polls the futures. A thread of the engine runs their sockets,
//! timers and background tasks on a private tokio runtime. So the store works with every runtime,
//! and without one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};
use std::{iter, thread};

use futures_lite::future;
use tenure_client::engine::{
    Bytes, ChangeNotifier, Command, ConnectionKind, Description, Engine, KeyInfo, PollingSettings,
    Progress, QueueInfo, ResultChange, StoreError,
};
use tenure_client::internal::dial;
use tenure_client::{Capabilities, system};
use tenure_core::time::Tick;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::cursors::Cursors;
use crate::operation::{Operation, Output};
use crate::records::{Records, timed_out};
use crate::store::{Clock, SwapStore};
use crate::time::micros;

/// Watches report changes at once. The regular call of [`Engine::changes`] only starts and ends
/// them.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// A store on a server. The methods of [`Engine`] say what these methods do.
pub trait Server: SwapStore {
    /// How many commands a batch has at most. All of them fail together if their time is up.
    const MAX_BATCH_SIZE: usize;

    /// Whether the client treats a denied command as concerning only its own lock.
    const HAS_RIGHTS_PER_LOCK: bool = false;

    /// Drops the connection and its watches, and opens a new one. The store calls `notifier` for
    /// each change that it collects.
    fn open(&mut self, notifier: ChangeNotifier) -> impl Future<Output = Result<(), StoreError>>;

    /// Waits for the removal of old data, if `open` has started that in the background.
    fn wait_for_sweep(&mut self) -> impl Future<Output = ()> {
        async {}
    }

    /// Returns why `open` has timed out, if the cause is not the server.
    fn explain_timeout(&self) -> Option<StoreError> {
        None
    }

    /// Ends the connection, and discards what the server has not received yet.
    fn reset(&mut self) {}

    /// Returns a page of the keys that begin with `start` and whose locks may be held, and the position
    /// of the next page if there is one.
    fn list(
        &mut self,
        start: &[u8],
        position: Option<Bytes>,
    ) -> impl Future<Output = Result<(Vec<Bytes>, Option<Bytes>), StoreError>>;

    /// Returns the facts that `tenure doctor` checks.
    fn facts(&mut self) -> impl Future<Output = Result<Vec<(Bytes, Bytes)>, StoreError>>;
}

/// The clocks of this machine.
#[derive(Clone, Debug, Default)]
pub struct SystemClock(Arc<(system::Clock, AtomicU64)>);

impl SystemClock {
    /// Returns the Unix time in microseconds.
    pub fn wall_time(&self) -> u64 {
        micros(UNIX_EPOCH.elapsed().unwrap_or_default() + self.skipped())
    }

    /// Moves both clocks forwards, for tests in which long leases end.
    pub fn skip(&self, time: Duration) {
        self.0.1.fetch_add(micros(time), Ordering::Relaxed);
    }

    /// Returns by how much tests have moved the clocks. A store adds this to the times that its
    /// server reports.
    pub fn skipped(&self) -> Duration {
        Duration::from_micros(self.0.1.load(Ordering::Relaxed))
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Tick {
        self.0.0.now() + self.skipped()
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn random(&self) -> u64 {
        getrandom::u64().expect("the client has already got random bytes for its tokens")
    }
}

/// The engine of a store that can only compare and swap.
pub struct SwapEngine<S: SwapStore> {
    records: Records<S, SystemClock>,
    clock: SystemClock,
    notifier: ChangeNotifier,
    /// The timeout error that calls return until the next connection. Without it, each call would
    /// wait for its own timeout.
    silence: Option<StoreError>,
    cursors: Cursors,
    /// The runtime, which starts on first use. Its thread ends when the sender is dropped.
    runtime: Option<(Handle, oneshot::Sender<()>)>,
}

impl<S: Server> SwapEngine<S> {
    /// Creates an engine. The store must use the same `clock` to timestamp its changes.
    pub fn new(store: S, clock: SystemClock) -> SwapEngine<S> {
        SwapEngine {
            records: Records::new(store, clock.clone()),
            clock,
            notifier: ChangeNotifier::new(|| ()),
            silence: None,
            cursors: Cursors::default(),
            runtime: None,
        }
    }

    fn block_on<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut Records<S, SystemClock>) -> T,
    ) -> Result<T, StoreError> {
        let (handle, _) = match &mut self.runtime {
            Some(runtime) => runtime,
            none => none.insert(start_runtime().map_err(StoreError::no_thread)?),
        };
        let _context = handle.enter();
        // This thread may belong to another runtime, whose budget would stop the work.
        let work = tokio::task::unconstrained(work(&mut self.records));
        Ok(future::block_on(work))
    }

    fn call<T>(
        &mut self,
        timeout: Duration,
        work: impl AsyncFnOnce(&mut S) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        self.silence.clone().map_or(Ok(()), Err)?;
        let result = self.block_on(async |records| {
            tokio::time::timeout(timeout, work(&mut records.store)).await
        })?;
        result.unwrap_or_else(|_| {
            let cause = self.records.store.explain_timeout();
            let error = cause.unwrap_or_else(|| timed_out(timeout));
            Err(self.silence.insert(error).clone())
        })
    }

    /// Runs the operations, and takes the expected part of each output.
    fn run<'a, T>(
        &mut self,
        operations: impl IntoIterator<Item = (&'a [u8], Operation<'a>)>,
        timeout: Duration,
        take: fn(Output) -> Option<T>,
    ) -> impl Iterator<Item = Result<T, StoreError>> {
        let operations = Vec::from_iter(operations);
        let outputs = match self.silence.clone() {
            Some(error) => Err(error),
            None => self.block_on(async |records| records.run(&operations, timeout).await),
        };
        if outputs.is_ok() && self.records.has_timed_out {
            self.silence = Some(timed_out(timeout));
        }
        let outputs = outputs.unwrap_or_else(|error| vec![Err(error); operations.len()]);
        // The client may not ask for changes for a while.
        if self.records.has_changes() {
            self.notifier.notify();
        }
        let take = move |output| take(output).expect("each operation has one kind of output");
        outputs.into_iter().map(move |output| output.map(take))
    }

    /// Keeps an unanswered attempt or renewal from arriving late.
    fn reset_if_needed(
        &mut self,
        commands: &[Command<'_>],
        replies: &[Result<Progress, StoreError>],
    ) {
        let needs_reset = |(command, reply): (_, &Result<Progress, StoreError>)| {
            reply
                .as_ref()
                .is_err_and(|error| dial::needs_reset(command, error))
        };
        if self.records.has_timed_out && iter::zip(commands, replies).any(needs_reset) {
            self.records.store.reset();
        }
    }

    fn infos(
        &mut self,
        keys: &[Bytes],
        timeout: Duration,
    ) -> Result<(Vec<KeyInfo>, Vec<QueueInfo>), StoreError> {
        let operations = keys.iter().map(|key| (&**key, Operation::Inspect));
        let infos = self.run(operations, timeout, |output| match output {
            Output::Info(key, queue) => Some((key, queue)),
            _ => None,
        });
        infos.collect()
    }
}

fn start_runtime() -> std::io::Result<(Handle, oneshot::Sender<()>)> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let (stop, stopped) = oneshot::channel();
    let run = move || {
        let _ = runtime.block_on(stopped);
        runtime.shutdown_background();
    };
    thread::Builder::new()
        .name("tenure-swap".into())
        .spawn(run)?;
    Ok((handle, stop))
}

fn bytes(output: Output) -> Option<Option<Bytes>> {
    match output {
        Output::Bytes(bytes) => Some(bytes),
        _ => None,
    }
}

impl<S: Server> Engine for SwapEngine<S> {
    fn open(&mut self, timeout: Duration) -> Result<(), StoreError> {
        self.silence = None;
        self.records.handle_reconnect();
        let notifier = self.notifier.clone();
        let is_first = self.runtime.is_none();
        self.call(timeout, async |store| store.open(notifier).await)?;
        // Wait briefly for the sweep while no lock is held yet. Otherwise, a short job would exit
        // before the sweep finishes, on every run.
        if is_first {
            self.block_on(async |records| {
                let _ = tokio::time::timeout(timeout / 10, records.store.wait_for_sweep()).await;
            })?;
        }
        Ok(())
    }

    fn max_batch_size(&self) -> usize {
        S::MAX_BATCH_SIZE
    }

    fn execute(
        &mut self,
        commands: &[Command<'_>],
        timeout: Duration,
    ) -> Vec<Result<Progress, StoreError>> {
        let operations = commands.iter().map(|it| (it.key, Operation::Execute(it)));
        let replies = self.run(operations, timeout, |output| match output {
            Output::Reply(reply) => Some(Progress::Done(reply)),
            Output::Postponed(pause) => Some(Progress::Postponed(pause)),
            _ => None,
        });
        let replies = Vec::from_iter(replies);
        self.reset_if_needed(commands, &replies);
        replies
    }

    fn inspect(&mut self, keys: &[Bytes], timeout: Duration) -> Result<Vec<KeyInfo>, StoreError> {
        Ok(self.infos(keys, timeout)?.0)
    }

    fn inspect_queues(
        &mut self,
        keys: &[Bytes],
        timeout: Duration,
    ) -> Result<Vec<QueueInfo>, StoreError> {
        Ok(self.infos(keys, timeout)?.1)
    }

    fn list(&mut self, start: &[u8], timeout: Duration) -> Result<Vec<Bytes>, StoreError> {
        let (mut keys, mut cursor) = self.list_page(start, 0, timeout)?;
        while cursor != 0 {
            let page;
            (page, cursor) = self.list_page(start, cursor, timeout)?;
            keys.extend(page);
        }
        Ok(keys)
    }

    fn list_page(
        &mut self,
        start: &[u8],
        cursor: u64,
        timeout: Duration,
    ) -> Result<(Vec<Bytes>, u64), StoreError> {
        let position = self.cursors.take(cursor)?;
        let (keys, next) = self.call(timeout, async |store| store.list(start, position).await)?;
        let infos = self.inspect(&keys, timeout)?;
        let held = iter::zip(keys, infos).filter(|(_, info)| !info.tokens.is_empty());
        Ok((held.map(|(key, _)| key).collect(), self.cursors.keep(next)))
    }

    fn force_release(
        &mut self,
        key: &[u8],
        released_by: &str,
        expected_token: Option<&[u8]>,
        timeout: Duration,
    ) -> Result<Option<Bytes>, StoreError> {
        let operation = Operation::ForceRelease {
            released_by,
            expected_token,
        };
        let mut removed = self.run([(key, operation)], timeout, bytes);
        removed.next().unwrap_or(Ok(None))
    }

    fn read_results(
        &mut self,
        keys: &[Bytes],
        timeout: Duration,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        let operations = keys.iter().map(|key| (&**key, Operation::ReadResult));
        self.run(operations, timeout, bytes).collect()
    }

    fn change_results(
        &mut self,
        changes: &[(Bytes, ResultChange)],
        timeout: Duration,
    ) -> Result<Vec<bool>, StoreError> {
        let operations = (changes.iter()).map(|(key, it)| (&**key, Operation::ChangeResult(it)));
        let replies = self.run(operations, timeout, |output| match output {
            Output::Changed(is_changed) => Some(is_changed),
            _ => None,
        });
        replies.collect()
    }

    fn facts(&mut self, timeout: Duration) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.call(timeout, async |store| store.facts().await)
    }

    fn changes(&mut self, _: Duration) -> Result<Option<Vec<Bytes>>, StoreError> {
        let changed = self.block_on(async |records| records.changes())?;
        Ok(Some(changed).filter(|keys| !keys.is_empty()))
    }

    fn polling_settings(&self) -> PollingSettings {
        let interval_while_waiting = if self.records.waiter_lacks_watch() {
            Duration::ZERO
        } else {
            WATCH_INTERVAL.min(self.records.time_to_next_wake().unwrap_or(Duration::MAX))
        };
        PollingSettings {
            interval_while_waiting,
            reports_all_changed_keys: true,
            interval_while_held: WATCH_INTERVAL,
            // An idle client polls to end its watches, but not to start one for a single attempt.
            poll_while_idle: self.records.has_watches() && !self.records.waiter_lacks_watch(),
        }
    }

    fn description(&self) -> Description {
        let mut description = Description::new(ConnectionKind::Server);
        description.has_rights_per_lock = S::HAS_RIGHTS_PER_LOCK;
        description
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::LEASES
    }

    fn set_change_notifier(&mut self, notifier: ChangeNotifier) {
        self.notifier = notifier;
    }

    /// The store has no clock that could jump, so this is the monotonic one.
    fn unix_time_us(&self) -> u64 {
        self.clock.now().as_micros()
    }
}
