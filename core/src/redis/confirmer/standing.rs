//! Decides on whose word a server's writes count under the default rule: a replica's, or that of
//! the witnesses (rule S23).

use alloc::vec::Vec;
use core::mem;
use core::time::Duration;

use crate::redis::NodeId;
use crate::time::Tick;

/// The word of the witnesses replaces that of a replica for as long as the replica has been
/// failing, within these limits. So a hiccup leaves only a short gap.
const MIN_TRUST: Duration = Duration::from_millis(100);
const MAX_TRUST: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, Default)]
pub(super) struct Standing {
    phase: Phase,
    /// The first failed `WAIT` since a replica has confirmed a write.
    failing_since: Option<Tick>,
}

#[derive(Clone, Debug, Default)]
enum Phase {
    /// A write counts when a replica has it.
    #[default]
    Confirming,
    /// A `WAIT` has failed, and nobody has vouched for the server since.
    Doubted(Doubt),
    /// Writes count at once until this time. Then the phase is like `Confirming`.
    Trusted(Tick),
}

#[derive(Clone, Debug)]
struct Doubt {
    since: Tick,
    /// The witnesses that have named the server, and when they were asked.
    votes: Vec<(NodeId, Tick)>,
    /// Whether the witnesses have to be asked again.
    must_ask: bool,
    /// No `WAIT` is sent before this time, which leaves the connection free for a moment.
    pause_end: Option<Tick>,
}

impl Standing {
    /// Returns whether writes count without a replica.
    pub(super) fn is_trusted(&self, now: Tick) -> bool {
        matches!(self.phase, Phase::Trusted(until) if now < until)
    }

    pub(super) fn doubted_since(&self) -> Option<Tick> {
        Some(self.doubt()?.since)
    }

    #[inline]
    pub(super) fn pause_end(&self) -> Option<Tick> {
        self.doubt()?.pause_end
    }

    pub(super) fn has_vote_of(&self, witness: NodeId) -> bool {
        (self.doubt()).is_some_and(|it| it.votes.iter().any(|(id, _)| *id == witness))
    }

    /// Handles a `WAIT` that a replica has answered. Without a write, that proves no life.
    pub(super) fn handle_confirmation(&mut self, is_of_write: bool) {
        if is_of_write {
            self.failing_since = None;
        }
        if self.doubt().is_some() {
            self.phase = Phase::Confirming;
        }
    }

    /// Handles a failed `WAIT`. Only a later confirmation or the witnesses end the doubt.
    pub(super) fn handle_failure(&mut self, now: Tick) {
        self.failing_since.get_or_insert(now);
        match &mut self.phase {
            Phase::Doubted(doubt) => doubt.must_ask = true,
            phase => {
                *phase = Phase::Doubted(Doubt {
                    since: now,
                    votes: Vec::new(),
                    must_ask: true,
                    pause_end: None,
                });
            }
        }
    }

    pub(super) fn pause_until(&mut self, end: Tick) {
        self.doubt_mut().expect("a failure comes first").pause_end = Some(end);
    }

    /// Returns whether the next `WAIT` still has to pause.
    pub(super) fn is_pausing(&mut self, now: Tick) -> bool {
        self.doubt_mut().is_some_and(|doubt| {
            doubt.pause_end.take_if(|end| now >= *end);
            doubt.pause_end.is_some()
        })
    }

    /// Returns `true` once after each failure.
    pub(super) fn take_question(&mut self) -> bool {
        (self.doubt_mut()).is_some_and(|doubt| mem::take(&mut doubt.must_ask))
    }

    /// Notes that a witness has named this server as the primary.
    pub(super) fn add_vote(&mut self, witness: NodeId, asked_at: Tick) {
        if let Some(doubt) = self.doubt_mut().filter(|it| asked_at >= it.since) {
            doubt.votes.retain(|(id, _)| *id != witness);
            doubt.votes.push((witness, asked_at));
        }
    }

    /// If `needed` votes end the doubt, returns until when the server is trusted.
    pub(super) fn count_votes(&mut self, now: Tick, needed: usize) -> Option<Tick> {
        let votes = &mut self.doubt_mut()?.votes;
        // An answer may have waited in the socket of a frozen process.
        votes.retain(|(_, asked_at)| now < *asked_at + MAX_TRUST);
        if votes.len() < needed {
            return None;
        }
        let asked_at = votes.iter().map(|(_, at)| *at).min().unwrap_or(now);
        let failing_for = asked_at.saturating_since(self.failing_since.unwrap_or(asked_at));
        let until = asked_at + failing_for.clamp(MIN_TRUST, MAX_TRUST);
        self.phase = Phase::Trusted(until);
        Some(until)
    }

    /// Call this if the server refuses `WAIT`.
    pub(super) fn trust_for_ever(&mut self) {
        self.phase = Phase::Trusted(Tick::MAX);
    }

    #[inline]
    fn doubt(&self) -> Option<&Doubt> {
        match &self.phase {
            Phase::Doubted(doubt) => Some(doubt),
            Phase::Confirming | Phase::Trusted(_) => None,
        }
    }

    fn doubt_mut(&mut self) -> Option<&mut Doubt> {
        match &mut self.phase {
            Phase::Doubted(doubt) => Some(doubt),
            Phase::Confirming | Phase::Trusted(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WITNESSES: [NodeId; 2] = [NodeId(1), NodeId(2)];

    fn at(ms: u64) -> Tick {
        Tick::ZERO + Duration::from_millis(ms)
    }

    /// Lets a `WAIT` fail and both witnesses vouch at once. Returns the end of the trust.
    fn fail_and_vouch(standing: &mut Standing, ms: u64) -> Option<Tick> {
        standing.handle_failure(at(ms));
        for witness in WITNESSES {
            standing.add_vote(witness, at(ms));
        }
        standing.count_votes(at(ms), 2)
    }

    #[test]
    fn trust_lasts_as_long_as_the_replica_has_been_failing() {
        let standing = &mut Standing::default();
        for (now, until) in [(1_000, 1_100), (1_500, 2_000), (9_000, 12_000)] {
            assert_eq!(fail_and_vouch(standing, now), Some(at(until)));
            assert!(standing.is_trusted(at(until - 1)) && !standing.is_trusted(at(until)));
        }
        standing.handle_confirmation(false);
        assert_eq!(fail_and_vouch(standing, 20_000), Some(at(23_000)));
        standing.handle_confirmation(true);
        assert_eq!(fail_and_vouch(standing, 30_000), Some(at(30_100)));
    }

    #[test]
    fn each_witness_has_one_vote_which_must_be_newer_than_the_failure_and_fresh() {
        let (standing, [first, second]) = (&mut Standing::default(), WITNESSES);
        standing.handle_failure(at(1_000));
        standing.add_vote(second, at(999));
        standing.add_vote(first, at(1_000));
        standing.add_vote(first, at(1_001));
        assert_eq!(standing.count_votes(at(1_002), 2), None);
        standing.add_vote(second, at(4_001));
        assert_eq!(standing.count_votes(at(4_001), 2), None);
        assert!(standing.has_vote_of(second) && !standing.has_vote_of(first));

        // The trust counts from the oldest question.
        standing.add_vote(first, at(4_500));
        assert_eq!(standing.count_votes(at(4_500), 2), Some(at(7_001)));
    }

    #[test]
    fn each_failure_asks_once_and_a_confirmation_ends_the_doubt_with_its_pause() {
        let standing = &mut Standing::default();
        for now in [10, 50] {
            standing.handle_failure(at(now));
            standing.pause_until(at(now + 20));
            assert!(standing.take_question() && !standing.take_question());
            assert!(standing.is_pausing(at(now + 19)));
        }
        assert_eq!(standing.doubted_since(), Some(at(10)));
        standing.handle_confirmation(true);
        assert_eq!(
            (standing.doubted_since(), standing.pause_end()),
            (None, None)
        );
    }
}
