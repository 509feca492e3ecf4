//! The driver's thread, and the state that it shares with its runtime and the callers.

use std::cell::Cell;
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

use mio::{Events, Poll as Poller, Registry, Token};
use tenure_client::runtime::{Driver, Endpoint, OwnerProcess, Runtime, Tick, Timer};
use tenure_client::system::{self, Clock};

use crate::dial::{Dial, Resolution};
use crate::on_lost::LossCallback;
use crate::socket::{BlockingStream, SharedSocket};

const WAKE: Token = Token(0);
const SOCKET: Token = Token(1);
const SECOND_SOCKET: Token = Token(2);

/// While callers read the replies themselves, the driver wakes this often to check whether they still do. In this case it may notice the
/// end of an idle connection this much later.
const CALLER_CHECK_EVERY: Duration = Duration::from_millis(10);

/// The thread polls the driver's future.
const RUNNING: u8 = 0;
/// The thread was woken, but has not polled the future since.
const NOTIFIED: u8 = 1;
/// The thread waits in its poller, or is about to.
const SLEEPING: u8 = 2;

thread_local! {
    static IS_DRIVER: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether this is a driver's thread. Such a thread must not wait for a driver.
pub(crate) fn on_driver_thread() -> bool {
    IS_DRIVER.get()
}

/// The state that a driver's thread shares with its runtime and the callers. There is one for each connection.
pub(crate) struct DriverThread {
    owner: OwnerProcess,
    clock: Arc<Clock>,
    /// For the second connection: the state of the first one, whose thread serves both.
    first_connection: Option<Arc<DriverThread>>,
    second_connection: Mutex<Weak<DriverThread>>,
    /// Dropped when the thread ends, even if a handle lives on, because it owns file descriptors.
    poller: Mutex<Option<PollerHandle>>,
    state: AtomicU8,
    /// Whether async code uses the client too. Then a calling thread may belong to an executor, and must not block.
    pub(crate) has_async_callers: AtomicBool,
    /// The time at which the timer fires, in microseconds.
    due: AtomicU64,
    /// Whether the thread has already woken for the timer. It wakes only once, even if the future no longer polls the timer.
    has_fired: AtomicBool,
    /// The time at which the dial gives up on the current address and tries the next one, in microseconds.
    next_address_at: AtomicU64,
    /// The open socket.
    socket: Mutex<Option<Arc<SharedSocket>>>,
    resolving: Mutex<Option<Arc<Resolution>>>,
    /// Callbacks to be run on the driver's thread. `None` once the thread has ended.
    lost_callbacks: Mutex<Option<Vec<Arc<LossCallback>>>>,
}

/// Access to the poller of the driver's thread.
struct PollerHandle {
    registry: Registry,
    waker: mio::Waker,
}

const NEVER: u64 = u64::MAX;

impl DriverThread {
    /// Creates the state of the first connection, and the poller for its thread.
    pub(crate) fn new() -> io::Result<(Arc<DriverThread>, Poller)> {
        let poller = Poller::new()?;
        let driver_thread = DriverThread {
            owner: OwnerProcess::current(),
            clock: Arc::new(Clock::new()),
            first_connection: None,
            second_connection: Mutex::new(Weak::new()),
            poller: Mutex::new(Some(PollerHandle {
                registry: poller.registry().try_clone()?,
                waker: mio::Waker::new(poller.registry(), WAKE)?,
            })),
            state: AtomicU8::new(RUNNING),
            has_async_callers: AtomicBool::new(false),
            due: AtomicU64::new(NEVER),
            has_fired: AtomicBool::new(false),
            next_address_at: AtomicU64::new(NEVER),
            socket: Mutex::new(None),
            resolving: Mutex::new(None),
            lost_callbacks: Mutex::new(Some(Vec::new())),
        };
        Ok((Arc::new(driver_thread), poller))
    }

    /// Creates the state of a second connection on the same thread.
    fn add_second_connection(self: &Arc<DriverThread>) -> Arc<DriverThread> {
        let second_connection = Arc::new(DriverThread {
            owner: self.owner.clone(),
            clock: Arc::clone(&self.clock),
            first_connection: Some(Arc::clone(self)),
            second_connection: Mutex::new(Weak::new()),
            poller: Mutex::new(None),
            state: AtomicU8::new(RUNNING),
            has_async_callers: AtomicBool::new(false),
            due: AtomicU64::new(NEVER),
            has_fired: AtomicBool::new(false),
            next_address_at: AtomicU64::new(NEVER),
            socket: Mutex::new(None),
            resolving: Mutex::new(None),
            lost_callbacks: Mutex::new(None),
        });
        *lock(&self.second_connection) = Arc::downgrade(&second_connection);
        second_connection
    }

    /// Returns the token that identifies events of this connection's socket.
    pub(crate) fn token(&self) -> Token {
        match self.first_connection {
            None => SOCKET,
            Some(_) => SECOND_SOCKET,
        }
    }

    /// Returns whether this is a forked process, which must not use the client.
    fn is_forked(&self) -> bool {
        !self.owner.is_current()
    }

    /// Changes the sockets that the driver's thread waits on.
    ///
    /// # Errors
    /// The error of the system, or `NotConnected` if the thread has ended.
    pub(crate) fn change_poller(
        &self,
        change: impl FnOnce(&Registry) -> io::Result<()>,
    ) -> io::Result<()> {
        let thread = self.first_connection.as_deref().unwrap_or(self);
        match &*lock(&thread.poller) {
            Some(poller) => change(&poller.registry),
            None => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    /// Wakes the thread, so that it polls the driver's future.
    pub(crate) fn wake(&self) {
        if let Some(first_connection) = &self.first_connection {
            return DriverThread::wake(first_connection);
        }
        if self.state.swap(NOTIFIED, Ordering::AcqRel) == SLEEPING {
            if let Some(poller) = &*lock(&self.poller) {
                // This fails only if the poller is gone, and then the thread has ended.
                let _ = poller.waker.wake();
            }
        }
    }

    /// Returns the open socket, so that a caller can wait on it.
    #[cfg(unix)]
    pub(crate) fn socket(&self) -> Option<Arc<SharedSocket>> {
        lock(&self.socket).clone()
    }

    pub(crate) fn set_socket(&self, socket: &Arc<SharedSocket>) {
        *lock(&self.socket) = Some(Arc::clone(socket));
    }

    /// Removes a socket that the client no longer uses, so that no thread waits on it.
    pub(crate) fn forget(&self, socket: &Arc<SharedSocket>) {
        let mut open = lock(&self.socket);
        // Remove it from the poller explicitly, because a forked process may keep the connection open.
        socket.watch(false, self);
        if open.as_ref().is_some_and(|open| Arc::ptr_eq(open, socket)) {
            *open = None;
        }
        drop(open);
        socket.mark_unused();
    }

    pub(crate) fn resolving(&self) -> MutexGuard<'_, Option<Arc<Resolution>>> {
        lock(&self.resolving)
    }

    pub(crate) fn set_address_timeout(&self, span: Option<Duration>) {
        let until = span.map_or(NEVER, |span| (self.clock.now() + span).as_micros());
        self.next_address_at.store(until, Ordering::Relaxed);
    }

    pub(crate) fn is_address_timeout_over(&self) -> bool {
        self.clock.now().as_micros() >= self.next_address_at.load(Ordering::Relaxed)
    }

    /// Returns how long the thread may sleep. `None`: until it is woken.
    fn timeout(&self, is_reading_paused: bool) -> Option<Duration> {
        let due = match self.has_fired.load(Ordering::Relaxed) {
            true => NEVER,
            false => self.due.load(Ordering::Relaxed),
        };
        let until = due.min(self.next_address_at.load(Ordering::Relaxed));
        let left =
            (until != NEVER).then(|| Tick::from_micros(until).saturating_since(self.clock.now()));
        match is_reading_paused {
            true => Some(left.map_or(CALLER_CHECK_EVERY, |left| left.min(CALLER_CHECK_EVERY))),
            false => left,
        }
    }

    /// Processes the events that ended the sleep.
    fn handle_events(&self, events: &Events) {
        if events.iter().any(|event| event.token() == self.token()) {
            if let Some(socket) = &*lock(&self.socket) {
                socket.set_writable();
            }
        }
        if self.clock.now().as_micros() >= self.due.load(Ordering::Relaxed) {
            self.has_fired.store(true, Ordering::Relaxed);
        }
    }

    /// Queues a callback for the driver's thread. Returns `false` if the thread has ended.
    pub(crate) fn queue_callback(&self, callback: &Arc<LossCallback>) -> bool {
        match &mut *lock(&self.lost_callbacks) {
            Some(lost_callbacks) => lost_callbacks.push(Arc::clone(callback)),
            None => return false,
        }
        self.wake();
        true
    }

    fn take_lost_callbacks(&self) -> Vec<Arc<LossCallback>> {
        let mut lost_callbacks = lock(&self.lost_callbacks);
        lost_callbacks
            .as_mut()
            .map(std::mem::take)
            .unwrap_or_default()
    }
}

impl Wake for DriverThread {
    fn wake(self: Arc<Self>) {
        DriverThread::wake(&self);
    }

    fn wake_by_ref(self: &Arc<Self>) {
        DriverThread::wake(self);
    }
}

impl fmt::Debug for DriverThread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DriverThread").finish_non_exhaustive()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts the driver's thread. It ends with the driver.
pub(crate) fn spawn(
    driver: Driver,
    driver_thread: Arc<DriverThread>,
    poller: Poller,
) -> io::Result<()> {
    let thread = thread::Builder::new().name("tenure-driver".to_owned());
    thread
        .spawn(move || run(driver, &driver_thread, poller))
        .map(drop)
}

fn run(mut driver: Driver, driver_thread: &Arc<DriverThread>, mut poller: Poller) {
    IS_DRIVER.set(true);
    let waker = Waker::from(Arc::clone(driver_thread));
    let mut cx = Context::from_waker(&waker);
    let mut events = Events::with_capacity(8);
    let blocking_reader = driver.blocking_reader();
    // The driver owns the runtime that keeps this alive.
    let second_connection = lock(&driver_thread.second_connection).upgrade();
    loop {
        driver_thread.state.store(RUNNING, Ordering::Release);
        let over = Pin::new(&mut driver).poll(&mut cx).is_ready();
        driver_thread
            .take_lost_callbacks()
            .iter()
            .for_each(LossCallback::notify);
        if driver_thread.is_forked() {
            // A callback has forked the process. This is the only thread of the copy, and the driver belongs to the parent process.
            std::mem::forget(driver);
            return;
        }
        if over {
            break;
        }
        let is_reading_paused = blocking_reader.pause_reading();
        if let Some(socket) = &*lock(&driver_thread.socket) {
            socket.watch(!is_reading_paused, driver_thread);
        }
        let mut timeout = driver_thread.timeout(is_reading_paused);
        if let Some(other) = second_connection
            .as_ref()
            .and_then(|second_connection| second_connection.timeout(false))
        {
            timeout = Some(timeout.map_or(other, |timeout| timeout.min(other)));
        }
        let asleep = driver_thread.state.compare_exchange(
            RUNNING,
            SLEEPING,
            Ordering::AcqRel,
            Ordering::Acquire,
        );
        if asleep.is_err() {
            continue;
        }
        if poller.poll(&mut events, timeout).is_err() {
            // Usually a signal. The pause prevents a busy loop after any other error.
            events.clear();
            thread::sleep(Duration::from_millis(1));
        }
        driver_thread.handle_events(&events);
        if let Some(second_connection) = &second_connection {
            second_connection.handle_events(&events);
        }
    }
    drop(driver);
    *lock(&driver_thread.poller) = None;
    // From now on, each callback runs on the thread that detects the loss.
    let last = lock(&driver_thread.lost_callbacks).take();
    last.iter().flatten().for_each(LossCallback::notify);
}

/// The [`Runtime`] of this crate: non-blocking sockets, and a timer that is the timeout of the thread's poller.
/// [`open_with`](crate::open_with) passes it to `open`.
#[derive(Clone, Debug)]
pub struct BlockingRuntime(pub(crate) Arc<DriverThread>);

impl Runtime for BlockingRuntime {
    type Stream = BlockingStream;
    type Timer = BlockingTimer;

    fn dial(
        &self,
        endpoint: &Endpoint,
    ) -> impl Future<Output = io::Result<BlockingStream>> + Send + 'static {
        Dial::new(Arc::clone(&self.0), endpoint.clone())
    }

    fn timer(&self) -> BlockingTimer {
        BlockingTimer(Arc::clone(&self.0))
    }

    fn now(&self) -> Tick {
        self.0.clock.now()
    }

    fn now_for_sending(&self) -> Tick {
        self.0.clock.now_for_sending()
    }

    fn for_second_connection(&self) -> Option<BlockingRuntime> {
        Some(BlockingRuntime(self.0.add_second_connection()))
    }

    fn entropy(&self, bytes: &mut [u8]) -> io::Result<()> {
        system::entropy(bytes)
    }

    fn driver_is_detached(&self) -> bool {
        true
    }

    fn may_block(&self) -> bool {
        // The driver's thread must not block, because it keeps the time for all requests.
        !on_driver_thread() && !self.0.has_async_callers.load(Ordering::Relaxed)
    }
}

/// A timer that wakes the driver's thread.
#[derive(Debug)]
pub struct BlockingTimer(Arc<DriverThread>);

impl Timer for BlockingTimer {
    fn set(self: Pin<&mut Self>, deadline: Tick) {
        self.0.due.store(deadline.as_micros(), Ordering::Relaxed);
        self.0.has_fired.store(false, Ordering::Relaxed);
    }

    fn poll(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<()> {
        if self.0.clock.now().as_micros() < self.0.due.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        self.0.due.store(NEVER, Ordering::Relaxed);
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_s17_driver_that_paused_reading_checks_again_soon() {
        let (driver_thread, _poller) = DriverThread::new().unwrap();
        assert_eq!(driver_thread.timeout(false), None);
        assert_eq!(driver_thread.timeout(true), Some(CALLER_CHECK_EVERY));
        let mut timer = BlockingTimer(Arc::clone(&driver_thread));
        Pin::new(&mut timer).set(driver_thread.clock.now() + 100 * CALLER_CHECK_EVERY);
        assert_eq!(driver_thread.timeout(true), Some(CALLER_CHECK_EVERY));
        Pin::new(&mut timer).set(driver_thread.clock.now());
        assert_eq!(driver_thread.timeout(true), Some(Duration::ZERO));
    }

    #[test]
    fn timer_that_is_no_longer_polled_fires_only_once() {
        let (driver_thread, _poller) = DriverThread::new().unwrap();
        let mut timer = BlockingTimer(Arc::clone(&driver_thread));
        let mut cx = Context::from_waker(Waker::noop());
        assert_eq!(driver_thread.timeout(false), None);
        Pin::new(&mut timer).set(driver_thread.clock.now());
        assert_eq!(driver_thread.timeout(false), Some(Duration::ZERO));
        driver_thread.handle_events(&Events::with_capacity(1));
        assert_eq!(driver_thread.timeout(false), None);
        // The timer still reports that it has fired.
        assert!(Pin::new(&mut timer).poll(&mut cx).is_ready());
        assert!(Pin::new(&mut timer).poll(&mut cx).is_pending());
        Pin::new(&mut timer).set(driver_thread.clock.now());
        assert_eq!(driver_thread.timeout(false), Some(Duration::ZERO));
    }
}
