//! The queue of requests on a connection: their bytes, and the order of their replies.

use alloc::collections::VecDeque;
use core::time::Duration;

use bytes::Buf as _;

use super::{Connection, Incoming, Response, UnansweredRequest};
use crate::error::ConnectionFault;
use crate::resp::{Arg, Buffer, Value, encode_to};
use crate::time::{Deadline, DeadlineReason, Tick, micros};

/// The requests that still wait for a reply.
#[derive(Clone, Debug)]
pub(super) struct Requests<T> {
    queue: VecDeque<QueuedRequest<T>>,
    /// The number of *started* requests in `queue`. A request has started when at least one of its
    /// bytes has been sent.
    started_request_count: usize,
    /// The end of the last started request, as a byte offset in the outgoing stream.
    end_of_started_requests: u64,
    /// The bytes that the transport has not accepted yet.
    pub(super) unsent: Buffer,
    /// The offset of the first unsent byte in the outgoing stream.
    first_unsent_offset: u64,
    /// The time of the last call of [`transmit`](Connection::transmit).
    last_transmit_at: Tick,
    /// The earliest time at which a reply can become overdue. `None` if no reply is expected.
    earliest_reply_deadline: Option<Tick>,
}

#[derive(Clone, Copy, Debug)]
struct QueuedRequest<T> {
    /// `None` for an internal request, such as a command of the handshake.
    tag: Option<T>,
    /// The end of the request, as a byte offset in the outgoing stream. Each request starts where
    /// the previous one ends.
    end_position: u64,
    /// The time at which the first byte was sent. Not valid while the request is unsent.
    sent_at: Tick,
    timeout_us: u64,
    /// The number of replies that are still to come.
    remaining_replies: u8,
}

impl<T> QueuedRequest<T> {
    fn due_at(&self) -> Tick {
        self.sent_at + Duration::from_micros(self.timeout_us)
    }
}

impl<T: Copy> Connection<T> {
    /// Returns the number of bytes that the transport has not accepted yet.
    pub fn unsent_len(&self) -> usize {
        self.requests.unsent.remaining()
    }

    /// Returns the number of requests that have no complete reply yet. This includes unsent
    /// requests and requests of the handshake.
    pub fn unanswered_count(&self) -> usize {
        self.requests.queue.len()
    }

    /// Returns the tags of the requests that have no complete reply yet.
    pub(crate) fn unanswered_tags(&self) -> impl Iterator<Item = &T> {
        self.requests.queue.iter().filter_map(|it| it.tag.as_ref())
    }

    /// Queues a request. Call this only if the connection [is ready](Connection::is_ready).
    ///
    /// `encode` appends the request to the buffer, and returns how many replies the server will
    /// send. If `encode` appends nothing, it must return 0.
    ///
    /// A reply is overdue if it has not arrived within `timeout` after the request was sent.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    pub fn submit(&mut self, tag: T, timeout: Duration, encode: impl FnOnce(&mut Buffer) -> u8) {
        let reply_count = encode(&mut self.requests.unsent);
        if reply_count > 0 {
            self.requests.push(Some(tag), timeout, reply_count);
        }
    }

    /// Removes the unsent request whose tag matches `is_match`. Returns `false` if no request
    /// matches, or if sending has already begun.
    pub fn remove_unsent(&mut self, is_match: impl Fn(&T) -> bool) -> bool {
        let requests = &mut self.requests;
        let mut start = requests.end_of_started_requests;
        for index in requests.started_request_count..requests.queue.len() {
            let end = requests.queue[index].end_position;
            if requests.queue[index].tag.as_ref().is_some_and(&is_match) {
                requests.queue.remove(index);
                let offset = start - requests.first_unsent_offset;
                let len = end - start;
                requests.unsent.remove(offset as usize, len as usize);
                for later in requests.queue.range_mut(index..) {
                    later.end_position -= len;
                }
                return true;
            }
            start = end;
        }
        false
    }

    /// Returns the bytes to send now. The slice is empty if there is nothing to send.
    pub fn transmit(&mut self, now: Tick) -> &[u8] {
        // `handle_transmitted` records this time as the send time of the requests.
        self.requests.last_transmit_at = now;
        self.requests.unsent.chunk()
    }

    /// Reports that the transport has accepted the first `n` bytes from the last call of
    /// [`transmit`](Connection::transmit).
    pub fn handle_transmitted(&mut self, n: usize) {
        let requests = &mut self.requests;
        let count = n.min(requests.unsent.remaining());
        requests.unsent.advance(count);
        requests.first_unsent_offset += count as u64;
        while requests.end_of_started_requests < requests.first_unsent_offset {
            let Some(entry) = requests.queue.get_mut(requests.started_request_count) else {
                return;
            };
            entry.sent_at = requests.last_transmit_at;
            requests.end_of_started_requests = entry.end_position;
            requests.started_request_count += 1;
            let due_at = entry.due_at();
            let earliest = requests.earliest_reply_deadline.unwrap_or(due_at);
            requests.earliest_reply_deadline = Some(earliest.min(due_at));
        }
    }

    /// Returns when to call [`is_reply_overdue`](Connection::is_reply_overdue).
    pub fn deadline(&self) -> Deadline {
        match self.requests.earliest_reply_deadline {
            Some(at) => Deadline::At(at, DeadlineReason::ReplyOverdue),
            None => Deadline::Never,
        }
    }

    /// Whether a reply is overdue. If so, call [`end`](Connection::end). Before you call
    /// `is_reply_overdue`, process all bytes that have arrived, because they may contain the reply.
    pub fn is_reply_overdue(&mut self, now: Tick) -> bool {
        let requests = &mut self.requests;
        if requests.earliest_reply_deadline.is_none_or(|at| now < at) {
            return false;
        }
        // Recompute the deadline, because it may belong to a request that has already been
        // answered.
        let started = requests.queue.iter().take(requests.started_request_count);
        requests.earliest_reply_deadline = started.map(QueuedRequest::due_at).min();
        requests.earliest_reply_deadline.is_some_and(|at| now >= at)
    }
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

    /// Adds a request whose bytes were just appended to `unsent`.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    pub(super) fn push(&mut self, tag: Option<T>, timeout: Duration, remaining_replies: u8) {
        self.queue.push_back(QueuedRequest {
            tag,
            end_position: self.first_unsent_offset + self.unsent.remaining() as u64,
            sent_at: self.last_transmit_at,
            timeout_us: micros(timeout),
            remaining_replies,
        });
    }

    /// Queues an internal request, such as a command of the handshake.
    pub(super) fn push_internal(&mut self, args: &[Arg<'_>], timeout: Duration) {
        encode_to(args, &mut self.unsent);
        self.push(None, timeout, 1);
    }

    /// Returns whether a reply to the oldest request can arrive yet. This depends on how much of
    /// the request the client has sent.
    ///
    /// If a request consists of several commands, the server can reply to the first command while
    /// the client is still sending. The last reply, however, can arrive only after the whole
    /// request was sent.
    pub(super) fn expects_reply(&self) -> bool {
        let can_be_answered = |first: &QueuedRequest<T>| {
            first.end_position <= self.first_unsent_offset || first.remaining_replies > 1
        };
        self.started_request_count > 0 && self.queue.front().is_some_and(can_be_answered)
    }

    /// Assigns a reply to the oldest request, and returns the result for [`Connection::poll`].
    /// Removes the request once it has all its replies. Fails if no reply is expected.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    pub(super) fn handle_reply<'a>(
        &mut self,
        value: Value<'a>,
    ) -> Result<Option<Incoming<'a, T>>, ConnectionFault> {
        if !self.expects_reply() {
            return Err(ConnectionFault::UnexpectedReply);
        }
        let first = self.queue.front_mut();
        let first = first.ok_or(ConnectionFault::UnexpectedReply)?;
        first.remaining_replies = first.remaining_replies.saturating_sub(1);
        let answered = *first;
        if answered.remaining_replies == 0 {
            self.queue.pop_front();
            self.started_request_count -= 1;
            if self.started_request_count == 0 {
                self.earliest_reply_deadline = None;
            }
        }
        Ok(Some(match answered.tag {
            Some(tag) => Incoming::Response(Response {
                tag,
                value,
                sent_at: answered.sent_at,
                remaining_replies: answered.remaining_replies,
            }),
            None => Incoming::TrackingReply(value.error()),
        }))
    }

    /// Removes all requests. Passes those with a tag to `on_unanswered`, in the order in which they
    /// were submitted.
    pub(super) fn end(&mut self, mut on_unanswered: impl FnMut(UnansweredRequest<T>)) {
        for (index, entry) in self.queue.drain(..).enumerate() {
            let Some(tag) = entry.tag else { continue };
            on_unanswered(UnansweredRequest {
                tag,
                maybe_executed: index < self.started_request_count,
            });
        }
        self.unsent.clear();
        self.started_request_count = 0;
        self.end_of_started_requests = self.first_unsent_offset;
        self.earliest_reply_deadline = None;
    }
}
