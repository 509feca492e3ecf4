//! `CLIENT TRACKING`: records which connections have read a key, and notifies them when the key
//! changes.
//!
//! As in real servers, the table is indexed by key. If a connection closes or turns tracking off,
//! its entries stay until their keys change.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

/// The tracking table and the pending notifications.
#[derive(Debug, Default)]
pub struct TrackingTable {
    /// The connections that have enabled tracking.
    sessions: BTreeMap<usize, TrackingSession>,
    /// The connections that have read each key since its last change.
    readers: BTreeMap<Vec<u8>, BTreeSet<usize>>,
    /// Expired keys that the server has not found yet, with their expiry times.
    expired: BTreeMap<Vec<u8>, u64>,
    /// The connection whose command is being executed.
    current: Option<usize>,
    /// Notifications to send before the reply to the current command.
    before_reply: Vec<Push>,
    /// Notifications to send after this reply, on the same connection.
    after_reply: Vec<Push>,
    /// `CLIENT TRACKING` is not allowed.
    pub refused: bool,
}

#[derive(Clone, Copy, Debug)]
struct TrackingSession {
    /// The connection is not notified of its own writes.
    no_loop: bool,
    /// Only the command that follows `CLIENT CACHING YES` is tracked.
    opt_in: bool,
    caching: Caching,
}

/// The command to which `CLIENT CACHING YES` applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Caching {
    #[default]
    No,
    /// The next command.
    Next,
    /// The command that is being executed.
    Now,
}

/// A notification that a key has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Push {
    /// The ID of the receiving connection.
    pub to: usize,
    /// `None` stands for all keys.
    pub key: Option<Vec<u8>>,
}

impl TrackingTable {
    /// Returns whether no connection uses tracking and no notification is pending.
    pub fn is_idle(&self) -> bool {
        self.sessions.is_empty() && self.before_reply.is_empty() && self.after_reply.is_empty()
    }

    /// `CLIENT TRACKING ON`. A second call changes the options. Keys that were read before an `OFF`
    /// are tracked again.
    pub(crate) fn turn_on(&mut self, connection: usize, no_loop: bool, opt_in: bool) {
        let before = self.sessions.get(&connection);
        let session = TrackingSession {
            no_loop,
            opt_in,
            caching: before.map_or(Caching::No, |session| session.caching),
        };
        self.sessions.insert(connection, session);
    }

    /// `CLIENT CACHING YES`. Returns `false` unless the connection uses `OPTIN`.
    pub(crate) fn opt_in(&mut self, connection: usize) -> bool {
        let session = self.sessions.get_mut(&connection);
        let Some(session) = session.filter(|session| session.opt_in) else {
            return false;
        };
        session.caching = Caching::Next;
        true
    }

    /// `CLIENT TRACKING OFF`, or the end of the connection.
    pub fn turn_off(&mut self, connection: usize) {
        self.sessions.remove(&connection);
    }

    /// Starts a command. Notifications that are left from the previous command now come before the
    /// reply.
    pub(crate) fn begin(&mut self, connection: usize, command: &[u8]) {
        self.current = Some(connection);
        // Other `CLIENT` commands do not use up `CLIENT CACHING YES`.
        if let Some(session) = self.sessions.get_mut(&connection)
            && !command.eq_ignore_ascii_case(b"CLIENT")
        {
            session.caching = match session.caching {
                Caching::Next => Caching::Now,
                _ => Caching::No,
            };
        }
        self.before_reply.append(&mut self.after_reply);
    }

    pub(crate) fn end(&mut self) {
        self.current = None;
    }

    /// Records that the current command has read `key`. The key does not have to exist.
    pub(crate) fn add_reader(&mut self, key: &[u8]) {
        let counts = |id: &usize| {
            let session = self.sessions.get(id);
            session.is_some_and(|session| !session.opt_in || session.caching == Caching::Now)
        };
        let Some(reader) = self.current.filter(counts) else {
            return;
        };
        match self.readers.get_mut(key) {
            Some(readers) => _ = readers.insert(reader),
            None => _ = self.readers.insert(key.to_vec(), BTreeSet::from([reader])),
        }
    }

    /// Notifies the readers of a key that was written or deleted. They must read the key again to
    /// get another notification.
    pub(crate) fn changed(&mut self, key: &[u8]) {
        if self.readers.is_empty() {
            return;
        }
        self.expired.remove(key);
        for reader in self.readers.remove(key).into_iter().flatten() {
            let Some(session) = self.sessions.get(&reader) else {
                continue;
            };
            let push = Push {
                to: reader,
                key: Some(key.to_vec()),
            };
            if self.current != Some(reader) {
                self.before_reply.push(push);
            } else if !session.no_loop {
                self.after_reply.push(push);
            }
        }
    }

    /// Records that a key has expired. Its readers are not notified until the server accesses the
    /// key.
    pub(crate) fn mark_expired(&mut self, key: &[u8], at: u64) {
        if self.readers.contains_key(key) {
            self.expired.insert(key.to_vec(), at);
        }
    }

    /// Notifies the readers of `key` if it has expired.
    pub(crate) fn notify_if_expired(&mut self, key: &[u8]) {
        if self.expired.contains_key(key) {
            self.changed(key);
        }
    }

    /// Notifies the readers of all expired keys for which `wanted` returns `true`.
    pub(crate) fn notify_expired(&mut self, wanted: impl Fn(&[u8]) -> bool) {
        let keys = self.expired.keys().filter(|key| wanted(key));
        let keys: Vec<_> = keys.cloned().collect();
        keys.iter().for_each(|key| self.changed(key));
    }

    /// Notifies all tracking connections of a flush, even those that have read no key or use
    /// `NOLOOP`. `before_the_reply` says when the current connection gets its notification.
    pub(crate) fn flushed(&mut self, before_the_reply: bool) {
        self.readers.clear();
        self.expired.clear();
        for to in self.sessions.keys().copied() {
            let push = Push { to, key: None };
            if self.current == Some(to) && !before_the_reply {
                self.after_reply.push(push);
            } else {
                self.before_reply.push(push);
            }
        }
    }

    /// Notifies all readers as if their keys had changed. Real servers do this when their table is
    /// full.
    pub fn overflow(&mut self) {
        let keys: Vec<_> = self.readers.keys().cloned().collect();
        keys.iter().for_each(|key| self.changed(key));
    }

    /// Turns off tracking for all connections, without notifying them.
    pub fn lose(&mut self) {
        *self = TrackingTable {
            refused: self.refused,
            current: self.current,
            ..TrackingTable::default()
        };
    }

    /// Returns the earliest expiry time of a tracked key. This time may be in the past.
    pub(crate) fn next_expiry(&self, expires: impl Fn(&[u8]) -> Option<u64>) -> Option<u64> {
        if self.sessions.is_empty() {
            return None;
        }
        let ahead = self.readers.keys().filter_map(|key| expires(key));
        ahead.chain(self.expired.values().copied()).min()
    }

    /// Takes the notifications that do not have to wait for a reply.
    pub fn take_before_reply(&mut self) -> Vec<Push> {
        take(&mut self.before_reply)
    }

    /// Takes the notifications that must follow the reply to the last command.
    pub fn take_after_reply(&mut self) -> Vec<Push> {
        take(&mut self.after_reply)
    }
}
