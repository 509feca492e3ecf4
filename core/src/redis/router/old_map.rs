//! Keeps requests from failing because of an old map. A cluster announces no failover, so an idle
//! client does not notice one.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::mem;
use core::time::Duration;

use super::members::{Inquiry, Member};
use super::{Router, Work};
use crate::lease::State;
use crate::leases::LeaseId;
use crate::redis::NodeId;
use crate::redis::tables::Tables;
use crate::time::Tick;

/// After this time without news, a node may have been replaced. It is the recommended value of
/// `cluster-node-timeout`.
const MAX_SILENCE: Duration = Duration::from_secs(5);
/// A younger map counts as current.
const MAX_MAP_AGE: Duration = Duration::from_secs(1);
/// How long the nodes have to send a map before requests fail without one.
const TIME_FOR_MAP: Duration = Duration::from_secs(2);

impl Router {
    /// Returns whether the owners are known to be current. Only those of a cluster can be old.
    pub(super) fn has_current_map(&self, now: Tick) -> bool {
        let answered_at = self.discovery.answered_at;
        !self.is_cluster() || answered_at.is_some_and(|at| now < at + MAX_MAP_AGE)
    }

    /// Returns whether a new map may soon name the successor of a node that has failed.
    pub(super) fn expects_new_map(&self, now: Tick) -> bool {
        let asking_since = self.discovery.asking_since.unwrap_or(now);
        !self.has_current_map(now) && now < asking_since + TIME_FOR_MAP
    }

    /// Returns whether work waits for a node that shows no sign of life.
    pub(super) fn is_stalled(&self, now: Tick, member: &Member) -> bool {
        !member.waiting.is_empty()
            && self.is_cluster()
            && (member.node.is_opening() || self.is_silent(now, member))
    }

    /// If a node is silent, takes the new requests that wait for it, and asks it for the map.
    ///
    /// A single attempt or a forced release cannot be repeated once it is sent to a frozen node.
    pub(super) fn hold_back_new_requests(
        &mut self,
        now: Tick,
        tables: &Tables,
        id: NodeId,
    ) -> Option<VecDeque<Work>> {
        self.members
            .get(id)
            .filter(|member| self.is_stalled(now, member))?;
        let member = self.members.get_mut(id)?;
        let is_new = |work: &Work| match *work {
            Work::Lease(bits) => {
                let lease = tables.leases.lease(LeaseId::from_bits(bits));
                lease.is_some_and(|lease| lease.state() == State::Ready && lease.attempt() == 0)
            }
            Work::Query(_) => true,
        };
        let (new, others) = mem::take(&mut member.waiting).into_iter().partition(is_new);
        member.waiting = others;
        if !new.is_empty() && matches!(member.inquiry, Inquiry::None) {
            member.inquiry = Inquiry::Due;
        }
        Some(new)
    }

    /// Asks for the map on each idle connection. Whatever has silenced one connection, such as a
    /// firewall, may have silenced these too, and a single attempt should not have to find that
    /// out.
    pub(super) fn check_idle_connections(&mut self, now: Tick, tables: &Tables) {
        // The silence has lasted for a reply timeout. A node that has spoken since is not affected.
        let timeout = (tables.config.reply_timeout).min(tables.leases.shortest_reply_timeout());
        let idle = self.members.iter().filter(|(_, member)| {
            member.node.is_up()
                && matches!(member.inquiry, Inquiry::None)
                && member.received_at.is_some_and(|at| now >= at + timeout / 2)
        });
        for id in Vec::from_iter(idle.map(|(id, _)| id)) {
            self.members.ask(id);
        }
    }

    fn is_silent(&self, now: Tick, member: &Member) -> bool {
        let last_news = member.received_at.max(self.discovery.answered_at);
        last_news.is_some_and(|at| now >= at + MAX_SILENCE)
    }
}
