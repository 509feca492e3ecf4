//! S6: a lock that is released early stays taken until its minimum hold time ends.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure_core::time::Tick;
use tenure_sim::internal::{SentCommand, ServerReply};

use super::Assumption;
use super::ledger::Ledger;
use super::wire::LockCommand;

/// Clocks differ by less than this fraction of a duration.
const DRIFT: f64 = 0.1;
/// The tolerance for events that the checker sees a little late.
const TOLERANCE: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct KeptTaken {
    /// The keys that must stay taken.
    keys: BTreeMap<Vec<u8>, KeptKey>,
}

#[derive(Clone, Copy)]
struct KeptKey {
    /// The time of the release.
    since: Tick,
    /// The earliest time of the next grant.
    until: Tick,
}

impl Ledger {
    /// Records that the caller got the lock, so its minimum hold time applies.
    pub(crate) fn granted(&mut self, id: u64, now: Tick) {
        if let Some(request) = self.requests.get_mut(&id) {
            request.granted.get_or_insert(now);
        }
    }

    /// Returns whether `token` may stay on the server because of a minimum hold time.
    pub(crate) fn may_stay_taken(&self, token: &[u8]) -> bool {
        let owner = self.traffic.request_of(token);
        let has_min_hold = owner.is_some_and(|id| !self.requests[&id].spec.min_hold.is_zero());
        has_min_hold || token.starts_with(b"tn1:c:")
    }
}

/// Checks a command that the server has executed or refused.
pub(super) fn executed(ledger: &mut Ledger, command: &SentCommand, reply: &ServerReply, now: Tick) {
    if !ledger.assumed.has(Assumption::A2) {
        return;
    }
    let parsed = LockCommand::parse(&command.words);
    let violation = match (parsed, reply) {
        (LockCommand::Release { key, token }, ServerReply::Int(1)) => {
            check_release(ledger, key, token, now, 0)
        }
        (LockCommand::KeepLocked { key, ms, tokens }, ServerReply::Int(1)) => tokens
            .first()
            .and_then(|token| check_release(ledger, key, token, now, ms)),
        (LockCommand::Acquire { key, .. } | LockCommand::AcquireFair { key, .. }, _)
            if parsed.wrote(reply) =>
        {
            check_grant(ledger, key, command, now)
        }
        _ => None,
    };
    if let Some(violation) = violation {
        let violation = format!("{now:?} {violation}: {command}");
        ledger.violations.push(violation);
    }
}

fn check_release(
    ledger: &mut Ledger,
    key: &[u8],
    token: &[u8],
    now: Tick,
    ms: u64,
) -> Option<String> {
    let id = ledger.traffic.request_of(token)?;
    let request = &ledger.requests[&id];
    request.granted?;

    // The caller may have seen the grant late, so count from the first successful write.
    let mut successful = ledger
        .traffic
        .writes
        .get(&id)?
        .iter()
        .filter(|write| write.succeeded);
    let first = successful.next()?;
    let granted = first.at;
    let last = successful.next_back().unwrap_or(first);
    let cloned = request.cloned;

    // The earliest end of the minimum hold time on any clock.
    let min_hold_end = granted
        + request
            .spec
            .min_hold
            .mul_f64(1.0 - DRIFT)
            .saturating_sub(TOLERANCE);
    let remaining_min_hold_time = min_hold_end.saturating_since(now);
    let taken = Duration::from_millis(ms);
    let until = min_hold_end.min(now + taken.mul_f64(1.0 - DRIFT).saturating_sub(TOLERANCE));
    let client = request.client;

    let kept = KeptKey { since: now, until };
    ledger.min_hold.keys.insert(key.to_vec(), kept);

    // If the server has lost the last token, it may have the token of an earlier attempt of the
    // same request.
    let forgotten = last.token != token
        && (ledger.promoted_since(last.at) || ledger.broken_since(&request.key, client, last.at));
    let excused = cloned || forgotten || ledger.broken_since_for(client, granted);
    (taken < remaining_min_hold_time && !excused).then(|| {
        format!(
            "S6 request {id} keeps its key taken for {taken:?}, but {remaining_min_hold_time:?} of \
             its minimum hold time is left"
        )
    })
}

fn check_grant(ledger: &Ledger, key: &[u8], command: &SentCommand, now: Tick) -> Option<String> {
    let KeptKey { since, until, .. } = *ledger.min_hold.keys.get(key)?;
    let name = String::from_utf8_lossy(key);
    let excused = ledger.broken_since(&name, command.client, since);
    (now < until && !excused)
        .then(|| format!("S6 {name} is granted before its minimum hold time ends at {until:?}"))
}
