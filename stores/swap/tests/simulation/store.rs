//! A simulated store, and its connections. Its timers and its cleanup are as late, and its
//! estimates as wrong, as the trait allows.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tenure_client::engine::StoreError;
use tenure_client::runtime::{Runtime, Timer as _};
use tenure_core::time::Tick;
use tenure_sim::{Client, World};
use tenure_swap::{
    Change, Clock, Foreign, Holders, Loaded, Occupant, Records, SwapStore, Swapped, Timer, Write,
};

use crate::{ms, secs};

const WALL_TIME_AT_START_US: i64 = 1_800_000_000_000_000;
pub(crate) const WALL_TIME_ALLOWANCE: Duration = secs(1);

#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) world: World,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(crate) struct State {
    rows: BTreeMap<Vec<u8>, Row>,
    pub(crate) revision: u64,
    watchers: Vec<(Client, Arc<Mutex<Link>>)>,
    /// If set, only observation ends an entry.
    pub(crate) has_no_timers: bool,
    /// A defect: timers end after half of their time.
    pub(crate) has_early_timers: bool,
    /// Makes timers seem overdue earlier.
    pub(crate) clock_ahead: Duration,
    /// The time that a running timer seems to have left. By default, it is random.
    pub(crate) estimate: Option<Duration>,
    pub(crate) requests: u32,
    pub(crate) conflicts: u32,
}

#[derive(Clone, Default)]
struct Row {
    loaded: Loaded<u64>,
    /// When other programs may take the lock.
    held_until: Duration,
    kept_until: Duration,
}

/// The connection of one client.
#[derive(Default)]
pub(crate) struct Link {
    pub(crate) watched: BTreeSet<Vec<u8>>,
    changes: Vec<Change<u64>>,
    /// The chance per mille of each fault: a lost request, a lost reply, a late write, a lost
    /// change.
    pub(crate) faults: u64,
    pub(crate) loses_next_reply: bool,
    pub(crate) next_write_delay: Option<Duration>,
    pub(crate) wall_time_error_ms: i64,
    /// Added to each request and each reply.
    pub(crate) delay: Duration,
    /// How long the server needs for each write.
    pub(crate) write_time: Duration,
    /// How many requests make a timer.
    pub(crate) writes_per_timer: u32,
    /// How long it takes to prepare writes.
    pub(crate) prepare_time: Duration,
    /// Whether a conflict costs a second round trip, as on Kubernetes.
    pub(crate) reads_after_conflict: bool,
    /// After a slow conflict, that read travels with the write until this time.
    reads_early_until: Duration,
    pub(crate) is_silent: bool,
}

pub(crate) struct Connection {
    server: Server,
    link: Arc<Mutex<Link>>,
}

#[derive(Clone)]
pub(crate) struct SimClock(pub(crate) Client, pub(crate) World);

impl Server {
    pub(crate) fn new(world: &World) -> Server {
        Server {
            world: world.clone(),
            state: Arc::default(),
        }
    }

    pub(crate) fn connect(&self, client: &Client) -> Records<Connection, SimClock> {
        let link = Arc::<Mutex<Link>>::default();
        (self.state().watchers).retain(|(_, link)| Arc::strong_count(link) > 1);
        self.state().watchers.push((client.clone(), link.clone()));
        let server = self.clone();
        let clock = SimClock(client.clone(), self.world.clone());
        Records::new(Connection { server, link }, clock)
    }

    /// Returns the state, after deleting the records whose time is up.
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().unwrap();
        if !state.has_no_timers {
            let now = self.world.now();
            (state.rows).retain(|_, row| now <= row.kept_until.max(row.held_until));
        }
        state
    }

    pub(crate) fn record_count(&self) -> usize {
        self.state().rows.len()
    }

    /// Acquires or renews a lock as another program. Returns whether it holds the lock.
    pub(crate) fn take_as_other_program(&self, key: &[u8], lease: Duration) -> bool {
        let mut row = self.state().rows.get(key).cloned().unwrap_or_default();
        let now = self.world.now();
        if matches!(row.loaded.occupant, Occupant::Tenure) && now <= row.held_until {
            return false;
        }
        row.loaded.occupant = Occupant::Other(Foreign {
            name: b"other".to_vec(),
            write_id: self.world.below(u64::MAX),
            lease,
            timer: Some(self.timer(lease)),
        });
        row.held_until = now + lease;
        self.put(key, row);
        true
    }

    fn timer(&self, length: Duration) -> Timer {
        let length = match self.state().has_early_timers {
            true => length / 2,
            false => length + self.world.up_to(length / 5),
        };
        Timer {
            id: (self.world.now() + length).as_micros() as u64,
            ..Timer::default()
        }
    }

    fn load(&self, key: &[u8]) -> Loaded<u64> {
        let state = self.state();
        let row = state.rows.get(key).cloned().unwrap_or_default();
        Loaded {
            revision: state.revision,
            ..row.loaded
        }
    }

    fn swap(&self, write: Write<'_, u64>) -> Swapped<u64> {
        let mut row = self
            .state()
            .rows
            .get(write.key)
            .cloned()
            .unwrap_or_default();
        if row.loaded.version != write.version {
            self.state().conflicts += 1;
            return Swapped::Conflict(self.load(write.key));
        }
        let now = self.world.now();
        match write.holders {
            Holders::Same => {}
            Holders::None => (row.loaded.occupant, row.held_until) = (Occupant::Nobody, now),
            Holders::New { held_for, .. } => {
                (row.loaded.occupant, row.held_until) = (Occupant::Tenure, now + held_for);
            }
        }
        (row.loaded.bytes, row.kept_until) = (write.bytes, now + write.keep_for);
        let loaded = self.put(write.key, row);
        Swapped::Done {
            version: loaded.version,
            revision: loaded.revision,
        }
    }

    fn put(&self, key: &[u8], mut row: Row) -> Loaded<u64> {
        let mut state = self.state();
        state.revision += 1;
        let exists = row.loaded.bytes.is_some() || !matches!(row.loaded.occupant, Occupant::Nobody);
        row.loaded.revision = state.revision;
        row.loaded.version = if exists { state.revision } else { 0 };
        let loaded = row.loaded.clone();
        match exists {
            true => state.rows.insert(key.to_vec(), row),
            false => state.rows.remove(key),
        };
        for (client, link) in &state.watchers {
            if link.lock().unwrap().watched.contains(key) {
                self.notify(client, link, key, (loaded.clone(), true));
            }
        }
        loaded
    }

    fn notify(
        &self,
        client: &Client,
        link: &Arc<Mutex<Link>>,
        key: &[u8],
        (loaded, is_prompt): (Loaded<u64>, bool),
    ) {
        let (world, host, link, key) =
            (self.world.clone(), client.clone(), link.clone(), key.into());
        if client.is_killed() || world.chance(link.lock().unwrap().faults) {
            return;
        }
        client.spawn(async move {
            world.sleep(ms(1) + world.up_to(ms(3))).await;
            link.lock().unwrap().changes.push(Change {
                key,
                loaded: Some(loaded),
                received_at: host.now(),
                is_prompt,
            });
        });
    }
}

impl Connection {
    pub(crate) fn link(&self) -> MutexGuard<'_, Link> {
        self.link.lock().unwrap()
    }

    fn has_fault(&self) -> bool {
        let faults = self.link().faults;
        self.server.world.chance(faults)
    }

    /// Carries a request or a reply, unless it is lost.
    async fn travel(&self) {
        if self.has_fault() || self.link().is_silent {
            pending::<()>().await;
        }
        let (world, delay) = (&self.server.world, self.link().delay);
        world.sleep(delay + ms(1) + world.up_to(ms(3))).await;
    }
}

impl SwapStore for Connection {
    type Version = u64;

    async fn read(&mut self, keys: &[&[u8]]) -> Vec<Result<Loaded<u64>, StoreError>> {
        self.travel().await;
        self.server.state().requests += 1;
        let loaded = keys.iter().map(|key| Ok(self.server.load(key))).collect();
        self.travel().await;
        loaded
    }

    async fn prepare(&mut self, _: &[Write<'_, u64>]) -> Result<(), StoreError> {
        let time = self.link().prepare_time;
        if !time.is_zero() {
            self.server.world.sleep(time).await;
        }
        Ok(())
    }

    async fn swap(&mut self, writes: &[Write<'_, u64>]) -> Vec<Result<Swapped<u64>, StoreError>> {
        let sent_at = self.server.world.now();
        let reads_early = {
            let link = self.link();
            sent_at < link.reads_early_until && link.write_time <= 2 * link.delay
        };
        self.travel().await;
        self.server.state().requests += 1;
        let world = self.server.world.clone();
        let planned = self.link().next_write_delay.take();
        let delay = planned.or(self.has_fault().then(|| world.up_to(secs(4))));
        let keys = Vec::from_iter(writes.iter().map(|write| write.key));
        // The server makes the writes even if the client stops waiting.
        let writes = Vec::from_iter(writes.iter().map(|write| {
            let (bytes, holders) = (write.bytes.clone(), write.holders.clone());
            (
                write.key.to_vec(),
                write.version,
                bytes,
                holders,
                write.keep_for,
            )
        }));
        let (server, replies) = (self.server.clone(), Arc::new(Mutex::new(Vec::new())));
        let (delay, results) = (delay.unwrap_or(self.link().write_time), replies.clone());
        world.spawn(async move {
            server.world.sleep(delay).await;
            for (key, version, bytes, holders, keep_for) in writes {
                let write = Write {
                    key: &key,
                    version,
                    bytes,
                    holders,
                    keep_for,
                };
                results.lock().unwrap().push(Ok(server.swap(write)));
            }
        });
        world.sleep(delay).await;
        if std::mem::take(&mut self.link().loses_next_reply) {
            pending::<()>().await;
        }
        self.travel().await;
        let mut replies = std::mem::take(&mut *replies.lock().unwrap());
        for (key, reply) in keys.into_iter().zip(&mut replies) {
            if matches!(reply, Ok(Swapped::Conflict(_))) && self.link().reads_after_conflict {
                if world.now() >= sent_at + ms(250) {
                    self.link().reads_early_until = world.now() + secs(30);
                }
                if !reads_early {
                    *reply = self.read(&[key]).await.remove(0).map(Swapped::Conflict);
                }
            }
        }
        replies
    }

    async fn timer(&mut self, at_least: Duration) -> Result<Timer, StoreError> {
        let writes = self.link().writes_per_timer;
        for _ in 0..writes {
            self.swap(&[]).await;
        }
        Ok(self.server.timer(at_least))
    }

    fn is_overdue(&self, timer: &Timer) -> bool {
        let now = self.server.world.now() + self.server.state().clock_ahead;
        now.as_micros() > timer.id.into()
    }

    async fn time_left(&mut self, timers: &[Timer]) -> Result<Vec<Duration>, StoreError> {
        let (world, has_timers) = (&self.server.world, !self.server.state().has_no_timers);
        let has_ended = |timer: &Timer| has_timers && world.now().as_micros() > timer.id.into();
        let estimate = self.server.state().estimate;
        let left = |timer| match has_ended(timer) {
            true => Duration::ZERO,
            false if has_timers => estimate.unwrap_or_else(|| ms(1) + world.up_to(secs(60))),
            false => Duration::MAX,
        };
        Ok(timers.iter().map(left).collect())
    }

    fn wall_time(&self) -> u64 {
        let now = WALL_TIME_AT_START_US + self.server.world.now().as_micros() as i64;
        (now + 1_000 * self.link().wall_time_error_ms).max(0) as u64
    }

    fn wall_time_allowance(&self) -> Duration {
        WALL_TIME_ALLOWANCE
    }

    fn watch(&mut self, key: &[u8], after: &u64) {
        self.link().watched.insert(key.to_vec());
        let (loaded, state) = (self.server.load(key), self.server.state());
        let mut watchers = state.watchers.iter();
        let (client, link) = watchers.find(|it| Arc::ptr_eq(&it.1, &self.link)).unwrap();
        if loaded.version != *after {
            self.server.notify(client, link, key, (loaded, false));
        }
    }

    fn unwatch(&mut self, key: &[u8]) {
        self.link().watched.remove(key);
    }

    fn take_changes(&mut self) -> Vec<Change<u64>> {
        std::mem::take(&mut self.link().changes)
    }
}

impl Clock for SimClock {
    fn now(&self) -> Tick {
        self.0.now()
    }

    async fn sleep(&self, duration: Duration) {
        let mut timer = pin!(self.0.runtime().timer());
        timer.as_mut().set(self.0.now() + duration);
        poll_fn(|cx| timer.as_mut().poll(cx)).await;
    }

    fn random(&self) -> u64 {
        self.1.below(u64::MAX)
    }
}
