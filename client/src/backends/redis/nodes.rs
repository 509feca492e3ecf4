//! The connections of a router: one for each node of a cluster that is in use, or for each sentinel
//! and the primary.
//!
//! Each connection has a waker of its own. So the driver reads only from those that have data,
//! however many there are.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind::{Interrupted, WouldBlock};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::{io, mem};

use tenure_core::internal::{fail_to_connect_node, has_unanswered_attempt};
use tenure_core::redis::{NodeId, NodeInput, NodeOutput, Output, RedisClient};
use tenure_core::time::Tick;

use super::logins::ConnectionLogins;
use super::{Dialler, MAX_READS_PER_ROUND, Transport};
use crate::os::runtime::{Endpoint, Runtime, Stream};
use crate::state::backend::{BackendEvent, ReceiveResult};
use crate::state::watchers;
use crate::types::error::TlsError;

pub(super) struct Nodes<R, S> {
    sockets: BTreeMap<NodeId, Socket<R, S>>,
    /// The nodes that the driver has to poll although they have not woken it.
    pending: Vec<NodeId>,
    /// The nodes that owe a reply.
    busy: BTreeSet<NodeId>,
    /// The nodes that may still be dialling.
    dialling: BTreeSet<NodeId>,
    woken: Arc<Mutex<Woken>>,
}

struct Socket<R, S> {
    endpoint: Endpoint,
    /// A runtime may need an instance for each connection.
    runtime: Option<R>,
    transport: Transport<S>,
    has_unsent_data: bool,
    waker: Waker,
}

#[derive(Default)]
struct Woken {
    nodes: BTreeSet<NodeId>,
    driver: Option<Waker>,
}

struct NodeWaker(NodeId, Arc<Mutex<Woken>>);

impl Wake for NodeWaker {
    fn wake(self: Arc<Self>) {
        let mut woken = lock(&self.1);
        let driver = woken.nodes.insert(self.0).then(|| woken.driver.clone());
        drop(woken);
        if let Some(driver) = driver.flatten() {
            driver.wake();
        }
    }
}

impl<R: Runtime, S: Stream> Nodes<R, S> {
    pub(super) fn new() -> Nodes<R, S> {
        Nodes {
            sockets: BTreeMap::new(),
            pending: Vec::new(),
            busy: BTreeSet::new(),
            dialling: BTreeSet::new(),
            woken: Arc::default(),
        }
    }

    pub(super) fn needs_driver(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn awaits_reply(&self) -> bool {
        !self.busy.is_empty()
    }

    pub(super) fn is_dialling(&self) -> bool {
        let mut transports = self.sockets.values().map(|socket| &socket.transport);
        transports.any(|transport| matches!(transport, Transport::Dialling(_)))
    }

    /// Treats every socket as if it had woken the driver.
    pub(super) fn recheck_sockets(&mut self, redis: &mut RedisClient) {
        for (&id, socket) in &self.sockets {
            self.pending.push(id);
            if let (true, Some(node)) = (socket.has_unsent_data, redis.node(id)) {
                node.handle_writable();
            }
        }
    }

    pub(super) fn can_read_without_runtime(&self) -> bool {
        let mut transports = self.sockets.values().map(|socket| &socket.transport);
        transports.any(|transport| matches!(transport, Transport::Open(stream) if stream.can_read_without_runtime()))
    }

    /// Closes all connections gracefully, so that data that was already written still arrives.
    pub(super) fn shut_down(&mut self) {
        *self = Nodes::new();
    }

    /// Executes the instructions of the router. Returns the next event or result.
    #[inline(never)] // A client of one server does not need this code.
    pub(super) fn poll_event(
        &mut self,
        now: Tick,
        redis: &mut RedisClient,
        runtime: &R,
    ) -> Option<BackendEvent> {
        loop {
            match redis.poll_node_output(now) {
                NodeOutput::Client(Output::Lease(event)) => {
                    return Some(BackendEvent::Lease(event));
                }
                NodeOutput::Client(Output::Query(answer)) => {
                    return Some(BackendEvent::Query(answer));
                }
                NodeOutput::Client(Output::Connection(event)) => {
                    return Some(BackendEvent::Connection(event));
                }
                NodeOutput::Connect(id, address) => {
                    let host = address.host.to_string();
                    let port = address.port;
                    let socket = Socket {
                        endpoint: Endpoint::Tcp { host, port },
                        runtime: runtime.for_second_connection(),
                        transport: Transport::ConnectRequested,
                        has_unsent_data: false,
                        waker: Arc::new(NodeWaker(id, Arc::clone(&self.woken))).into(),
                    };

                    // The new socket replaces any old one. Only the driver dials, in `receive`.
                    self.disconnect(redis, id);
                    self.sockets.insert(id, socket);
                    self.dialling.insert(id);
                    self.pending.push(id);
                }
                NodeOutput::Disconnect(id) => self.disconnect(redis, id),
                NodeOutput::Transmit(id, bytes) => {
                    let written = self.write(id, bytes);
                    let Some(node) = redis.node(id) else { continue };
                    match written {
                        Ok(n @ 1..) => node.handle_transmitted(now, n),
                        // `connect_and_flush` tells the node when it can write again.
                        Err(error) if error.kind() == WouldBlock => {}
                        Err(error) if error.kind() == Interrupted => node.handle_writable(),
                        Ok(0) | Err(_) => node.handle_disconnected(now),
                    }
                }
                _ => return None,
            }
        }
    }

    fn write(&mut self, id: NodeId, bytes: &[u8]) -> io::Result<usize> {
        let Some(Socket {
            transport: Transport::Open(stream),
            has_unsent_data,
            ..
        }) = self.sockets.get_mut(&id)
        else {
            return Err(io::ErrorKind::NotConnected.into());
        };
        let written = stream.try_write(bytes);
        let is_blocked =
            !stream.is_flushed() || matches!(&written, Err(error) if error.kind() == WouldBlock);
        if is_blocked && !mem::replace(has_unsent_data, true) {
            self.pending.push(id);
        }
        self.busy.insert(id);
        written
    }

    fn disconnect(&mut self, redis: &RedisClient, id: NodeId) {
        self.busy.remove(&id);
        if let Some(mut socket) = self.sockets.remove(&id) {
            socket.transport.disconnect(redis, Some(id));
        }
    }

    /// Resets the connections that have an unanswered attempt.
    pub(super) fn abort_attempts(&mut self, redis: &RedisClient) {
        for (id, socket) in &mut self.sockets {
            if has_unanswered_attempt(redis, Some(*id)) {
                socket.transport.abort();
            }
        }
    }

    pub(super) fn fail_overdue_look_ups(&mut self, now: Tick, redis: &mut RedisClient) {
        self.dialling.retain(|&id| {
            let Some(socket) = self.sockets.get_mut(&id) else {
                return false;
            };
            let error = socket
                .transport
                .overdue_look_up(now, redis, Some(id), &socket.endpoint);
            if let (Some(error), Some(node)) = (error, redis.node(id)) {
                socket.handle_connect_failed(now, node, &error);
            }
            matches!(
                socket.transport,
                Transport::ConnectRequested | Transport::Dialling(_)
            )
        });
    }

    /// With `cx`, makes progress on the connections that have woken the driver. Without it, reads
    /// from those that owe a reply.
    #[inline(never)]
    pub(super) fn receive(
        &mut self,
        cx: Option<&mut Context<'_>>,
        redis: &mut RedisClient,
        dialler: &Dialler<R, S>,
        logins: &mut ConnectionLogins,
    ) -> ReceiveResult {
        let is_driver = cx.is_some();
        let ids = match cx {
            Some(cx) => {
                // Set the waker and take the nodes under one lock, so that no wake-up is lost.
                let mut woken = lock(&self.woken);
                let _dropped_after_unlock = watchers::replace_waker(&mut woken.driver, cx);
                let mut ids = mem::take(&mut woken.nodes);
                drop(woken);
                ids.extend(self.pending.drain(..));
                ids
            }
            None => self.busy.clone(),
        };

        let mut received = ReceiveResult::default();
        for id in ids {
            let Some(socket) = self.sockets.get_mut(&id) else {
                continue;
            };
            if is_driver {
                socket.connect_and_flush(id, redis, dialler, logins);
            }

            // A socket that was not read to its end will not wake the driver, so remember it.
            let has_more = socket.read(
                id,
                is_driver,
                redis,
                &dialler.runtime,
                &mut received.received_at,
            );
            if has_more {
                received.may_have_more = true;
                self.pending.push(id);
            }

            if redis
                .node(id)
                .is_none_or(|node| node.unanswered_count() == 0)
            {
                self.busy.remove(&id);
            }
        }
        received
    }
}

impl<R: Runtime, S: Stream> Socket<R, S> {
    fn connect_and_flush(
        &mut self,
        id: NodeId,
        redis: &mut RedisClient,
        dialler: &Dialler<R, S>,
        logins: &mut ConnectionLogins,
    ) {
        let Some(node) = redis.node(id) else {
            return;
        };
        let mut cx = Context::from_waker(&self.waker);
        let runtime = self.runtime.as_ref().unwrap_or(&dialler.runtime);
        match self
            .transport
            .poll_connect(&mut cx, || (dialler.dial)(runtime, &self.endpoint))
        {
            Poll::Ready(Ok(())) => {
                logins.handle_connected(runtime.now(), redis, Some(id), &self.endpoint)
            }
            Poll::Ready(Err(error)) => self.handle_connect_failed(runtime.now(), node, &error),
            Poll::Pending => {
                let Transport::Open(stream) = &mut self.transport else {
                    return;
                };
                // Ignore an error here, because the next read or write reports it.
                if self.has_unsent_data && stream.poll_write_ready(&mut cx).is_ready() {
                    self.has_unsent_data = false;
                    node.handle_writable();
                }
            }
        }
    }

    /// Reads until no more data is available. Returns `true` if it has stopped earlier.
    fn read(
        &mut self,
        id: NodeId,
        registers_waker: bool,
        redis: &mut RedisClient,
        runtime: &R,
        received_at: &mut Option<Tick>,
    ) -> bool {
        for _ in 0..MAX_READS_PER_ROUND {
            let (Transport::Open(stream), Some(node)) = (&mut self.transport, redis.node(id))
            else {
                return false;
            };

            let read = if registers_waker {
                stream.poll_read(&mut Context::from_waker(&self.waker), node.receive_buffer())
            } else {
                Poll::Ready(stream.try_read(node.receive_buffer()))
            };
            let read = match read {
                Poll::Ready(Err(error)) if matches!(error.kind(), WouldBlock | Interrupted) => {
                    return false;
                }
                Poll::Ready(read) => read,
                Poll::Pending => return false,
            };

            // Read the clock only after the data has arrived. With an older time, a late reply
            // could appear to be on time (rule S2).
            let now = *received_at.insert(runtime.now());
            let Some(node) = redis.node(id) else {
                return false;
            };
            match read {
                Ok(n @ 1..) => node.received(now, n),
                // In TLS 1.3, the client learns only from a read that the server has rejected its
                // certificate.
                Err(error) if TlsError::inside(&error).is_some() && !node.is_up() => {
                    self.handle_connect_failed(now, node, &error)
                }
                Ok(0) | Err(_) => {
                    self.transport.abort();
                    node.handle_disconnected(now);
                }
            }
        }
        true
    }

    fn handle_connect_failed(&mut self, now: Tick, node: NodeInput<'_>, error: &io::Error) {
        let (fault, text) = self.transport.fail(&self.endpoint, error);
        fail_to_connect_node(node, now, fault, &text);
    }
}

fn lock(woken: &Mutex<Woken>) -> MutexGuard<'_, Woken> {
    woken.lock().unwrap_or_else(PoisonError::into_inner)
}
