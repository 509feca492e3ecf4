//! The wakers of futures that wait for the same lock or client.

use std::collections::BTreeMap;
use std::task::{Context, Waker};

use smallvec::SmallVec;
use tenure_core::time::Tick;

/// Wakers that have to be called after a mutex is unlocked. The list allocates memory only if it is
/// long.
pub(crate) type Wakers = SmallVec<[Waker; 2]>;

/// Identifies a waiting future from one poll to the next. `None` until the future has registered a
/// waker. Ids must never repeat, and a `select!` loop can use up 32 bits in a day.
pub(crate) type WatcherId = Option<u64>;

/// The event that a future waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitReason {
    /// A renewal succeeds or fails, or the lock is no longer held.
    Renewal,
    /// The lock is lost.
    End,
}

/// The wakers of the futures that wait for one lock.
///
/// The methods of this type never wake or drop a waker. They return the waker, so that the caller
/// can first unlock the mutex that protects this list. Dropping a waker can drop a whole task,
/// including a [`Lock`](crate::Lock) that the task owns. The destructor of that `Lock` needs the
/// same mutex, and would deadlock.
#[derive(Debug, Default)]
pub(crate) struct Watchers {
    entries: Vec<(u64, WaitReason, Waker)>,
    last_id: u64,
}

impl Watchers {
    /// Registers the waker of a future. `id` identifies the future from one poll to the next.
    /// Returns the waker that was replaced.
    #[must_use = "drop the waker after the mutex is unlocked"]
    pub(crate) fn watch(
        &mut self,
        id: &mut WatcherId,
        reason: WaitReason,
        cx: &mut Context<'_>,
    ) -> Option<Waker> {
        let id = *id.get_or_insert_with(|| {
            self.last_id += 1;
            self.last_id
        });
        match self.entries.iter_mut().find(|entry| entry.0 == id) {
            Some((.., waker)) if waker.will_wake(cx.waker()) => None,
            Some((.., waker)) => Some(std::mem::replace(waker, cx.waker().clone())),
            None => {
                self.entries.push((id, reason, cx.waker().clone()));
                None
            }
        }
    }

    /// Removes the waker of a future that was dropped.
    #[must_use = "drop the waker after the mutex is unlocked"]
    pub(crate) fn remove(&mut self, id: WatcherId) -> Option<Waker> {
        let mut ids = self.entries.iter().map(|(known_id, ..)| Some(*known_id));
        let index = ids.position(|known_id| known_id == id)?;
        Some(self.entries.swap_remove(index).2)
    }

    /// Moves wakers into `wakers`. With [`WaitReason::End`], moves all of them. With any other
    /// `reason`, moves only the wakers of the futures that wait for a renewal.
    #[inline]
    pub(crate) fn take_wakers(&mut self, reason: WaitReason, wakers: &mut Wakers) {
        let must_wake = |awaited| reason == WaitReason::End || awaited == WaitReason::Renewal;
        if !self.entries.is_empty() {
            self.take_wakers_if(must_wake, wakers);
        }
    }

    fn take_wakers_if(&mut self, must_wake: impl Fn(WaitReason) -> bool, wakers: &mut Wakers) {
        self.entries.retain_mut(|(_, reason, waker)| {
            let must_wake = must_wake(*reason);
            if must_wake {
                wakers.push(std::mem::replace(waker, Waker::noop().clone()));
            }
            !must_wake
        });
    }
}

/// The wakers of the futures that wait for a client, each until a deadline. There can be one for
/// each call, so nothing searches them. Wakers are returned as by [`Watchers`].
#[derive(Debug, Default)]
pub(crate) struct Sleepers {
    deadlines: BTreeMap<u64, Tick>,
    wakers: BTreeMap<(Tick, u64), Waker>,
    last_id: u64,
}

impl Sleepers {
    /// Registers the waker of a future. Returns the waker that was replaced.
    #[must_use = "drop the waker after the mutex is unlocked"]
    pub(crate) fn watch(
        &mut self,
        id: &mut WatcherId,
        deadline: Tick,
        cx: &mut Context<'_>,
    ) -> Option<Waker> {
        let id = *id.get_or_insert_with(|| {
            self.last_id += 1;
            self.last_id
        });
        let deadline = *self.deadlines.entry(id).or_insert(deadline);
        self.wakers.insert((deadline, id), cx.waker().clone())
    }

    /// Removes the waker of a future that was dropped.
    #[must_use = "drop the waker after the mutex is unlocked"]
    pub(crate) fn remove(&mut self, id: WatcherId) -> Option<Waker> {
        let deadline = self.deadlines.remove(&id?)?;
        self.wakers.remove(&(deadline, id?))
    }

    /// Takes the wakers whose deadline is `now` or earlier. Returns the next deadline, or
    /// `Tick::MAX` if there is none.
    pub(crate) fn take_due_wakers(&mut self, now: Tick, wakers: &mut Wakers) -> Tick {
        while let Some(first) = self.wakers.first_entry() {
            let (deadline, id) = *first.key();
            if deadline > now {
                return deadline;
            }
            self.deadlines.remove(&id);
            wakers.push(first.remove());
        }
        Tick::MAX
    }
}

/// Stores the waker of the current task in `slot`. Returns the waker that was replaced.
#[must_use = "drop the waker after the mutex is unlocked"]
pub(crate) fn replace_waker(slot: &mut Option<Waker>, cx: &mut Context<'_>) -> Option<Waker> {
    match slot {
        Some(waker) if waker.will_wake(cx.waker()) => None,
        _ => slot.replace(cx.waker().clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_s8_future_keeps_its_waker_while_billions_of_others_come_and_go() {
        let cx = &mut Context::from_waker(Waker::noop());
        let mut watchers = Watchers::default();
        let mut sleepers = Sleepers::default();
        drop(watchers.watch(&mut None, WaitReason::End, cx));
        drop(sleepers.watch(&mut None, Tick::ZERO, cx));

        watchers.last_id = u32::MAX.into();
        sleepers.last_id = u32::MAX.into();
        for _ in 0..3 {
            let [mut watcher, mut sleeper] = [None; 2];
            drop(watchers.watch(&mut watcher, WaitReason::End, cx));
            drop(watchers.remove(watcher));
            drop(sleepers.watch(&mut sleeper, Tick::ZERO, cx));
            drop(sleepers.remove(sleeper));
        }

        let mut wakers = Wakers::new();
        watchers.take_wakers(WaitReason::End, &mut wakers);
        sleepers.take_due_wakers(Tick::ZERO, &mut wakers);
        assert_eq!(wakers.len(), 2);
    }
}
