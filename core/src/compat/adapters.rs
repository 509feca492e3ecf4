//! The types that event loops of the first release need in their old shape. An alias cannot give a
//! field or a variant its old name.

use alloc::borrow::ToOwned;
use alloc::vec::Vec;
use core::fmt;
use core::ops::{Deref, DerefMut};
use core::time::Duration;

use crate::commands::{Capabilities, Exchange, PartialReply};
use crate::config::{Timing, Wait};
use crate::connection::Response;
use crate::error::ConfigError;
use crate::leases::{EventKind, LeaseId, LeaseRequest, LeaseTable, LockEvent, Op, Options};
use crate::names::Names;
use crate::queries::QueryResult;
use crate::redis::{self, ConnectionEvent, RedisClient, RedisConfig};
use crate::resp::{Arg, Value};
use crate::time::{Deadline, Tick};

/// Lets an adapter use every method of the type in its field `inner`.
macro_rules! wraps {
    ($adapter:ty, $inner:ty) => {
        impl Deref for $adapter {
            type Target = $inner;

            fn deref(&self) -> &$inner {
                &self.inner
            }
        }

        impl DerefMut for $adapter {
            fn deref_mut(&mut self) -> &mut $inner {
                &mut self.inner
            }
        }

        impl fmt::Debug for $adapter {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.inner.fmt(f)
            }
        }
    };
}

#[deprecated(note = "use `LeaseRequest`")]
#[doc(hidden)]
#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub name: &'a [u8],
    pub terms: Timing,
    pub wait: Wait,
    pub options: Options,
    pub secret: [u8; 16],
    pub since_ms: u64,
}

impl<'a> Request<'a> {
    fn to_new(self) -> LeaseRequest<'a> {
        LeaseRequest {
            name: self.name,
            timing: self.terms,
            wait: self.wait,
            options: self.options,
            secret: self.secret,
            requested_at_ms: self.since_ms,
        }
    }
}

impl fmt::Debug for Request<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_new().fmt(f)
    }
}

#[deprecated(note = "use `LockEvent`")]
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub id: LeaseId,
    pub notice: EventKind,
}

impl Event {
    fn from_new(LockEvent { id, kind }: LockEvent) -> Event {
        Event { id, notice: kind }
    }
}

#[deprecated(note = "use `LeaseTable`")]
#[doc(hidden)]
#[derive(Clone)]
pub struct Leases {
    inner: LeaseTable,
}

wraps!(Leases, LeaseTable);

impl Leases {
    pub fn new(names: Names, seed: u64) -> Leases {
        let inner = LeaseTable::new(names, seed);
        Leases { inner }
    }

    pub fn with_limits(self, connect: Duration, reply: Duration) -> Leases {
        let inner = self.inner.with_timeouts(connect, reply);
        Leases { inner }
    }

    pub fn with_poll_limit(self, limit: Duration) -> Leases {
        let inner = self.inner.with_max_poll_interval(limit);
        Leases { inner }
    }

    pub fn acquire(&mut self, now: Tick, request: &Request<'_>) -> Result<LeaseId, ConfigError> {
        self.inner.acquire(now, &request.to_new())
    }

    pub fn poll_event(&mut self) -> Option<Event> {
        self.inner.poll_event().map(Event::from_new)
    }
}

#[deprecated(note = "use `redis::Output`")]
#[doc(hidden)]
pub enum Output<'a> {
    Lease(Event),
    Answer(QueryResult),
    Link(ConnectionEvent),
    Disconnect,
    Connect,
    Transmit(&'a [u8]),
    Idle(Deadline),
}

impl fmt::Debug for Output<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Output::Lease(event) => write!(f, "Lease({event:?})"),
            Output::Answer(result) => write!(f, "Answer({result:?})"),
            Output::Link(event) => write!(f, "Link({event:?})"),
            Output::Disconnect => f.write_str("Disconnect"),
            Output::Connect => f.write_str("Connect"),
            // The bytes contain tokens and passwords.
            Output::Transmit(bytes) => write!(f, "Transmit({} bytes)", bytes.len()),
            Output::Idle(deadline) => write!(f, "Idle({deadline:?})"),
        }
    }
}

#[deprecated(note = "use `redis::RedisClient`")]
#[doc(hidden)]
#[derive(Clone)]
pub struct Mux {
    inner: RedisClient,
    /// A copy of the bytes to transmit. If `poll_output` returned the client's own bytes, it could
    /// not also ask the client for its deadline.
    unsent: Vec<u8>,
}

wraps!(Mux, RedisClient);

impl Mux {
    pub fn new(config: RedisConfig, seed: u64) -> Mux {
        Mux {
            inner: RedisClient::new(config, seed),
            unsent: Vec::new(),
        }
    }

    pub fn acquire(&mut self, now: Tick, request: &Request<'_>) -> Result<LeaseId, ConfigError> {
        self.leases_mut().acquire(now, &request.to_new())
    }

    pub fn renew_now(&mut self, now: Tick, id: LeaseId) {
        self.leases_mut().renew_now(now, id);
    }

    pub fn release(&mut self, now: Tick, id: LeaseId) {
        self.leases_mut().release(now, id);
    }

    pub fn abandon(&mut self, now: Tick, id: LeaseId) {
        self.leases_mut().abandon(now, id);
    }

    pub fn drop_guard(&mut self, now: Tick, id: LeaseId) {
        self.leases_mut().drop_guard(now, id);
    }

    pub fn cancel(&mut self, now: Tick, id: LeaseId) {
        self.leases_mut().cancel(now, id);
    }

    pub fn wants_stirring(&self) -> bool {
        self.is_up() && self.leases().needs_random_bytes()
    }

    pub fn stir(&mut self, fresh: Option<[u8; 16]>) {
        self.leases_mut().provide_random_bytes(fresh);
    }

    pub fn poll_output(&mut self, now: Tick) -> Output<'_> {
        match self.inner.poll_output(now) {
            redis::Output::Lease(event) => Output::Lease(Event::from_new(event)),
            redis::Output::Query(result) => Output::Answer(result),
            redis::Output::Connection(event) => Output::Link(event),
            redis::Output::Disconnect => Output::Disconnect,
            redis::Output::Connect => Output::Connect,
            redis::Output::Transmit(bytes) => {
                bytes.clone_into(&mut self.unsent);
                Output::Transmit(&self.unsent)
            }
            redis::Output::Idle => Output::Idle(self.inner.deadline()),
        }
    }
}

#[deprecated(note = "use `connection::Response`")]
#[doc(hidden)]
#[derive(Debug)]
pub struct Reply<'a, T> {
    pub tag: T,
    pub value: Value<'a>,
    pub handed_out: Tick,
    pub more: u8,
}

#[deprecated(note = "use `commands::Exchange`")]
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Call {
    inner: Exchange,
}

wraps!(Call, Exchange);

impl Call {
    pub fn new(capabilities: &Capabilities, op: Op) -> Call {
        let inner = Exchange::new(capabilities, op);
        Call { inner }
    }

    pub fn replies(self, leases: &LeaseTable) -> u8 {
        let mut count = 0;
        self.commands(leases, |_| count += 1);
        count
    }

    pub fn behind(self) -> u8 {
        self.extra_reply_count()
    }

    pub fn commands(self, leases: &LeaseTable, each: impl FnMut(&[Arg<'_>])) {
        if let Some(command) = leases.command(&self.op) {
            self.inner.commands(&command, each);
        }
    }

    pub fn handle_reply(
        reply: &Reply<'_, Call>,
        now: Tick,
        leases: &mut LeaseTable,
        capabilities: &mut Capabilities,
        partial_reply: &mut PartialReply,
    ) -> Option<Call> {
        let response = Response {
            tag: reply.tag.inner,
            value: reply.value,
            sent_at: reply.handed_out,
            remaining_replies: reply.more,
        };
        let next = Exchange::handle_reply(&response, now, leases, capabilities, partial_reply);
        next.map(|inner| Call { inner })
    }
}
