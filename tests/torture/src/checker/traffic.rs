//! Checks the commands of clients against S3, S4, S5, S6, S9, S16, S20 and S25.

use std::collections::{BTreeMap, BTreeSet};

use tenure_core::config::Sharing;
use tenure_core::time::Tick;
use tenure_sim::internal::{SentCommand, ServerReply};

use super::ledger::{Ledger, LedgerRequest};
use super::wire::{LockCommand, attempt, label, random, secret};
use super::{Assumption, Wait};

/// The record of the commands that clients have sent.
#[derive(Default)]
pub(super) struct Traffic {
    /// The requests that have ended and need a clean-up, by client.
    pub(super) clean_ups: BTreeMap<usize, Vec<PendingCleanUp>>,
    /// A socket has accepted only a part of a write, so commands of one batch may have different
    /// send times.
    pub(super) has_partial_writes: bool,
    /// Clients have several connections, and repeat redirected commands. So the commands for
    /// different locks are in no order.
    pub(super) has_router: bool,
    /// The tokens that clients have sent.
    tokens: BTreeMap<Vec<u8>, SentToken>,
    /// The secret of each request, and how many attempts it made.
    secrets: BTreeMap<u64, (Vec<u8>, u64)>,
    /// The requests whose first attempt a replica has refused.
    met_replica: BTreeSet<u64>,
    /// The request of each secret, by its random part.
    randoms: BTreeMap<Vec<u8>, u64>,
    /// The writes that clients have sent, by request ID.
    pub(super) writes: BTreeMap<u64, Vec<Write>>,
    /// For each connection, the request ID and stamp of the writes that have succeeded, and whose
    /// replicas no `WAIT` has counted yet.
    unconfirmed: BTreeMap<usize, Vec<(u64, u64)>>,
    /// How many writes the required replicas have confirmed, and how many they have not.
    pub(super) confirmed_and_unconfirmed: (u64, u64),
}

/// A request that has ended and needs a clean-up.
pub(super) struct PendingCleanUp {
    pub(super) request: u64,
    pub(super) ended_at: Tick,
    /// When the client sent its next command. The clean-up must be sent at this time or earlier.
    pub(super) due_at: Option<Tick>,
}

struct SentToken {
    request: u64,
    client: usize,
    /// The stamp of the first clean-up for this token.
    cleared_stamp: Option<u64>,
}

/// A write of a request.
pub(super) struct Write {
    stamp: u64,
    pub(super) client_time: Tick,
    pub(super) at: Tick,
    pub(super) token: Vec<u8>,
    pub(super) succeeded: bool,
    /// The server has refused the write for lack of memory. If this was the second of two
    /// executions, the client cannot know of the first.
    lacked_memory: bool,
    /// The required number of replicas has confirmed the write.
    pub(super) confirmed: bool,
}

impl Traffic {
    /// Returns the request that has sent `token`.
    pub(super) fn request_of(&self, token: &[u8]) -> Option<u64> {
        self.tokens.get(token).map(|known| known.request)
    }

    /// Finds the request of a token or queue entry by its secret. Returns `None` if the request has
    /// not sent a complete write.
    fn request_by_secret(&self, token: &[u8]) -> Option<u64> {
        let request = self.randoms.get(random(secret(token))).copied();
        request.or_else(|| self.request_of(token))
    }

    /// Forgets an attempt that had no effect. The client sends the same attempt again with another
    /// command.
    fn forget_attempt(&mut self, request: u64, stamp: u64, token: &[u8]) {
        let writes = self.writes.entry(request).or_default();
        let before = writes.len();
        writes.retain(|write| write.stamp != stamp);
        if writes.len() < before {
            self.tokens.remove(token);
            if let Some((_, attempts)) = self.secrets.get_mut(&request) {
                *attempts -= 1;
            }
        }
    }
}

/// Checks a command that a client has sent completely.
pub(super) fn sent(ledger: &mut Ledger, command: &SentCommand) {
    let violation = check_sent(ledger, command).and_then(|()| check_clean_ups(ledger, command));
    if let Err(violation) = violation {
        let at = command.at;
        ledger
            .violations
            .push(format!("{at:?} {violation}: {command}"));
    }
}

/// Checks a command that the server has executed or refused.
pub(super) fn executed(ledger: &mut Ledger, command: &SentCommand, reply: &ServerReply) {
    let parsed = LockCommand::parse(&command.words);
    if let LockCommand::Wait { count } = parsed {
        return handle_wait(ledger, command, reply, count);
    }
    let (LockCommand::Acquire { key, ms, .. }
    | LockCommand::AcquireFair { key, ms, .. }
    | LockCommand::Swap { key, ms, .. }) = parsed
    else {
        return;
    };

    // An attempt that the client has to send again does not count as an attempt.
    if let LockCommand::Acquire { token, .. } | LockCommand::AcquireFair { token, .. } = parsed
        && (needs_resend(&parsed, reply) || ledger.traffic.has_router && reply.is_redirect())
        // A clone of the process may have written the token.
        && !ledger.requests.get(&ms).is_some_and(|request| request.cloned)
    {
        ledger.traffic.forget_attempt(ms, command.stamp, token);
    }
    // A first attempt that has met a replica is repeated, because a new connection may lead to the
    // primary.
    if let LockCommand::Acquire { token, .. } | LockCommand::AcquireFair { token, .. } = parsed
        && token.ends_with(b".1")
        && matches!(reply, ServerReply::Error(text) if text.starts_with("READONLY"))
    {
        ledger.traffic.met_replica.insert(ms);
    }

    let is_shared = ledger
        .requests
        .get(&ms)
        .is_some_and(LedgerRequest::is_shared);
    if parsed.wrote(reply) {
        ledger.fences.granted(key, is_shared);
    }
    if let Some(fence) = parsed.fence(reply)
        && let Err(violation) = ledger.fences.check_issued(ms, key, fence, is_shared)
    {
        let at = command.at;
        ledger
            .violations
            .push(format!("{at:?} {violation}: {command}"));
    }

    let request = ledger.requests.get(&ms);
    let wants_replicas = request.is_some_and(|it| it.spec.replicas.is_some());
    let unconfirmed = ledger
        .traffic
        .unconfirmed
        .entry(command.connection)
        .or_default();
    let mut writes = ledger.traffic.writes.get_mut(&ms).into_iter().flatten();
    if let Some(write) = writes.rfind(|write| write.stamp == command.stamp) {
        write.lacked_memory = matches!(reply, ServerReply::Error(text) if text.starts_with("OOM"));
        if parsed.wrote(reply) {
            write.succeeded = true;
            unconfirmed.extend(wants_replicas.then_some((ms, command.stamp)));
        }
    }
}

/// S16: only a later `WAIT` on the same connection can confirm a write.
fn handle_wait(ledger: &mut Ledger, command: &SentCommand, reply: &ServerReply, count: u64) {
    let traffic = &mut ledger.traffic;
    let enough = matches!(reply, ServerReply::Int(n) if n.unsigned_abs() >= count);
    let unconfirmed = traffic.unconfirmed.entry(command.connection).or_default();
    unconfirmed.retain(|(ms, stamp)| {
        let wanted = ledger.requests[ms].spec.replicas;
        if wanted.is_none_or(|(n, _)| count != u64::from(n)) {
            return true;
        }
        if enough {
            traffic.confirmed_and_unconfirmed.0 += 1;
        } else {
            traffic.confirmed_and_unconfirmed.1 += 1;
        }
        let writes = traffic.writes.get_mut(ms).into_iter().flatten();
        for write in writes.filter(|write| write.stamp == *stamp) {
            write.confirmed |= enough;
        }
        !enough
    });
}

/// Returns whether the client has to send the same attempt again with another command. This happens
/// if the server does not know the script, or if the key is the sorted set of a shared lock.
fn needs_resend(parsed: &LockCommand<'_>, reply: &ServerReply) -> bool {
    match (parsed, reply) {
        (_, ServerReply::Error(text)) => {
            text.starts_with("NOSCRIPT") || text.starts_with("WRONGTYPE")
        }
        (
            LockCommand::Acquire {
                is_fenced: true, ..
            },
            ServerReply::Int(0),
        ) => true,
        _ => false,
    }
}

/// S20: a command has the limit of its request. S3: it removes only earlier attempts of the same
/// request.
fn check_sharing(ledger: &Ledger, parsed: LockCommand<'_>) -> Result<(), String> {
    let (LockCommand::AcquireFair { ms, limit, .. } | LockCommand::Swap { ms, limit, .. }) = parsed
    else {
        return Ok(());
    };
    let expected = ledger
        .requests
        .get(&ms)
        .map(|request| match request.spec.sharing {
            Sharing::Exclusive => String::new(),
            Sharing::Limited(max) => max.to_string(),
            Sharing::Unlimited => "*".to_owned(),
        });
    if expected.is_some_and(|expected| expected.as_bytes() != limit) {
        return Err("S20 the command does not have the limit of its request".to_owned());
    }
    let earlier = match parsed {
        LockCommand::AcquireFair { earlier, .. } => earlier,
        _ => &[],
    };
    let mut others = earlier
        .iter()
        .filter_map(|token| ledger.traffic.request_by_secret(token));
    if others.any(|other| other != ms) {
        return Err("S3 the command removes an attempt of another request".to_owned());
    }
    Ok(())
}

fn check_sent(ledger: &mut Ledger, command: &SentCommand) -> Result<(), String> {
    let parsed = LockCommand::parse(&command.words);
    check_sharing(ledger, parsed)?;

    match parsed {
        LockCommand::Wait { .. } | LockCommand::Harmless => Ok(()),
        LockCommand::Unknown => {
            Err("S3 an unknown command, which could overwrite the key of another holder".to_owned())
        }
        LockCommand::Acquire { key, token, ms, .. }
        | LockCommand::AcquireFair { key, token, ms, .. } => {
            check_write(ledger, command, key, token, ms)?;

            let (_, attempts) = &ledger.traffic.secrets[&ms];
            // A command that removes an earlier attempt of its request is a token replacement.
            let replaces_token =
                matches!(parsed, LockCommand::AcquireFair { earlier, .. } if !earlier.is_empty());
            let tries_once = !replaces_token && matches!(ledger.requests[&ms].spec.wait, Wait::Now);
            let allowed = 1 + u64::from(ledger.traffic.met_replica.contains(&ms));
            if tries_once && *attempts > allowed && !ledger.requests[&ms].cloned {
                return Err("S9 a request that does not wait makes a second attempt".to_owned());
            }
            Ok(())
        }
        LockCommand::Swap {
            key, old, new, ms, ..
        } => {
            // If a shared lock does not find its token, it tries the tokens of its unanswered
            // rotations. The checker does not know such a token if only a part of the rotation was
            // sent.
            let rotates_shared =
                |request: &LedgerRequest| request.spec.rotate_token && request.is_shared();
            let may_be_partly_sent = ledger.traffic.has_partial_writes
                && ledger.requests.get(&ms).is_some_and(rotates_shared)
                && ledger.traffic.request_of(old).is_none();
            if !may_be_partly_sent {
                check_own_token(ledger, command.client, old)?;
            }
            check_write(ledger, command, key, new, ms)
        }
        LockCommand::ChangeResult { key, token, .. } => {
            let request = ledger
                .traffic
                .request_of(token)
                .map(|id| &ledger.requests[&id]);
            if request.is_some_and(|it| it.client == command.client && it.key.as_bytes() == key) {
                Ok(())
            } else {
                Err("S25 a change of a record without the token of its lock".to_owned())
            }
        }
        LockCommand::Release { key, token } => check_released_token(ledger, command, key, token),
        LockCommand::HandOver { key, tokens, .. } => {
            let mut tokens = tokens.iter();
            tokens.try_for_each(|token| check_released_token(ledger, command, key, token))
        }
        LockCommand::KeepLocked { key, tokens, .. } => tokens
            .iter()
            .try_for_each(|token| check_released_token(ledger, command, key, token)),
    }
}

fn is_attempt(command: &SentCommand) -> bool {
    matches!(
        LockCommand::parse(&command.words),
        LockCommand::Acquire { .. } | LockCommand::AcquireFair { .. }
    )
}

/// Checks a command that writes `token` to a free key, or in place of another token of the client.
fn check_write(
    ledger: &mut Ledger,
    command: &SentCommand,
    key: &[u8],
    token: &[u8],
    ms: u64,
) -> Result<(), String> {
    // The lease length identifies the request, which must be this client's and still be active.
    let Some(request) = ledger.requests.get(&ms) else {
        return Err("S5c no request has this lease length".to_owned());
    };
    if request.client != command.client || request.key.as_bytes() != key {
        return Err("S5c the command has the lease length of another request".to_owned());
    }
    let cloned = request.cloned;
    if !cloned
        && request
            .ended_stamp
            .is_some_and(|ended_stamp| command.stamp > ended_stamp)
    {
        return Err("S4 a write after its request or lock has ended".to_owned());
    }

    // A token belongs to one request, and its clean-up is final.
    let first = !ledger.traffic.tokens.contains_key(token);
    let known = ledger
        .traffic
        .tokens
        .entry(token.to_vec())
        .or_insert_with(|| SentToken {
            request: ms,
            client: command.client,
            cleared_stamp: None,
        });
    if known.request != ms {
        return Err("S5c a token is written with two lease lengths".to_owned());
    }
    // A command that has begun must be completed, even after a clean-up on another connection.
    if known.cleared_stamp.is_some_and(|it| it < command.stamp) && !cloned {
        return Err("S5b a token is written again after its clean-up was sent".to_owned());
    }

    // A request keeps its secret, unless it begins again after an error or rotates its token.
    let may_restart = request.may_restart && request.granted.is_none();
    let Traffic {
        secrets,
        randoms,
        writes,
        ..
    } = &mut ledger.traffic;
    if may_restart && !randoms.contains_key(random(secret(token))) && is_attempt(command) {
        secrets.remove(&ms);
        writes.remove(&ms);
    }
    let (own, attempts) = secrets.entry(ms).or_insert_with(|| {
        randoms.insert(random(secret(token)).to_vec(), ms);
        (secret(token).to_vec(), 0)
    });
    let rotates = ledger.requests[&ms].spec.rotate_token
        && matches!(LockCommand::parse(&command.words), LockCommand::Swap { .. });
    if own != secret(token) && !rotates {
        return Err("S5 a request with two secrets".to_owned());
    }

    // Each attempt has a new token with a higher number. Clones of a process cannot ensure that.
    let renews = matches!(LockCommand::parse(&command.words), LockCommand::Swap { old, new, .. } if old == new);
    if is_attempt(command) {
        *attempts += 1;
        if !first && !cloned {
            return Err("S5 two attempts have the same token".to_owned());
        }
    }
    if first && !renews && !cloned {
        let newer = attempt(token);
        let newest = ledger
            .traffic
            .writes
            .get(&ms)
            .and_then(|writes| writes.last());
        if newest.is_some_and(|write| attempt(&write.token) >= newer) {
            return Err("S5 the attempt number did not increase".to_owned());
        }
    }

    // The validity of a lock must later be traced to one of these writes.
    let write = Write {
        stamp: command.stamp,
        client_time: command.client_time,
        at: command.at,
        token: token.to_vec(),
        succeeded: false,
        lacked_memory: false,
        confirmed: false,
    };
    ledger.traffic.writes.entry(ms).or_default().push(write);
    Ok(())
}

fn check_released_token(
    ledger: &mut Ledger,
    command: &SentCommand,
    key: &[u8],
    token: &[u8],
) -> Result<(), String> {
    let Some(known) = ledger.traffic.tokens.get_mut(token) else {
        // The attempt was sent only in part, so only the owner of the token can be checked.
        return match ledger.traffic.request_by_secret(token) {
            Some(ms) if ledger.requests[&ms].client != command.client => {
                Err("S3 the command has a token of another client".to_owned())
            }
            _ => Ok(()),
        };
    };
    if known.client != command.client {
        return Err("S3 the command has a token of another client".to_owned());
    }
    known.cleared_stamp = Some(command.stamp.min(known.cleared_stamp.unwrap_or(u64::MAX)));
    let request = &ledger.requests[&known.request];
    if request.cloned {
        return Ok(());
    }
    if request.key.as_bytes() != key {
        return Err("S3 a clean-up of another key".to_owned());
    }
    if request
        .abandoned_stamp
        .is_some_and(|abandoned_stamp| command.stamp > abandoned_stamp)
    {
        return Err("S4 a command after the lock was abandoned".to_owned());
    }
    // While the guard exists, the work may still be running, even after a loss.
    if request.guard_token.as_deref() == Some(token) {
        return Err("S4 a clean-up before the guard is gone".to_owned());
    }
    Ok(())
}

/// S6: if a client sends any command after a request has ended, it must send the clean-up of this
/// request in the same batch or earlier.
///
/// One simulated machine can run several clients. Their labels distinguish them.
fn check_clean_ups(ledger: &mut Ledger, command: &SentCommand) -> Result<(), String> {
    let token = match LockCommand::parse(&command.words) {
        LockCommand::Acquire { token, .. } | LockCommand::AcquireFair { token, .. } => token,
        LockCommand::Swap { new: token, .. } => token,
        LockCommand::Release { token, .. } => token,
        LockCommand::HandOver { entry, .. } => entry,
        LockCommand::KeepLocked {
            tokens: [token, ..],
            ..
        } => token,
        LockCommand::KeepLocked { .. }
        | LockCommand::ChangeResult { .. }
        | LockCommand::Wait { .. }
        | LockCommand::Harmless
        | LockCommand::Unknown => {
            return Ok(());
        }
    };

    if ledger.traffic.has_partial_writes || ledger.traffic.has_router {
        return Ok(());
    }
    let Some(mut clean_ups) = ledger.traffic.clean_ups.remove(&command.client) else {
        return Ok(());
    };

    // Keep the clean-ups that are not due yet. For the others, look for a token that was left.
    let sender = ledger.traffic.request_by_secret(token);
    let mut missed = None;
    clean_ups.retain_mut(|clean_up| {
        let writes = ledger.traffic.writes.get(&clean_up.request);
        let Some(write) = writes.and_then(|writes| writes.last()) else {
            return false;
        };
        // Requests that wait for replicas use a separate connection.
        let uses_other_connection = sender.is_none_or(|sender| {
            ledger.is_replicated(clean_up.request) != ledger.is_replicated(sender)
        });
        if clean_up.ended_at >= command.at
            || label(&write.token) != label(token)
            || uses_other_connection
        {
            return true;
        }
        // The commands of one batch can be in any order.
        if *clean_up.due_at.get_or_insert(command.at) == command.at {
            return true;
        }
        missed = missed
            .take()
            .or_else(|| token_left_on_server(ledger, clean_up.request, command.at));
        false
    });
    ledger.traffic.clean_ups.insert(command.client, clean_ups);

    missed.map_or(Ok(()), |(ms, token)| {
        let token = token.escape_ascii();
        Err(format!(
            "S6 request {ms} has ended, but {token} was not cleaned up before this command"
        ))
    })
}

/// Returns the request ID and a token that this request has certainly left on the server, if there
/// is one.
fn token_left_on_server(ledger: &Ledger, ms: u64, now: Tick) -> Option<(u64, Vec<u8>)> {
    let request = &ledger.requests[&ms];
    if request.cloned {
        return None;
    }
    // If its clock runs too fast, a client wrongly assumes that its token has expired.
    if request.abandoned_stamp.is_some() || !ledger.assumed.has(Assumption::A2) {
        return None;
    }
    let writes = ledger.traffic.writes.get(&ms)?;
    // The server has the token of the last successful write.
    let write = writes.iter().rev().find(|write| write.succeeded)?;
    let is_on_server = now < write.at + request.spec.lease
        && ledger.traffic.tokens[&write.token].cleared_stamp.is_none()
        && !ledger.promoted_since(write.at)
        && !ledger.broken_since(&request.key, request.client, write.at);
    (is_on_server && !write.lacked_memory).then(|| (ms, write.token.clone()))
}

/// S3: a command may only compare the key with a token that the same client has sent.
fn check_own_token(ledger: &Ledger, client: usize, token: &[u8]) -> Result<(), String> {
    match ledger.traffic.tokens.get(token) {
        Some(known) if known.client == client => Ok(()),
        Some(_) => Err("S3 the command has a token of another client".to_owned()),
        None => Err("S3 the command expects a token that was never written".to_owned()),
    }
}
