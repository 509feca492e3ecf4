//! Checks fair locks: a waiter is not overtaken by a later fair request, or by a fair request that
//! does not wait.
//!
//! The check uses the true times at which the server executed commands, not the tickets that the
//! server assigns. A waiter comes first if it was in the queue before the other request started,
//! and has sent its heartbeats in time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tenure_core::time::Tick;
use tenure_sim::internal::{SentCommand, ServerReply};

use super::wire::{LockCommand, number};

/// Clocks that drift within the margin differ by less than a duration divided by this number.
const DRIFT_DIVISOR: u32 = 20;
/// The tolerance for rounded times.
const TOLERANCE: Duration = Duration::from_millis(10);

/// The checker's model of the queues.
#[derive(Debug, Default)]
pub(super) struct Queues {
    /// The waiters, by request ID.
    waiting: BTreeMap<u64, QueuedWaiter>,
    /// The request ID of each queue entry.
    entries: BTreeMap<Vec<u8>, u64>,
    /// The earliest time at which the request of each queue entry can have started.
    requested_at: BTreeMap<Vec<u8>, Tick>,
    /// The tokens of the granted attempts for shared locks.
    shared_tokens: BTreeSet<Vec<u8>>,
    /// The number of fair requests that were granted.
    pub(super) fair_grants: u64,
    /// The number of requests that were not fair, and got a lock while its queue had waiters.
    pub(super) overtake_count: u64,
}

#[derive(Debug)]
struct QueuedWaiter {
    key: Vec<u8>,
    /// The waiter has been in the queue without interruption since this time.
    since: Tick,
    /// The last heartbeat keeps the waiter's place until this time.
    until: Tick,
    /// The request is for a shared lock.
    is_shared: bool,
    /// A later request for the shared lock that was granted first. The server must have admitted
    /// this waiter too, so its next attempt must succeed.
    overtaken_by: Option<u64>,
}

impl Queues {
    /// Checks a command that the server has executed or refused.
    pub(super) fn executed(
        &mut self,
        command: &SentCommand,
        reply: &ServerReply,
        at: Tick,
    ) -> Result<(), String> {
        let parsed = LockCommand::parse(&command.words);

        // The order of requests depends on when they began, which their commands reveal.
        if let LockCommand::AcquireFair {
            entry, waited_us, ..
        }
        | LockCommand::HandOver {
            next: entry,
            waited_us,
            ..
        } = parsed
        {
            // If a command was sent late, the waiting time in it is out of date. So the earliest
            // result counts.
            let waited_us = Duration::from_micros(waited_us);
            let requested_at = command.at - waited_us - (waited_us / DRIFT_DIVISOR + TOLERANCE);
            let earliest = self
                .requested_at
                .entry(entry.to_vec())
                .or_insert(requested_at);
            *earliest = requested_at.min(*earliest);
        }

        // While its slot migrates, a script can remove the first waiter from the queue, and then
        // fail to hand the lock over to it.
        if let LockCommand::AcquireFair { key, .. } | LockCommand::HandOver { key, .. } = parsed
            && matches!(reply, ServerReply::Error(text) if text.contains("non local key"))
        {
            self.waiting.retain(|_, waiter| waiter.key != key);
        }

        match parsed {
            LockCommand::AcquireFair {
                key,
                ms,
                entry,
                limit,
                token,
                ..
            } => match reply {
                // The lock is granted.
                ServerReply::Int(1..) => {
                    self.waiting.remove(&ms);
                    // If a command for a shared lock is executed twice, it succeeds both times. The
                    // second success is not a new grant.
                    if !limit.is_empty() && !self.shared_tokens.insert(token.to_vec()) {
                        return Ok(());
                    }
                    self.fair_grants += 1;
                    let requested_at = match entry {
                        // A request that does not wait comes after all waiters.
                        b"" => Tick::MAX,
                        _ => self.requested_at[entry],
                    };
                    self.check_order((key, !limit.is_empty()), ms, requested_at, at)
                }
                // A script that fails after its writes may have granted the lock, which removes the
                // waiter from the queue.
                _ if reply.is_fault_after_write() => {
                    self.waiting.remove(&ms);
                    Ok(())
                }
                // The queue is full.
                ServerReply::Array(items) if items.len() > 2 => Ok(()),
                // The lock is taken, and the request joins the queue or keeps its place.
                ServerReply::Array(_) if !entry.is_empty() => {
                    self.entries.insert(entry.to_vec(), ms);
                    let lease = entry.split(|byte| *byte == b' ').next().unwrap_or_default();
                    let lease = Duration::from_millis(number(lease));
                    // If the server's clock runs fast, the waiter lease ends a little earlier.
                    let until = at + lease - lease / DRIFT_DIVISOR;
                    let waiting = self.waiting.entry(ms).or_insert_with(|| QueuedWaiter {
                        key: key.to_vec(),
                        since: at,
                        until,
                        is_shared: !limit.is_empty(),
                        overtaken_by: None,
                    });

                    // A waiter whose lease has run out has lost its place, so others may pass it.
                    let overtaken_by = waiting.overtaken_by.take();
                    if waiting.until < at {
                        waiting.since = at;
                    } else if let Some(other) = overtaken_by {
                        return Err(format!(
                            "request {ms} has waited since {:?}, but was not admitted when the \
                             later request {other} was granted",
                            waiting.since
                        ));
                    }
                    waiting.until = until;
                    Ok(())
                }
                _ => Ok(()),
            },
            LockCommand::HandOver { entry, .. } => {
                if let Some(ms) = self.entries.get(entry) {
                    self.waiting.remove(ms);
                }
                Ok(())
            }
            // A request that is not fair may overtake the queue, so this is only counted.
            parsed @ LockCommand::Acquire { key, .. } if parsed.wrote(reply) => {
                let overtakes = self.waiters(key, at).next().is_some();
                self.overtake_count += u64::from(overtakes);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Forgets all waiters, because the server has lost data or its clock was set. Each waiter is
    /// added again at its next heartbeat.
    pub(super) fn handle_data_loss(&mut self) {
        self.waiting.clear();
    }

    /// Checks that a granted request has not overtaken a waiter.
    fn check_order(
        &mut self,
        (key, is_shared): (&[u8], bool),
        ms: u64,
        requested_at: Tick,
        at: Tick,
    ) -> Result<(), String> {
        let before = self.waiting.iter_mut().filter(|(_, waiter)| {
            waiter.key == key && at < waiter.until && waiter.since < requested_at
        });
        for (other, waiter) in before {
            if !(is_shared && waiter.is_shared) {
                return Err(format!(
                    "request {ms} started at {requested_at:?}, but was granted before request \
                     {other}, which has waited since {:?}",
                    waiter.since
                ));
            }
            waiter.overtaken_by.get_or_insert(ms);
        }
        Ok(())
    }

    fn waiters(&self, key: &[u8], at: Tick) -> impl Iterator<Item = (&u64, &QueuedWaiter)> {
        let waiting = self.waiting.iter();
        waiting.filter(move |(_, waiter)| waiter.key == key && at < waiter.until)
    }
}
