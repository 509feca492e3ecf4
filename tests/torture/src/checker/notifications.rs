//! S9: checks that waiters and holders react to notifications, in histories with a healthy network.
//!
//! - When a name becomes free, each process that waits for it makes an attempt within a few round
//!   trips, or sees that the name is taken again. After a reconnect, the process always makes an
//!   attempt.
//! - If a key is deleted or replaced, its holder learns of the loss equally fast. This applies from
//!   100 ms after the grant or the last renewal.
//! - No client reports `Event::NoNotifications`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tenure_core::time::Tick;
use tenure_sim::Client;
use tenure_sim::internal::{self, Removal, RemovalCause, SentCommand, ServerReply};

use super::ledger::LedgerRequest;
use super::wire::LockCommand;
use super::{Checker, CheckerState, NoNotifications, Wait};

/// Eight round trips on a healthy link. They cover the notification, the check of the key, the read
/// of the force-release marker, and the attempt of the next waiter. They also allow for a reply
/// that is already in flight.
const REACTION_TIME: Duration = Duration::from_micros(12_800);
/// The extra delay if callers are threads. A thread may be scheduled late, and the driver may have
/// paused reading.
const THREAD_DELAY: Duration = Duration::from_millis(75);
/// The time after a grant or renewal at which a holder subscribes to changes of its key.
const SUBSCRIBE_DELAY: Duration = Duration::from_millis(100);
/// The longest time that a server needs to find an expired key.
const MAX_SWEEP_DELAY: Duration = Duration::from_millis(135);
/// The longest time that a client needs to reconnect, even after several cuts.
const MAX_RECONNECT_TIME: Duration = Duration::from_millis(200);

/// The state of the check of notifications.
#[derive(Default)]
pub(super) struct Notifications {
    /// Requests that are waiting or have ended recently.
    waiting: BTreeMap<u64, NotifiedWaiter>,
    /// When each token was deleted or replaced.
    removed_at: BTreeMap<Vec<u8>, Tick>,
    expected_attempts: Vec<ExpectedAttempt>,
    /// The time of the last renewal that still found its token, by client and key.
    renewed: BTreeMap<(usize, Vec<u8>), Tick>,
    /// When the connections of a client were last cut.
    cuts: BTreeMap<usize, Tick>,
    /// Clients whose callers are threads.
    threads: BTreeSet<usize>,
}

struct NotifiedWaiter {
    client: usize,
    key: Vec<u8>,
    started_at: Tick,
    ended_at: Option<Tick>,
}

/// An attempt that a client must make by a deadline.
struct ExpectedAttempt {
    client: usize,
    key: Vec<u8>,
    since: Tick,
    due: Tick,
    /// The reason is a reconnect, not a name that became free.
    after_cut: bool,
    /// The time of the first attempt at or after `since`.
    attempted_at: Option<Tick>,
}

impl Checker {
    /// Enables the check of notifications. No request may keep waiting for a free name, and holders
    /// must learn of a loss quickly.
    ///
    /// The network and the server must be healthy, except for cuts that are recorded with
    /// [`before_cut`](Checker::before_cut).
    pub fn check_notifications(&self) {
        internal::tap_keys(&self.world);
        self.lock().notifications = Some(Notifications::default());
    }

    /// Records that the connections of `client` are about to be cut.
    pub fn before_cut(&self, client: &Client) {
        self.process_tap();
        let now = internal::true_time(&self.world);
        if let Some(notifications) = &mut self.lock().notifications {
            notifications.cut(client.id(), now);
        }
    }

    /// Records that the callers of `client` are threads.
    pub fn uses_threads(&self, client: &Client) {
        if let Some(notifications) = &mut self.lock().notifications {
            notifications.threads.insert(client.id());
        }
    }

    pub(super) fn handle_no_notifications(&self, client: &Client, why: &NoNotifications) {
        let is_enabled = self.lock().notifications.is_some();
        if is_enabled {
            let id = client.id();
            self.report_violation(format!(
                "S9 client {id} no longer relies on notifications: {why}"
            ));
        }
    }
}

impl Notifications {
    /// Records the first poll of a request.
    pub(super) fn started(&mut self, id: u64, request: &LedgerRequest, now: Tick) {
        // A request that polls late or does not wait cannot be expected to react.
        if request.polls_late || request.spec.wait == Wait::Now {
            return;
        }
        let waiting = NotifiedWaiter {
            client: request.client,
            key: request.key.clone().into_bytes(),
            started_at: now,
            ended_at: None,
        };
        self.waiting.insert(id, waiting);
    }

    /// Records that a request has completed or was cancelled.
    pub(super) fn ended(&mut self, id: u64, now: Tick) {
        if let Some(waiting) = self.waiting.get_mut(&id) {
            waiting.ended_at = Some(now);
        }
    }

    /// Records that a value was deleted or replaced, or has expired.
    pub(super) fn removed(&mut self, removal: Removal, at: Tick) {
        let Removal { key, value, cause } = removal;
        if let Some(value) = value
            && cause != RemovalCause::Expired
        {
            self.removed_at.entry(value).or_insert(at);
        }
        let sweep_delay = match cause {
            RemovalCause::Deleted => Duration::ZERO,
            RemovalCause::Expired => MAX_SWEEP_DELAY,
            RemovalCause::Replaced => return,
        };
        let waiting = self.waiting_at(at).filter(|waiter| waiter.key == key);
        let clients: BTreeSet<usize> = waiting.map(|waiter| waiter.client).collect();
        for client in clients {
            let due = at + self.reaction_time(client) + sweep_delay;
            self.expected_attempts.push(ExpectedAttempt {
                client,
                key: key.clone(),
                since: at,
                due,
                after_cut: false,
                attempted_at: None,
            });
        }
    }

    /// Records a command that the server has executed or refused.
    pub(super) fn executed(&mut self, command: &SentCommand, reply: &ServerReply, at: Tick) {
        if let LockCommand::Swap { key, old, .. } = LockCommand::parse(&command.words)
            && !self.removed_at.contains_key(old)
        {
            self.renewed.insert((command.client, key.to_vec()), at);
        }
        let key = match LockCommand::parse(&command.words) {
            LockCommand::Acquire { key, .. }
            | LockCommand::AcquireFair { key, .. }
            | LockCommand::Swap { key, .. } => key,
            // A read that finds the name taken again counts as an attempt. The client then waits
            // for the new holder.
            LockCommand::Harmless if !matches!(reply, ServerReply::Null | ServerReply::Int(-2)) => {
                match command.words.as_slice() {
                    [verb, key] if verb == b"GET" || verb == b"PTTL" => key,
                    _ => return,
                }
            }
            _ => return,
        };
        self.expected_attempts.retain_mut(|expected| {
            let is_match = expected.client == command.client && expected.key == key;
            if is_match && expected.since <= at {
                expected.attempted_at.get_or_insert(at);
            }
            expected
                .attempted_at
                .is_none_or(|attempted_at| attempted_at > expected.due)
        });
    }

    fn cut(&mut self, client: usize, now: Tick) {
        self.cuts.insert(client, now);
        // Earlier notifications may be lost with the connection.
        self.expected_attempts
            .retain(|expected| expected.client != client);
        let waiting = self
            .waiting_at(now)
            .filter(|waiter| waiter.client == client);
        let keys: BTreeSet<Vec<u8>> = waiting.map(|waiter| waiter.key.clone()).collect();
        let due = now + MAX_RECONNECT_TIME + self.reaction_time(client);
        self.expected_attempts
            .extend(keys.into_iter().map(|key| ExpectedAttempt {
                client,
                key,
                since: now,
                due,
                after_cut: true,
                attempted_at: None,
            }));
    }

    fn waiting_at(&self, then: Tick) -> impl Iterator<Item = &NotifiedWaiter> {
        let all = self.waiting.values();
        all.filter(move |waiter| {
            waiter.started_at < then && waiter.ended_at.is_none_or(|ended_at| ended_at > then)
        })
    }

    fn reaction_time(&self, client: usize) -> Duration {
        if self.threads.contains(&client) {
            REACTION_TIME + THREAD_DELAY
        } else {
            REACTION_TIME
        }
    }

    fn last_renewal(&self, client: usize, key: &[u8]) -> Tick {
        let renewed = self.renewed.get(&(client, key.to_vec()));
        renewed.copied().unwrap_or(Tick::ZERO)
    }

    /// Returns whether `client` may have been reconnecting at `then`.
    fn is_reconnecting(&self, client: usize, then: Tick) -> bool {
        let cut = self.cuts.get(&client);
        cut.is_some_and(|cut| *cut <= then && then < *cut + MAX_RECONNECT_TIME)
    }
}

/// Checks that waiters and holders have reacted in time.
pub(super) fn check(state: &mut CheckerState, now: Tick) {
    let Some(mut notifications) = state.notifications.take() else {
        return;
    };

    let mut violations = check_waiters(state, &mut notifications, now);
    violations.extend(check_holders(state, &notifications, now));

    let old = now - MAX_RECONNECT_TIME * 3;
    notifications
        .waiting
        .retain(|_, waiter| waiter.ended_at.is_none_or(|ended_at| ended_at > old));
    state.notifications = Some(notifications);
    let texts = violations.into_iter().map(|text| format!("{now:?} {text}"));
    state.ledger.violations.extend(texts);
}

/// Returns a violation for each expected attempt that is overdue and has no excuse.
fn check_waiters(
    state: &CheckerState,
    notifications: &mut Notifications,
    now: Tick,
) -> Vec<String> {
    let mut violations = Vec::new();
    for expected in std::mem::take(&mut notifications.expected_attempts) {
        let ExpectedAttempt {
            client,
            key,
            since,
            due,
            after_cut,
            attempted_at,
        } = &expected;
        if *due >= now {
            notifications.expected_attempts.push(expected);
            continue;
        }

        if state.clients[client].is_killed()
            || (!after_cut && notifications.is_reconnecting(*client, *since))
        {
            continue;
        }

        // If a request in the same process holds the lock, the waiters make no attempt.
        let held = state.holds.iter().any(|hold| {
            let request = &state.ledger.requests[&hold.request];
            hold.is_relied_on() && request.client == *client && request.key.as_bytes() == key
        });

        // The process may also assume that it holds the lock until it checks the key.
        let name = key.trim_prefix(b"lock:").to_vec();
        let event_counts = state.event_counts.get(&(*client, name));
        let noticed_at = event_counts.and_then(|event_counts| match event_counts.holds {
            0 => event_counts.ended_at,
            _ => event_counts.granted_at.map(|granted_at| {
                granted_at.max(notifications.last_renewal(*client, key)) + SUBSCRIBE_DELAY
            }),
        });
        let later =
            noticed_at.map(|noticed_at| noticed_at + notifications.reaction_time(*client) * 2);
        if let Some(due) = later.filter(|later| *later >= attempted_at.unwrap_or(now)) {
            if attempted_at.is_none() {
                notifications
                    .expected_attempts
                    .push(ExpectedAttempt { due, ..expected });
            }
            continue;
        }

        // Only a request that has waited for the whole time owes an attempt.
        let waits = notifications
            .waiting_at(*since)
            .filter(|waiter| waiter.client == *client && waiter.key == *key)
            .any(|waiter| waiter.ended_at.is_none_or(|ended_at| ended_at > *due));
        if waits && !(*after_cut && held) {
            let reason = if *after_cut {
                "its connection was cut"
            } else {
                "the name became free"
            };
            violations.push(format!(
                "S9 client {client} waits for {} and makes no attempt by {due:?}, although \
                 {reason} at {since:?}",
                key.escape_ascii()
            ));
        }
    }
    violations
}

/// Returns a violation for each holder that should know by now that its token was removed.
fn check_holders(state: &CheckerState, notifications: &Notifications, now: Tick) -> Vec<String> {
    let mut violations = Vec::new();
    for hold in state.holds.iter().filter(|hold| hold.is_relied_on()) {
        let request = &state.ledger.requests[&hold.request];
        let client = request.client;
        let removed_at = request
            .guard_token
            .as_ref()
            .and_then(|token| notifications.removed_at.get(token));
        // With `rotate_token`, the holder replaces its own token.
        let must_report = !state.clients[&client].is_killed() && !request.spec.rotate_token;
        if !must_report {
            continue;
        }
        let Some(removed_at) = removed_at else {
            continue;
        };
        let cut = notifications
            .cuts
            .get(&client)
            .map(|cut| *cut + MAX_RECONNECT_TIME);
        let written = notifications.last_renewal(client, request.key.as_bytes());
        let begins = (*removed_at).max(hold.granted_at.max(written) + SUBSCRIBE_DELAY);
        let begins = cut.map_or(begins, |cut| cut.max(begins));
        if now > begins + notifications.reaction_time(client) {
            violations.push(format!(
                "S9 the loss of request {} is not reported at {now:?}, although its token was \
                 removed at {removed_at:?}",
                hold.request
            ));
        }
    }
    violations
}
