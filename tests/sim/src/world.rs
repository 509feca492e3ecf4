//! The world: true time, clients with their clocks, servers, and the network between them.
//!
//! - Events: `executor` polls tasks, `delivery` moves bytes, and `replication` updates replicas.
//! - Clients: `runtime` gives them timers and a `socket`, and `thread` simulates blocking callers.
//! - Handles for tests: `machine` for one client or server, `sentinel` and `cluster` for several.

pub(crate) mod cluster;
mod delivery;
mod executor;
pub(crate) mod machine;
mod replication;
pub(crate) mod runtime;
pub(crate) mod sentinel;
mod socket;
pub(crate) mod thread;

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tenure_core::rng::Rng;
use tenure_core::time::Tick;

use crate::clock::{EventId, MachineClock};
use crate::counts::Counts;
use crate::network::connection::{Direction, NetworkConnection};
use crate::network::link::Link;
use crate::network::tap::TapEvent;
use crate::seeds::timeline::Timeline;
use crate::server::Server;
use executor::{Executor, Task, TaskOwner};

/// How long only renewals may happen before an endless wait counts as a deadlock.
const DEADLOCK_AFTER: Duration = Duration::from_hours(6);

/// Runs a simulated world. The seed determines everything that happens in it.
///
/// ```
/// use std::time::Duration;
/// use tenure_sim::{ServerModel, Sim};
///
/// let mut sim = Sim::new(7);
/// let world = sim.world();
/// let server = world.server("db", ServerModel::Redis8);
/// let client = world.client();
/// sim.block_on(async move {
///     let locks = client.connect(&server).await.unwrap();
///     let lock = locks.lock("report").lease(Duration::from_secs(10)).acquire().await.unwrap();
///     // An hour passes, with all its renewals, in almost no real time.
///     world.sleep(Duration::from_secs(3600)).await;
///     assert!(lock.is_held());
///     server.delete("lock:report");
///     println!("{}", lock.lost().await);
/// });
/// ```
pub struct Sim {
    world: World,
    executor: Executor,
    rng: Rng,
    time_limit: Option<Duration>,
}

/// A handle through which tasks access the simulated world. Cheap to clone.
#[derive(Clone)]
pub struct World(Arc<Mutex<WorldState>>);

pub(crate) struct WorldState {
    pub(crate) now: Tick,
    pub(crate) rng: Rng,
    pub(crate) seed: u64,
    pub(crate) clients: Vec<ClientMachine>,
    pub(crate) servers: Vec<(String, Server)>,
    pub(crate) links: BTreeMap<(usize, usize), Link>,
    pub(crate) connections: Vec<NetworkConnection>,
    /// The scheduled events, ordered by time and then by insertion.
    pub(crate) events: BTreeMap<EventId, ScheduledEvent>,
    pub(crate) sequence: u64,
    pub(crate) spawned: Vec<(TaskOwner, Task)>,
    pub(crate) dead: Vec<usize>,
    pub(crate) event_count: u64,
    pub(crate) trace: Option<String>,
    /// The events that the checker has not collected yet. `None` if the tap is not enabled.
    pub(crate) tap: Option<Vec<TapEvent>>,
    /// A counter that orders commands and the actions of callers.
    pub(crate) stamp: u64,
    pub(crate) counts: Counts,
    pub(crate) timeline: Timeline,
    /// True time at which the last [`Sleep`] ends.
    sleeps_end: Tick,
}

pub(crate) struct ClientMachine {
    pub(crate) clock: MachineClock,
    pub(crate) drift_ppm: i64,
    /// How far the wall clock is ahead of `clock`, in milliseconds.
    pub(crate) wall_clock_offset_ms: i64,
    pub(crate) paused: bool,
    /// True time at which the last pause ended.
    pub(crate) resumed: Option<Tick>,
    pub(crate) killed: bool,
}

/// Returns the default label of a client, which is also its name in reports.
pub(crate) fn client_name(id: usize) -> String {
    format!("client-{id}")
}

pub(crate) enum ScheduledEvent {
    Wake(Waker),
    Arrive {
        connection: usize,
        direction: Direction,
        bytes: Vec<u8>,
    },
    End {
        connection: usize,
        direction: Direction,
    },
    /// A change arrives at a replica, or a `WAIT` times out.
    Replicated {
        server: usize,
    },
    /// A server looks for keys that have expired.
    Sweep {
        server: usize,
    },
}

impl Sim {
    /// Creates a world without clients or servers.
    pub fn new(seed: u64) -> Sim {
        let mut rng = Rng::new(seed);
        let inner = WorldState {
            now: Tick::ZERO,
            rng: Rng::new(rng.next_u64()),
            seed,
            clients: Vec::new(),
            servers: Vec::new(),
            links: BTreeMap::new(),
            connections: Vec::new(),
            events: BTreeMap::new(),
            sequence: 0,
            spawned: Vec::new(),
            dead: Vec::new(),
            event_count: 0,
            trace: None,
            tap: None,
            stamp: 0,
            counts: Counts::default(),
            timeline: Timeline::new(seed),
            sleeps_end: Tick::ZERO,
        };
        Sim {
            world: World(Arc::new(Mutex::new(inner))),
            executor: Executor::default(),
            rng,
            time_limit: None,
        }
    }

    /// Returns a handle to the world.
    pub fn world(&self) -> World {
        self.world.clone()
    }

    /// Starts recording a [`trace`](Sim::trace).
    pub fn record(&mut self) {
        self.world.lock().trace.get_or_insert_default();
    }

    /// Returns the trace that was recorded since the call of [`record`](Sim::record).
    pub fn trace(&self) -> String {
        self.world.lock().trace.clone().unwrap_or_default()
    }

    /// Returns who held which lock and when, and who holds and waits now. The report leaves out
    /// clients that were created from [`Client::runtime`](crate::Client::runtime).
    pub fn report(&self) -> String {
        self.world.lock().timeline.report()
    }

    /// Makes [`block_on`](Sim::block_on) panic with a [report](Sim::report) when true time passes
    /// `limit`. This replaces the detection of deadlocks, which misses them while a task keeps
    /// sleeping. Default: no limit.
    pub fn time_limit(&mut self, limit: Duration) {
        self.time_limit = Some(limit);
    }

    /// Runs the world until `future` completes, without waiting in real time.
    ///
    /// # Panics
    /// Panics if the future is pending although no task can run and no event is scheduled. This
    /// indicates a missed wake-up.
    ///
    /// Panics with a [report](Sim::report) at the [time limit](Sim::time_limit), or in a deadlock.
    /// In a deadlock, a request waits for a lock that is being renewed, and no wait or hold has a
    /// limit. For six hours, no task has slept and no lock has changed its holder.
    pub fn block_on<T: Send + 'static>(
        &mut self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let result = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&result);
        self.executor.spawn(
            None,
            Box::pin(async move {
                let value = future.await;
                *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(value);
            }),
        );
        loop {
            if let Some(value) = result.lock().unwrap_or_else(PoisonError::into_inner).take() {
                return value;
            }
            assert!(
                self.step(),
                "seed {}: no task can run and no event is scheduled: a wake-up was missed",
                self.world.lock().seed
            );
            if let Some(problem) = self.problem() {
                panic!("{problem}\n{}", self.report());
            }
        }
    }

    /// Returns why the simulation must not go on.
    fn problem(&self) -> Option<&'static str> {
        let inner = self.world.lock();
        if let Some(limit) = self.time_limit {
            return (inner.now > Tick::ZERO + limit).then_some("the time limit has passed");
        }
        let is_idle = inner.now.saturating_since(inner.sleeps_end) > DEADLOCK_AFTER;
        (is_idle && inner.timeline.is_stuck_for(DEADLOCK_AFTER)).then_some("deadlock")
    }

    /// Runs the world for `duration` of true time.
    pub fn run_for(&mut self, duration: Duration) {
        let world = self.world();
        self.block_on(async move { world.sleep(duration).await });
    }

    /// Polls one ready task, or handles the next event if no task is ready. Returns `false` if
    /// there is nothing left to do.
    fn step(&mut self) -> bool {
        let mut inner = self.world.lock();
        for (owner, task) in inner.spawned.drain(..) {
            self.executor.spawn(owner, task);
        }
        if let Some(client) = inner.dead.pop() {
            drop(inner);
            self.executor.kill(client);
            return true;
        }
        let runs = |owner: TaskOwner| owner.is_none_or(|client| !inner.clients[client].paused);
        if let Some(task) = self.executor.pick(&mut self.rng, runs) {
            inner.event_count += 1;
            // The task needs to lock the world.
            drop(inner);
            self.executor.poll(task);
            return true;
        }
        let Some(((at, _), event)) = inner.events.pop_first() else {
            return !inner.spawned.is_empty();
        };
        inner.now = inner.now.max(at);
        inner.event_count += 1;
        let wakers = inner.handle_event(event);
        drop(inner);
        wakers.into_iter().for_each(Waker::wake);
        true
    }
}

impl Drop for Sim {
    fn drop(&mut self) {
        self.world.lock().timeline.end();
    }
}

impl World {
    /// Returns the true time since the start of the simulation.
    pub fn now(&self) -> Duration {
        self.lock().now.saturating_since(Tick::ZERO)
    }

    /// Waits for `duration` of true time.
    pub fn sleep(&self, duration: Duration) -> Sleep {
        let mut inner = self.lock();
        let until = inner.now + duration;
        inner.sleeps_end = inner.sleeps_end.max(until);
        Sleep {
            world: self.clone(),
            until,
            event_id: None,
        }
    }

    /// Spawns a task that belongs to no client, and so is never paused.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.lock().spawned.push((None, Box::pin(task)));
    }

    /// Returns a random number below `bound`. The seed determines the result.
    pub fn below(&self, bound: u64) -> u64 {
        self.lock().rng.next_u64() % bound.max(1)
    }

    /// Returns a random duration of up to `max`. The seed determines the result.
    pub fn up_to(&self, max: Duration) -> Duration {
        self.lock().rng.duration_up_to(max)
    }

    /// Returns `true` with a probability of `per_mille` in 1,000. The seed determines the result.
    pub fn chance(&self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }

    /// Adds a line to the trace, if a trace is being recorded.
    pub fn log(&self, line: impl FnOnce() -> String) {
        let mut inner = self.lock();
        if inner.trace.is_some() {
            inner.log(&line());
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, WorldState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn client_now(&self, client: usize) -> Tick {
        let inner = self.lock();
        Tick::from_micros(inner.clients[client].clock.read(inner.now))
    }

    pub(crate) fn fill(&self, bytes: &mut [u8]) {
        let mut inner = self.lock();
        for chunk in bytes.chunks_mut(8) {
            let random = inner.rng.next_u64().to_le_bytes();
            chunk.copy_from_slice(&random[..chunk.len()]);
        }
    }

    pub(crate) fn poll_timer(
        &self,
        client: usize,
        deadline: Tick,
        event_id: &mut Option<EventId>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        let mut inner = self.lock();
        inner.cancel(event_id);
        let now = inner.now;
        let clock = &inner.clients[client].clock;
        if clock.read(now) >= deadline.as_micros() {
            return Poll::Ready(());
        }
        let at = clock
            .when(now, deadline.as_micros())
            .max(now + Duration::from_micros(1));
        *event_id = Some(inner.schedule(at, ScheduledEvent::Wake(cx.waker().clone())));
        Poll::Pending
    }

    pub(crate) fn cancel(&self, event_id: &mut Option<EventId>) {
        self.lock().cancel(event_id);
    }
}

/// The future of [`World::sleep`].
pub struct Sleep {
    world: World,
    until: Tick,
    event_id: Option<EventId>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Sleep {
            world,
            until,
            event_id,
        } = &mut *self;
        let mut inner = world.lock();
        inner.cancel(event_id);
        if inner.now >= *until {
            return Poll::Ready(());
        }
        *event_id = Some(inner.schedule(*until, ScheduledEvent::Wake(cx.waker().clone())));
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        self.world.cancel(&mut self.event_id);
    }
}
