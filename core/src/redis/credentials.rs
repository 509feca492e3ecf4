//! New credentials as an input. A program that sets none links nothing of this file.

use alloc::boxed::Box;
use alloc::string::ToString;

use super::RedisClient;
use super::events::ConnectionEvent;
use super::node::{ConnectionState, Node};
use super::tables::Tables;
use super::topology::NodeId;
use crate::connection::ServerMode;
use crate::error::ConnectionFault;
use crate::names::escape_text;
use crate::time::Tick;

impl RedisClient {
    /// Replaces the user and the password for all servers except sentinels. Then call
    /// [`poll_output`](RedisClient::poll_output).
    ///
    /// Open connections send `AUTH`, and their locks stay held. If a server refuses that, its
    /// connection keeps the old login, and the client reports
    /// [`ConnectFailed`](ConnectionEvent::ConnectFailed) with
    /// [`ConnectionFault::LoginRefused`]. Each call sends `AUTH` again.
    pub fn set_credentials(&mut self, user: Option<&str>, password: &str) {
        let config = &mut self.tables.config.connection;
        config.user = user.map(Into::into);
        config.password = Some(password.into());
        self.node.set_credentials(&self.tables, user, password);
        if let Some(router) = &mut self.router {
            (router.hooks.set_credentials)(router, &self.tables, user, password);
        }
    }
}

/// Reports a failure of the provider.
pub fn report_no_credentials(client: &mut RedisClient, text: &str) {
    client.node.events.report(ConnectionEvent::ConnectFailed {
        fault: ConnectionFault::NoCredentials,
        text: Some(text.into()),
    });
}

/// Returns the login of a node, or with `None` that of the only server.
/// With it, a client chooses a login for each connection.
pub fn node_login(client: &mut RedisClient, id: Option<NodeId>) -> Option<NodeLogin<'_>> {
    let exists = id.is_none_or(|id| client.node(id).is_some());
    exists.then_some(NodeLogin { client, id })
}

/// The login of one connection.
#[derive(Debug)]
pub struct NodeLogin<'a> {
    client: &'a mut RedisClient,
    id: Option<NodeId>,
}

impl NodeLogin<'_> {
    fn node(&self) -> &Node {
        match (self.id, &self.client.router) {
            (Some(id), Some(router)) => router.node(id),
            _ => &self.client.node,
        }
    }

    fn wake(&mut self) -> (&mut Node, &Tables) {
        let node = match (self.id, &mut self.client.router) {
            (Some(id), Some(router)) => {
                router.wake(id);
                router.node_mut(id)
            }
            _ => &mut self.client.node,
        };
        (node, &self.client.tables)
    }

    /// Returns whether the connection leads to a sentinel.
    pub fn is_sentinel(&self) -> bool {
        self.node().connection.accepted_mode() == ServerMode::Sentinel
    }

    /// Returns whether the handshake sends a password.
    pub fn has_password(&self) -> bool {
        self.node().connection.has_password()
    }

    /// Returns whether the handshake has begun, and the connection has not ended since.
    pub fn is_open(&self) -> bool {
        !self.node().connection.is_closed()
    }

    /// Returns when the current attempt to connect times out.
    pub fn opening_until(&self) -> Option<Tick> {
        match self.node().state {
            ConnectionState::Opening(until) => Some(until),
            _ => None,
        }
    }

    /// Replaces the login of this connection.
    pub fn set_credentials(&mut self, user: Option<&str>, password: &str) {
        let (node, tables) = self.wake();
        node.set_credentials(tables, user, password);
    }

    /// Takes the place of `handle_connected`.
    pub fn start_handshake(&mut self, is_refusal_temporary: bool) {
        let (node, _) = self.wake();
        node.login.is_refusal_temporary = is_refusal_temporary;
        node.login.answer = None;
        node.handle_connected();
    }

    /// Ends the attempt to connect without a handshake.
    pub fn fail(mut self, now: Tick, fault: ConnectionFault, text: &str) {
        // The error of an earlier handshake would replace `text`.
        self.wake().0.connection.take_fault_text();
        match (self.id, self.client.active_router_mut()) {
            (Some(id), Some((router, tables))) => {
                router.handle_fault(now, tables, id, fault, text.as_bytes());
            }
            _ => self.client.handle_fault(now, fault, text.as_bytes()),
        }
    }

    /// Takes the server's answer to the last login.
    pub fn take_answer(&mut self) -> Option<Result<(), Box<str>>> {
        let answer = self.node().login.answer?;
        let (node, _) = self.wake();
        node.login.answer = None;
        Some(
            answer.map_err(|error| match &*node.connection.take_fault_text() {
                [] => error.to_string().into(),
                text => escape_text(text).into(),
            }),
        )
    }
}
