//! The queue of requests on a connection: their bytes, and the order of their replies.

use alloc::collections::VecDeque;
use core::time::Duration;

use bytes::Buf as _;

use super::UnansweredRequest;
use crate::resp::Buffer;
use crate::time::{Deadline, DeadlineReason, Tick};

/// The requests that still wait for a reply.
#[derive(Clone, Debug)]
pub(super) struct Requests<T> {
    queue: VecDeque<QueuedRequest<T>>,
    /// The number of *started* requests in `queue`. A request has started when at least one of its bytes has been sent.
    started_request_count: usize,
    /// The end of the last started request, as a byte offset in the outgoing stream.
    end_of_started_requests: u64,
    /// The bytes that the transport has not accepted yet.
    pub(super) unsent: Buffer,
    /// The offset of the first unsent byte in the outgoing stream.
    first_unsent_offset: u64,
    /// The time of the last call of [`transmit`](Requests::transmit).
    last_transmit_at: Tick,
    /// The earliest time at which a reply can become overdue. `None` if no reply is expected.
    earliest_reply_deadline: Option<Tick>,
}

#[derive(Clone, Debug)]
struct QueuedRequest<T> {
    tag: T,
    /// The end of the request, as a byte offset in the outgoing stream. Each request starts where the previous one ends.
    end_position: u64,
    /// The time at which the first byte was sent. Not valid while the request is unsent.
    sent_at: Tick,
    timeout: Duration,
    /// The number of replies that are still to come.
    remaining_replies: u8,
}

/// The request to which a reply belongs.
#[derive(Clone, Copy, Debug)]
pub(super) struct AnsweredRequest<T> {
    pub(super) tag: T,
    pub(super) sent_at: Tick,
    /// The number of replies to the request that are still to come.
    pub(super) remaining_replies: u8,
}

impl<T: Copy> Requests<T> {
    pub(super) fn new() -> Requests<T> {
        Requests {
            queue: VecDeque::new(),
            started_request_count: 0,
            end_of_started_requests: 0,
            unsent: Buffer::new(),
            first_unsent_offset: 0,
            last_transmit_at: Tick::ZERO,
            earliest_reply_deadline: None,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Returns the number of bytes that the transport has not accepted yet.
    pub(super) fn unsent_len(&self) -> usize {
        self.unsent.remaining()
    }

    /// Adds a request. `encode` appends the bytes of the request, and returns how many replies the server will send.
    pub(super) fn push(
        &mut self,
        tag: T,
        timeout: Duration,
        encode: impl FnOnce(&mut Buffer) -> u8,
    ) {
        let remaining_replies = encode(&mut self.unsent);
        if remaining_replies == 0 {
            return;
        }
        self.queue.push_back(QueuedRequest {
            tag,
            end_position: self.first_unsent_offset + self.unsent.remaining() as u64,
            sent_at: self.last_transmit_at,
            timeout,
            remaining_replies,
        });
    }

    /// Returns the bytes to send. Also saves `now`, so that the method `handle_transmitted` can record it as the send time of the requests.
    pub(super) fn transmit(&mut self, now: Tick) -> &[u8] {
        self.last_transmit_at = now;
        self.unsent.chunk()
    }

    /// Removes the first `count` bytes from the send buffer. Call this when the transport has accepted them.
    pub(super) fn handle_transmitted(&mut self, count: usize) {
        let count = count.min(self.unsent.remaining());
        self.unsent.advance(count);
        self.first_unsent_offset += count as u64;
        while self.end_of_started_requests < self.first_unsent_offset {
            let Some(entry) = self.queue.get_mut(self.started_request_count) else {
                return;
            };
            entry.sent_at = self.last_transmit_at;
            self.end_of_started_requests = entry.end_position;
            self.started_request_count += 1;
            let due_at = self.last_transmit_at + entry.timeout;
            self.earliest_reply_deadline = Some(
                self.earliest_reply_deadline
                    .map_or(due_at, |earliest| earliest.min(due_at)),
            );
        }
    }

    /// Returns whether a reply to the oldest request can arrive yet. This depends on how much of the request the client has sent.
    ///
    /// If a request consists of several commands, the server can reply to the first command while the client is still sending. The last
    /// reply, however, can arrive only after the whole request was sent.
    pub(super) fn expects_reply(&self) -> bool {
        let can_be_answered = |first: &QueuedRequest<T>| {
            first.end_position <= self.first_unsent_offset || first.remaining_replies > 1
        };
        self.started_request_count > 0 && self.queue.front().is_some_and(can_be_answered)
    }

    /// Counts one reply for the oldest request. Removes that request once it has all its replies. Returns `None` if no reply is expected.
    pub(super) fn handle_reply(&mut self) -> Option<AnsweredRequest<T>> {
        if !self.expects_reply() {
            return None;
        }
        let first = self.queue.front_mut()?;
        first.remaining_replies = first.remaining_replies.saturating_sub(1);
        let answered = AnsweredRequest {
            tag: first.tag,
            sent_at: first.sent_at,
            remaining_replies: first.remaining_replies,
        };
        if answered.remaining_replies == 0 {
            self.queue.pop_front();
            self.started_request_count -= 1;
            if self.started_request_count == 0 {
                self.earliest_reply_deadline = None;
            }
        }
        Some(answered)
    }

    /// Removes the unsent request whose tag matches `is_match`. Returns `false` if no request matches, or if sending has already begun.
    pub(super) fn remove_unsent(&mut self, is_match: impl Fn(&T) -> bool) -> bool {
        let mut start = self.end_of_started_requests;
        for index in self.started_request_count..self.queue.len() {
            let end = self.queue[index].end_position;
            if is_match(&self.queue[index].tag) {
                self.queue.remove(index);
                let start_in_buffer = (start - self.first_unsent_offset) as usize;
                self.unsent.remove(start_in_buffer, (end - start) as usize);
                for later in self.queue.iter_mut().skip(index) {
                    later.end_position -= end - start;
                }
                return true;
            }
            start = end;
        }
        false
    }

    /// Returns when to call [`is_reply_overdue`](Requests::is_reply_overdue).
    pub(super) fn deadline(&self) -> Deadline {
        match self.earliest_reply_deadline {
            Some(at) => Deadline::At(at, DeadlineReason::ReplyOverdue),
            None => Deadline::Never,
        }
    }

    /// Whether a reply is overdue.
    pub(super) fn is_reply_overdue(&mut self, now: Tick) -> bool {
        if self.earliest_reply_deadline.is_none_or(|at| now < at) {
            return false;
        }
        // Recompute the deadline, because it may belong to a request that has already been answered.
        let due_at = |entry: &QueuedRequest<T>| entry.sent_at + entry.timeout;
        self.earliest_reply_deadline = self
            .queue
            .iter()
            .take(self.started_request_count)
            .map(due_at)
            .min();
        self.earliest_reply_deadline.is_some_and(|at| now >= at)
    }

    /// Removes all requests and passes them to `on_unanswered`, in the order in which they were submitted.
    pub(super) fn end(&mut self, mut on_unanswered: impl FnMut(UnansweredRequest<T>)) {
        for (index, entry) in self.queue.drain(..).enumerate() {
            on_unanswered(UnansweredRequest {
                tag: entry.tag,
                maybe_executed: index < self.started_request_count,
            });
        }
        self.unsent.clear();
        (
            self.started_request_count,
            self.end_of_started_requests,
            self.first_unsent_offset,
        ) = (0, 0, 0);
        self.earliest_reply_deadline = None;
    }
}
