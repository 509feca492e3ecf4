//! Limits the bytes of fenced writes and reads that are on their way to one server.
//!
//! A socket takes megabytes at once, and a renewal behind them would miss its reply timeout. The
//! limit grows while replies come quickly, so a fast link with a long round trip is still filled.

use alloc::collections::VecDeque;
use core::time::Duration;

use super::QueryId;
use crate::fenced_write::MAX_WRITE_SIZE;

const MIN_SIZE: usize = 2 * MAX_WRITE_SIZE;
/// A read takes at least this much room, because its value can be longer than all before.
const MIN_VALUE_LEN: usize = 1024;

#[derive(Clone, Debug)]
pub(super) struct DataWindow {
    size: usize,
    used: usize,
    /// The steps that wait for room, with their lengths. A read has none.
    waiting: VecDeque<(QueryId, Option<usize>)>,
    /// The longest value that was read or written. The next read is expected to return such a one.
    longest_value: Option<usize>,
    shortest_round_trip: Duration,
    /// The shortest reply timeout on this connection, when steps last began to wait.
    timeout: Duration,
}

impl Default for DataWindow {
    fn default() -> DataWindow {
        DataWindow {
            size: MIN_SIZE,
            used: 0,
            waiting: VecDeque::new(),
            longest_value: None,
            shortest_round_trip: Duration::MAX,
            timeout: Duration::MAX,
        }
    }
}

impl DataWindow {
    pub(super) fn is_idle(&self) -> bool {
        debug_assert!(self.used > 0 || self.waiting.is_empty());
        self.used == 0
    }

    /// Returns the room that a step has taken. Without room, the step waits for
    /// [`next`](DataWindow::next).
    pub(super) fn enter(
        &mut self,
        id: QueryId,
        len: Option<usize>,
        timeout: impl FnOnce() -> Duration,
    ) -> Option<usize> {
        if self.waiting.is_empty() {
            if let Some(room) = self.take_room(len) {
                return Some(room);
            }
            self.timeout = timeout();
        }
        self.waiting.push_back((id, len));
        None
    }

    /// Returns the first step that waits, and the room that it has taken, if there is enough.
    pub(super) fn next(&mut self) -> Option<(QueryId, usize)> {
        let (id, len) = *self.waiting.front()?;
        let room = self.take_room(len)?;
        self.waiting.pop_front();
        Some((id, room))
    }

    /// Gives back the room of a step. `round_trip` is `None` if it got no reply.
    pub(super) fn leave(&mut self, room: usize, round_trip: Option<Duration>) {
        self.used -= room;
        let Some(round_trip) = round_trip else {
            return;
        };
        self.shortest_round_trip = self.shortest_round_trip.min(round_trip);
        // A delay shows only a round trip later, when the size has doubled again.
        let spare = self.timeout.saturating_sub(self.shortest_round_trip);
        if round_trip - self.shortest_round_trip > spare / 8 {
            self.size = self.size.saturating_sub(room / 2).max(MIN_SIZE);
        } else if !self.waiting.is_empty() {
            self.size += room;
        }
    }

    pub(super) fn handle_value(&mut self, len: usize) {
        self.longest_value = self.longest_value.max(Some(len.max(MIN_VALUE_LEN)));
    }

    fn take_room(&mut self, len: Option<usize>) -> Option<usize> {
        let room = len.or(self.longest_value).unwrap_or(MAX_WRITE_SIZE);
        (self.used == 0 || self.used + room <= self.size).then(|| {
            self.used += room;
            room
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends 1,000 large values over a link. Returns the whole time and the longest round trip, in
    /// milliseconds.
    fn burst(bytes_per_ms: u64, latency_ms: u64) -> (u64, u64) {
        let mut window = DataWindow::default();
        let timeout = || Duration::from_millis(270);
        let enter = |number| window.enter(QueryId(number), Some(MAX_WRITE_SIZE), timeout);
        let mut sent = VecDeque::from_iter((0..1_000).filter_map(enter).map(|room| (0, room)));
        let (mut link_free_us, mut now_us, mut longest_us) = (0, 0, 0);
        while let Some((sent_us, room)) = sent.pop_front() {
            link_free_us = link_free_us.max(sent_us) + room as u64 * 1_000 / bytes_per_ms;
            now_us = link_free_us + latency_ms * 1_000;
            longest_us = longest_us.max(now_us - sent_us);
            window.leave(room, Some(Duration::from_micros(now_us - sent_us)));
            sent.extend(core::iter::from_fn(|| window.next()).map(|(_, room)| (now_us, room)));
        }
        assert!(window.is_idle());
        (now_us / 1_000, longest_us / 1_000)
    }

    #[test]
    fn reads_take_room_for_the_longest_value_so_far() {
        for (values, count) in [(&[][..], 2), (&[0, 9], 32), (&[MAX_WRITE_SIZE, 0, 0, 0], 2)] {
            let mut window = DataWindow::default();
            values.iter().for_each(|len| window.handle_value(*len));
            let enter = |number| window.enter(QueryId(number), None, || Duration::MAX);
            assert_eq!((0..100).filter_map(enter).count(), count);
        }
    }

    #[test]
    fn burst_fills_the_link_and_leaves_a_renewal_its_time() {
        for (bytes_per_ms, latency_ms) in [(1_250, 0), (1_250, 100), (12_500, 1), (12_500, 40)] {
            let (whole_ms, longest_ms) = burst(bytes_per_ms, latency_ms);
            let link_ms = 1_000 * MAX_WRITE_SIZE as u64 / bytes_per_ms;
            assert!(
                whole_ms < link_ms + 10 * latency_ms + 50,
                "{whole_ms} {link_ms}"
            );
            assert!(longest_ms < 220, "{longest_ms}");
        }
    }
}
