//! Decides when a redirected request is repeated, so that redirects without end cause no busy loop.

use alloc::collections::{BTreeMap, BTreeSet};
use core::time::Duration;

use super::replies::Redirect;
use super::{Request, Work};
use crate::redis::NodeId;
use crate::time::Tick;

/// A request follows this many redirects in a row without a pause: a `MOVED`, and then an `ASK`.
const REDIRECTS_WITHOUT_PAUSE: u32 = 2;
/// The base of the pause, which doubles with each redirect, and the longest pause.
const PAUSES: [Duration; 2] = [Duration::from_millis(2), Duration::from_millis(100)];
/// After this time, an operation fails. The lease then repeats it as after any temporary error.
const GIVE_UP_AFTER: Duration = Duration::from_secs(1);
/// How long an `ASK` is true. Later, the slot may be on its way back, and an attempt on the target
/// could grant a lock that is held.
///
/// An `ASK` redirection covers one command, and must not change the slot map. After `ASKING`, the
/// importing node serves that command, and trusts that the client has tried the owner first.
/// <https://valkey.io/topics/cluster-spec/#ask-redirection>
const ASK_LIFETIME: Duration = Duration::from_millis(100);
/// An entry is deleted after this time without a redirect.
const ENTRY_LIFETIME: Duration = Duration::from_secs(5);

/// The requests that were redirected lately.
#[derive(Clone, Debug, Default)]
pub(super) struct Retries {
    entries: BTreeMap<Work, Retry>,
    paused: BTreeSet<(Tick, Work)>,
    swept_at: Option<Tick>,
}

#[derive(Clone, Debug)]
struct Retry {
    /// The number of the operation that was redirected last. 0 for a query.
    seq: u32,
    count: u32,
    since: Tick,
    /// The time of the last redirect, or the end of the pause after it.
    resumes_at: Tick,
    /// The node that an `ASK` has named.
    target: Option<NodeId>,
}

impl Retries {
    /// Records a redirect. `target` is the node that an `ASK` has named. Returns `false` if the
    /// request should fail instead.
    pub(super) fn record(
        &mut self,
        now: Tick,
        request: Request,
        redirect: &Redirect,
        target: Option<NodeId>,
    ) -> bool {
        if self.swept_at.is_none_or(|at| now >= at + ENTRY_LIFETIME) {
            self.entries
                .retain(|_, retry| now < retry.resumes_at + ENTRY_LIFETIME);
            self.swept_at = Some(now);
        }

        // The series goes on if the last redirect was that of this operation or of the one before.
        let earlier = self
            .entries
            .remove(&request.work)
            .filter(|retry| request.seq.wrapping_sub(retry.seq) <= 1);
        let count = earlier.as_ref().map_or(1, |retry| retry.count + 1);
        let since = earlier.map_or(now, |retry| retry.since);

        // Redirects without end become a temporary error (rule S22).
        if count > REDIRECTS_WITHOUT_PAUSE && now >= since + GIVE_UP_AFTER {
            return false;
        }

        let mut retry = Retry {
            seq: request.seq,
            count,
            since,
            resumes_at: now,
            target,
        };
        let needs_pause = *redirect == Redirect::Later || count > REDIRECTS_WITHOUT_PAUSE;
        // An `ASK` is followed at once or not at all (rule S21), so only some are given up for a
        // pause.
        if needs_pause && (target.is_none() || count.is_multiple_of(4)) {
            let pause = (PAUSES[0] * (1 << count.min(8))).min(PAUSES[1]);
            retry.resumes_at = now + pause;
            retry.target = None;
        }
        self.entries.insert(request.work, retry);
        true
    }

    /// Returns whether a request must pause. If so, [`take_due`](Retries::take_due) returns it
    /// later.
    pub(super) fn pauses(&mut self, now: Tick, work: Work) -> bool {
        let resumes_at = self.entries.get(&work).map(|retry| retry.resumes_at);
        let resumes_at = resumes_at.filter(|at| now < *at);
        self.paused.extend(resumes_at.map(|at| (at, work)));
        resumes_at.is_some()
    }

    /// Returns the node that an `ASK` has just named for this request.
    pub(super) fn target(&self, now: Tick, work: Work) -> Option<NodeId> {
        let retry = self.entries.get(&work)?;
        if now >= retry.resumes_at + ASK_LIFETIME {
            return None;
        }
        retry.target
    }

    /// Forgets an `ASK`, because it has been followed. The next operation starts at the owner of
    /// its slot.
    pub(super) fn clear_target(&mut self, work: Work) {
        if let Some(retry) = self.entries.get_mut(&work) {
            retry.target = None;
        }
    }

    pub(super) fn paused_count(&self) -> usize {
        self.paused.len()
    }

    pub(super) fn timer(&self) -> Option<Tick> {
        self.paused.first().map(|(at, _)| *at)
    }

    /// Returns a request whose pause has ended.
    pub(super) fn take_due(&mut self, now: Tick) -> Option<Work> {
        self.timer().filter(|at| *at <= now)?;
        self.paused.pop_first().map(|(_, work)| work)
    }
}
