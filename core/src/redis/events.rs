//! Events of the connection, and the notifications that the server sends.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use core::fmt;

use crate::commands::Risk;
use crate::connection::ServerInfo;
use crate::error::ConnectionFault;
use crate::leases::LeaseTable;
use crate::resp::Value;
use crate::store::ErrorText;
use crate::time::Tick;

/// A connection event that the caller should log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionEvent {
    /// The client is connected, and the handshake is complete.
    Up(ServerInfo),
    /// The connection was lost.
    Down(ConnectionFault),
    /// The server does not notify clients when a lock is released, so waiters poll. The event
    /// contains the reason. The client reports this event again only if the reason changes.
    NoNotifications(NoNotifications),
    /// A server setting puts locks at risk. This event is repeated only if the setting changes.
    Risk(Risk),
    /// An attempt to connect failed.
    ConnectFailed {
        /// The reason.
        fault: ConnectionFault,
        /// The message of the server, the store or the system.
        text: Option<ErrorText>,
    },
    /// The [host](crate::driver::Host) of the step driver has failed on a connection that was up.
    /// Contains the escaped text of its error. [`Down`](ConnectionEvent::Down) follows.
    HostFailed(Box<str>),
}

impl fmt::Display for ConnectionEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConnectionEvent::Up(_) => f.write_str("connected"),
            ConnectionEvent::Down(fault) => write!(f, "disconnected: {fault}"),
            ConnectionEvent::NoNotifications(reason) => write!(f, "waiters will poll: {reason}"),
            ConnectionEvent::Risk(risk) => risk.fmt(f),
            ConnectionEvent::ConnectFailed { fault, text } => match text {
                Some(text) => write!(f, "{fault} ({text})"),
                None => fault.fmt(f),
            },
            ConnectionEvent::HostFailed(text) => write!(f, "the connection failed: {text}"),
        }
    }
}

/// Why a server does not notify clients when a lock is released.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NoNotifications {
    /// The server does not support RESP3.
    NoResp3,
    /// The server refused `CLIENT TRACKING`. Contains the escaped text of the error reply.
    Refused(Box<str>),
    /// The user has no permission for `CLIENT CACHING`, `GET` or `PTTL`.
    NoPermission,
    /// The server accepted `CLIENT TRACKING`, but a lock was released without a notification. The
    /// likely cause is a proxy that drops notifications.
    MissedNotification,
    /// The server keeps sending notifications for keys that have not changed. This happens when its
    /// tracking table is full: to track a new key, the server drops another key and reports it as
    /// changed. Raise `tracking-table-max-keys`.
    TrackingTableFull,
}

impl fmt::Display for NoNotifications {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NoNotifications::NoResp3 => f.write_str("the server does not support RESP3"),
            NoNotifications::Refused(text) => {
                write!(f, "the server refused CLIENT TRACKING: {text}")
            }
            NoNotifications::NoPermission => f.write_str(
                "this user has no permission to use CLIENT CACHING, GET or PTTL; allow these \
                 commands",
            ),
            NoNotifications::MissedNotification => f.write_str(
                "a lock became free without a notification; a proxy may have dropped it",
            ),
            NoNotifications::TrackingTableFull => {
                f.write_str("the server cannot track enough keys; raise tracking-table-max-keys")
            }
        }
    }
}

/// The events that the driver has not taken yet.
#[derive(Clone, Debug, Default)]
pub(super) struct ConnectionEvents {
    pub(super) queue: VecDeque<ConnectionEvent>,
    /// The reason in the last `NoNotifications` event, kept to avoid duplicate events. Reset to
    /// `None` when a notification arrives.
    pub(super) last_polling_reason: Option<NoNotifications>,
}

impl ConnectionEvents {
    pub(super) fn report(&mut self, event: ConnectionEvent) {
        self.queue.push_back(event);
    }

    /// Reports why the server sends no notifications, unless the last report gave the same reason.
    pub(super) fn report_polling(&mut self, reason: NoNotifications) {
        if self.last_polling_reason.replace(reason.clone()).as_ref() != Some(&reason) {
            self.report(ConnectionEvent::NoNotifications(reason));
        }
    }
}

/// Handles an `invalidate` push message. The message lists the changed keys, or contains null if a
/// database was flushed. Returns `false` for any other push message.
pub(super) fn handle_push(push: &Value<'_>, now: Tick, leases: &mut LeaseTable) -> bool {
    let mut items = push.as_items().into_iter().flat_map(|items| items.iter());
    if items.next().and_then(|kind| kind.as_bytes()) != Some(b"invalidate") {
        return false;
    }
    match items.next() {
        Some(Value::Null) => leases.handle_database_flush(now),
        Some(Value::Array(keys)) => {
            let keys = keys.iter().filter_map(|key| key.as_bytes());
            keys.for_each(|key| leases.handle_key_changed(now, key));
        }
        _ => {}
    }
    true
}
