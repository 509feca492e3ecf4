//! Random histories: clients make random calls, while other tasks inject random faults.
//!
//! The seed determines the server, the clients, the faults and the actions of every task. So the
//! seed is enough to reproduce a violation.

mod clients;
mod faults;
mod topology;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tenure_client::Error;
use tenure_client::once::{NoResult, Origin};
use tenure_core::config::DEFAULT_WAITER_LEASE;
use tenure_core::rng::Rng;
use tenure_core::time::Tick;
use tenure_sim::internal::{self, Counts};
use tenure_sim::{Client, ServerHandle, ServerModel, Sim, World};

use crate::checker::{Assumption, Assumptions, Checker, RequestSpec};
pub(crate) use clients::{sharing, waiter_lease};
pub use faults::{Fault, faults};
use topology::Topology;

/// The minimum number of events in a history, without those of the checker.
pub const MIN_EVENTS: u64 = 200;
/// The minimum number of clients in a history.
pub const MIN_CLIENTS: usize = 2;
/// One in this many histories is long.
const LONG_ONE_IN: u64 = 50;
/// One in this many histories is of [`HistoryKind::Outages`], and one is of
/// [`HistoryKind::Notifications`].
const TIMING_CHECKS_ONE_IN: u64 = 12;
/// One in this many histories has one replica, and one has two replicas.
const REPLICATED_ONE_IN: u64 = 6;
/// One in this many histories runs on a cluster, and one behind sentinels. They have no replicas.
const ROUTED_ONE_IN: u64 = 2 * REPLICATED_ONE_IN;
/// One in this many histories has requests for shared locks.
const SHARED_ONE_IN: u64 = 3;
/// One in this many histories of [`HistoryKind::Any`] has calls of `once`.
const ONCE_ONE_IN: u64 = 5;
/// The maximum lag of a replica in milliseconds, before scaling by [`TimeScale`].
const MAX_LAG_MS: u64 = 40;
/// The time that clients get to recover after all faults have ended.
const RECOVERY_TIME: Duration = Duration::from_secs(3);
/// A task that runs for this long counts as stuck.
const STUCK_AFTER: Duration = Duration::from_mins(1);

/// The result of a history.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Report {
    /// The violations that were found.
    pub violations: Vec<String>,
    /// The number of deliveries, timers and polls, without those of the checker.
    pub events: u64,
    /// The number of client machines.
    pub clients: usize,
    /// Commands that the servers executed or refused.
    pub commands: u64,
    /// Requests that were made.
    pub requests: u64,
    /// Requests that were granted.
    pub grants: u64,
    /// Locks that were lost.
    pub losses: u64,
    /// How many fair requests were granted, and how many other requests overtook a queue.
    pub fair_grants_and_overtakes: (u64, u64),
    /// How many writes the required replicas have confirmed, and how many they have not.
    pub confirmed_and_unconfirmed: (u64, u64),
    /// How often each fault was injected.
    pub faults: BTreeMap<Fault, u64>,
    /// The effects of the faults on the network and the server.
    pub counts: Counts,
    /// Everything that happened, if it was recorded.
    pub trace: String,
}

impl Report {
    /// Returns a message if the history found no violation, but had too few clients, events or
    /// faults to be a useful test.
    pub fn too_small(&self) -> Option<String> {
        let small = self.clients < MIN_CLIENTS || self.events < MIN_EVENTS;
        ((small || self.faults.is_empty()) && self.violations.is_empty()).then(|| {
            let clients = self.clients;
            let events = self.events;
            let faults: u64 = self.faults.values().sum();
            format!("the history is too small: {clients} clients, {events} events, {faults} faults")
        })
    }
}

/// The state that the tasks of a history share.
#[derive(Clone)]
struct SharedHistory {
    world: World,
    /// The server that a fault hits.
    server: ServerHandle,
    topology: Topology,
    checker: Checker,
    kind: HistoryKind,
    /// How many replicas the server has.
    replicas: u8,
    has_shared_locks: bool,
    has_once: bool,
    /// No fault can drop a notification without the client noticing.
    notifications_are_reliable: bool,
    names: usize,
    scale: TimeScale,
    clients: Arc<Mutex<Vec<Client>>>,
    running: Arc<Mutex<UnfinishedTasks>>,
    /// How far the server's clock was stepped back, in milliseconds.
    clock_behind_ms: Arc<Mutex<i64>>,
    /// The number of periodic calls of `Checker::probe`.
    probes: Arc<AtomicU64>,
    /// No new faults or requests start after this time.
    until: Arc<Mutex<Duration>>,
}

/// Which faults a history has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HistoryKind {
    /// All faults are possible.
    Any,
    /// Only outages, so that the checker can test which of them a lock survives.
    Outages,
    /// Only the faults in `NOTIFICATION_FAULTS`, so that the checker can test how fast clients
    /// react.
    Notifications,
}

/// Scales the durations of a history.
#[derive(Clone, Copy, Debug)]
struct TimeScale {
    /// A long history has 100 percent, and leases of up to 4 s.
    percent: u32,
    leases: (Duration, Duration),
    until: Duration,
}

impl TimeScale {
    /// Chooses a random scale. Most histories are short, because a few leases in a row reveal most
    /// defects. The rare long histories find defects that need more time.
    fn draw(below: &mut impl FnMut(u64) -> u64) -> TimeScale {
        let long = below(LONG_ONE_IN) == 0;
        let percent = if long { 100 } else { 10 + below(31) as u32 };
        let (min, max, until) = match (long, below(3)) {
            (true, 0) => (300, 900, 4_000 + below(8_000)),
            (true, _) => (500, 4_000, 4_000 + below(8_000)),
            (false, 0) => (300, 900, 1_000 + below(1_500)),
            (false, _) => (500, 3_000, 1_000 + below(1_500)),
        };
        let scale = TimeScale {
            percent,
            leases: (Duration::ZERO, Duration::ZERO),
            until: Duration::ZERO,
        };
        TimeScale {
            leases: (scale.ms(min), scale.ms(max)),
            until: scale.ms(until),
            ..scale
        }
    }

    /// Chooses a scale whose leases are long enough for the checks of outages and notifications.
    fn for_timing_checks(below: &mut impl FnMut(u64) -> u64) -> TimeScale {
        TimeScale {
            percent: 50,
            leases: (
                Duration::from_millis(600),
                Duration::from_millis(601 + below(1_500)),
            ),
            until: Duration::from_millis(1_500 + below(3_000)),
        }
    }

    /// Scales a duration that is given in milliseconds.
    fn ms(self, millis: u64) -> Duration {
        Duration::from_millis(millis) * self.percent / 100
    }

    /// Returns an upper bound for leases. The checker may lengthen a lease to make it unique.
    fn longest_lease(self) -> Duration {
        self.leases.1 + Duration::from_secs(1)
    }
}

/// Tasks that have not ended.
#[derive(Default)]
struct UnfinishedTasks {
    tasks: BTreeMap<u64, &'static str>,
    next: u64,
}

/// Marks a task as ended when it is dropped. This also works if the process is killed.
struct TaskGuard {
    history: SharedHistory,
    id: u64,
}

/// Runs the history of `seed`. If `record` is set, the report contains a trace.
pub fn run(seed: u64, record: bool) -> Report {
    let mut sim = Sim::new(seed);
    if record {
        sim.record();
    }
    let result = catch_unwind(AssertUnwindSafe(|| run_history(&mut sim, seed)));
    let mut report = match result {
        Ok(report) => report,
        Err(panic) => {
            let text = panic
                .downcast_ref::<String>()
                .cloned()
                .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
                .unwrap_or_default();
            Report {
                violations: vec![format!("panic: {text}")],
                events: internal::event_count(&sim.world()),
                ..Report::default()
            }
        }
    };
    report.trace = sim.trace();
    report
}

fn run_history(sim: &mut Sim, seed: u64) -> Report {
    let (history, kinds) = set_up(sim.world(), seed);
    let fault_counts: Arc<Mutex<BTreeMap<Fault, u64>>> = Arc::default();
    // Drift is never injected: each client gets it with its clock. So count it here.
    if !history.checker.assumes(&[Assumption::A2]) {
        lock(&fault_counts).insert(Fault::Drift, 1);
    }

    sim.block_on({
        let history = history.clone();
        let fault_counts = Arc::clone(&fault_counts);
        async move {
            start_faults(&history, &kinds, &fault_counts);
            spawn_probes(&history);
            wait_for_enough_events(&history).await;
            heal_and_check(&history).await;
            history.checker.finish();
        }
    });

    report(&history, lock(&fault_counts).clone())
}

/// Creates the servers, the checker and the clients. Also returns the faults to inject.
fn set_up(world: World, seed: u64) -> (SharedHistory, Vec<Fault>) {
    // The setup has its own generator, because running tasks advance the generator of the world.
    let mut rng = Rng::new(seed ^ 0x5eed_0f7e_5700);
    let mut below = |bound: u64| rng.next_u64() % bound;

    let server_model = [
        ServerModel::Redis8,
        ServerModel::Valkey9,
        ServerModel::Redis7,
    ][below(3) as usize];
    let server = world.server_with_drift("db", server_model, below(40_001) as i64 - 20_000);
    let kind = match below(TIMING_CHECKS_ONE_IN) {
        0 => HistoryKind::Outages,
        1 => HistoryKind::Notifications,
        _ => HistoryKind::Any,
    };
    let topology = match (kind, seed % ROUTED_ONE_IN) {
        (HistoryKind::Any, 3) => Topology::cluster(&server),
        (HistoryKind::Any, 4) => Topology::sentinels(&world, &server),
        _ => Topology::OneServer(server.clone()),
    };

    let assumed = choose_assumptions(kind, &topology, &mut below);
    let checker = new_checker(&world, &server, &topology, kind, assumed);
    let scale = match kind {
        HistoryKind::Any => TimeScale::draw(&mut below),
        HistoryKind::Outages | HistoryKind::Notifications => {
            TimeScale::for_timing_checks(&mut below)
        }
    };
    let replicas = add_replicas(&server, kind, scale, seed);

    let kinds = faults::choose(assumed, replicas > 0, &topology, &mut below);
    let history = SharedHistory {
        world,
        server,
        topology,
        checker,
        kind,
        replicas,
        has_shared_locks: (seed / REPLICATED_ONE_IN).is_multiple_of(SHARED_ONE_IN),
        has_once: kind == HistoryKind::Any && seed.is_multiple_of(ONCE_ONE_IN),
        notifications_are_reliable: kind != HistoryKind::Any
            || !kinds.contains(&Fault::LoseTracking),
        names: 1 + below(3) as usize,
        scale,
        clients: Arc::default(),
        running: Arc::default(),
        clock_behind_ms: Arc::default(),
        probes: Arc::default(),
        until: Arc::new(Mutex::new(scale.until)),
    };
    for _ in 0..MIN_CLIENTS as u64 + below(3) {
        clients::start(&history);
    }
    (history, kinds)
}

/// About half of the histories keep all assumptions except A7, so that no violation is excused.
fn choose_assumptions(
    kind: HistoryKind,
    topology: &Topology,
    below: &mut impl FnMut(u64) -> u64,
) -> Assumptions {
    let mut assumed = Assumptions::ALL.without(Assumption::A7);
    // A failover by sentinels leaves two primaries for a while, which loses writes.
    if matches!(topology, Topology::Sentinels { .. }) {
        assumed = assumed.without(Assumption::A3);
    }
    let has_one_server = matches!(topology, Topology::OneServer(_));
    let drops_assumptions = below(2) == 0 && kind == HistoryKind::Any && has_one_server;
    for assumption in [
        Assumption::A1,
        Assumption::A2,
        Assumption::A3,
        Assumption::A4,
        Assumption::A6,
    ] {
        if drops_assumptions && below(2) == 0 {
            assumed = assumed.without(assumption);
        }
    }
    if kind == HistoryKind::Notifications {
        // These histories delete and replace keys to cause notifications.
        assumed = assumed.without(Assumption::A3).without(Assumption::A6);
    }
    assumed
}

fn new_checker(
    world: &World,
    server: &ServerHandle,
    topology: &Topology,
    kind: HistoryKind,
    assumed: Assumptions,
) -> Checker {
    let checker = Checker::new(world, server, assumed);
    topology.servers()[1..]
        .iter()
        .for_each(|server| checker.add_server(server));
    match kind {
        HistoryKind::Any => {}
        HistoryKind::Outages => checker.check_outages(),
        HistoryKind::Notifications => checker.check_notifications(),
    }
    checker
}

/// Returns how many replicas the server gets.
fn add_replicas(server: &ServerHandle, kind: HistoryKind, scale: TimeScale, seed: u64) -> u8 {
    let replicas = match (kind, seed % REPLICATED_ONE_IN) {
        (HistoryKind::Any, extra @ 1..=2) => extra as u8,
        _ => 0,
    };
    for replica in 0..u64::from(replicas) {
        server.add_replica(scale.ms(1 + (seed / REPLICATED_ONE_IN + 30 * replica) % MAX_LAG_MS));
    }
    replicas
}

fn start_faults(
    history: &SharedHistory,
    kinds: &[Fault],
    fault_counts: &Arc<Mutex<BTreeMap<Fault, u64>>>,
) {
    match history.kind {
        HistoryKind::Outages => faults::start_outages(history, fault_counts),
        HistoryKind::Notifications => {
            faults::start(history, faults::NOTIFICATION_FAULTS.to_vec(), fault_counts)
        }
        HistoryKind::Any => {
            for _ in 0..1 + history.world.below(2) {
                faults::start(history, kinds.to_vec(), fault_counts);
            }
            if !matches!(history.topology, Topology::OneServer(_)) {
                faults::start(history, history.topology.faults().to_vec(), fault_counts);
            }
        }
    }
}

async fn wait_for_enough_events(history: &SharedHistory) {
    history.all_done().await;
    while history.events() < MIN_EVENTS {
        // Too little has happened, for example because the network was silent or all clients
        // closed early.
        history.extend();
        clients::start(history);
        history.all_done().await;
    }
}

/// Whatever has happened, the locks must work again once the faults have ended.
async fn heal_and_check(history: &SharedHistory) {
    faults::heal(history);
    if clients::within(&history.world, STUCK_AFTER, check_recovery(history))
        .await
        .is_none()
    {
        history
            .checker
            .report_violation("a new client is stuck although all faults have ended".to_owned());
    }
}

fn report(history: &SharedHistory, faults: BTreeMap<Fault, u64>) -> Report {
    let checker = &history.checker;
    let (grants, losses) = checker.grants_and_losses();
    Report {
        violations: checker.violations(),
        events: history.events(),
        clients: history.clients().len(),
        commands: history
            .topology
            .servers()
            .iter()
            .map(ServerHandle::executed_count)
            .sum(),
        requests: checker.requests(),
        grants,
        losses,
        fair_grants_and_overtakes: checker.fair_grants_and_overtakes(),
        confirmed_and_unconfirmed: checker.confirmed_and_unconfirmed(),
        faults,
        counts: internal::counts(&history.world),
        ..Report::default()
    }
}

/// Spawns a task that calls `Checker::probe` at random times, until the history is dropped.
fn spawn_probes(history: &SharedHistory) {
    let world = history.world.clone();
    let checker = history.checker.clone();
    let scale = history.scale;
    let probes = Arc::clone(&history.probes);
    let running = Arc::downgrade(&history.running);
    history.world.clone().spawn(async move {
        while let Some(running) = running.upgrade() {
            // Little changes after all tasks have ended, so probe less often.
            let busy = !lock(&running).tasks.is_empty();
            drop(running);
            let max = scale.ms(if busy { 40 } else { 800 });
            world.sleep(world.up_to(max)).await;
            probes.fetch_add(1, Ordering::Relaxed);
            checker.probe();
        }
    });
}

/// Checks that no lock stays on the server, and that a new client can use every name. Runs after
/// all tasks and faults have ended.
async fn check_recovery(history: &SharedHistory) {
    let world = &history.world;
    world.log(|| "all faults have ended".to_owned());
    world.sleep(RECOVERY_TIME).await;

    // Check this only after the sleep, when all late commands have arrived.
    let clocks = [Assumption::A1, Assumption::A2, Assumption::A3];
    if history.checker.assumes(&clocks) && can_clean_up_everything(history) {
        for (key, token, ends) in remaining_tokens(history) {
            // A former waiter for a shared lock may still be in the queue. The server hands the
            // lock over to it as if it was still waiting.
            let was_handed_over = history.has_shared_locks && token.starts_with("tn1:w:");
            if history.checker.may_stay_taken(&token) || was_handed_over {
                continue;
            }
            history.checker.report_violation(format!(
                "S6 {key} still has {token} until {ends:?}, {RECOVERY_TIME:?} after all faults \
                 ended"
            ));
        }
    }

    let client = world.client();
    let Ok((locks, _)) = clients::connect(history, &client).await else {
        history.checker.report_violation(
            "a new client cannot connect although all faults have ended".to_owned(),
        );
        return;
    };

    // The new client may have to wait for a key that a dead client has left.
    let lease = Duration::from_secs(1);
    let mut longest = history.scale.longest_lease() + history.scale.ms(faults::MAX_COMMAND_DELAY);
    if history.has_shared_locks {
        // A dead waiter keeps its place for one waiter lease. If the lock is handed over to it, the
        // key stays for another one.
        longest += 2 * DEFAULT_WAITER_LEASE;
    }

    for name in 0..history.names {
        let name = clients::name(name);
        let spec = RequestSpec::wait(lease, longest + RECOVERY_TIME);
        if history.has_once {
            let checked = history.checker.register(&client, &name, spec);
            match checked.once(&locks, lease, false, async { true }).await {
                Ok(once) if once.origin != Origin::RanNotStored => {}
                Err(Some(Error::NoResult(NoResult::Interrupted))) => {}
                other => history.checker.report_violation(format!(
                    "S25 `once` on {name} returns {other:?} although all faults have ended"
                )),
            }
        }
        let checked = history.checker.register(&client, &name, spec);
        checked.started(false);
        match locks.lock(&name).options(checked.options()).acquire().await {
            Ok(lock) => {
                let guard = checked.acquired(lock);
                if let Err(error) = guard.release().await {
                    history
                        .checker
                        .report_violation(format!("the release of a new client failed: {error}"));
                }
            }
            Err(error) => {
                let left = Vec::from_iter(
                    history
                        .topology
                        .servers()
                        .iter()
                        .flat_map(ServerHandle::keys),
                );
                checked.failed(&error);
                history.checker.report_violation(format!(
                    "liveness: cannot acquire {name} although all faults have ended: {error}; \
                     keys: {left:?}"
                ));
            }
        }
    }

    // After the longest lease, even a key that nobody has cleaned up must have expired.
    drop(locks);
    world.sleep(longest + Duration::from_secs(1)).await;
    for (key, token, ends) in remaining_tokens(history) {
        history.checker.report_violation(format!(
            "S6 {key} still has {token} until {ends:?}, one lease after all faults ended"
        ));
    }
}

/// Returns the key, the token and the expiry time of each lock on the servers.
fn remaining_tokens(
    history: &SharedHistory,
) -> impl Iterator<Item = (String, String, Option<Tick>)> {
    let keys = history.topology.servers().into_iter().flat_map(|server| {
        let keys = server.keys().into_iter();
        keys.map(move |(key, ..)| (server.clone(), key))
    });
    keys.flat_map(|(server, key)| {
        let tokens = internal::stored_tokens(&server, &key).into_iter();
        let tokens = tokens.filter(|(token, _)| token.starts_with(b"tn1:"));
        tokens.map(move |(token, ends)| (key.clone(), token.escape_ascii().to_string(), ends))
    })
}

/// Returns whether clients can clean up every token: no command arrived late, no lock was
/// abandoned, and no process was killed.
fn can_clean_up_everything(history: &SharedHistory) -> bool {
    internal::counts(&history.world).late_commands == 0
        && history.checker.abandoned() == 0
        && history.clients().iter().all(|client| !client.is_killed())
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SharedHistory {
    fn clients(&self) -> Vec<Client> {
        lock(&self.clients).clone()
    }

    fn running(&self) -> MutexGuard<'_, UnfinishedTasks> {
        lock(&self.running)
    }

    /// Returns a random duration of up to `millis` milliseconds, before scaling.
    fn up_to(&self, millis: u64) -> Duration {
        self.world.up_to(self.scale.ms(millis))
    }

    fn until(&self) -> Duration {
        *lock(&self.until)
    }

    /// Returns whether new faults and requests may still start.
    fn is_running(&self) -> bool {
        self.world.now() < self.until()
    }

    fn extend(&self) {
        *lock(&self.until) = self.world.now() + self.scale.until;
    }

    /// Returns the number of events without those of the checker. Each probe causes two events: a
    /// wake-up and a poll.
    fn events(&self) -> u64 {
        let probes = self.probes.load(Ordering::Relaxed);
        internal::event_count(&self.world).saturating_sub(2 * probes)
    }

    fn next_id(&self) -> u64 {
        let mut running = self.running();
        running.next += 1;
        running.next
    }

    fn task_guard(&self, what: &'static str) -> TaskGuard {
        let id = self.next_id();
        self.running().tasks.insert(id, what);
        TaskGuard {
            history: self.clone(),
            id,
        }
    }

    /// Waits until every task has ended.
    async fn all_done(&self) {
        let limit = self.world.now() + STUCK_AFTER;
        loop {
            let busy: Vec<_> = self.running().tasks.values().copied().collect();
            if busy.is_empty() {
                return;
            }
            if self.world.now() > limit {
                self.checker
                    .report_violation(format!("tasks are stuck: {busy:?}"));
                return;
            }
            self.world.sleep(Duration::from_millis(50)).await;
        }
    }
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.history.running().tasks.remove(&self.id);
    }
}
