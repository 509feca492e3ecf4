//! Checks a history against the rules in `docs/internals/rules.md`.
//!
//! The checker does not look inside the client. It sees what users see: futures, guards and the
//! events of the observer. It also sees each command when a client sends it, and when the server
//! executes it.
//!
//! The caller chooses the [`Assumptions`]. If a fault breaks an assumption that is not in this set,
//! the checker excuses the violations that this fault can cause. If the assumption is in the set,
//! the checker reports these violations.
//!
//! Every request must be registered with [`Checker::register`], which gives it a unique lease
//! length. The checker uses this length to recognise the commands of the request.

// - Callers: `request` takes their reports, and `granted_lock` has the state of each lock.
//   `holds`, `outages` and `notifications` check what callers see.
// - Commands: `wire` parses them, and `ledger` records them with their requests. `traffic`, `fair`,
//   `fences`, `min_hold` and `once` check this record.
mod fair;
mod fences;
mod granted_lock;
mod holds;
mod ledger;
mod min_hold;
mod notifications;
mod once;
mod outages;
mod request;
mod traffic;
mod wire;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use granted_lock::GrantedLock;
pub(crate) use ledger::Ledger;
pub use request::{CheckedRequest, Guard, HoldMarker};
use tenure_client::{Event, NoNotifications, Observer, Wait};
use tenure_core::config::Sharing;
use tenure_core::time::Tick;
use tenure_sim::internal::{self, TapEvent};
use tenure_sim::{Client, ServerHandle, World};
pub(crate) use wire::secret;

/// A delay up to this length counts as immediate.
const IMMEDIATE: Duration = Duration::from_millis(1);
/// The longest time that a request with [`Wait::Now`] may take.
const MAX_TRY_TIME: Duration = Duration::from_secs(10);

/// An assumption about the environment, from the table in `docs/safety.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Assumption {
    /// The server's clock does not step forward.
    A1,
    /// Clock rates differ by less than the margin.
    A2,
    /// The server keeps every write that it has confirmed.
    A3,
    /// The client's clock also runs while the process is paused.
    A4,
    /// No second copy of the process runs. Only [`core_level`](crate::core_level) can clone a
    /// process.
    A5,
    /// No other program writes the key.
    A6,
    /// The server executes the commands of a broken connection soon, or never.
    A7,
}

/// A set of assumptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assumptions(u8);

impl Assumptions {
    /// All assumptions.
    pub const ALL: Assumptions = Assumptions(0x7f);

    /// Returns this set without `assumption`.
    #[must_use]
    pub const fn without(self, assumption: Assumption) -> Assumptions {
        Assumptions(self.0 & !(1 << assumption as u8))
    }

    /// Returns whether this set contains `assumption`.
    pub const fn has(self, assumption: Assumption) -> bool {
        self.0 & (1 << assumption as u8) != 0
    }
}

/// The locks that a fault affects.
#[derive(Clone)]
pub enum Scope<'a> {
    /// Every key of the server.
    Server,
    /// One lock.
    Name(&'a str),
    /// The locks that one client holds.
    Client(&'a Client),
}

/// The options of a request.
#[derive(Clone, Copy, Debug)]
pub struct RequestSpec {
    /// The lease length. The checker rounds it down to milliseconds, and then increases it until it
    /// is unique.
    pub lease: Duration,
    /// How long to wait. With [`Wait::Now`], the request makes only one attempt.
    pub wait: Wait,
    /// Whether the lock is renewed.
    pub renew: bool,
    /// The maximum hold time. The checker raises it to at least the lease plus 1 s.
    pub max_hold: Option<Duration>,
    /// Whether the request asks for a fence.
    pub fenced: bool,
    /// The waiter lease of a fair request. `None` if the request is not fair.
    pub fair: Option<Duration>,
    /// Whether every renewal writes a new token.
    pub rotate_token: bool,
    /// The minimum hold time, or zero.
    pub min_hold: Duration,
    /// The maximum length of the queue, for a fair request.
    pub max_waiters: Option<u32>,
    /// How many replicas have to confirm each write, and within what time.
    pub replicas: Option<(u8, Duration)>,
    /// How many holders the lock may have at the same time.
    pub sharing: Sharing,
}

impl RequestSpec {
    /// Returns the options of a request that does not wait.
    pub fn try_once(lease: Duration) -> RequestSpec {
        RequestSpec {
            lease,
            wait: Wait::Now,
            renew: true,
            max_hold: None,
            fenced: false,
            fair: None,
            rotate_token: false,
            min_hold: Duration::ZERO,
            max_waiters: None,
            replicas: None,
            sharing: Sharing::Exclusive,
        }
    }

    /// Returns the options of a request that waits.
    pub fn wait(lease: Duration, wait: impl Into<Wait>) -> RequestSpec {
        RequestSpec {
            wait: wait.into(),
            ..RequestSpec::try_once(lease)
        }
    }
}

/// Checks one history in one world. Cheap to clone.
#[derive(Clone)]
pub struct Checker {
    world: World,
    shared: Arc<Mutex<CheckerState>>,
}

struct CheckerState {
    ledger: Ledger,
    servers: Vec<ServerHandle>,
    /// Until this time, two servers may accept writes.
    second_primary_until: Option<Tick>,
    clients: BTreeMap<usize, Client>,
    holds: Vec<GrantedLock>,
    /// The counts of requests and held locks, by client and name.
    event_counts: BTreeMap<(usize, Vec<u8>), EventCounts>,
    /// Set by [`Checker::check_outages`].
    outages: Option<outages::Outages>,
    /// Set by [`Checker::check_notifications`].
    notifications: Option<notifications::Notifications>,
    /// The server may reject the credentials of a client.
    denied_is_allowed: bool,
    grants: u64,
    losses: u64,
    tap_events: Vec<TapEvent>,
}

#[derive(Default)]
struct EventCounts {
    started: u64,
    /// Requests that failed with `Closed` or `Misconfigured`, and calls of `once`. The observer may
    /// get no event for them.
    maybe_unreported: u64,
    ended: u64,
    holds: i64,
    /// True time of the last grant.
    granted_at: Option<Tick>,
    /// True time at which the last granted lock ended.
    ended_at: Option<Tick>,
}

impl Checker {
    /// Creates a checker for everything that `server` and its clients do from now on.
    pub fn new(world: &World, server: &ServerHandle, assumed: Assumptions) -> Checker {
        internal::tap(world);
        let state = CheckerState {
            ledger: Ledger::new(assumed, server.drift_ppm()),
            servers: vec![server.clone()],
            second_primary_until: None,
            clients: BTreeMap::new(),
            holds: Vec::new(),
            event_counts: BTreeMap::new(),
            outages: None,
            notifications: None,
            denied_is_allowed: false,
            grants: 0,
            losses: 0,
            tap_events: Vec::new(),
        };
        Checker {
            world: world.clone(),
            shared: Arc::new(Mutex::new(state)),
        }
    }

    /// Adds another server that can have locks, or a sentinel. The clock of a server with locks
    /// must equal that of the first server.
    pub(crate) fn add_server(&self, server: &ServerHandle) {
        let mut state = self.lock();
        state.servers.push(server.clone());
        state.ledger.traffic.has_router = true;
    }

    /// Records that two servers accept writes for `duration`. Each one lacks the writes of the
    /// other, which breaks A3.
    pub(crate) fn allow_second_primary(&self, duration: Duration) {
        self.process_tap();
        let until = internal::true_time(&self.world) + duration;
        let mut state = self.lock();
        state.second_primary_until = Some(until);
        state
            .ledger
            .assumption_broken(Assumption::A3, None, None, until);
    }

    /// Returns the observer that must be added to the `Config` of `client`.
    pub fn observer(&self, client: &Client) -> Arc<dyn Observer> {
        self.lock().clients.insert(client.id(), client.clone());
        Arc::new(ClientObserver {
            checker: self.clone(),
            client: client.clone(),
        })
    }

    /// Registers a request. Make the request with the [`options`](CheckedRequest::options) of the
    /// returned value, and report the outcome to that value.
    pub fn register(&self, client: &Client, name: &str, spec: RequestSpec) -> CheckedRequest {
        let (id, ..) = self.lock().ledger.register(client.id(), name, spec);
        CheckedRequest {
            checker: self.clone(),
            id,
            has_ended: false,
        }
    }

    /// Records that a fault has just broken an assumption.
    pub fn assumption_broken(&self, assumption: Assumption, scope: Scope<'_>) {
        self.process_tap();
        let (name, client) = match scope {
            Scope::Server => (None, None),
            Scope::Name(name) => (Some(name), None),
            Scope::Client(client) => (None, Some(client.id())),
        };
        let now = internal::true_time(&self.world);
        self.lock()
            .ledger
            .assumption_broken(assumption, name, client, now);
    }

    /// Records that a replica was just promoted. Writes that did not wait for replicas may be lost.
    pub fn promoted(&self) {
        self.process_tap();
        let now = internal::true_time(&self.world);
        self.lock().ledger.promoted(now);
    }

    /// Records that the server's clock was set forward to undo earlier steps back.
    pub fn clock_restored(&self) {
        self.process_tap();
        self.lock().ledger.clock_restored();
    }

    /// Allows requests to fail with `Error::Denied` from now on.
    pub fn allow_denied(&self) {
        self.lock().denied_is_allowed = true;
    }

    /// Checks the current state of all holders and waiters. Call this at random times.
    pub fn probe(&self) {
        self.process_tap();
        let mut guard = self.lock();
        let state = &mut *guard;
        // Dropping a `Held` can call the observer, which locks the state. So these values are
        // dropped after the mutex guard.
        let ended_locks = holds::probe(state, &self.world);
        notifications::check(state, internal::true_time(&self.world));
        drop(guard);
        drop(ended_locks);
    }

    /// Returns the violations found so far.
    pub fn violations(&self) -> Vec<String> {
        self.process_tap();
        self.lock().ledger.violations.clone()
    }

    /// Records a violation that the caller has found.
    pub fn report_violation(&self, text: String) {
        let now = internal::true_time(&self.world);
        self.world.log(|| format!("VIOLATION {text}"));
        let text = format!("{now:?} {text}");
        self.lock().ledger.violations.push(text);
    }

    /// Returns whether the checker makes all of these assumptions.
    pub fn assumes(&self, assumptions: &[Assumption]) -> bool {
        let assumed = self.lock().ledger.assumed;
        assumptions.iter().all(|one| assumed.has(*one))
    }

    /// Returns whether `token` may stay on the server because of a minimum hold time.
    pub fn may_stay_taken(&self, token: &str) -> bool {
        self.lock().ledger.may_stay_taken(token.as_bytes())
    }

    /// Returns the number of registered requests.
    pub fn requests(&self) -> u64 {
        self.lock().ledger.requests.len() as u64
    }

    /// Returns the number of abandoned locks.
    pub fn abandoned(&self) -> usize {
        let state = self.lock();
        let requests = state.ledger.requests.values();
        requests.filter(|one| one.abandoned_stamp.is_some()).count()
    }

    /// Returns the numbers of grants and of losses so far.
    pub fn grants_and_losses(&self) -> (u64, u64) {
        let state = self.lock();
        (state.grants, state.losses)
    }

    /// Returns how many fair requests were granted, and how many other requests overtook a queue.
    pub fn fair_grants_and_overtakes(&self) -> (u64, u64) {
        self.lock().ledger.fair_grants_and_overtakes()
    }

    /// Returns how many writes the required replicas have confirmed, and how many they have not.
    pub fn confirmed_and_unconfirmed(&self) -> (u64, u64) {
        self.lock().ledger.confirmed_and_unconfirmed()
    }

    /// Checks that every request and every lock has ended exactly once, and drops the checker's
    /// handles to the locks. Call this after all tasks have ended and all guards were dropped.
    pub fn finish(&self) {
        self.probe();
        let mut state = self.lock();
        let holds = std::mem::take(&mut state.holds);
        let mut violations = Vec::new();
        for ((client, name), event_counts) in &state.event_counts {
            if state.clients[client].is_killed() {
                continue;
            }
            let name = name.escape_ascii();
            if event_counts.ended > event_counts.started
                || event_counts.ended + event_counts.maybe_unreported < event_counts.started
            {
                violations.push(format!(
                    "S8 client {client} made {} requests for {name}, but {} outcomes were reported",
                    event_counts.started, event_counts.ended
                ));
            }
            if event_counts.holds != 0 {
                violations.push(format!(
                    "S8 client {client} never reported the end of {} locks on {name}",
                    event_counts.holds
                ));
            }
        }
        drop(state);
        drop(holds);
        violations
            .into_iter()
            .for_each(|text| self.report_violation(text));
    }

    /// Processes the events that the tap has recorded since the last call.
    fn process_tap(&self) {
        let mut guard = self.lock();
        let state = &mut *guard;
        let mut tap_events = std::mem::take(&mut state.tap_events);
        internal::drain_tap(&self.world, &mut tap_events);
        if internal::counts(&self.world).partial_writes > 0 {
            state.ledger.allow_partial_writes();
        }
        let now = internal::true_time(&self.world);
        for tap_events in tap_events.drain(..) {
            match tap_events {
                TapEvent::Sent(command) => state.ledger.sent(&command),
                TapEvent::Executed(command, reply, at) => {
                    if state.second_primary_until.is_some_and(|until| at <= until) {
                        state
                            .ledger
                            .assumption_broken(Assumption::A3, None, None, at);
                    }
                    state.ledger.executed(&command, &reply, now, at);
                    if let Some(notifications) = &mut state.notifications {
                        notifications.executed(&command, &reply, at);
                    }
                }
                TapEvent::Removal(removal, at) => {
                    if let Some(notifications) = &mut state.notifications {
                        notifications.removed(removal, at);
                    }
                }
            }
        }
        state.tap_events = tap_events;
    }

    fn lock(&self) -> MutexGuard<'_, CheckerState> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Passes the events of one client to the checker.
struct ClientObserver {
    checker: Checker,
    client: Client,
}

impl Observer for ClientObserver {
    fn event(&self, event: &Event<'_>) {
        if self.client.is_killed() {
            return;
        }

        self.checker
            .world
            .log(|| format!("client {} reports {event:?}", self.client.id()));
        if let Event::NoNotifications(why) = event {
            self.checker.handle_no_notifications(&self.client, why);
        }
        if let Event::WaitInterrupted { lock, .. } = event {
            self.checker.process_tap();
            self.checker
                .lock()
                .ledger
                .interrupted(self.client.id(), lock.name());
        }

        // Count the ends of requests, and the locks that are held. If the second count falls below
        // zero, the client has reported the end of a lock twice.
        let (ends, holds) = match event {
            Event::Acquired { .. } => (1, 1),
            Event::HeldByOther { .. } | Event::Failed { .. } | Event::Cancelled { .. } => (1, 0),
            Event::Lost { .. }
            | Event::Released { .. }
            | Event::Dropped { .. }
            | Event::Abandoned { .. } => (0, -1),
            _ => return,
        };
        let Some(lock) = event.lock() else { return };
        let client_and_name = (self.client.id(), lock.name().to_vec());
        let now = internal::true_time(&self.checker.world);
        let ended_twice = {
            let mut state = self.checker.lock();
            state.losses += u64::from(matches!(event, Event::Lost { .. }));
            let event_counts = state.event_counts.entry(client_and_name).or_default();
            event_counts.ended += ends;
            if holds > 0 {
                event_counts.granted_at = Some(now);
                event_counts.ended_at = None;
            } else if holds < 0 {
                event_counts.ended_at = Some(now);
            }
            event_counts.holds += holds;
            event_counts.holds < 0
        };

        if ended_twice {
            self.checker.report_violation(format!(
                "S8 client {} reported the end of a lock twice: {event:?}",
                self.client.id()
            ));
        }
    }
}
