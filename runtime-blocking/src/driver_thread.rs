//! The driver's thread, and the state that it shares with its runtime and the callers.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Wake, Waker};
use std::thread;
use std::time::Duration;

use mio::{Events, Poll as Poller, Registry, Token};
use tenure_client::runtime::{Driver, OwnerProcess, Tick};
use tenure_client::system::Clock;

const WAKE: Token = Token(0);

/// While callers read the replies themselves, the driver wakes this often to check whether they
/// still do. In this case it may notice the end of an idle connection this much later.
pub(crate) const CALLER_CHECK_EVERY: Duration = Duration::from_millis(10);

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
    pub(crate) clock: Clock,
    connections: Mutex<BTreeMap<Token, Weak<dyn EventReceiver>>>,
    next_token: AtomicUsize,
    /// Whether the driver polls some connection only after its waker was called, as it does with
    /// the nodes of a cluster. On Windows, every dial needs an event.
    depends_on_events: AtomicBool,
    /// Dropped when the thread ends, even if a handle lives on, because it owns file descriptors.
    poller: Mutex<Option<PollerHandle>>,
    state: AtomicU8,
    /// Whether async code uses the client too. Then a calling thread may belong to an executor, and
    /// must not block.
    pub(crate) has_async_callers: AtomicBool,
    /// The [alarms](Alarm) that have not fired yet.
    alarms: Mutex<BTreeSet<(Tick, Token)>>,
    /// Callbacks to be run on the driver's thread. `None` once the thread has ended.
    lost_callbacks: Mutex<Option<Vec<Callback>>>,
}

/// Access to the poller of the driver's thread.
struct PollerHandle {
    registry: Registry,
    waker: mio::Waker,
}

type Callback = Box<dyn FnOnce() + Send>;

/// Receives the events and alarms of one token.
pub(crate) trait EventReceiver: Send + Sync {
    /// Handles an event of the socket, or the end of the head start of an address.
    fn handle_event(&self);

    /// Adds the open socket to the driver's poller, or removes it.
    fn watch(&self, watched: bool);
}

/// A token in the poller of a driver's thread.
pub(crate) struct Registration {
    pub(crate) driver_thread: Arc<DriverThread>,
    pub(crate) token: Token,
}

impl Registration {
    /// Changes the sockets that the driver's thread waits on. `change` gets the token of this
    /// connection.
    pub(crate) fn change_poller(
        &self,
        change: impl FnOnce(&Registry, Token) -> io::Result<()>,
    ) -> io::Result<()> {
        self.driver_thread
            .change_poller(|registry| change(registry, self.token))
    }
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
            depends_on_events: AtomicBool::new(cfg!(windows)),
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

    pub(crate) fn connections(&self) -> MutexGuard<'_, BTreeMap<Token, Weak<dyn EventReceiver>>> {
        lock(&self.connections)
    }

    pub(crate) fn is_own_waker(&self, waker: &Waker) -> bool {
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
        if self.state.swap(NOTIFIED, Ordering::AcqRel) == SLEEPING
            && let Some(poller) = &*lock(&self.poller)
        {
            // This fails only if the poller is gone, and then the thread has ended.
            let _ = poller.waker.wake();
        }
    }

    /// Returns how long the thread may sleep. `None`: until it is woken.
    pub(crate) fn timeout(&self, is_reading_paused: bool) -> Option<Duration> {
        let until = lock(&self.alarms).first().map(|(at, _)| *at);
        let left = until.map(|until| until.saturating_since(self.clock.now()));
        if is_reading_paused {
            Some(left.map_or(CALLER_CHECK_EVERY, |left| left.min(CALLER_CHECK_EVERY)))
        } else {
            left
        }
    }

    /// Processes the events that ended the sleep.
    pub(crate) fn handle_events(&self, events: &Events) {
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
    pub(crate) fn queue_callback(&self, callback: Callback) -> bool {
        match &mut *lock(&self.lost_callbacks) {
            Some(lost_callbacks) => lost_callbacks.push(callback),
            None => return false,
        }
        self.wake();
        true
    }

    fn take_lost_callbacks(&self) -> Vec<Callback> {
        let mut lost_callbacks = lock(&self.lost_callbacks);
        lost_callbacks.as_mut().map_or_default(std::mem::take)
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

/// Starts the driver's thread. It ends with the driver. Callers may read from the `first`
/// connection themselves.
pub(crate) fn spawn(
    driver: Driver,
    driver_thread: Arc<DriverThread>,
    first: Arc<dyn EventReceiver>,
    poller: Poller,
) -> io::Result<()> {
    let thread = thread::Builder::new().name("tenure-driver".to_owned());
    thread
        .spawn(move || run(driver, &driver_thread, &*first, poller))
        .map(drop)
}

fn run(
    mut driver: Driver,
    driver_thread: &Arc<DriverThread>,
    first: &dyn EventReceiver,
    mut poller: Poller,
) {
    IS_DRIVER.set(true);
    let waker = Waker::from(Arc::clone(driver_thread));
    let mut cx = Context::from_waker(&waker);
    let mut events = Events::with_capacity(64);
    let blocking_reader = driver.blocking_reader();

    loop {
        driver_thread.state.store(RUNNING, Ordering::Release);
        let over = Pin::new(&mut driver).poll(&mut cx).is_ready();
        driver_thread
            .take_lost_callbacks()
            .into_iter()
            .for_each(|callback| callback());
        if driver_thread.is_forked() {
            // A callback has forked the process. This is the only thread of the copy, and the
            // driver belongs to the parent process. On macOS and the BSDs, the fork has already
            // closed the descriptor of the poller.
            std::mem::forget((driver, poller));
            return;
        }
        if over {
            break;
        }

        // While callers read their own replies, those replies need not wake this thread.
        let is_reading_paused = blocking_reader.pause_reading();
        first.watch(!is_reading_paused);
        let mut timeout = driver_thread.timeout(is_reading_paused);

        // The exchange fails if the thread was woken since the poll began. It must not sleep then.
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
            // Collect the events without sleeping. Otherwise callers that keep waking the thread
            // would keep it from reading.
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

    // A handle can outlive the thread, so close the file descriptors of the poller here.
    drop(driver);
    *lock(&driver_thread.poller) = None;
    // From now on, each callback runs on the thread that detects the loss.
    let last = lock(&driver_thread.lost_callbacks).take();
    last.into_iter().flatten().for_each(|callback| callback());
}

/// Ends the sleep of the driver's thread once, at a given time. That counts as an event of the
/// connection with the same token, if any.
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

    pub(crate) fn set(&mut self, at: Option<Tick>) {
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
