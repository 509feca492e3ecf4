//! Holds requests back while a sentinel promotes a replica (rule S23).
//!
//! The old primary accepts writes for about a second after a planned promotion, and its other
//! replicas confirm them. Only the promoting sentinel knows that in time.

use alloc::collections::VecDeque;
use core::mem;
use core::time::Duration;

use super::discovery::Source;
use super::{Router, Work};
use crate::leases::LeaseId;
use crate::redis::NodeId;
use crate::redis::confirmer::DefaultRule;
use crate::redis::tables::Tables;
use crate::time::Tick;

/// A promotion can hang.
const MAX_PAUSE: Duration = Duration::from_secs(3);
/// How often the sentinels are asked during a promotion.
const PAUSE_INTERVAL: Duration = Duration::from_millis(250);

impl Router {
    /// Notes whether a sentinel is promoting a replica.
    pub(super) fn handle_promotion(&mut self, now: Tick, sentinel: NodeId, is_promoting: bool) {
        let Source::Sentinels(sentinels) = &mut self.discovery.source else {
            return;
        };
        if is_promoting && self.members.rule != DefaultRule::Off {
            let until = *sentinels
                .promotions
                .entry(sentinel)
                .or_insert(now + MAX_PAUSE);
            if now < until {
                self.discovery.check_by(now + PAUSE_INTERVAL);
            }
        } else if sentinels.promotions.remove(&sentinel).is_some() {
            for id in &self.discovery.primaries.ids {
                self.members.wake(*id);
            }
        }
    }

    /// During a promotion, takes everything that waits for a node, except the work of held locks.
    pub(super) fn hold_back_for_promotion(
        &mut self,
        now: Tick,
        tables: &Tables,
        id: NodeId,
    ) -> Option<VecDeque<Work>> {
        let Source::Sentinels(sentinels) = &self.discovery.source else {
            return None;
        };
        let until = sentinels.promotions.values().copied().max();
        self.members.set_timer(id, until.filter(|at| now < *at)?);
        let is_of_holder = |work: &Work| match *work {
            Work::Lease(bits) => {
                let lease = tables.leases.lease(LeaseId::from_bits(bits));
                lease.is_some_and(|lease| lease.state().is_held())
            }
            Work::Query(_) => false,
        };
        let waiting = &mut self.members.get_mut(id)?.waiting;
        let others;
        (*waiting, others) = mem::take(waiting).into_iter().partition(is_of_holder);
        Some(others)
    }
}
