//! Limits the bytes of fenced writes and reads that are on their way to one server.
//!
//! A socket takes megabytes at once, and a renewal behind them would miss its reply timeout. Each
//! reply shows how much the link carries at least, and the limit follows that. So a fast link with a
//! long round trip is still filled.

use alloc::collections::VecDeque;
use core::time::Duration;

use super::QueryId;
use crate::fenced_write::MAX_WRITE_SIZE;

/// So much is no burst, unless the link has shown that it is slower.
const MIN_SIZE: usize = 2 * MAX_WRITE_SIZE;
const MAX_SIZE: usize = 64 << 20;
/// A read takes at least this much room, because its value can be longer than all before.
const MIN_VALUE_LEN: usize = 256;
/// The speed that a link is taken to have until it has shown more or less: 2 Mbit/s, less a
/// fifth for the round trip and the headers.
const BYTES_PER_MS: u128 = 200;

#[derive(Clone, Debug)]
pub(super) struct DataWindow {
    size: usize,
    used: usize,
    /// The steps that wait for room, with their lengths. A read has none.
    waiting: VecDeque<(QueryId, Option<usize>)>,
    /// The longest value that was read or written. The next read is expected to return such a one.
    longest_value: Option<usize>,
    shortest_round_trip: Duration,
    /// The shortest reply timeout on this connection, when the last burst began.
    timeout: Duration,
    is_in_burst: bool,
    /// How often the replies of this burst have begun to take too long. Once can be chance.
    overshoots: u8,
    is_overshooting: bool,
}

/// What a step has taken of its window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Room {
    len: usize,
    /// The same, with the steps that were on their way before it.
    total_len: usize,
}

impl Default for DataWindow {
    fn default() -> DataWindow {
        DataWindow {
            size: MIN_SIZE,
            used: 0,
            waiting: VecDeque::new(),
            longest_value: None,
            shortest_round_trip: Duration::MAX,
            timeout: Duration::ZERO,
            is_in_burst: false,
            overshoots: 0,
            is_overshooting: false,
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
    ) -> Option<Room> {
        if !self.is_in_burst && self.used + self.room_for(len) > self.size.min(MIN_SIZE) {
            self.begin_burst(timeout());
        }
        if self.waiting.is_empty()
            && let Some(room) = self.take_room(len)
        {
            return Some(room);
        }
        self.waiting.push_back((id, len));
        None
    }

    /// Returns the first step that waits, and the room that it has taken, if there is enough.
    pub(super) fn next(&mut self) -> Option<(QueryId, Room)> {
        let (id, len) = *self.waiting.front()?;
        let room = self.take_room(len)?;
        self.waiting.pop_front();
        Some((id, room))
    }

    /// Gives back the room of a step. `reply` has its round trip and its true length, if it got one.
    pub(super) fn leave(&mut self, room: Room, reply: Option<(Duration, usize)>) {
        self.used -= room.len;
        let was_in_burst = self.is_in_burst;
        self.is_in_burst &= self.used > 0 || !self.waiting.is_empty();
        let Some((round_trip, len)) = reply else {
            return;
        };
        let len = len.max(MIN_VALUE_LEN);
        self.longest_value = self.longest_value.max(Some(len));
        self.shortest_round_trip = self.shortest_round_trip.min(round_trip);
        if !was_in_burst {
            return;
        }

        // A renewal keeps half of its time to spare.
        let allowed = self.shortest_round_trip / 2 + self.timeout / 2;
        let carried = room.total_len as u128 * len.min(room.len) as u128 / room.len as u128;
        let fitting = window_size(carried * allowed.as_micros() / round_trip.as_micros().max(1));
        let was_overshooting = core::mem::replace(&mut self.is_overshooting, round_trip > allowed);
        if self.is_overshooting {
            self.size = fitting.min(self.size);
            self.overshoots = self.overshoots.saturating_add((!was_overshooting).into());
        } else if !self.waiting.is_empty() {
            // Only whole steps fit, so a window of a few large ones could otherwise never grow.
            // But a lone step never queues, however slow the link is.
            let has_not_queued = round_trip <= self.shortest_round_trip * 9 / 8;
            let may_try_more = has_not_queued && self.overshoots < 2;
            let fitting = fitting + if may_try_more { room.len } else { 0 };
            // A link with a rate limit lets the first bytes through at full speed.
            self.size = fitting.clamp(self.size, self.size + 3 * room.len);
        }
    }

    /// What the link has shown holds only for the same timeout.
    fn begin_burst(&mut self, timeout: Duration) {
        (self.is_in_burst, self.overshoots) = (true, 0);
        if core::mem::replace(&mut self.timeout, timeout) != timeout {
            self.size = window_size(timeout.as_millis() * BYTES_PER_MS).max(MIN_SIZE);
        }
    }

    fn room_for(&self, len: Option<usize>) -> usize {
        len.or(self.longest_value).unwrap_or(MAX_WRITE_SIZE)
    }

    fn take_room(&mut self, len: Option<usize>) -> Option<Room> {
        let len = self.room_for(len);
        let total_len = self.used + len;
        (self.used == 0 || total_len <= self.size).then(|| {
            self.used = total_len;
            Room { len, total_len }
        })
    }
}

fn window_size(bytes: u128) -> usize {
    bytes.min(MAX_SIZE as u128) as usize
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    /// Sends 1,000 writes of this length over a link. Returns the whole time and the longest round trip, in
    /// milliseconds.
    fn burst(len: usize, bytes_per_ms: u64, latency_ms: u64) -> (u64, u64) {
        burst_in(&mut DataWindow::default(), len, bytes_per_ms, latency_ms)
    }

    fn burst_in(
        window: &mut DataWindow,
        len: usize,
        bytes_per_ms: u64,
        latency_ms: u64,
    ) -> (u64, u64) {
        let (whole_ms, trips_ms) = round_trips(window, len, bytes_per_ms, |_| latency_ms, 270);
        (whole_ms, trips_ms.into_iter().max().unwrap())
    }

    fn round_trips(
        window: &mut DataWindow,
        len: usize,
        bytes_per_ms: u64,
        latency_ms_of_reply: impl Fn(usize) -> u64,
        timeout_ms: u64,
    ) -> (u64, Vec<u64>) {
        let timeout = || Duration::from_millis(timeout_ms);
        let enter = |number| window.enter(QueryId(number), Some(len), timeout);
        let mut sent = VecDeque::from_iter((0..1_000).filter_map(enter).map(|room| (0, room)));
        let (mut link_free_us, mut now_us, mut trips_ms) = (0, 0, Vec::new());
        while let Some((sent_us, room)) = sent.pop_front() {
            link_free_us = link_free_us.max(sent_us) + len as u64 * 1_000 / bytes_per_ms;
            now_us = now_us.max(link_free_us + latency_ms_of_reply(trips_ms.len()) * 1_000);
            trips_ms.push((now_us - sent_us) / 1_000);
            window.leave(room, Some((Duration::from_micros(now_us - sent_us), len)));
            sent.extend(core::iter::from_fn(|| window.next()).map(|(_, room)| (now_us, room)));
        }
        assert!(window.is_idle());
        (now_us / 1_000, trips_ms)
    }

    #[test]
    fn reads_take_room_for_the_longest_value_so_far() {
        for (values, count) in [
            (&[][..], 2),
            (&[0, 9], 128),
            (&[MAX_WRITE_SIZE, 0, 0, 0], 2),
        ] {
            let mut window = DataWindow::default();
            for len in values {
                let room = window.enter(QueryId(0), None, || Duration::ZERO).unwrap();
                window.leave(room, Some((Duration::from_millis(1), *len)));
            }
            let enter = |number| window.enter(QueryId(number), None, || Duration::ZERO);
            assert_eq!((0..200).filter_map(enter).count(), count);
        }
    }

    #[test]
    fn burst_of_small_writes_on_a_fast_link_takes_few_round_trips() {
        let (whole_ms, _) = burst(700, 125_000, 50);
        assert!(whole_ms < 160, "{whole_ms}");
    }

    /// The shortest lease that the manual allows is 20 round trips.
    #[test]
    fn window_grows_even_if_a_round_trip_takes_half_of_the_timeout() {
        for len in [MAX_WRITE_SIZE / 2 + 700, MAX_WRITE_SIZE + 700] {
            let (whole_ms, _) = round_trips(&mut DataWindow::default(), len, 1 << 20, |_| 50, 90);
            assert!(whole_ms < 17 * 50, "{whole_ms}");
        }
    }

    #[test]
    fn one_late_reply_does_not_keep_the_window_small() {
        for late in 0..12 {
            let (window, len) = (&mut DataWindow::default(), MAX_WRITE_SIZE + 700);
            let latency_ms = |reply| if reply == late { 75 } else { 50 };
            let (whole_ms, _) = round_trips(window, len, 1 << 20, latency_ms, 90);
            assert!(whole_ms < 30 * 50, "reply {late}: {whole_ms}");
        }
    }

    #[test]
    fn first_burst_at_two_megabits_leaves_a_renewal_its_time() {
        for len in [700, MAX_WRITE_SIZE] {
            let (_, longest_ms) = burst(len, 250, 20);
            assert!(longest_ms < 250, "{longest_ms}");
        }
    }

    #[test]
    fn link_that_has_shown_to_be_slow_leaves_a_renewal_its_time() {
        let window = &mut DataWindow::default();
        let [_, (whole_ms, longest_ms)] = [(); 2].map(|()| burst_in(window, 700, 100, 10));
        assert!(
            whole_ms < 7_500 && longest_ms < 220,
            "{whole_ms} {longest_ms}"
        );
    }

    #[test]
    fn link_that_carries_one_large_write_in_time_is_not_tried_with_two_for_ever() {
        for (bytes_per_ms, latency_ms, timeout_ms) in [(100, 10, 270), (250, 20, 90)] {
            let window = &mut DataWindow::default();
            let (_, trips_ms) = round_trips(
                window,
                MAX_WRITE_SIZE,
                bytes_per_ms,
                |_| latency_ms,
                timeout_ms,
            );
            let late = trips_ms.iter().filter(|it| **it > timeout_ms).count();
            // Otherwise every second one of the 1,000 would be late.
            assert!(late < 10, "{late}");
        }
    }

    #[test]
    fn burst_fills_the_link_and_leaves_a_renewal_its_time() {
        for (bytes_per_ms, latency_ms) in [(1_250, 0), (1_250, 100), (12_500, 1), (12_500, 40)] {
            let (whole_ms, longest_ms) = burst(MAX_WRITE_SIZE, bytes_per_ms, latency_ms);
            let link_ms = 1_000 * MAX_WRITE_SIZE as u64 / bytes_per_ms;
            assert!(
                whole_ms < link_ms + 10 * latency_ms + 50,
                "{whole_ms} {link_ms}"
            );
            assert!(longest_ms < 220, "{longest_ms}");
        }
    }
}
