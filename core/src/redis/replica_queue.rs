//! Keeps waits for replicas from blocking the step driver's only connection for too long.
//!
//! The unanswered waits together stay within the time that the leases tolerate. A further write
//! waits here, where other commands overtake it. A single wait that is too long is shortened.
//!
//! Renewals with replicas go first, and spare only the leases without replicas. They would lose
//! their own locks if they had to stay here for each other.

use alloc::collections::VecDeque;

use super::RedisClient;
use super::node::{MAX_UNSENT_BYTES, Node};
use super::request_tag::RequestTag;
use crate::commands::Exchange;
use crate::leases::LeaseId;
use crate::replicas::{LATENESS_MS, Replicas};
use crate::time::Tick;

/// The leases with replicas whose operation is due.
#[derive(Debug)]
pub(crate) struct ReplicaQueue {
    parked: VecDeque<LeaseId>,
    /// A pointer, so that the linker leaves the code out of a program that never creates a queue.
    advance: fn(&mut VecDeque<LeaseId>, &mut RedisClient, Tick),
}

impl ReplicaQueue {
    pub(crate) fn new() -> ReplicaQueue {
        ReplicaQueue {
            parked: VecDeque::new(),
            advance,
        }
    }

    /// Submits the operations whose turn it is. Call this before each `poll_output`.
    pub(crate) fn advance(&mut self, client: &mut RedisClient, now: Tick) {
        (self.advance)(&mut self.parked, client, now);
    }
}

fn advance(parked: &mut VecDeque<LeaseId>, client: &mut RedisClient, now: Tick) {
    // A withdrawn write makes room, and can make another operation due.
    while let Some(op) = client.tables.leases.poll_cancelled_op() {
        client.withdraw(now, &op);
    }

    let node = &mut client.node;
    let leases = &mut client.tables.leases;
    // `poll_output` takes no operation in these cases, so nothing can bypass this queue.
    if leases.has_events() || !node.is_up() || node.is_on_replica {
        return;
    }

    leases.park_ops_with_replicas(parked);
    if parked.is_empty() {
        return;
    }

    // The first pass takes the leases that are held, and the second one the others.
    let mut blocked_ms = blocked_ms(node);
    for is_held in [true, false] {
        let limit_ms = leases.tolerated_block_ms(!is_held);
        let mut is_full = false;
        parked.retain(|&id| {
            if !leases.is_still_due(id) {
                return false;
            }
            let Some(mut replicas) = leases.replicas(id) else {
                return false;
            };
            if leases.lease(id).is_some_and(|it| it.state().is_held()) != is_held {
                return true;
            }

            // `WAIT` takes a timeout of zero to mean forever.
            replicas.within_ms = limit_ms.clamp(1, replicas.within_ms.into()) as u32;

            // Once one write has to stay, so do all later ones, which keeps their order.
            is_full |= blocked_ms > 0 && blocked_ms + longest_ms(replicas) > limit_ms;
            is_full |= node.connection.unsent_len() >= MAX_UNSENT_BYTES;
            if is_full {
                return true;
            }

            let due = leases.take_op(now, id);
            if let Some(mut op) = due.filter(|op| !node.holds_back(now, leases, op)) {
                op.replicas = Some(replicas);
                let exchange = Exchange::new(&node.capabilities, op);
                let wait_ms = exchange.replicas.map_or(0, longest_ms);
                blocked_ms += wait_ms;
                node.submit_follow_up(leases, exchange);
                // The reply timeouts of the commands behind this one must allow for its lateness.
                node.longest_replica_wait_ms = node.longest_replica_wait_ms.max(wait_ms as u32);
            }
            false
        });
        if is_full {
            break;
        }
    }
}

/// Returns for how long the unanswered commands can block the connection.
fn blocked_ms(node: &Node) -> u64 {
    let wait = |tag: &RequestTag| match tag {
        RequestTag::Lease(exchange) => exchange.replicas.map_or(0, longest_ms),
        _ => 0,
    };
    node.connection.unanswered_tags().map(wait).sum()
}

fn longest_ms(replicas: Replicas) -> u64 {
    u64::from(replicas.within_ms) + LATENESS_MS
}
