//! Decides which handlers to cancel while handlers without a client pile up.
//!
//! A bound must refuse or cancel. A refusal would hit healthy requests, so one overdue handler is
//! cancelled for each new one. Age alone would also cancel slow handlers whose connections were all
//! dropped at once. So a handler is overdue only if many much younger ones are still running too.

use std::collections::BTreeMap;
use std::time::Duration;

/// This many of the oldest handlers are never cancelled, so the pile learns how long handlers take.
const SPARED: usize = 100;
/// How many handlers must be younger than an overdue one by the patience.
const YOUNGER: usize = 100;
const MIN_PATIENCE: Duration = Duration::from_secs(30);
/// For this long, a handler that has finished extends the patience to twice its own time.
const MEMORY: Duration = Duration::from_mins(10);

/// When the client of a handler has left, and a number that makes this unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entry(Duration, u64);

/// The handlers of one layer whose clients have left.
#[derive(Debug, Default)]
pub(crate) struct Pile<T> {
    running: BTreeMap<Entry, T>,
    count: u64,
    /// How long the slowest handler has taken lately, and when a similar one last finished.
    slowest: (Duration, Duration),
}

impl<T> Pile<T> {
    /// Adds a handler. Returns its entry, and the handler to cancel, which it forgets.
    pub(crate) fn add(&mut self, now: Duration, handler: T) -> (Entry, Option<T>) {
        self.count += 1;
        let entry = Entry(now, self.count);
        self.running.insert(entry, handler);

        let patience = MIN_PATIENCE.max(2 * self.slowest(now));
        let old = self.running.keys().nth(SPARED).copied();
        let young = self.running.keys().nth_back(YOUNGER);
        let overdue = old.filter(|old| young.is_some_and(|young| young.0 > old.0 + patience));
        (entry, overdue.and_then(|it| self.running.remove(&it)))
    }

    /// Removes a handler that has ended.
    pub(crate) fn remove(&mut self, now: Duration, entry: Entry, has_finished: bool) {
        let (took, slowest) = (now.saturating_sub(entry.0), self.slowest(now));
        // One that is nearly as slow shows that the time still matters.
        if has_finished && 2 * took > slowest {
            self.slowest = (took.max(slowest), now);
        }
        self.running.remove(&entry);
    }

    fn slowest(&self, now: Duration) -> Duration {
        let (took, at) = self.slowest;
        if now < at + MEMORY {
            took
        } else {
            Duration::ZERO
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn steady_slow_handlers_are_cancelled_only_until_the_first_has_finished() {
        let (step, work) = (Duration::from_millis(50), Duration::from_mins(1));
        let (mut pile, mut running) = (Pile::default(), VecDeque::<Entry>::new());
        let mut last_cancelled = None;
        for now in (0..25 * 60 * 20).map(|count| count * step) {
            while let Some(entry) = running.pop_front_if(|it| it.0 + work <= now) {
                let is_running = pile.running.contains_key(&entry);
                pile.remove(now, entry, is_running);
            }
            let (entry, cancelled) = pile.add(now, ());
            running.push_back(entry);
            last_cancelled = cancelled.map(|()| now).or(last_cancelled);
        }
        assert_eq!(last_cancelled, Some(work - step));
    }
}
