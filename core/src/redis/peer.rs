//! The client's end of one connection of the step driver.
//!
//! The driver's code is generic over it. So a program with one server contains nothing of the router.

use super::node::Node;
use super::request_tag::RequestTag;
use super::tables::Tables;
use super::{ConnectionEvent, NodeId, RedisClient};
use crate::error::ConnectionFault;
use crate::names::escape_text;
use crate::time::{Deadline, Tick};

/// The server of the URL, unless the router has taken over.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FirstServer;

pub(crate) trait Peer: Copy {
    /// Returns the node and the tables. `None` if the router has given the node up.
    fn parts(self, redis: &mut RedisClient) -> Option<(&mut Node, &Tables)>;

    fn received(self, redis: &mut RedisClient, now: Tick, n: usize);

    fn report(self, redis: &mut RedisClient, event: ConnectionEvent);

    /// Ends the connection, or the attempt to connect.
    fn fail(self, redis: &mut RedisClient, now: Tick, fault: ConnectionFault, text: &[u8]);

    /// Returns `None` if the connection is about to be aborted.
    #[inline]
    fn node(self, redis: &mut RedisClient) -> Option<&mut Node> {
        Some(self.parts(redis)?.0).filter(|it| !it.must_disconnect)
    }

    #[inline]
    fn is_open(self, redis: &mut RedisClient) -> bool {
        self.node(redis).is_some()
    }

    #[inline]
    fn receive_buffer(self, redis: &mut RedisClient) -> Option<&mut [u8]> {
        Some(self.node(redis)?.connection.receive_buffer())
    }

    fn has_unsent(self, redis: &mut RedisClient) -> bool {
        (self.node(redis)).is_some_and(|it| it.connection.unsent_len() > 0)
    }

    /// Returns whether the handshake or an expected reply limits how long the connection can hang.
    fn has_timeout(self, redis: &mut RedisClient) -> bool {
        (self.node(redis))
            .is_none_or(|it| !it.is_up() || it.connection.deadline() != Deadline::Never)
    }

    fn handle_connected(self, redis: &mut RedisClient) {
        if let Some(node) = self.node(redis) {
            node.handle_connected();
        }
    }

    #[inline]
    fn handle_transmitted(self, redis: &mut RedisClient, n: usize) {
        if let Some((node, _)) = self.parts(redis) {
            node.connection.handle_transmitted(n);
        }
    }

    /// Queues a command that has no effect. Call this only if the connection is up.
    #[cold]
    fn submit_ping(self, redis: &mut RedisClient) {
        if let Some((node, tables)) = self.parts(redis) {
            node.submit_check(RequestTag::Ping, tables, &["PING".into()]);
        }
    }

    /// Handles the end of the connection, and reports its `error`. Without one, `advice` explains an
    /// end during the handshake.
    fn handle_end(self, redis: &mut RedisClient, now: Tick, error: Option<&str>, advice: &str) {
        let mut text = error.unwrap_or(advice).as_bytes();
        if self.node(redis).is_some_and(|it| it.is_up()) {
            // The event `Down` has no place for a text.
            if error.is_some() {
                let event = ConnectionEvent::HostFailed(escape_text(text).into_boxed_str());
                self.report(redis, event);
            }
            text = &[];
        }
        self.fail(redis, now, ConnectionFault::Closed, text);
    }
}

impl Peer for FirstServer {
    #[inline]
    fn parts(self, redis: &mut RedisClient) -> Option<(&mut Node, &Tables)> {
        Some((&mut redis.node, &redis.tables))
    }

    #[inline]
    fn received(self, redis: &mut RedisClient, now: Tick, n: usize) {
        redis.received(now, n);
    }

    #[inline]
    fn report(self, redis: &mut RedisClient, event: ConnectionEvent) {
        redis.node.events.report(event);
    }

    #[inline]
    fn fail(self, redis: &mut RedisClient, now: Tick, fault: ConnectionFault, text: &[u8]) {
        debug_assert!(redis.node.is_up() || redis.node.is_opening());
        redis.handle_fault(now, fault, text);
    }
}

impl Peer for NodeId {
    fn parts(self, redis: &mut RedisClient) -> Option<(&mut Node, &Tables)> {
        let (router, tables) = redis.active_router_mut()?;
        (router.has_node(self)).then(|| (router.node_mut(self), &*tables))
    }

    fn received(self, redis: &mut RedisClient, now: Tick, n: usize) {
        if let Some(node) = redis.node(self) {
            node.received(now, n);
        }
    }

    fn report(self, redis: &mut RedisClient, event: ConnectionEvent) {
        if let Some((router, _)) = redis.active_router_mut() {
            router.report_about(self, event);
        }
    }

    fn fail(self, redis: &mut RedisClient, now: Tick, fault: ConnectionFault, text: &[u8]) {
        if let Some((router, tables)) = redis.active_router_mut() {
            router.handle_fault(now, tables, self, fault, text);
        }
    }
}
