//! Listens to the sentinels that the URL does not name, because only the promoting one knows of a
//! planned failover in time (rule S23).
//!
//! Their addresses can be unreachable, or by now belong to the sentinels of another primary. So they
//! are no witnesses, choose no primary, and nothing waits for them.

use alloc::vec::Vec;

use super::Router;
use super::discovery::{Source, submit};
use super::inbox::View;
use crate::connection::ServerMode;
use crate::redis::confirmer::DefaultRule;
use crate::redis::request_tag::Question;
use crate::redis::tables::Tables;
use crate::redis::{NodeAddress, NodeId};
use crate::time::Tick;

/// A sentinel never forgets another one, so its list can be long.
const MAX_LISTENERS: usize = 16;
/// Fewer sentinels survive no failure, so a URL with fewer probably lacks some.
const USUAL_COUNT: usize = 3;

impl Router {
    /// Encodes the question for the other sentinels, if the URL may lack some. A short-lived client
    /// needs the answer before its first lock, so it cannot wait to learn their number.
    pub(super) fn submit_question_for_others(&mut self, tables: &Tables, id: NodeId) {
        let (Source::Sentinels(sentinels), false) = (
            &self.discovery.source,
            self.members.rule == DefaultRule::Off,
        ) else {
            return;
        };
        let Some(member) = self
            .members
            .get_mut(id)
            .filter(|_| sentinels.ids.contains(&id))
        else {
            return;
        };
        let count = match &member.view {
            Some(view) => view
                .watched
                .other_sentinels
                .map_or(0, |it| it.saturating_add(1)),
            None => USUAL_COUNT as u64,
        };
        if count > sentinels.ids.len() as u64 && !member.refused.contains(&Question::Sentinels) {
            let command = ["SENTINEL", "SENTINELS", &sentinels.name];
            submit(member, tables, Question::Sentinels, &[&command]);
        }
    }

    /// Handles the list of the other sentinels that `sender` knows.
    pub(super) fn handle_others(&mut self, sender: NodeId, addresses: &[NodeAddress]) {
        let Source::Sentinels(sentinels) = &mut self.discovery.source else {
            return;
        };
        let add = |address| (self.members).add(address, ServerMode::Sentinel, &sentinels.login);
        let others = addresses.iter().take(MAX_LISTENERS).filter_map(add);
        let others = Vec::from_iter(others.filter(|id| !sentinels.ids.contains(id)));
        for id in &others {
            if !sentinels.listeners().any(|known| known == *id) {
                self.members.ask(*id);
            }
        }
        sentinels.found.insert(sender, others);
    }

    /// Handles what a sentinel that the URL does not name says about the primary.
    pub(super) fn handle_view_of_listener(&mut self, now: Tick, id: NodeId, view: &View) {
        let Source::Sentinels(sentinels) = &self.discovery.source else {
            return;
        };
        // After the promotion, the pause lasts until the sentinels of the URL know of it.
        let is_ahead = sentinels.promotions.contains_key(&id)
            && (sentinels.chosen.as_ref()).is_some_and(|chosen| view.epoch > chosen.epoch);
        let is_promoting = view.watched.is_promoting && sentinels.is_about_our_primary(view);
        self.handle_promotion(now, id, is_promoting || is_ahead);
    }
}
