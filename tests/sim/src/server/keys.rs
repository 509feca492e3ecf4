//! The keys of a simulated server, and the commands that read and write them.

use std::collections::BTreeMap;

use super::tracking::TrackingTable;

/// The value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyValue {
    /// A string.
    Text(Vec<u8>),
    /// Only the length of a list is stored.
    List(i64),
    /// A sorted set.
    Sorted(Scores),
    /// The hash of a fenced write.
    Fenced {
        /// The field `fence`.
        fence: Vec<u8>,
        /// The field `value`.
        value: Vec<u8>,
        /// The field `order`, if a writer has numbered its writes.
        order: Option<Vec<u8>>,
    },
}

/// A sorted set: members and their scores.
pub(crate) type Scores = BTreeMap<Vec<u8>, i64>;

/// The value of a key, and its expiry time.
#[derive(Clone, Debug)]
pub struct KeyEntry {
    /// The value.
    pub stored: KeyValue,
    /// In milliseconds of the server's wall clock.
    pub(crate) expires: Option<u64>,
}

/// The error of a script that a test makes fail. Its writes stay, because scripts do not roll back.
pub(super) const FAULT_AFTER_WRITE: &str = "ERR Error running script: a fault after the write";

/// A reply before it is encoded as RESP2 or RESP3.
#[derive(Clone, PartialEq)]
pub enum ServerReply {
    /// `OK`
    Ok,
    /// No value.
    Null,
    /// An integer.
    Int(i64),
    /// A bulk string.
    Bulk(Vec<u8>),
    /// An error, with its code.
    Error(String),
    /// A simple string.
    Simple(&'static str),
    /// The reply to `HELLO`.
    Hello(Vec<(&'static str, String)>),
    /// An array.
    Array(Vec<ServerReply>),
    /// A push in RESP3, and an array in RESP2.
    Push(Vec<ServerReply>),
    /// RESP2 encodes a map as a flat array of keys and values.
    Map(Vec<(String, String)>),
    /// A verbatim string in RESP3, and a bulk string in RESP2.
    Text(String),
}

impl ServerReply {
    /// Returns whether a cluster has refused the command because of the place of its keys.
    pub fn is_redirect(&self) -> bool {
        let codes = ["MOVED ", "ASK ", "TRYAGAIN "];
        matches!(self, ServerReply::Error(text) if codes.iter().any(|code| text.starts_with(code)))
    }

    /// Returns whether a script has failed after its writes.
    pub fn is_fault_after_write(&self) -> bool {
        matches!(self, ServerReply::Error(text) if text == FAULT_AFTER_WRITE)
    }
}

impl std::fmt::Debug for ServerReply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ServerReply::Ok => f.write_str("OK"),
            ServerReply::Null => f.write_str("null"),
            ServerReply::Int(n) => write!(f, "{n}"),
            ServerReply::Bulk(bytes) => write!(f, "{:?}", bytes.escape_ascii().to_string()),
            ServerReply::Error(text) => write!(f, "-{text}"),
            ServerReply::Simple(text) => f.write_str(text),
            ServerReply::Hello(pairs) => write!(f, "{pairs:?}"),
            ServerReply::Array(items) | ServerReply::Push(items) => write!(f, "{items:?}"),
            ServerReply::Map(pairs) => write!(f, "{pairs:?}"),
            ServerReply::Text(text) => write!(f, "{text:?}"),
        }
    }
}

pub(crate) const SYNTAX: &str = "ERR syntax error";
pub(crate) const NOT_A_NUMBER: &str = "ERR value is not an integer or out of range";
const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

/// The real server that a simulated server imitates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerModel {
    /// Redis 8.6: `SET .. IFEQ`, `DELEX`.
    Redis8,
    /// Valkey 9.1: `SET .. IFEQ`, `DELIFEQ`.
    Valkey9,
    /// Redis 7.0: scripts.
    Redis7,
    /// Valkey 8.1: `SET .. IFEQ`, scripts.
    Valkey8,
}

impl ServerModel {
    /// All models.
    pub const ALL: [ServerModel; 4] = [
        ServerModel::Redis8,
        ServerModel::Valkey9,
        ServerModel::Redis7,
        ServerModel::Valkey8,
    ];
}

/// The keys, by name.
pub type Entries = BTreeMap<Vec<u8>, KeyEntry>;

/// The keys of a server, and the connections that track them.
#[derive(Debug, Default)]
pub struct Keys {
    entries: Entries,
    /// The connections that have read the keys.
    pub tracking: TrackingTable,
    /// The removals that the tap has not collected yet. `None` if removals are not recorded.
    pub(crate) removals: Option<Vec<Removal>>,
    /// The number of changes so far, without expiries.
    pub(crate) changes: u64,
}

/// A value that was removed from its key.
#[derive(Clone, Debug)]
pub struct Removal {
    /// The name of the key.
    pub key: Vec<u8>,
    /// `None` if the value was not a string.
    pub value: Option<Vec<u8>>,
    /// What has removed the value.
    pub cause: RemovalCause,
}

/// Why a value was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalCause {
    /// The key was deleted.
    Deleted,
    /// Readers are notified only when the server finds the expired key.
    Expired,
    /// The key got another value.
    Replaced,
}

impl Keys {
    /// Removes expired keys. Their readers are notified later: when a command accesses the key, or
    /// in [`sweep`](Keys::sweep).
    pub fn expire(&mut self, now_ms: u64) {
        let tracking = &mut self.tracking;
        let removals = &mut self.removals;
        self.entries.retain(|key, entry| match entry.expires {
            Some(at) if at <= now_ms => {
                tracking.mark_expired(key, at);
                record_removal(removals, key, &entry.stored, RemovalCause::Expired);
                false
            }
            _ => true,
        });
    }

    /// Removes expired keys and notifies their readers.
    pub fn sweep(&mut self, now_ms: u64) {
        self.expire(now_ms);
        self.tracking.notify_expired(|_| true);
    }

    /// Returns the earliest expiry time of a tracked key.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        self.tracking.next_expiry(|key| self.expires(key))
    }

    /// Returns the keys in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&Vec<u8>, &KeyEntry)> {
        self.entries.iter()
    }

    /// Writes a key, and notifies its readers.
    pub fn put(&mut self, key: &[u8], stored: KeyValue, expires: Option<u64>) {
        if let Some(old) = self.entries.get(key).filter(|old| old.stored != stored) {
            record_removal(&mut self.removals, key, &old.stored, RemovalCause::Replaced);
        }
        self.entries
            .insert(key.to_vec(), KeyEntry { stored, expires });
        self.changes += 1;
        self.tracking.changed(key);
    }

    /// Deletes a key, and notifies its readers. Returns whether the key existed.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        self.tracking.notify_if_expired(key);
        let Some(old) = self.entries.remove(key) else {
            return false;
        };
        record_removal(&mut self.removals, key, &old.stored, RemovalCause::Deleted);
        self.changes += 1;
        self.tracking.changed(key);
        true
    }

    /// `DEL key..`
    pub(crate) fn delete(&mut self, keys: &[Vec<u8>]) -> ServerReply {
        let deleted = keys.iter().filter(|key| self.remove(key)).count();
        ServerReply::Int(deleted as i64)
    }

    /// Deletes all keys and notifies all tracking connections. `before_the_reply` says when the
    /// current connection gets its notification.
    pub fn flush(&mut self, before_the_reply: bool) {
        for (key, old) in std::mem::take(&mut self.entries) {
            record_removal(&mut self.removals, &key, &old.stored, RemovalCause::Deleted);
        }
        self.changes += 1;
        self.tracking.flushed(before_the_reply);
    }

    /// Replaces all keys and clears the tracking table, as a restart does.
    pub fn restart(&mut self, entries: Entries) {
        self.entries = entries;
        self.changes += 1;
        self.tracking.lose();
    }

    pub(crate) fn wrong_type() -> ServerReply {
        ServerReply::Error(WRONG_TYPE.to_owned())
    }

    pub(crate) fn entries(&self) -> &Entries {
        &self.entries
    }

    /// Returns the string in `key`, or a `WRONGTYPE` error.
    pub(crate) fn text(&self, key: &[u8]) -> Result<Option<&Vec<u8>>, ServerReply> {
        match self.entries.get(key).map(|entry| &entry.stored) {
            None => Ok(None),
            Some(KeyValue::Text(value)) => Ok(Some(value)),
            Some(_) => Err(Keys::wrong_type()),
        }
    }

    pub(crate) fn stored(&self, key: &[u8]) -> Option<&KeyValue> {
        self.entries.get(key).map(|entry| &entry.stored)
    }

    pub(crate) fn expires(&self, key: &[u8]) -> Option<u64> {
        self.entries.get(key)?.expires
    }

    /// Tracks a read of `key`, even if the key does not exist or has the wrong type.
    pub(crate) fn track_read(&mut self, key: &[u8]) {
        self.tracking.notify_if_expired(key);
        self.tracking.add_reader(key);
    }

    pub(crate) fn get(&mut self, key: &[u8]) -> ServerReply {
        self.track_read(key);
        match self.text(key) {
            Ok(Some(value)) => ServerReply::Bulk(value.clone()),
            Ok(None) => ServerReply::Null,
            Err(error) => error,
        }
    }

    /// `GETRANGE key start end`. Both ends are inclusive, and negative positions count from the
    /// end.
    pub(crate) fn get_range(&mut self, key: &[u8], start: &[u8], end: &[u8]) -> ServerReply {
        let (Some(start), Some(end)) = (number(start), number(end)) else {
            return ServerReply::Error(NOT_A_NUMBER.to_owned());
        };
        self.track_read(key);
        let value = match self.text(key) {
            Ok(value) => value.cloned().unwrap_or_default(),
            Err(error) => return error,
        };
        let len = value.len() as i64;
        let place = |at: i64| {
            if at < 0 {
                at.saturating_add(len).max(0)
            } else {
                at
            }
        };
        let both_before = start < 0 && end < 0 && start > end;
        let from = place(start);
        let to = place(end).min(len - 1);
        if both_before || from > to {
            return ServerReply::Bulk(Vec::new());
        }
        ServerReply::Bulk(value[from as usize..=to as usize].to_vec())
    }

    pub(crate) fn pttl(&mut self, key: &[u8], now_ms: u64) -> ServerReply {
        self.track_read(key);
        ServerReply::Int(match self.entries.get(key) {
            None => -2,
            Some(KeyEntry { expires: None, .. }) => -1,
            Some(KeyEntry {
                expires: Some(at), ..
            }) => at.saturating_sub(now_ms) as i64,
        })
    }

    /// `EXISTS key..`. A key that is listed twice counts twice.
    pub(crate) fn exists(&mut self, keys: &[Vec<u8>]) -> ServerReply {
        keys.iter().for_each(|key| self.track_read(key));
        let existing = keys.iter().filter(|key| self.entries.contains_key(*key));
        ServerReply::Int(existing.count() as i64)
    }

    /// `TYPE key`
    pub(crate) fn kind(&mut self, key: &[u8]) -> ServerReply {
        self.track_read(key);
        ServerReply::Simple(match self.entries.get(key).map(|entry| &entry.stored) {
            None => "none",
            Some(KeyValue::Text(_)) => "string",
            Some(KeyValue::List(_)) => "list",
            Some(KeyValue::Sorted(_)) => "zset",
            Some(KeyValue::Fenced { .. }) => "hash",
        })
    }

    /// `RPUSH key element..`
    pub(crate) fn push(&mut self, key: &[u8], elements: usize) -> ServerReply {
        self.tracking.notify_if_expired(key);
        let entry = self.entries.entry(key.to_vec()).or_insert(KeyEntry {
            stored: KeyValue::List(0),
            expires: None,
        });
        match &mut entry.stored {
            KeyValue::List(len) => {
                *len += elements as i64;
                let len = *len;
                self.tracking.changed(key);
                ServerReply::Int(len)
            }
            _ => Keys::wrong_type(),
        }
    }

    /// `PEXPIRE key ms`
    pub(crate) fn expire_in(&mut self, key: &[u8], ms: &[u8], now_ms: u64) -> ServerReply {
        let Some(ms) = number(ms) else {
            return ServerReply::Error(NOT_A_NUMBER.to_owned());
        };
        let Some(at) = (now_ms as i64).checked_add(ms) else {
            return ServerReply::Error("ERR invalid expire time in 'pexpire' command".to_owned());
        };
        self.tracking.notify_if_expired(key);
        let Some(entry) = self.entries.get_mut(key) else {
            return ServerReply::Int(0);
        };
        let at = at.max(0) as u64;
        if at <= now_ms {
            self.remove(key);
        } else {
            entry.expires = Some(at);
            self.changes += 1;
            self.tracking.changed(key);
        }
        ServerReply::Int(1)
    }

    /// `SET key value [NX] [GET] [IFEQ old] [PX ms | EX s]`
    pub(crate) fn set(
        &mut self,
        server_model: ServerModel,
        args: &[Vec<u8>],
        now_ms: u64,
    ) -> ServerReply {
        let [key, value, options @ ..] = args else {
            return ServerReply::Error(
                "ERR wrong number of arguments for 'set' command".to_owned(),
            );
        };
        let options = match SetOptions::read(server_model, options, now_ms) {
            Ok(options) => options,
            Err(error) => return error,
        };

        self.tracking.notify_if_expired(key);
        let exists = self.entries.contains_key(key);
        let old = match self.text(key) {
            Ok(old) => old.cloned(),
            // Only `GET` and `IFEQ` check the type of the old value.
            Err(error)
                if options.get || (options.only_if_equal.is_some() && !options.only_if_absent) =>
            {
                return error;
            }
            Err(_) => None,
        };

        let writes = match &options.only_if_equal {
            Some(expected) => old.as_ref() == Some(expected),
            None => true,
        } && !(options.only_if_absent && exists);
        if writes {
            self.put(key, KeyValue::Text(value.clone()), options.expires);
        }

        match (options.get, old) {
            (true, Some(old)) => ServerReply::Bulk(old),
            (true, None) => ServerReply::Null,
            (false, _) if writes => ServerReply::Ok,
            (false, _) => ServerReply::Null,
        }
    }

    /// Deletes `key` if it has the `expected` value.
    pub(crate) fn delete_if(&mut self, key: &[u8], expected: &[u8]) -> Result<bool, ServerReply> {
        self.tracking.notify_if_expired(key);
        let equal = self.text(key)?.is_some_and(|value| value == expected);
        Ok(equal && self.remove(key))
    }
}

fn record_removal(
    removals: &mut Option<Vec<Removal>>,
    key: &[u8],
    stored: &KeyValue,
    cause: RemovalCause,
) {
    let Some(removals) = removals else { return };
    let value = match stored {
        KeyValue::Text(value) => Some(value.clone()),
        _ => None,
    };
    removals.push(Removal {
        key: key.to_vec(),
        value,
        cause,
    });
}

#[derive(Default)]
struct SetOptions {
    only_if_absent: bool,
    get: bool,
    only_if_equal: Option<Vec<u8>>,
    expires: Option<u64>,
}

impl SetOptions {
    fn read(
        server_model: ServerModel,
        words: &[Vec<u8>],
        now_ms: u64,
    ) -> Result<SetOptions, ServerReply> {
        let error = |text: &str| Err(ServerReply::Error(text.to_owned()));
        let mut options = SetOptions::default();
        let mut ttl: Option<(i64, &Vec<u8>)> = None;
        let mut words = words.iter();

        // Real servers check the syntax of all options before they parse the TTL.
        while let Some(word) = words.next() {
            match word.to_ascii_uppercase().as_slice() {
                // Redis rejects `IFEQ` after `NX`, but accepts `NX` after `IFEQ`. Then both
                // conditions must be true.
                b"NX" if options.only_if_equal.is_none() || server_model == ServerModel::Redis8 => {
                    options.only_if_absent = true;
                }
                b"GET" => options.get = true,
                b"IFEQ"
                    if !options.only_if_absent
                        && match server_model {
                            ServerModel::Redis7 => false,
                            ServerModel::Redis8 => true,
                            ServerModel::Valkey8 | ServerModel::Valkey9 => {
                                options.only_if_equal.is_none()
                            }
                        } =>
                {
                    match words.next() {
                        Some(old) => options.only_if_equal = Some(old.clone()),
                        None => return error(SYNTAX),
                    }
                }
                word @ (b"PX" | b"EX") => {
                    let unit = if word == b"PX" { 1 } else { 1_000 };
                    match (ttl, words.next()) {
                        // If the same option is repeated, its last value counts.
                        (None, Some(value)) => ttl = Some((unit, value)),
                        (Some((before, _)), Some(value)) if before == unit => {
                            ttl = Some((unit, value));
                        }
                        _ => return error(SYNTAX),
                    }
                }
                _ => return error(SYNTAX),
            }
        }

        if let Some((unit, value)) = ttl {
            let Some(value) = number(value) else {
                return error(NOT_A_NUMBER);
            };
            let at = value
                .checked_mul(unit)
                .filter(|ms| *ms > 0)
                .and_then(|ms| ms.checked_add(now_ms as i64));
            match at {
                Some(at) => options.expires = Some(at as u64),
                None => return error("ERR invalid expire time in 'set' command"),
            }
        }
        Ok(options)
    }
}

/// Parses an integer as real servers do: without a plus sign, spaces or leading zeros.
pub(crate) fn number(text: &[u8]) -> Option<i64> {
    let digits = text.trim_prefix(b"-");
    let plain = match digits {
        [b'0'] => text.len() == 1,
        [b'1'..=b'9', ..] => true,
        _ => false,
    };
    if !plain {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}
