//! The record of requests and their commands. Histories of complete clients and core-level
//! histories both use it.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure_core::config::{LeaseConfig, Sharing, Timing};
use tenure_core::time::Tick;
use tenure_sim::internal::{SentCommand, ServerReply, StoredToken};

use super::fair::Queues;
use super::fences::Fences;
use super::min_hold;
use super::min_hold::KeptTaken;
use super::once::{self, Calls};
use super::traffic::{self, Traffic};
use super::wire::{LockCommand, secret};
use super::{Assumption, Assumptions, RequestSpec};

/// The resolution of the server's TTLs. The server rounds its time down to this unit.
const SERVER_TICK: Duration = Duration::from_millis(1);
/// The rounding error of a conversion between two clocks.
const ROUNDING_ERROR: Duration = Duration::from_micros(2);

/// The record of one history.
pub(crate) struct Ledger {
    pub(super) assumed: Assumptions,
    /// How many parts per million the server's clock runs fast.
    server_ppm: i64,
    /// The requests, by ID. The ID is the lease length in milliseconds.
    pub(super) requests: BTreeMap<u64, LedgerRequest>,
    pub(super) traffic: Traffic,
    pub(super) fences: Fences,
    pub(super) fair: Queues,
    pub(super) min_hold: KeptTaken,
    pub(super) calls: Calls,
    /// When a fault last broke an assumption that is not in `assumed`, by key and client. `None`
    /// stands for all keys or all clients.
    broken_at: BTreeMap<(Option<String>, Option<usize>), Tick>,
    /// When a replica was last promoted.
    promoted: Option<Tick>,
    pub(crate) violations: Vec<String>,
}

/// A request, from its start until its clean-up.
pub(super) struct LedgerRequest {
    pub(super) client: usize,
    pub(super) name: String,
    pub(super) key: String,
    pub(super) spec: RequestSpec,
    pub(super) timing: Timing,
    /// The time of the first poll, on the client's clock.
    pub(super) started_at: Option<Tick>,
    /// The caller may not poll the future at once after a wake-up.
    pub(super) polls_late: bool,
    /// After this stamp, the client may send only clean-ups for the request.
    pub(super) ended_stamp: Option<u64>,
    /// After this stamp, the client may send nothing for the request.
    pub(super) abandoned_stamp: Option<u64>,
    /// True time at which the caller got the lock.
    pub(super) granted: Option<Tick>,
    /// The token of the lock, while its guard exists.
    pub(super) guard_token: Option<Vec<u8>>,
    /// The process was cloned, so two processes may send commands for this request.
    pub(super) cloned: bool,
    /// After an error, the waiter may begin again, with a new secret.
    pub(super) may_restart: bool,
}

impl LedgerRequest {
    pub(super) fn is_shared(&self) -> bool {
        self.spec.sharing.is_shared()
    }
}

/// The write at which the validity of a lock starts.
pub(crate) struct ValidityStart {
    /// True time at which the write was sent.
    pub(crate) at: Tick,
    pub(crate) token: Vec<u8>,
    /// The server must still have the token, because no fault excuses its loss.
    pub(crate) is_strict: bool,
}

impl Ledger {
    pub(crate) fn new(assumed: Assumptions, server_ppm: i64) -> Ledger {
        Ledger {
            assumed,
            server_ppm,
            requests: BTreeMap::new(),
            traffic: Traffic::default(),
            fences: Fences::default(),
            fair: Queues::default(),
            min_hold: KeptTaken::default(),
            calls: Calls::default(),
            broken_at: BTreeMap::new(),
            promoted: None,
            violations: Vec::new(),
        }
    }

    /// Registers a request and makes its lease length unique. This length in milliseconds is the ID
    /// of the request, and identifies its commands. Returns the ID, and the options and timing that
    /// the request must use.
    pub(crate) fn register(
        &mut self,
        client: usize,
        name: &str,
        spec: RequestSpec,
    ) -> (u64, RequestSpec, Timing) {
        let mut id = spec.lease.as_millis() as u64;
        while self.requests.contains_key(&id) {
            id += 1;
        }

        let mut spec = RequestSpec {
            lease: Duration::from_millis(id),
            ..spec
        };
        spec.max_hold = spec
            .max_hold
            .map(|max| max.max(spec.lease + Duration::from_secs(1)));
        let mut lease = LeaseConfig::new(spec.lease).min_hold(spec.min_hold);
        if !spec.renew {
            lease = lease.no_renew();
        }
        let timing = lease
            .build()
            .expect("the options of a checked request must be valid");

        let request = LedgerRequest {
            client,
            name: name.to_owned(),
            key: format!("lock:{name}"),
            spec,
            timing,
            started_at: None,
            polls_late: false,
            ended_stamp: None,
            abandoned_stamp: None,
            granted: None,
            guard_token: None,
            cloned: false,
            may_restart: false,
        };
        self.requests.insert(id, request);
        (id, spec, timing)
    }

    /// Records that a request ended without a grant. After `stamp`, the client must send its
    /// clean-up, and nothing else for this request.
    pub(crate) fn end(&mut self, id: u64, stamp: u64, now: Tick) {
        if let Some(request) = self.requests.get_mut(&id) {
            request.ended_stamp = Some(stamp);
        }
        self.expect_clean_up(id, now);
    }

    /// Records that an error has interrupted a wait of this client for this name.
    pub(super) fn interrupted(&mut self, client: usize, name: &[u8]) {
        let requests = self.requests.values_mut();
        requests
            .filter(|it| it.client == client && it.name.as_bytes() == name && it.granted.is_none())
            .for_each(|it| it.may_restart = true);
    }

    /// Records that a loss was reported. The guard still exists.
    pub(crate) fn lost(&mut self, id: u64, stamp: u64) {
        if let Some(request) = self.requests.get_mut(&id) {
            request.ended_stamp.get_or_insert(stamp);
        }
    }

    /// S7: the client does not give up a lock before its stop window begins. Only a deleted or
    /// replaced key ends a lock earlier. An error reply does not.
    pub(crate) fn check_give_up(&self, id: u64, left: Duration) -> Result<(), String> {
        let timing = &self.requests[&id].timing;
        let window = timing.validity() - timing.give_up_after();
        if left > window {
            return Err(format!(
                "S7 request {id} gave up with {left:?} of validity left, although the stop window \
                 is {window:?}"
            ));
        }
        Ok(())
    }

    /// Records that the guard of a lock is gone. An abandoned lock must not be cleaned up.
    pub(crate) fn guard_ended(&mut self, id: u64, abandoned: bool, stamp: u64, now: Tick) {
        if let Some(request) = self.requests.get_mut(&id) {
            request.guard_token = None;
            request.ended_stamp.get_or_insert(stamp);
            if abandoned {
                request.abandoned_stamp = Some(stamp);
            }
        }
        self.expect_clean_up(id, now);
    }

    /// Records that an assumption was just broken for one name, one client, or everything. This
    /// excuses violations only if the assumption is not in `assumed`.
    pub(crate) fn assumption_broken(
        &mut self,
        assumption: Assumption,
        name: Option<&str>,
        client: Option<usize>,
        now: Tick,
    ) {
        self.fair.handle_data_loss();
        match assumption {
            Assumption::A1 => self.fences.clock_was_set(),
            Assumption::A3 => self.fences.handle_data_loss(),
            _ => {}
        }
        if !self.assumed.has(assumption) {
            let key = name.map(|name| format!("lock:{name}"));
            let at = self.broken_at.entry((key, client)).or_insert(now);
            *at = now.max(*at);
        }
    }

    /// Records that a replica was just promoted. Writes that did not wait for replicas may be lost,
    /// including those to helper keys.
    pub(super) fn promoted(&mut self, now: Tick) {
        self.fair.handle_data_loss();
        self.fences.handle_data_loss();
        self.min_hold = KeptTaken::default();
        self.promoted = Some(now);
    }

    /// Records that the process of a client was cloned with all its memory.
    pub(crate) fn cloned(&mut self, client: usize) {
        let requests = self.requests.values_mut();
        requests
            .filter(|request| request.client == client)
            .for_each(|request| request.cloned = true);
    }

    /// Checks a command that a client has sent.
    pub(crate) fn sent(&mut self, command: &SentCommand) {
        traffic::sent(self, command);
    }

    /// Checks a command that the server executed or refused at the true time `at`.
    pub(crate) fn executed(
        &mut self,
        command: &SentCommand,
        reply: &ServerReply,
        now: Tick,
        at: Tick,
    ) {
        let result = self.fair.executed(command, reply, at);
        if let (Err(violation), true) = (result, self.assumed.has(Assumption::A2)) {
            self.violations
                .push(format!("{at:?} fair {violation}: {command}"));
        }
        let (key, tokens) = match LockCommand::parse(&command.words) {
            LockCommand::Release { key, token } => (key, std::slice::from_ref(token)),
            LockCommand::HandOver { key, tokens, .. }
            | LockCommand::KeepLocked { key, tokens, .. } => (key, tokens),
            LockCommand::AcquireFair { key, earlier, .. } => (key, earlier),
            _ => (&[][..], &[][..]),
        };
        let mut requests = tokens
            .iter()
            .filter_map(|token| self.traffic.request_of(token));
        if requests.any(|id| self.requests[&id].cloned) {
            // One clone has released a lock on which the other clone still relies.
            let key = String::from_utf8_lossy(key).into_owned();
            self.broken_at
                .insert((Some(key), Some(command.client)), now);
        }
        min_hold::executed(self, command, reply, at);
        once::executed(self, command, reply, at);
        traffic::executed(self, command, reply);
    }

    /// Returns whether replicas must confirm the writes of a request.
    pub(super) fn is_replicated(&self, id: u64) -> bool {
        self.requests[&id].spec.replicas.is_some()
    }

    /// Returns whether the renewals of a request write new tokens.
    pub(crate) fn rotates(&self, id: u64) -> bool {
        self.requests[&id].spec.rotate_token
    }

    /// S14: checks the fence of a granted request.
    pub(crate) fn check_fence(&self, id: u64, fence: Option<u64>) -> Result<(), String> {
        let is_fenced = self.requests[&id].spec.fenced;
        self.fences.check_reported(id, is_fenced, fence)
    }

    /// Returns how many fair requests were granted, and how many other requests overtook a queue.
    pub(crate) fn fair_grants_and_overtakes(&self) -> (u64, u64) {
        (self.fair.fair_grants, self.fair.overtake_count)
    }

    /// Returns how many writes the required replicas have confirmed, and how many they have not.
    pub(super) fn confirmed_and_unconfirmed(&self) -> (u64, u64) {
        self.traffic.confirmed_and_unconfirmed
    }

    /// Records that the server's clock was set forward to undo earlier steps back. Everything that
    /// expires may end early.
    pub(crate) fn clock_restored(&mut self) {
        self.calls.clock_restored();
        self.fair.handle_data_loss();
        self.min_hold = KeptTaken::default();
    }

    /// Records that sockets may accept only a part of a write. Commands of one batch may then have
    /// different send times.
    pub(crate) fn allow_partial_writes(&mut self) {
        self.traffic.has_partial_writes = true;
    }

    /// Finds the write at which the validity of a lock starts. `valid_until` is a time on the
    /// client's clock.
    pub(crate) fn find_validity_start(
        &mut self,
        id: u64,
        valid_until: Tick,
        now: Tick,
    ) -> Result<ValidityStart, String> {
        let request = &self.requests[&id];
        let from = valid_until - request.timing.validity();
        let writes = self.traffic.writes.get(&id);
        let counts = |write: &&traffic::Write| match request.spec.replicas {
            Some(_) => write.confirmed,
            None => write.succeeded,
        };
        let mut successful = writes.into_iter().flatten().rev().filter(counts);
        // If `max_hold` shortens the validity, it appears to start before the write was sent.
        let write = match request.spec.max_hold {
            Some(_) => successful.find(|write| write.client_time >= from),
            None => successful.find(|write| write.client_time == from),
        };
        let Some(write) = write else {
            return Err(match request.spec.replicas {
                Some(_) => format!(
                    "S16 the validity starts at {from:?}, but no write that replicas confirmed was \
                     sent at that time"
                ),
                None => format!(
                    "S1 the validity starts at {from:?}, but no successful write was sent at that \
                     time"
                ),
            });
        };

        let changed = request
            .guard_token
            .as_ref()
            .is_some_and(|token| *token != write.token);
        if changed && !request.cloned && !request.spec.rotate_token {
            return Err("S5 the token of a held lock changed".to_owned());
        }

        let confirmed = ValidityStart {
            at: write.at,
            token: write.token.clone(),
            is_strict: !self.excused(id, write.at, now),
        };
        if let Some(request) = self.requests.get_mut(&id)
            && (request.guard_token.is_none() || request.spec.rotate_token)
        {
            request.guard_token = Some(confirmed.token.clone());
        }
        Ok(confirmed)
    }

    /// S1: the server keeps the token of a lock until the validity ends. `on_server` has the tokens
    /// in the key and their expiry times. Call this only if no fault excuses the loss of the token.
    pub(crate) fn check_token_on_server(
        &self,
        id: u64,
        confirmed: &ValidityStart,
        on_server: &[StoredToken],
        valid_until: Tick,
    ) -> Result<(), String> {
        let request = &self.requests[&id];
        let is_own = |token: &[u8]| {
            // An unanswered rotation or a clone of the process may have replaced the token.
            if request.spec.rotate_token {
                self.traffic.request_of(token) == Some(id)
            } else if request.cloned {
                secret(token) == secret(&confirmed.token)
            } else {
                token == confirmed.token
            }
        };
        let lasts = |ends: Option<Tick>| {
            ends.is_none_or(|ends| ends + ROUNDING_ERROR >= valid_until)
                || !self.assumed.has(Assumption::A2)
        };
        let own = on_server.iter().filter(|(token, _)| is_own(token));
        let mut ends = own.map(|(_, ends)| *ends).peekable();
        let exists = ends.peek().is_some();
        if ends.any(lasts) {
            return Ok(());
        }
        let key = &request.key;
        if exists {
            return Err(format!(
                "S1 {key} expires before the validity of request {id} ends"
            ));
        }
        let on_server = on_server.iter().map(|(token, _)| token.escape_ascii());
        let on_server: Vec<_> = on_server.map(|token| token.to_string()).collect();
        Err(format!(
            "S1 request {id} is valid, but the server has {on_server:?} in {key}"
        ))
    }

    /// S1 and S20: a key has no more holders than their lowest limit allows. S14: all its holders
    /// with a fence have the same fence.
    ///
    /// For each held lock, `held` has the key, whether no fault excuses a second holder, and the
    /// request ID.
    pub(crate) fn check_holders<K: Ord + AsRef<[u8]>>(
        &self,
        held: &mut [(K, bool, u64)],
    ) -> Vec<String> {
        held.sort();
        let mut violations = Vec::new();
        for group in held.chunk_by(|a, b| a.0 == b.0) {
            let unexcused = group.iter().filter(|(_, is_strict, _)| *is_strict);
            let mut requests: Vec<u64> = unexcused.map(|(.., id)| *id).collect();
            // The clones of a process count as one holder.
            requests.dedup();
            let limits = requests.iter().map(|id| self.requests[id].spec.sharing);
            let max = limits.map(Sharing::max_holders).min().unwrap_or(u32::MAX);
            let key = group[0].0.as_ref().escape_ascii();
            if requests.len() > max as usize {
                violations.push(format!(
                    "S20 {key} is held by requests {requests:?}, but their lowest limit is {max}"
                ));
            }
            let fenced = requests.iter().filter(|id| !self.requests[id].cloned);
            let mut fences: Vec<u64> = fenced.filter_map(|id| self.fences.last_of(*id)).collect();
            fences.dedup();
            if fences.len() > 1 {
                violations.push(format!(
                    "S14 {key} is held by requests {requests:?} with the fences {fences:?}"
                ));
            }
        }
        violations
    }

    /// Returns whether a fault excuses the loss of a write that was sent at `then`.
    pub(super) fn excused(&self, id: u64, then: Tick, now: Tick) -> bool {
        let request = &self.requests[&id];
        // Drift excuses a loss only after the lease has ended on the server's clock.
        let expired = !self.assumed.has(Assumption::A2)
            && self.on_server_clock(now.saturating_since(then)) + SERVER_TICK >= request.spec.lease;
        // S16: a write that replicas have confirmed survives a promotion.
        let forgotten = request.spec.replicas.is_none() && self.promoted_since(then);
        expired || forgotten || self.broken_since(&request.key, request.client, then)
    }

    pub(super) fn promoted_since(&self, then: Tick) -> bool {
        self.promoted.is_some_and(|at| at >= then)
    }

    pub(super) fn broken_since(&self, key: &str, client: usize, then: Tick) -> bool {
        self.broken_at.iter().any(|((of, by), at)| {
            *at >= then
                && of.as_deref().is_none_or(|of| of == key)
                && by.is_none_or(|by| by == client)
        })
    }

    /// Like `broken_since`, but counts only faults that are specific to `client`.
    pub(super) fn broken_since_for(&self, client: usize, then: Tick) -> bool {
        let mut broken_at = self.broken_at.iter();
        broken_at.any(|((_, by), at)| *at >= then && *by == Some(client))
    }

    /// Converts a duration from true time to the server's clock.
    fn on_server_clock(&self, duration: Duration) -> Duration {
        duration.mul_f64(1.0 + self.server_ppm as f64 / 1e6)
    }

    /// Records that the client must now clean up the tokens of the request.
    fn expect_clean_up(&mut self, id: u64, now: Tick) {
        if let Some(request) = self.requests.get(&id) {
            let clean_ups = self.traffic.clean_ups.entry(request.client).or_default();
            clean_ups.push(traffic::PendingCleanUp {
                request: id,
                ended_at: now,
                due_at: None,
            });
        }
    }
}
