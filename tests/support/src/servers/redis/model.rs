//! A minimal Redis in memory. With it, a scripted server can reply wrongly to one command and
//! correctly to all others.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use super::fake::{ReceivedCommand, ScriptedReply};
use crate::ServerVersion;

/// Stores strings with a TTL, and executes the commands of one kind of server.
///
/// It runs no scripts. `EVALSHA` gets `NOSCRIPT`, and the reply to `EVAL` must be set with
/// [`Self::fault`].
pub struct Model {
    kind: ServerVersion,
    keys: HashMap<Vec<u8>, Entry>,
    faults: Vec<Fault>,
}

struct Entry {
    value: Vec<u8>,
    expires_at: Option<Instant>,
}

struct Fault {
    matches: Box<dyn Fn(&ReceivedCommand) -> bool + Send>,
    occurrences: RangeInclusive<usize>,
    seen: usize,
    reply: ScriptedReply,
}

impl Model {
    /// Creates a model that supports the commands of this kind of server.
    #[must_use]
    pub fn new(kind: ServerVersion) -> Self {
        Self {
            kind,
            keys: HashMap::new(),
            faults: Vec::new(),
        }
    }

    /// Replies with `answer` to the given occurrences of matching commands, instead of executing
    /// them. Occurrences are counted from 1.
    ///
    /// If several faults match a command, only the first one counts it.
    #[must_use]
    pub fn fault(
        mut self,
        occurrences: RangeInclusive<usize>,
        matches: impl Fn(&ReceivedCommand) -> bool + Send + 'static,
        reply: impl Into<ScriptedReply>,
    ) -> Self {
        self.faults.push(Fault {
            matches: Box::new(matches),
            occurrences,
            seen: 0,
            reply: reply.into(),
        });
        self
    }

    /// Adds an initial key.
    #[must_use]
    pub fn key(mut self, key: &str, value: &str, ttl: Option<Duration>) -> Self {
        let entry = Entry {
            value: value.into(),
            expires_at: ttl.map(|ttl| Instant::now() + ttl),
        };
        self.keys.insert(key.into(), entry);
        self
    }

    /// Executes a command and returns its reply.
    pub fn reply(&mut self, command: &ReceivedCommand) -> ScriptedReply {
        for fault in &mut self.faults {
            if (fault.matches)(command) {
                fault.seen += 1;
                if fault.occurrences.contains(&fault.seen) {
                    return fault.reply.clone();
                }
                break;
            }
        }
        let now = Instant::now();
        self.keys
            .retain(|_, entry| entry.expires_at.is_none_or(|expires_at| expires_at > now));
        let key = command.args.get(1);
        match (command.name().as_str(), key) {
            ("PING", _) => ScriptedReply::simple("PONG"),
            ("GET", Some(key)) => self.value(command, key),
            ("EXISTS", Some(key)) => ScriptedReply::int(self.keys.contains_key(key).into()),
            ("PTTL", Some(key)) => ScriptedReply::int(match self.keys.get(key) {
                None => -2,
                Some(Entry {
                    expires_at: None, ..
                }) => -1,
                Some(Entry {
                    expires_at: Some(expires_at),
                    ..
                }) => i64::try_from((*expires_at - now).as_millis()).unwrap_or(i64::MAX),
            }),
            ("SET", Some(key)) => self.set(command, key, now),
            ("DEL", Some(key)) => ScriptedReply::int(self.keys.remove(key).is_some().into()),
            ("DELEX", Some(key)) if self.kind == ServerVersion::Redis86 && command.has("IFEQ") => {
                self.delete_if(key, command.args.get(3))
            }
            ("DELIFEQ", Some(key)) if self.kind == ServerVersion::Valkey91 => {
                self.delete_if(key, command.args.get(2))
            }
            ("EVALSHA", _) => ScriptedReply::error("NOSCRIPT No matching script. Please use EVAL."),
            _ => ScriptedReply::error(&format!(
                "ERR unknown command '{}', with args beginning with: ",
                command.arg(0)
            )),
        }
    }

    fn set(&mut self, command: &ReceivedCommand, key: &[u8], now: Instant) -> ScriptedReply {
        const SYNTAX: &str = "ERR syntax error";
        let Some(value) = command.args.get(2) else {
            return ScriptedReply::error("ERR wrong number of arguments for 'set' command");
        };
        let (mut absent, mut present, mut get) = (false, false, false);
        let (mut equal, mut ttl): (Option<&[u8]>, Option<Duration>) = (None, None);
        let mut options = command.args[3..].iter();
        while let Some(option) = options.next() {
            match option.to_ascii_uppercase().as_slice() {
                b"NX" => absent = true,
                b"XX" => present = true,
                b"GET" => get = true,
                b"IFEQ" if self.kind != ServerVersion::Redis70 => {
                    equal = options.next().map(Vec::as_slice);
                }
                unit @ (b"PX" | b"EX") => {
                    let number = options
                        .next()
                        .and_then(|number| String::from_utf8_lossy(number).parse::<u64>().ok());
                    match number {
                        None => {
                            return ScriptedReply::error(
                                "ERR value is not an integer or out of range",
                            );
                        }
                        Some(0) => {
                            return ScriptedReply::error(
                                "ERR invalid expire time in 'set' command",
                            );
                        }
                        Some(number) if unit == b"PX" => ttl = Some(Duration::from_millis(number)),
                        Some(number) => ttl = Some(Duration::from_secs(number)),
                    }
                }
                _ => return ScriptedReply::error(SYNTAX),
            }
        }
        let old = self.keys.get(key).map(|entry| entry.value.as_slice());
        let refused = (absent && old.is_some())
            || (present && old.is_none())
            || equal.is_some_and(|equal| old != Some(equal));
        let reply = match (get, refused) {
            (true, _) => self.value(command, key),
            (false, true) => ScriptedReply::null(command),
            (false, false) => ScriptedReply::ok(),
        };
        if !refused {
            let entry = Entry {
                value: value.clone(),
                expires_at: ttl.map(|ttl| now + ttl),
            };
            self.keys.insert(key.to_vec(), entry);
        }
        reply
    }

    fn delete_if(&mut self, key: &[u8], value: Option<&Vec<u8>>) -> ScriptedReply {
        let equal = self.keys.get(key).map(|entry| &entry.value) == value && value.is_some();
        if equal {
            self.keys.remove(key);
        }
        ScriptedReply::int(equal.into())
    }

    fn value(&self, command: &ReceivedCommand, key: &[u8]) -> ScriptedReply {
        match self.keys.get(key) {
            Some(entry) => ScriptedReply::bulk(&entry.value),
            None => ScriptedReply::null(command),
        }
    }
}
