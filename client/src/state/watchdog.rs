//! The thread that keeps locks renewed while their runtime is busy or blocked. Decision 24 gives
//! the reasons.
//!
//! One thread of the process watches each client from a request until it has no lock and no request.
//! [`vigil`] decides what to do about a late driver, and this file carries that out.

pub(super) mod reporter;
pub(super) mod vigil;

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::task::{Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};

use super::driver::Driver;
use super::pulse::Pulse;
use crate::os::process::OwnerProcess;
use crate::os::stand_in::begin_standing_in;
use crate::types::debug::opaque_debug;
use reporter::Reporter;
use vigil::{Action, MAX_PAUSE, Vigil};

/// What the watchdog needs from the executor that runs a driver.
pub trait Executor: Send + Sync + 'static {
    /// Calls `look` where it can use the runtime's clock, timers and sockets. If `look` is not
    /// called, the client is never watched again.
    fn enter(&self, look: &mut dyn FnMut()) {
        look();
    }

    /// Tries to make a late driver run, for example on another worker.
    fn nudge(&self) {}
}

/// Any executor whose timers and sockets work on every thread.
impl Executor for () {}

/// Starts to watch a driver. It is created first, because spawning consumes the driver.
pub struct Watch(Pulse);

opaque_debug! { Watch }

impl Watch {
    /// Prepares to watch `driver`.
    pub fn of(driver: &Driver) -> Watch {
        Watch(driver.pulse.clone())
    }

    /// Returns whether the watchdog can do more for this driver than to nudge it.
    pub fn allows_stand_in(&self) -> bool {
        self.0.allows_stand_in
    }

    /// Watches the driver from its first request on.
    pub fn start(self, executor: impl Executor) {
        let client = Arc::new(Client {
            pulse: self.0,
            executor: Box::new(executor),
            queue: OnceLock::new(),
            is_queued: AtomicBool::new(false),
            reporter: Reporter::default(),
        });
        let on_work = Waker::from(Arc::clone(&client));
        if client.pulse.beat(&on_work).is_some() {
            on_work.wake();
        }
    }
}

/// Hands clients to the thread. The thread ends when the last client has dropped this.
type Queue = Sender<Arc<Client>>;

/// The queue of the running thread, and the process in which it runs.
static QUEUE: Mutex<Option<(OwnerProcess, Weak<Queue>)>> = Mutex::new(None);

/// What the thread knows of a client.
///
/// While the client is watched, the thread owns this. Otherwise the client does, as the waker for
/// its next request. During a stall, it also takes the place of the driver's waker.
struct Client {
    pulse: Pulse,
    executor: Box<dyn Executor>,
    /// Set by the first request. `None` if the thread could not be started.
    queue: OnceLock<Option<Arc<Queue>>>,
    is_queued: AtomicBool,
    reporter: Reporter,
}

impl Wake for Client {
    fn wake(self: Arc<Self>) {
        if self.is_queued.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Some(queue) = self.queue.get_or_init(find_or_start_thread) {
            let _ = queue.send(Arc::clone(&self));
        }
    }
}

fn find_or_start_thread() -> Option<Arc<Queue>> {
    let mut current = QUEUE.lock().unwrap_or_else(PoisonError::into_inner);
    // A forked child does not inherit the thread.
    let running = current.as_ref().filter(|(owner, _)| owner.is_current());
    if let Some(queue) = running.and_then(|(_, queue)| queue.upgrade()) {
        return Some(queue);
    }

    let (queue, woken) = channel();
    let thread = thread::Builder::new().name("tenure-watchdog".to_owned());
    thread.spawn(move || run(&woken)).ok()?;
    let queue = Arc::new(queue);
    *current = Some((OwnerProcess::current(), Arc::downgrade(&queue)));
    Some(queue)
}

fn run(woken: &Receiver<Arc<Client>>) {
    begin_standing_in();
    while let Ok(first) = woken.recv() {
        let mut watchdog = Watchdog::new();
        watchdog.handle_wake(first);
        while !watchdog.watched.is_empty() {
            let pause = (watchdog.next_round_at).saturating_duration_since(Instant::now());
            if pause.is_zero() {
                watchdog.make_round();
                continue;
            }
            match woken.recv_timeout(pause) {
                Ok(client) => watchdog.handle_wake(client),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }
}

/// The state of the thread while it watches any client.
struct Watchdog {
    watched: HashMap<*const Client, Watched>,
    next_round_at: Instant,
}

struct Watched {
    client: Arc<Client>,
    vigil: Vigil,
    looked_at: Instant,
    /// The longest time until the next look.
    pause: Duration,
}

impl Watchdog {
    fn new() -> Watchdog {
        Watchdog {
            watched: HashMap::new(),
            next_round_at: Instant::now() + MAX_PAUSE,
        }
    }

    fn handle_wake(&mut self, client: Arc<Client>) {
        client.is_queued.swap(false, Ordering::AcqRel);
        let key = Arc::as_ptr(&client);
        match self.watched.get_mut(&key) {
            // A stalled client has work to do.
            Some(watched) => match watched.look() {
                Some(due_at) => self.next_round_at = self.next_round_at.min(due_at),
                None => drop(self.watched.remove(&key)),
            },
            // Pause before the first look. Until then, further requests cost their client nothing,
            // and the next client finds this thread even if the last one has ended.
            None => drop(self.watched.insert(key, Watched::new(client))),
        }
    }

    /// Looks at the clients that are due, or soon will be. So many clients share their rounds.
    fn make_round(&mut self) {
        let now = Instant::now();
        self.next_round_at = now + MAX_PAUSE;
        self.watched.retain(|_, watched| {
            let due_at = if now >= watched.looked_at + watched.pause / 2 {
                watched.look()
            } else {
                Some(watched.looked_at + watched.pause)
            };
            self.next_round_at = self.next_round_at.min(due_at.unwrap_or(now + MAX_PAUSE));
            due_at.is_some()
        });
    }
}

impl Watched {
    fn new(client: Arc<Client>) -> Watched {
        Watched {
            vigil: Vigil::new(client.pulse.allows_stand_in),
            client,
            looked_at: Instant::now(),
            pause: MAX_PAUSE,
        }
    }

    /// Returns when the next look is due, or `None` if the client needs no more.
    fn look(&mut self) -> Option<Instant> {
        let client = Arc::clone(&self.client);
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut self.looked_at, now);
        let mut pause = None;
        // A panic, as in a waker, must not end the protection of other clients.
        let _ = catch_unwind(AssertUnwindSafe(|| {
            (client.executor).enter(&mut || pause = self.act(elapsed));
        }));
        self.pause = pause?;
        Some(now + self.pause)
    }

    /// Does what the vigil decides, and returns the pause until the next look.
    fn act(&mut self, elapsed: Duration) -> Option<Duration> {
        let client = &self.client;
        let waker = Waker::from(Arc::clone(client));
        Some(
            match self.vigil.decide(client.pulse.beat(&waker)?, elapsed) {
                Action::Wait(pause) => pause,
                Action::Nudge(pause) => {
                    client.executor.nudge();
                    pause
                }
                Action::StandIn { report } => {
                    let pause = client.pulse.stand_in(&waker);
                    // An earlier nudge can be stuck behind the blocked worker too.
                    client.executor.nudge();
                    if let Some((duration, audience)) =
                        report.and_then(|it| Some((it, client.pulse.audience()?)))
                    {
                        let lease = client.pulse.shortest_lease();
                        if lease.is_some_and(|it| self.vigil.has_just_outlasted(it)) {
                            audience.warn(duration);
                        }
                        client.reporter.report(audience, duration);
                    }
                    pause
                }
            },
        )
    }
}
