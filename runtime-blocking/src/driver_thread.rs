//! The driver's thread, and the state that it shares with its runtime and the callers.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

use mio::{Events, Poll as Poller, Registry, Token};
use tenure_client::runtime::{Driver, Endpoint, OwnerProcess, Runtime, Tick, Timer};
use tenure_client::system::{self, Clock};

use crate::connection::Connection;
use crate::dial::dial;
use crate::on_lost::LossCallback;
use crate::socket::BlockingStream;

const WAKE: Token = Token(0);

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

/// The state that a driver's thread shares with its runtime and the callers.
pub(crate) struct DriverThread {
    owner: OwnerProcess,
    clock: Clock,
    connections: Mutex<BTreeMap<Token, Weak<Connection>>>,
    next_token: AtomicUsize,
    /// Whether the driver polls some connection only after its waker was called, as it does with the nodes of a cluster.
    depends_on_events: AtomicBool,
    /// Dropped when the thread ends, even if a handle lives on, because it owns file descriptors.
    poller: Mutex<Option<PollerHandle>>,
    state: AtomicU8,
    /// Whether async code uses the client too. Then a calling thread may belong to an executor, and must not block.
    pub(crate) has_async_callers: AtomicBool,
    /// The [alarms](Alarm) that have not fired yet.
    alarms: Mutex<BTreeSet<(Tick, Token)>>,
    /// Callbacks to be run on the driver's thread. `None` once the thread has ended.
    lost_callbacks: Mutex<Option<Vec<Arc<LossCallback>>>>,
}

/// Access to the poller of the driver's thread.
struct PollerHandle {
    registry: Registry,
    waker: mio::Waker,
}

impl DriverThread {
    /// Creates the state of a thread, and its poller.
    pub(crate) fn new() -> io::Result<(Arc<DriverThread>, Poller)> {
        let poller = Poller::new()?;
        let driver_thread = DriverThread {
            owner: OwnerProcess::current(),
            clock: Clock::new(),
            connections: Mutex::default(),
            next_token: AtomicUsize::new(WAKE.0 + 1),
            depends_on_events: AtomicBool::new(false),
            poller: Mutex::new(Some(PollerHandle {
                registry: poller.registry().try_clone()?,
                waker: mio::Waker::new(poller.registry(), WAKE)?,
            })),
            state: AtomicU8::new(RUNNING),
            has_async_callers: AtomicBool::new(false),
            alarms: Mutex::default(),
            lost_callbacks: Mutex::new(Some(Vec::new())),
        };
        Ok((Arc::new(driver_thread), poller))
    }

    pub(crate) fn new_token(&self) -> Token {
        Token(self.next_token.fetch_add(1, Ordering::Relaxed))
    }

    pub(crate) fn connections(&self) -> MutexGuard<'_, BTreeMap<Token, Weak<Connection>>> {
        lock(&self.connections)
    }

    fn is_own_waker(&self, waker: &Waker) -> bool {
        std::ptr::eq(waker.data().cast(), self)
    }

    /// Records that a connection waits with this waker, which may not be the waker of the thread.
    pub(crate) fn note_waker(&self, waker: &Waker) {
        if !self.is_own_waker(waker) {
            self.depends_on_events.store(true, Ordering::Relaxed);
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
        match &*lock(&self.poller) {
            Some(poller) => change(&poller.registry),
            None => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    /// Wakes the thread, so that it polls the driver's future.
    pub(crate) fn wake(&self) {
        if self.state.swap(NOTIFIED, Ordering::AcqRel) == SLEEPING {
            if let Some(poller) = &*lock(&self.poller) {
                // This fails only if the poller is gone, and then the thread has ended.
                let _ = poller.waker.wake();
            }
        }
    }

    /// Returns how long the thread may sleep. `None`: until it is woken.
    fn timeout(&self, is_reading_paused: bool) -> Option<Duration> {
        let until = lock(&self.alarms).first().map(|(at, _)| *at);
        let left = until.map(|until| until.saturating_since(self.clock.now()));
        match is_reading_paused {
            true => Some(left.map_or(CALLER_CHECK_EVERY, |left| left.min(CALLER_CHECK_EVERY))),
            false => left,
        }
    }

    /// Processes the events that ended the sleep.
    fn handle_events(&self, events: &Events) {
        let now = self.clock.now();
        let due_alarms = std::iter::from_fn(|| {
            let mut alarms = lock(&self.alarms);
            alarms.first().filter(|(at, _)| *at <= now)?;
            alarms.pop_first().map(|(_, token)| token)
        });
        for token in events.iter().map(|event| event.token()).chain(due_alarms) {
            let connection = self.connections().get(&token).and_then(Weak::upgrade);
            if let Some(connection) = connection {
                connection.handle_event();
            }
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

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts the driver's thread. It ends with the driver. Callers may read from the `first` connection themselves.
pub(crate) fn spawn(driver: Driver, first: Arc<Connection>, poller: Poller) -> io::Result<()> {
    let thread = thread::Builder::new().name("tenure-driver".to_owned());
    thread.spawn(move || run(driver, &first, poller)).map(drop)
}

fn run(mut driver: Driver, first: &Connection, mut poller: Poller) {
    IS_DRIVER.set(true);
    let driver_thread = &first.driver_thread;
    let waker = Waker::from(Arc::clone(driver_thread));
    let mut cx = Context::from_waker(&waker);
    let mut events = Events::with_capacity(64);
    let blocking_reader = driver.blocking_reader();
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
        first.watch(!is_reading_paused);
        let mut timeout = driver_thread.timeout(is_reading_paused);
        let asleep = driver_thread.state.compare_exchange(
            RUNNING,
            SLEEPING,
            Ordering::AcqRel,
            Ordering::Acquire,
        );
        if asleep.is_err() {
            if !driver_thread.depends_on_events.load(Ordering::Relaxed) {
                continue;
            }
            // Collect the events without sleeping. Otherwise callers that keep waking the thread would keep it from reading.
            timeout = Some(Duration::ZERO);
        }
        if poller.poll(&mut events, timeout).is_err() {
            // Usually a signal. The pause prevents a busy loop after any other error.
            events.clear();
            thread::sleep(Duration::from_millis(1));
        }
        // The thread is awake, so the wakers of the connections need no system call.
        driver_thread.state.store(RUNNING, Ordering::Release);
        driver_thread.handle_events(&events);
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
pub struct BlockingRuntime(pub(crate) Arc<Connection>);

impl Runtime for BlockingRuntime {
    type Stream = BlockingStream;
    type Timer = BlockingTimer;

    fn dial(
        &self,
        endpoint: &Endpoint,
    ) -> impl Future<Output = io::Result<BlockingStream>> + Send + 'static {
        dial(Arc::clone(&self.0), endpoint.clone())
    }

    fn timer(&self) -> BlockingTimer {
        let driver_thread = &self.0.driver_thread;
        // A connection without a socket passes the alarm on to a waker.
        let receiver = Connection::new(driver_thread);
        BlockingTimer((Alarm::new(driver_thread, receiver.token), receiver))
    }

    fn now(&self) -> Tick {
        self.0.driver_thread.clock.now()
    }

    fn now_for_sending(&self) -> Tick {
        self.0.driver_thread.clock.now_for_sending()
    }

    fn for_second_connection(&self) -> Option<BlockingRuntime> {
        Some(BlockingRuntime(Connection::new(&self.0.driver_thread)))
    }

    fn entropy(&self, bytes: &mut [u8]) -> io::Result<()> {
        system::entropy(bytes)
    }

    fn driver_is_detached(&self) -> bool {
        true
    }

    fn may_block(&self) -> bool {
        // The driver's thread must not block, because it keeps the time for all requests.
        !on_driver_thread()
            && !self
                .0
                .driver_thread
                .has_async_callers
                .load(Ordering::Relaxed)
    }
}

/// Ends the sleep of the driver's thread once, at a given time. That counts as an event of the connection with the same token, if any.
#[derive(Debug)]
pub(crate) struct Alarm {
    driver_thread: Arc<DriverThread>,
    token: Token,
    at: Option<Tick>,
}

impl Alarm {
    pub(crate) fn new(driver_thread: &Arc<DriverThread>, token: Token) -> Alarm {
        Alarm {
            driver_thread: Arc::clone(driver_thread),
            token,
            at: None,
        }
    }

    fn set(&mut self, at: Option<Tick>) {
        let mut alarms = lock(&self.driver_thread.alarms);
        if let Some(old) = std::mem::replace(&mut self.at, at) {
            alarms.remove(&(old, self.token));
        }
        alarms.extend(at.map(|at| (at, self.token)));
    }

    pub(crate) fn set_after(&mut self, span: Option<Duration>) {
        self.set(span.map(|span| self.driver_thread.clock.now() + span));
    }

    pub(crate) fn is_due(&self) -> bool {
        self.at
            .is_some_and(|at| at <= self.driver_thread.clock.now())
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        self.set(None);
    }
}

/// A timer that wakes the driver's thread.
#[derive(Debug)]
pub struct BlockingTimer((Alarm, Arc<Connection>));

impl Timer for BlockingTimer {
    fn set(mut self: Pin<&mut Self>, deadline: Tick) {
        let (alarm, _) = &mut self.0;
        alarm.set(Some(deadline).filter(|at| *at != Tick::MAX));
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let (alarm, receiver) = &mut self.0;
        if !alarm.is_due() {
            // The thread polls the driver after each alarm, but a task within it needs its waker.
            if !receiver.driver_thread.is_own_waker(cx.waker()) {
                receiver.set_waker(cx.waker());
            }
            return Poll::Pending;
        }
        alarm.set(None);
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
        let mut timer = BlockingRuntime(Connection::new(&driver_thread)).timer();
        Pin::new(&mut timer).set(driver_thread.clock.now() + 100 * CALLER_CHECK_EVERY);
        assert_eq!(driver_thread.timeout(true), Some(CALLER_CHECK_EVERY));
        Pin::new(&mut timer).set(driver_thread.clock.now());
        assert_eq!(driver_thread.timeout(true), Some(Duration::ZERO));
    }

    #[test]
    fn timer_that_is_no_longer_polled_fires_only_once() {
        let (driver_thread, _poller) = DriverThread::new().unwrap();
        let mut timer = BlockingRuntime(Connection::new(&driver_thread)).timer();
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

    #[test]
    fn events_wake_only_their_own_connection() {
        #[derive(Default)]
        struct Flag(AtomicBool);
        impl Wake for Flag {
            fn wake(self: Arc<Self>) {
                self.0.store(true, Ordering::Relaxed);
            }
        }

        let (driver_thread, mut poller) = DriverThread::new().unwrap();
        let connections = [(); 3].map(|()| Connection::new(&driver_thread));
        let flags = [(); 3].map(|()| Arc::new(Flag::default()));
        for (connection, flag) in connections.iter().zip(&flags) {
            connection.set_waker(&Arc::clone(flag).into());
        }
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let _socket = crate::socket::SharedSocket::connect(address, &connections[1]).unwrap();
        let mut alarm = Alarm::new(&driver_thread, connections[2].token);
        alarm.set_after(Some(Duration::ZERO));
        let mut events = Events::with_capacity(8);
        poller.poll(&mut events, None).unwrap();
        driver_thread.handle_events(&events);
        let woken = flags.map(|flag| flag.0.load(Ordering::Relaxed));
        assert_eq!(woken, [false, true, true]);
        drop(connections);
        assert!(driver_thread.connections().is_empty());
    }
}
