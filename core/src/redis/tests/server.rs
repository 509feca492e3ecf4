//! A simulated server with its own clock. It supports the commands of Redis and Valkey that a lock
//! needs.

use std::collections::{BTreeMap, BTreeSet};
use std::format;
use std::string::{String, ToString};
use std::vec::Vec;

use crate::commands;
use crate::fence::{FenceFault, counter_expiry_ms, new_fence};

/// The value of a key.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum StoredValue {
    Text(Vec<u8>),
    List,
    /// A sorted set. Shared locks use this type.
    SortedSet,
}

/// A simulated server: its data, its supported commands, and the faults that a test has injected.
#[derive(Clone, Debug)]
pub(super) struct Server {
    /// The keys, each with its value and its expiry time. Times are in microseconds of simulated
    /// time.
    pub(super) keys: BTreeMap<Vec<u8>, (StoredValue, Option<u64>)>,
    /// The name and the version in the reply to `HELLO`. `None` if the server does not support
    /// `HELLO`.
    pub(super) hello_reply: Option<(&'static str, &'static str)>,
    /// The `id` in that reply.
    pub(super) connection_id: u32,
    /// Whether `SET` supports `NX` together with `GET`.
    pub(super) supports_nx_get: bool,
    pub(super) supports_ifeq: bool,
    pub(super) supports_delex: bool,
    pub(super) supports_delifeq: bool,
    /// Whether the user has the permission to read keys.
    pub(super) can_read_keys: bool,
    /// Whether the memory is full. If so, the server refuses `SET`, and scripts cannot store a new
    /// token or fence.
    pub(super) is_out_of_memory: bool,
    pub(super) is_read_only: bool,
    pub(super) denies_pttl_command: bool,
    pub(super) denies_get_command: bool,
    pub(super) max_subscriptions: usize,
    /// If set, every command except `HELLO` fails with this error.
    pub(super) command_error: Option<&'static str>,
    /// If set, the server executes the next script, but then replies with this error.
    pub(super) next_script_error: Option<&'static str>,
    /// If set, the server executes the next command, but a proxy replies with this error.
    pub(super) next_reply_error: Option<&'static str>,
    /// The error reply to the script that extends the counter of a fence. This server cannot
    /// execute that script.
    pub(super) extension_error: &'static str,
    pub(super) cached_scripts: BTreeSet<String>,
    /// The Unix time on the server at the start of the simulation, in microseconds.
    pub(super) start_time_us: u64,
    /// The error reply to `CLIENT TRACKING` and `CLIENT CACHING`. `None` if the server supports
    /// them.
    pub(super) tracking_error: Option<&'static str>,
    /// Whether the client has turned on notifications with `CLIENT TRACKING`.
    pub(super) is_tracking: bool,
    /// Set by `CLIENT CACHING`. Makes the server subscribe the client to the key that the next
    /// command reads.
    pub(super) next_read_subscribes_client: bool,
    /// The keys that the client has subscribed to. When one of them changes, the server sends a
    /// notification and ends that subscription.
    pub(super) subscribed_keys: BTreeSet<Vec<u8>>,
    /// Encoded notifications that the server has not sent yet.
    pub(super) unsent_notifications: Vec<u8>,
    /// The replies to `INFO memory` and `INFO persistence`. A text that begins with `-` is an error
    /// reply.
    pub(super) memory_info: &'static str,
    pub(super) persistence_info: &'static str,
    /// A pair `(command, key)`. The server deletes `key` right after the next execution of
    /// `command`.
    pub(super) delete_key_after_command: Option<(&'static str, &'static str)>,
    /// The number of replicas that confirm a write.
    pub(super) replicas: u8,
    /// The error reply to `WAIT` and `WAITAOF`, if there is one.
    pub(super) wait_command_error: Option<&'static str>,
    /// Whether the client has sent a write on this connection. Until the first write, `WAIT`
    /// succeeds at once and reports 9 replicas (an arbitrary high number).
    pub(super) was_write_sent_on_connection: bool,
    /// How long the last command blocks this connection, in microseconds. The server sends the
    /// reply after this time.
    pub(super) block_duration_us: u64,
    /// All executed commands, and the times of their execution. Spaces separate the arguments of a
    /// command.
    pub(super) log: Vec<(u64, String)>,
}

impl Server {
    pub(super) fn redis() -> Server {
        Server {
            keys: BTreeMap::new(),
            hello_reply: Some(("redis", "8.6.3")),
            connection_id: 3,
            supports_nx_get: true,
            supports_ifeq: true,
            supports_delex: true,
            supports_delifeq: false,
            can_read_keys: true,
            is_out_of_memory: false,
            is_read_only: false,
            denies_pttl_command: false,
            denies_get_command: false,
            max_subscriptions: usize::MAX,
            command_error: None,
            next_script_error: None,
            next_reply_error: None,
            extension_error: "ERR unknown script",
            cached_scripts: BTreeSet::new(),
            start_time_us: 1_796_000_000_000_000,
            tracking_error: None,
            is_tracking: false,
            next_read_subscribes_client: false,
            subscribed_keys: BTreeSet::new(),
            unsent_notifications: Vec::new(),
            memory_info: "maxmemory:0\r\nmaxmemory_policy:noeviction\r\n",
            persistence_info: "aof_enabled:1\r\n",
            delete_key_after_command: None,
            replicas: 0,
            wait_command_error: None,
            was_write_sent_on_connection: false,
            block_duration_us: 0,
            log: Vec::new(),
        }
    }

    pub(super) fn valkey() -> Server {
        Server {
            hello_reply: Some(("valkey", "9.1.2")),
            supports_delex: false,
            supports_delifeq: true,
            ..Server::redis()
        }
    }

    /// Returns an old server, without `HELLO`, `SET NX GET`, `SET IFEQ` or `DELEX`.
    pub(super) fn old_redis() -> Server {
        Server {
            hello_reply: None,
            supports_nx_get: false,
            supports_ifeq: false,
            supports_delex: false,
            ..Server::redis()
        }
    }

    pub(super) fn get(&mut self, now: u64, key: &str) -> Option<Vec<u8>> {
        self.delete_expired_keys(now);
        match self.keys.get(key.as_bytes()) {
            Some((StoredValue::Text(text), _)) => Some(text.clone()),
            _ => None,
        }
    }

    pub(super) fn put(&mut self, key: &str, token: &[u8], expires_at: Option<u64>) {
        let stored = StoredValue::Text(token.to_vec());
        self.keys
            .insert(key.as_bytes().to_vec(), (stored, expires_at));
    }

    /// Returns the number of commands in the log that contain this text.
    pub(super) fn count_commands_containing(&self, text: &str) -> usize {
        self.log
            .iter()
            .filter(|(_, line)| line.contains(text))
            .count()
    }

    /// Sets the server's clock back. Expiry times are absolute, so every key lives `duration_us`
    /// longer.
    pub(super) fn set_clock_back(&mut self, duration_us: u64) {
        self.start_time_us -= duration_us;
        for (_, expires_at) in self.keys.values_mut() {
            *expires_at = expires_at.map(|expires_at| expires_at + duration_us);
        }
    }

    /// Changes keys, as another client would. The client under test is notified of changes to its
    /// subscribed keys.
    pub(super) fn change_keys_and_notify(&mut self, change: impl FnOnce(&mut Server)) {
        let keys_before = self.keys.clone();
        change(self);
        let has_changed = |key: &Vec<u8>| keys_before.get(key) != self.keys.get(key);
        let changed_keys: Vec<Vec<u8>> = self
            .subscribed_keys
            .iter()
            .filter(|key| has_changed(key))
            .cloned()
            .collect();
        for key in changed_keys {
            self.subscribed_keys.remove(&key);
            self.unsent_notifications
                .extend(b">2\r\n$10\r\ninvalidate\r\n*1\r\n");
            self.unsent_notifications.extend(bulk_string(&key));
        }
    }

    /// Deletes all keys and notifies the client, as `FLUSHALL` does.
    pub(super) fn flush(&mut self) {
        self.keys.clear();
        self.subscribed_keys.clear();
        if self.is_tracking {
            self.unsent_notifications
                .extend(b">2\r\n$10\r\ninvalidate\r\n_\r\n");
        }
    }

    pub(super) fn remove(&mut self, key: &str) {
        self.change_keys_and_notify(|server| {
            server.keys.remove(key.as_bytes()).expect("the key");
        });
    }

    /// Deletes the keys that have expired.
    pub(super) fn delete_expired_keys(&mut self, now: u64) {
        self.change_keys_and_notify(|server| {
            let keys = &mut server.keys;
            keys.retain(|_, (_, expires_at)| expires_at.is_none_or(|expires_at| now < expires_at));
        });
    }

    /// Executes a command of the client. Returns the bytes that the server sends: earlier
    /// notifications, the reply, and new notifications.
    pub(super) fn execute_and_notify(&mut self, now: u64, args: &[Vec<u8>]) -> Vec<u8> {
        self.delete_expired_keys(now);
        // Send the pending notifications before the reply.
        let mut bytes = core::mem::take(&mut self.unsent_notifications);
        let next_read_subscribes_client = core::mem::take(&mut self.next_read_subscribes_client);
        let keys_before = self.keys.clone();
        bytes.extend(self.execute(now, args));
        // If the client itself writes a key, its subscription to this key ends without a
        // notification (`NOLOOP`).
        let keys = &self.keys;
        self.subscribed_keys
            .retain(|key| keys_before.get(key) == keys.get(key));
        bytes.extend(core::mem::take(&mut self.unsent_notifications));
        if next_read_subscribes_client
            && matches!(&args[0][..], b"GET" | b"GETRANGE" | b"PTTL")
            && self.can_read_keys
            && !(self.denies_pttl_command && args[0] == b"PTTL")
            && !(self.denies_get_command && args[0] == b"GET")
        {
            self.subscribed_keys.insert(args[1].clone());
            while self.subscribed_keys.len() > self.max_subscriptions {
                let key = self
                    .subscribed_keys
                    .iter()
                    .find(|key| **key != args[1])
                    .cloned()
                    .unwrap();
                self.subscribed_keys.remove(&key);
                self.unsent_notifications
                    .extend(b">2\r\n$10\r\ninvalidate\r\n*1\r\n");
                self.unsent_notifications.extend(bulk_string(&key));
            }
        }
        if let Some((_, key)) = self
            .delete_key_after_command
            .take_if(|(command, _)| command.as_bytes() == args[0])
        {
            self.remove(key);
        }
        bytes
    }

    /// Executes a command and returns the reply, without any notifications.
    pub(super) fn execute(&mut self, now: u64, args: &[Vec<u8>]) -> Vec<u8> {
        self.delete_expired_keys(now);
        let line: Vec<String> = args
            .iter()
            .map(|arg| String::from_utf8_lossy(arg).into_owned())
            .collect();
        self.log.push((now, line.join(" ")));
        let words: Vec<&str> = line.iter().map(String::as_str).collect();
        if words[0] != "HELLO"
            && let Some(error) = self.command_error
        {
            return error_reply(error);
        }
        if words[0] == "HELLO" {
            // `HELLO` starts a new connection, so reset the state of the previous one.
            self.is_tracking = false;
            self.was_write_sent_on_connection = false;
            self.subscribed_keys.clear();
            self.unsent_notifications.clear();
        }
        let arg = |at: usize| args.get(at).cloned().unwrap_or_default();
        // This script sets the flag itself, and only if it writes.
        let min_hold = commands::RELEASE_WITH_MIN_HOLD;
        let is_min_hold = [min_hold.text, min_hold.sha].contains(words.get(1).unwrap_or(&""));
        self.was_write_sent_on_connection |=
            matches!(words[0], "SET" | "EVAL" | "EVALSHA" | "DELEX" | "DELIFEQ") && !is_min_hold;
        match words[0] {
            "WAIT" | "WAITAOF" => self.wait_for_replicas(&words),
            "CLIENT" => match self.tracking_error {
                None if words[1] == "CACHING" && self.is_tracking => {
                    self.next_read_subscribes_client = true;
                    b"+OK\r\n".to_vec()
                }
                None if words[1..] == ["TRACKING", "ON", "OPTIN", "NOLOOP"] => {
                    self.is_tracking = true;
                    b"+OK\r\n".to_vec()
                }
                None => error_reply("ERR CLIENT CACHING can be called only with OPTIN"),
                Some(error) => error_reply(error),
            },
            "AUTH" if words[words.len() - 1] == "wrong" => error_reply("WRONGPASS no"),
            "AUTH" => b"+OK\r\n".to_vec(),
            "HELLO" => match self.hello_reply {
                None => error_reply("ERR unknown command 'HELLO'"),
                Some((server, version)) => format!(
                    "%4\r\n$6\r\nserver\r\n${}\r\n{server}\r\n$7\r\nversion\r\n${}\r\n{version}\r\n$5\r\nproto\r\n:3\r\n$2\r\nid\r\n:{}\r\n",
                    server.len(),
                    version.len(),
                    self.connection_id
                )
                .into_bytes(),
            },
            "SET" | "EVAL" if self.is_read_only => error_reply("READONLY You can't write against a read only replica."),
            "EVAL" if words[1] == commands::scripts::EXTEND_FENCE_COUNTER => error_reply(self.extension_error),
            "PTTL" if self.denies_pttl_command => error_reply("NOPERM no"),
            "GET" if self.denies_get_command => error_reply("NOPERM no"),
            "SET" => self.run_set(now, &words, args),
            "GET" if !self.can_read_keys => error_reply("NOPERM no"),
            "GET" => match self.keys.get(&arg(1)) {
                None => self.null_reply(),
                Some((StoredValue::Text(text), _)) => bulk_string(text),
                Some(_) => error_reply("WRONGTYPE Operation against a key"),
            },
            "GETRANGE" if !self.can_read_keys => error_reply("NOPERM no"),
            "GETRANGE" => match self.keys.get(&arg(1)) {
                None => bulk_string(b""),
                Some((StoredValue::Text(text), _)) => bulk_string(&text[..text.len().min(256)]),
                Some(_) => error_reply("WRONGTYPE Operation against a key"),
            },
            "SCAN" => self.run_scan(words[1], &arg(3), words[5]),
            "INFO" => {
                let text = match words[1] {
                    "memory" => self.memory_info,
                    "persistence" => self.persistence_info,
                    "server" => "# Server\r\nredis_version:8.6.3\r\n",
                    _ => "role:mas\x1bter\r\n",
                };
                match text.strip_prefix('-') {
                    Some(error) => error_reply(error),
                    None => bulk_string(text.as_bytes()),
                }
            }
            "TIME" => {
                let us = self.start_time_us + now;
                let encode = |number: u64| format!("${}\r\n{number}\r\n", number.to_string().len());
                format!("*2\r\n{}{}", encode(us / 1_000_000), encode(us % 1_000_000)).into_bytes()
            }
            "TYPE" => match self.keys.get(&arg(1)) {
                None => b"+none\r\n".to_vec(),
                Some((StoredValue::Text(_), _)) => b"+string\r\n".to_vec(),
                Some((StoredValue::List, _)) => b"+list\r\n".to_vec(),
                Some((StoredValue::SortedSet, _)) => b"+zset\r\n".to_vec(),
            },
            "PTTL" if !self.can_read_keys => error_reply("NOPERM no"),
            "PTTL" => match self.keys.get(&arg(1)) {
                None => integer_reply(-2),
                Some((_, None)) => integer_reply(-1),
                Some((_, Some(expires_at))) => integer_reply(((expires_at - now) / 1000) as i64),
            },
            "DELEX" if !self.supports_delex => error_reply("ERR unknown command 'DELEX'"),
            "DELIFEQ" if !self.supports_delifeq => error_reply("ERR unknown command 'DELIFEQ'"),
            "DELEX" | "DELIFEQ" => {
                let token = arg(if words[0] == "DELEX" { 3 } else { 2 });
                match self.keys.get(&arg(1)) {
                    Some((StoredValue::List, _)) if words[0] == "DELEX" => {
                        error_reply("ERR Key should be of string type if conditions are specified")
                    }
                    Some((StoredValue::List | StoredValue::SortedSet, _)) => {
                        error_reply("WRONGTYPE Operation against a key")
                    }
                    _ => integer_reply(self.delete(&arg(1), &token)),
                }
            }
            "EVALSHA" if !self.cached_scripts.contains(words[1]) => error_reply("NOSCRIPT No matching script"),
            "EVAL" | "EVALSHA" => {
                let script = [commands::RENEW, commands::REPLACE_TOKEN, commands::RELEASE, commands::RELEASE_WITH_MIN_HOLD, commands::FORCE_RELEASE, commands::ACQUIRE_FENCED, commands::ACQUIRE_FAIR]
                    .into_iter()
                    .find(|script| words[1] == script.text || words[1] == script.sha)
                    .expect("a known script");
                self.cached_scripts.insert(script.sha.to_string());
                let reply = self.run_script(now, script.sha, &arg(3), &args[4..]);
                self.next_script_error.take().map_or(reply, error_reply)
            }
            other => error_reply(&format!("ERR unknown command '{other}'")),
        }
    }

    fn wait_for_replicas(&mut self, words: &[&str]) -> Vec<u8> {
        if let Some(error) = self.wait_command_error {
            return error_reply(error);
        }
        let read_number = |at: usize| words[at].parse::<u64>().expect("a number");
        let (requested_replicas, timeout_ms) =
            (read_number(words.len() - 2), read_number(words.len() - 1));
        if self.was_write_sent_on_connection && u64::from(self.replicas) < requested_replicas {
            self.block_duration_us = timeout_ms * 1000;
        }
        let confirmed_count = match self.was_write_sent_on_connection {
            true => i64::from(self.replicas),
            false => 9,
        };
        match words[0] {
            "WAIT" => integer_reply(confirmed_count),
            _ => format!("*2\r\n:1\r\n:{confirmed_count}\r\n").into_bytes(),
        }
    }

    fn run_set(&mut self, now: u64, words: &[&str], args: &[Vec<u8>]) -> Vec<u8> {
        let at = |word| {
            words
                .iter()
                .skip(3)
                .position(|other| *other == word)
                .map(|at| at + 3)
        };
        let ms: u64 = at("PX")
            .and_then(|at| words[at + 1].parse().ok())
            .expect("PX");
        let (nx, get, ifeq) = (at("NX").is_some(), at("GET").is_some(), at("IFEQ"));
        if (ifeq.is_some() && !self.supports_ifeq) || (nx && get && !self.supports_nx_get) {
            return error_reply("ERR syntax error");
        }
        if get && !self.can_read_keys {
            return error_reply("NOPERM no");
        }
        if self.is_out_of_memory {
            return error_reply("OOM command not allowed when used memory > 'maxmemory'.");
        }
        let key = &args[1];
        let old_value = match self.keys.get(key) {
            None => None,
            Some((StoredValue::Text(text), _)) => Some(text.clone()),
            Some(_) if nx && !get => Some(Vec::new()),
            Some(_) => return error_reply("WRONGTYPE Operation against a key"),
        };
        let is_written = match ifeq {
            Some(at) => old_value.as_ref() == Some(&args[at + 1]),
            None => !nx || old_value.is_none(),
        };
        if is_written {
            let value = StoredValue::Text(args[2].clone());
            self.keys
                .insert(key.clone(), (value, Some(now + ms * 1000)));
        }
        match (get, old_value) {
            (true, Some(old_value)) => bulk_string(&old_value),
            (true, None) => self.null_reply(),
            (false, _) if is_written => b"+OK\r\n".to_vec(),
            (false, _) => self.null_reply(),
        }
    }

    /// Executes `SCAN`. As on a real server, the keys have no particular order, and some keys
    /// appear twice.
    fn run_scan(&self, cursor: &str, pattern: &[u8], count: &str) -> Vec<u8> {
        let (from, count): (usize, usize) = (cursor.parse().unwrap(), count.parse().unwrap());
        let mut keys: Vec<&Vec<u8>> = self.keys.keys().collect();
        keys.sort_by_key(|key| key.iter().rev().collect::<Vec<_>>());
        let next_cursor = match from + count {
            next_cursor if next_cursor < keys.len() => next_cursor.to_string(),
            _ => "0".to_string(),
        };
        let keys_in_page = keys.iter().skip(from.saturating_sub(2)).take(count + 2);
        let keys_in_page: Vec<Vec<u8>> = keys_in_page
            .filter(|key| matches_pattern(key, pattern))
            .map(|key| bulk_string(key))
            .collect();
        let mut reply = b"*2\r\n".to_vec();
        reply.extend(bulk_string(next_cursor.as_bytes()));
        reply.extend(format!("*{}\r\n", keys_in_page.len()).into_bytes());
        reply.extend(keys_in_page.concat());
        reply
    }

    pub(super) fn force_release(
        &mut self,
        now: u64,
        key: &[u8],
        force_release_key: &[u8],
        released_by: &[u8],
        expected_token: Option<&Vec<u8>>,
    ) -> Vec<u8> {
        let has_other_token = |expected_token| match self.keys.get(key) {
            Some((StoredValue::Text(text), _)) => text != expected_token,
            _ => true,
        };
        if expected_token.is_some_and(has_other_token) {
            return integer_reply(0);
        }
        match self.keys.remove(key) {
            None => integer_reply(0),
            Some((StoredValue::List | StoredValue::SortedSet, _)) => integer_reply(2),
            Some((StoredValue::Text(text), _)) if !text.starts_with(b"tn1:") => integer_reply(1),
            Some((StoredValue::Text(text), expires_at)) => {
                let marker = [released_by, b".", &text].concat();
                let expires_at = expires_at.unwrap_or(0).max(now + 60_000_000);
                self.keys.insert(
                    force_release_key.to_vec(),
                    (StoredValue::Text(marker), Some(expires_at)),
                );
                bulk_string(&text)
            }
        }
    }

    fn run_script(&mut self, now: u64, sha: &str, key: &[u8], argv: &[Vec<u8>]) -> Vec<u8> {
        if !self.can_read_keys {
            return error_reply("NOPERM no");
        }
        if sha == commands::FORCE_RELEASE.sha {
            return self.force_release(now, key, &argv[0], &argv[1], argv.get(2));
        }
        let current_token = match self.keys.get(key) {
            None => None,
            Some((StoredValue::Text(text), _)) => Some(text.clone()),
            Some(_) => return integer_reply(0),
        };
        if sha == commands::ACQUIRE_FENCED.sha {
            return self.acquire_fenced(now, key, current_token, argv);
        }
        if sha == commands::ACQUIRE_FAIR.sha {
            // This server has no queue.
            if let Some(token) = current_token {
                return [&b"*2\r\n"[..], &bulk_string(&token), &integer_reply(30_000)].concat();
            }
            // The three other keys of the script precede its token and its lease.
            let ms: u64 = String::from_utf8_lossy(&argv[4]).parse().expect("ms");
            let stored = StoredValue::Text(argv[3].clone());
            self.keys
                .insert(key.to_vec(), (stored, Some(now + ms * 1000)));
            return integer_reply(1);
        }
        if sha == commands::RELEASE_WITH_MIN_HOLD.sha {
            return self.release_with_min_hold(now, key, current_token, argv);
        }
        let is_current = current_token.as_ref() == Some(&argv[0]);
        let expires_at = |at: usize| {
            let ms: u64 = String::from_utf8_lossy(&argv[at]).parse().expect("ms");
            Some(now + ms * 1000)
        };
        if sha == commands::RELEASE.sha {
            return integer_reply(self.delete(key, &argv[0]));
        }
        if !is_current {
            return current_token.map_or_else(
                || self.null_reply(),
                |current_token| bulk_string(&current_token),
            );
        }
        let new_token = if sha == commands::REPLACE_TOKEN.sha {
            if self.is_out_of_memory {
                return error_reply("OOM command not allowed when used memory > 'maxmemory'.");
            }
            &argv[2]
        } else {
            &argv[0]
        };
        let stored = StoredValue::Text(new_token.clone());
        self.keys.insert(key.to_vec(), (stored, expires_at(1)));
        integer_reply(1)
    }

    fn acquire_fenced(
        &mut self,
        now: u64,
        key: &[u8],
        current_token: Option<Vec<u8>>,
        argv: &[Vec<u8>],
    ) -> Vec<u8> {
        let [
            counter_key,
            token,
            lease_ms,
            fence_above,
            expected_token @ ..,
        ] = argv
        else {
            panic!("{argv:?}")
        };
        if current_token.as_ref() != expected_token.first() {
            return current_token.map_or_else(
                || self.null_reply(),
                |current_token| bulk_string(&current_token),
            );
        }
        let parse_number = |text: &[u8]| String::from_utf8_lossy(text).parse::<u64>().ok();
        let counter = match self.keys.get(counter_key) {
            None => None,
            Some((StoredValue::Text(text), _)) if parse_number(text).is_some() => {
                parse_number(text)
            }
            Some(_) => return integer_reply(-3),
        };
        let fence_above = parse_number(fence_above).expect("a floor");
        let fence = match new_fence(self.start_time_us + now, counter, fence_above) {
            Ok(fence) => fence,
            Err(FenceFault::FenceAboveTooHigh) => return integer_reply(-1),
            Err(_) => return integer_reply(-2),
        };
        if self.is_out_of_memory {
            return error_reply("OOM command not allowed when used memory > 'maxmemory'.");
        }
        let counter_expires_at = counter_expiry_ms(fence) * 1_000 - self.start_time_us;
        let counter = StoredValue::Text(fence.to_string().into_bytes());
        self.keys
            .insert(counter_key.clone(), (counter, Some(counter_expires_at)));
        let expires_at = now + parse_number(lease_ms).expect("ms") * 1_000;
        self.keys.insert(
            key.to_vec(),
            (StoredValue::Text(token.clone()), Some(expires_at)),
        );
        integer_reply(fence as i64)
    }

    fn release_with_min_hold(
        &mut self,
        now: u64,
        key: &[u8],
        current_token: Option<Vec<u8>>,
        argv: &[Vec<u8>],
    ) -> Vec<u8> {
        let [placeholder, remaining_ms, holder_token_count, tokens @ ..] = argv else {
            panic!("{argv:?}")
        };
        let parse_number = |text: &[u8]| {
            String::from_utf8_lossy(text)
                .parse::<u64>()
                .expect("digits")
        };
        let expires_at = now + parse_number(remaining_ms) * 1_000;
        if current_token.as_ref() == Some(placeholder) {
            self.keys.get_mut(key).expect("the placeholder").1 = Some(expires_at);
            self.was_write_sent_on_connection = true;
            return integer_reply(1);
        }
        let Some(index) = tokens
            .iter()
            .position(|token| Some(token) == current_token.as_ref())
        else {
            return integer_reply(0);
        };
        if index as u64 >= parse_number(holder_token_count) {
            self.keys.remove(key);
            return integer_reply(0);
        }
        let new_value = if self.is_out_of_memory {
            &tokens[index]
        } else {
            placeholder
        };
        self.was_write_sent_on_connection = true;
        self.keys.insert(
            key.to_vec(),
            (StoredValue::Text(new_value.clone()), Some(expires_at)),
        );
        integer_reply(1)
    }

    fn delete(&mut self, key: &[u8], token: &[u8]) -> i64 {
        match self.keys.get(key) {
            Some((StoredValue::Text(text), _)) if text == token => {
                self.keys.remove(key);
                1
            }
            _ => 0,
        }
    }

    fn null_reply(&self) -> Vec<u8> {
        match self.hello_reply {
            Some(_) => b"_\r\n".to_vec(),
            None => b"$-1\r\n".to_vec(),
        }
    }
}

/// Returns whether a key matches a pattern. In the pattern, `\` escapes the next character, and a
/// `*` is allowed only at the end.
fn matches_pattern(key: &[u8], pattern: &[u8]) -> bool {
    let mut prefix = Vec::new();
    let mut remaining = pattern.iter();
    while let Some(byte) = remaining.next() {
        match byte {
            b'\\' => prefix.extend(remaining.next()),
            b'*' => break,
            b'[' => {
                assert_eq!(remaining.as_slice(), b"^{]*");
                let rest = key.strip_prefix(&*prefix).and_then(<[u8]>::first);
                return rest.is_some_and(|byte| *byte != b'{');
            }
            other => prefix.push(*other),
        }
    }
    assert_eq!(remaining.next(), None);
    key.starts_with(&prefix)
}

pub(super) fn bulk_string(bytes: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat()
}

fn integer_reply(n: i64) -> Vec<u8> {
    format!(":{n}\r\n").into_bytes()
}

fn error_reply(text: &str) -> Vec<u8> {
    format!("-{text}\r\n").into_bytes()
}

/// Removes the first command from the received bytes and returns its arguments. Returns `None` if
/// the command is incomplete.
pub(super) fn take_command(received: &mut Vec<u8>) -> Option<Vec<Vec<u8>>> {
    let read_number = |from: usize| {
        let end = received[from..]
            .windows(2)
            .position(|pair| pair == b"\r\n")?
            + from;
        let number = core::str::from_utf8(&received[from + 1..end])
            .ok()?
            .parse::<usize>()
            .ok()?;
        Some((number, end + 2))
    };
    let (count, mut at) = read_number(0)?;
    let mut args = Vec::new();
    for _ in 0..count {
        let (len, start) = read_number(at)?;
        args.push(received.get(start..start + len)?.to_vec());
        at = start + len + 2;
        if received.len() < at {
            return None;
        }
    }
    received.drain(..at);
    Some(args)
}
