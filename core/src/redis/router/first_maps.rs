//! Compares the first maps of the seeds. One may be cut off, or its address may lead to another
//! cluster.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::ToString as _;
use core::time::Duration;

use super::members::Members;
use super::replies::ClusterMap;
use crate::error::{ConnectionFault, UnsuitableServer};
use crate::redis::NodeId;
use crate::redis::tables::Outage;
use crate::time::Tick;

/// After the first map, the client waits at most this long for those of the other seeds.
const TIME_FOR_OTHER_SEEDS: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, Default)]
pub(super) struct FirstMaps {
    /// The last map of each seed that has not failed since.
    maps: BTreeMap<NodeId, ClusterMap>,
    pub(super) decides_at: Option<Tick>,
}

impl FirstMaps {
    pub(super) fn add(&mut self, now: Tick, seed: NodeId, map: ClusterMap) {
        self.maps.insert(seed, map);
        self.decides_at.get_or_insert(now + TIME_FOR_OTHER_SEEDS);
    }

    pub(super) fn forget(&mut self, seed: NodeId) {
        self.maps.remove(&seed);
    }

    /// Returns a map and its seed, or a refusal, once all `awaited` seeds have answered or the
    /// time is over.
    pub(super) fn decide(
        &mut self,
        now: Tick,
        mut awaited: impl Iterator<Item = NodeId>,
        members: &Members,
    ) -> Option<Result<(NodeId, ClusterMap), Outage>> {
        if now < self.decides_at? && awaited.any(|seed| !self.maps.contains_key(&seed)) {
            return None;
        }
        self.decides_at = None;
        // Some proxies name no ids.
        let mut maps = self.maps.iter().filter(|(_, map)| !map.ids.is_empty());
        let strangers = maps.next().and_then(|(one, first)| {
            let (other, _) = maps.find(|(_, map)| map.ids.is_disjoint(&first.ids))?;
            Some([one, other].map(|seed| {
                members
                    .get(*seed)
                    .map_or_default(|it| it.address().to_string())
            }))
        });
        match strangers {
            // The maps stay, so that a later round cannot succeed just because one seed is slow.
            Some([one, other]) => Some(Err(Outage {
                was_up: false,
                fault: ConnectionFault::UnsuitableServer(UnsuitableServer::DifferentClusters),
                text: format!("{one} and {other} have no node in common").into_bytes(),
            })),
            None => {
                let seed = self.most_agreed()?;
                core::mem::take(&mut self.maps).remove_entry(&seed).map(Ok)
            }
        }
    }

    /// Returns the first seed of those that name the same owners as most others do.
    fn most_agreed(&self) -> Option<NodeId> {
        let dissent = |map: &ClusterMap| {
            let others = self.maps.values();
            others
                .filter(|other| !other.owners().eq(map.owners()))
                .count()
        };
        let (seed, _) = self.maps.iter().min_by_key(|(_, map)| dissent(map))?;
        Some(*seed)
    }
}
