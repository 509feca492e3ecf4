//! A simulated server, which parses and executes commands. Its parsers share no code with the
//! client.
//!
//! The server knows nothing of the network or the world, so every kind of simulation can use it.
//!
//! - Data: `keys` stores it, `scan` lists it, and `tracking` notifies its readers.
//! - Commands: `scripts` runs the library's scripts, and `info` describes the server.
//! - Deployments: `replicas`, `sentinel` and `cluster` have the state and commands of one node.
//! - Protocol: `command` is what a client has sent, and `encode` turns a reply into bytes.
//! - `fake` lets a test send commands to a server directly.

pub(crate) mod cluster;
pub(crate) mod command;
pub(crate) mod encode;
pub(crate) mod fake;
mod info;
pub(crate) mod keys;
pub(crate) mod replicas;
mod scan;
pub(crate) mod scripts;
pub(crate) mod sentinel;
pub(crate) mod tracking;

use std::collections::BTreeMap;
use std::sync::Arc;

use redis_protocol::resp2;
use redis_protocol::resp2::types::OwnedFrame;
use tenure_core::commands;
use tenure_core::time::Tick;

use crate::clock::{EventId, MachineClock};
use crate::counts::Counts;
use cluster::ClusterNode;
use command::SentCommand;
use info::ServerSettings;
use keys::{Entries, Keys, SYNTAX, ServerModel, ServerReply, number};
use replicas::Replica;
use sentinel::SentinelState;

/// A simulated Redis or Valkey, without a network.
pub struct Server {
    pub(crate) server_model: ServerModel,
    /// The data, and the connections that track it.
    pub keys: Keys,
    /// The wall clock, which decides when keys expire.
    pub clock: MachineClock,
    /// Decides whether commands are refused.
    pub server_mode: ServerMode,
    /// The server accepts bytes, but executes nothing.
    pub(crate) frozen: bool,
    pub(crate) down: bool,
    /// The password that new connections need.
    pub password: Option<String>,
    /// The script cache for `EVALSHA`.
    pub(crate) scripts: Vec<&'static commands::Script>,
    /// The next script that writes fails after its write.
    pub script_fails: bool,
    pub(crate) refuses_wait: bool,
    /// The number of upcoming commands that are executed twice and answered once.
    pub repeats: u32,
    /// The commands that were executed or refused, with their true times and replies.
    pub(crate) executed: Vec<(Tick, Arc<SentCommand>, ServerReply)>,
    pub(crate) settings: ServerSettings,
    /// The expiry time for which a sweep is scheduled, and the event of this sweep. Sweeps are
    /// scheduled only for tracked keys.
    pub(crate) next_sweep: Option<(u64, EventId)>,
    /// The index of the server in its world.
    pub(crate) number: u64,
    pub(crate) restarts: u64,
    /// Whether the data has come from an append-only file at the last start.
    pub(crate) has_replayed_log: bool,
    /// The number of the latest connection since the start, as `HELLO` reports it.
    last_id: u64,
    pub(crate) started: Tick,
    pub(crate) replicas: Vec<Replica>,
    pub(crate) role: Role,
    /// The shortest lease for which a client has asked, for each key. `None` if nobody needs that.
    pub(crate) leases_ms: Option<BTreeMap<Vec<u8>, u64>>,
}

pub(crate) enum Role {
    Primary,
    /// A former primary.
    Replica,
    Cluster(ClusterNode),
    Sentinel(SentinelState),
}

/// The error with which a server refuses commands, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum ServerMode {
    /// The server works normally.
    #[default]
    Normal,
    /// `READONLY`
    ReadOnly,
    /// `LOADING`
    Loading,
    /// `BUSY`
    Busy,
    /// `MASTERDOWN`
    MasterDown,
    /// `NOREPLICAS`
    NoReplicas,
    /// `OOM` for `SET`, and for some scripts that add data. Deletes still work.
    OutOfMemory,
    /// `TRYAGAIN`
    TryAgain,
}

/// A command that a server has executed, or refused.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Executed {
    /// The true time of the execution.
    pub at: Tick,
    /// The ID of the client that sent the command.
    pub client: usize,
    /// The ID of the connection.
    pub connection: usize,
    /// The name and the arguments of the command.
    pub command: Vec<Vec<u8>>,
    /// The reply in a short, readable form.
    pub reply: String,
}

impl Server {
    /// Notes the argument of a command that has the lease in milliseconds.
    fn note_lease(&mut self, key: Option<&Vec<u8>>, ms: Option<&Vec<u8>>) {
        let (Some(leases), Some(key)) = (&mut self.leases_ms, key) else {
            return;
        };
        let ms = ms.and_then(|ms| str::from_utf8(ms).ok()?.parse().ok());
        // The user does not choose the lease of these.
        if let Some(ms) = ms.filter(|_| !tenure_client::internal::is_history_lock(key)) {
            let shortest = leases.entry(key.clone()).or_insert(ms);
            *shortest = ms.min(*shortest);
        }
    }

    /// Creates a primary without keys.
    pub fn new(server_model: ServerModel, clock: MachineClock) -> Server {
        Server {
            server_model,
            keys: Keys::default(),
            leases_ms: None,
            clock,
            server_mode: ServerMode::Normal,
            frozen: false,
            down: false,
            password: None,
            scripts: Vec::new(),
            script_fails: false,
            refuses_wait: false,
            repeats: 0,
            executed: Vec::new(),
            settings: info::defaults(),
            next_sweep: None,
            number: 0,
            restarts: 0,
            has_replayed_log: false,
            last_id: 0,
            started: Tick::ZERO,
            replicas: Vec::new(),
            role: Role::Primary,
        }
    }

    /// Returns the time on the wall clock in milliseconds.
    pub fn now_ms(&self, now: Tick) -> u64 {
        self.clock.read(now) / 1_000
    }

    /// Becomes a new process that has run since `started`, and copies its keys to the replicas.
    pub(crate) fn restart(&mut self, started: Tick, entries: Entries) {
        self.down = false;
        self.frozen = false;
        self.restarts += 1;
        self.has_replayed_log = false;
        self.last_id = 0;
        self.started = started;
        self.forget_scripts();
        self.keys.restart(entries);
        self.resync();
    }

    /// Clears the script cache.
    pub fn forget_scripts(&mut self) {
        self.scripts.clear();
    }

    /// Parses the first command in `bytes`, if it is complete. Returns its words and its length in
    /// bytes.
    pub(crate) fn parse(bytes: &[u8]) -> Option<(Vec<Vec<u8>>, usize)> {
        // Without this fast path, parsing takes most of the time of a history.
        parse_fast(bytes).or_else(|| Server::parse_any(bytes))
    }

    /// Parses a command with `redis-protocol`.
    fn parse_any(bytes: &[u8]) -> Option<(Vec<Vec<u8>>, usize)> {
        let (frame, len) = resp2::decode::decode(bytes).ok()??;
        let OwnedFrame::Array(words) = frame else {
            return None;
        };
        let words = words.into_iter().map(|word| match word {
            OwnedFrame::BulkString(bytes) => bytes,
            _ => Vec::new(),
        });
        Some((words.collect(), len))
    }

    /// Executes a command, twice if a repeat is pending, and returns the last reply.
    pub fn handle_command(
        &mut self,
        now: Tick,
        command: &Arc<SentCommand>,
        resp3: &mut bool,
        counts: &mut Counts,
        mut on_executed: impl FnMut(&Arc<SentCommand>, &ServerReply),
    ) -> ServerReply {
        let repeats = self.repeats > 0;
        self.repeats = self.repeats.saturating_sub(1);
        counts.repeated += u64::from(repeats);
        let failing = self.script_fails;
        let id = command.connection;
        let words = &command.words;
        let mut reply = self.execute(now, id, words, resp3);
        on_executed(command, &reply);
        if repeats {
            reply = self.execute(now, id, words, resp3);
            on_executed(command, &reply);
        }
        counts.failed_scripts += u64::from(failing && !self.script_fails);
        reply
    }

    /// Executes a command once and returns the reply. Notifications are queued in `keys.tracking`.
    pub(crate) fn execute(
        &mut self,
        now: Tick,
        connection: usize,
        words: &[Vec<u8>],
        resp3: &mut bool,
    ) -> ServerReply {
        let name = words.first().map_or(&[][..], Vec::as_slice);
        self.keys.tracking.begin(connection, name);
        let reply = self.dispatch(now, connection, words, resp3);
        self.keys.tracking.end();
        reply
    }

    fn dispatch(
        &mut self,
        now: Tick,
        connection: usize,
        words: &[Vec<u8>],
        resp3: &mut bool,
    ) -> ServerReply {
        let now_ms = self.now_ms(now);
        self.keys.expire(now_ms);
        let name = words
            .first()
            .map_or_default(|word| word.to_ascii_uppercase());
        let args = words.get(1..).unwrap_or_default();

        // A cluster node, a sentinel or the server's mode may answer in place of the command.
        let early_reply = self
            .route(connection, &name, args)
            .or_else(|| self.answer_as_sentinel(connection, &name, args))
            .or_else(|| Some(ServerReply::Error(self.refusal(&name)?.to_owned())));
        if let Some(reply) = early_reply {
            return reply;
        }

        match (name.as_slice(), args) {
            (b"HELLO", args) => self.hello(args, resp3),
            (b"AUTH", [.., password]) => self.auth(password),
            (b"CLIENT", [what, options @ ..]) if what.eq_ignore_ascii_case(b"TRACKING") => {
                self.tracking(connection, options)
            }
            (b"CLIENT", [what, yes])
                if what.eq_ignore_ascii_case(b"CACHING") && yes.eq_ignore_ascii_case(b"YES") =>
            {
                self.caching(connection)
            }
            (b"SELECT" | b"CLIENT", _) => ServerReply::Ok,
            (b"RESET", []) => {
                *resp3 = false;
                self.keys.tracking.turn_off(connection);
                ServerReply::Simple("RESET")
            }
            (b"PING", []) => ServerReply::Simple("PONG"),
            (b"RPUSH", [key, elements @ ..]) if !elements.is_empty() => {
                self.keys.push(key, elements.len())
            }
            (b"SET", args) => {
                self.note_lease(args.first(), args.last());
                self.keys.set(self.server_model, args, now_ms)
            }
            (b"GET", [key]) => self.keys.get(key),
            (b"HGET", [key, field]) => self.keys.hash_field(key, field),
            (b"GETRANGE", [key, start, end]) => self.keys.get_range(key, start, end),
            (b"PTTL", [key]) => self.keys.pttl(key, now_ms),
            (b"EXISTS", keys) if !keys.is_empty() => self.keys.exists(keys),
            (b"TYPE", [key]) => self.keys.kind(key),
            (b"ZRANK", [key, member]) => self.keys.rank(key, member),
            (b"ZRANGEBYSCORE", [key, from, to, limit, start, count, option])
                if option == b"WITHSCORES"
                    && limit == b"LIMIT"
                    && start == b"0"
                    && matches!((&from[..], &to[..]), (b"(0", b"+inf") | (b"-inf", b"(0")) =>
            {
                self.keys
                    .members_with_sign(key, if to == b"+inf" { 1 } else { -1 }, count)
            }
            (b"PEXPIRE", [key, ms]) => self.keys.expire_in(key, ms, now_ms),
            (b"SCAN", [cursor, options @ ..]) => self.keys.scan(self.server_model, cursor, options),
            (b"FLUSHALL" | b"FLUSHDB", options) => self.flush(options),
            (b"WAIT" | b"WAITAOF", args) => self.wait_at_once(&name, args, now),
            (b"TIME", []) => self.time(now),
            (b"INFO", sections) => self.info(sections, now),
            (b"CONFIG", [what, names @ ..])
                if what.eq_ignore_ascii_case(b"GET") && !names.is_empty() =>
            {
                self.config_get(names)
            }
            (b"DEL", keys) if !keys.is_empty() => self.keys.delete(keys),
            (b"DELEX", keys @ [_]) if self.server_model == ServerModel::Redis8 => {
                self.keys.delete(keys)
            }
            (b"DELEX", [key, ifeq, value])
                if self.server_model == ServerModel::Redis8
                    && ifeq.eq_ignore_ascii_case(b"IFEQ") =>
            {
                match self.keys.delete_if(key, value) {
                    Ok(deleted) => ServerReply::Int(i64::from(deleted)),
                    Err(_) => ServerReply::Error(
                        "ERR Key should be of string type if conditions are specified".to_owned(),
                    ),
                }
            }
            (b"DELIFEQ", [key, value]) if self.server_model == ServerModel::Valkey9 => {
                self.keys.delete_if(key, value).map_or_else(
                    |error| error,
                    |deleted| ServerReply::Int(i64::from(deleted)),
                )
            }
            (b"EVALSHA", [sha, count, rest @ ..]) => self.evalsha(sha, count, rest, now),
            (b"EVAL", [text, count, rest @ ..]) => self.eval(text, count, rest, now),
            (b"SCRIPT", [what]) if what.eq_ignore_ascii_case(b"FLUSH") => {
                self.forget_scripts();
                ServerReply::Ok
            }
            _ => ServerReply::Error(format!(
                "ERR unknown command '{}', with args beginning with: ",
                String::from_utf8_lossy(&name)
            )),
        }
    }

    fn refusal(&self, name: &[u8]) -> Option<&'static str> {
        let is_handshake = matches!(name, b"HELLO" | b"AUTH" | b"SELECT" | b"CLIENT" | b"RESET");
        // These commands work while the data is unavailable, but not while a script blocks the
        // server.
        let is_info = matches!(name, b"INFO" | b"CONFIG" | b"TIME");
        let is_read = matches!(
            name,
            b"PING"
                | b"GET"
                | b"GETRANGE"
                | b"PTTL"
                | b"EXISTS"
                | b"TYPE"
                | b"SCAN"
                | b"ZRANK"
                | b"ZRANGEBYSCORE"
        );
        let is_write = !(is_handshake || is_info || is_read);

        let server_mode = match self.role {
            Role::Replica => ServerMode::ReadOnly,
            _ => self.server_mode,
        };
        match server_mode {
            ServerMode::ReadOnly if is_write => {
                Some("READONLY You can't write against a read only replica.")
            }
            ServerMode::Loading if !is_handshake && !is_info => {
                Some("LOADING Redis is loading the dataset in memory")
            }
            ServerMode::Busy if !is_handshake || name == b"CLIENT" => {
                Some("BUSY Redis is busy running a script.")
            }
            ServerMode::MasterDown if !is_handshake && !is_info => {
                Some("MASTERDOWN Link with MASTER is down.")
            }
            ServerMode::NoReplicas if is_write => {
                Some("NOREPLICAS Not enough good replicas to write.")
            }
            ServerMode::TryAgain if is_write => {
                Some("TRYAGAIN Multiple keys request during rehashing of slot")
            }
            ServerMode::OutOfMemory if name == b"SET" => {
                Some("OOM command not allowed when used memory > 'maxmemory'.")
            }
            _ => None,
        }
    }

    /// `CLIENT TRACKING ON|OFF [OPTIN] [NOLOOP]`
    fn tracking(&mut self, connection: usize, options: &[Vec<u8>]) -> ServerReply {
        let tracking = &mut self.keys.tracking;
        let error = |text: &str| ServerReply::Error(text.to_owned());
        let Some((switch, options)) = options.split_first() else {
            return error("ERR wrong number of arguments for 'client|tracking' command");
        };
        if tracking.refused {
            return error(
                "NOPERM User default has no permissions to run the 'client|tracking' command",
            );
        }
        let mut no_loop = false;
        let mut opt_in = false;
        for option in options {
            match option.to_ascii_uppercase().as_slice() {
                b"NOLOOP" => no_loop = true,
                b"OPTIN" => opt_in = true,
                b"BCAST" | b"OPTOUT" | b"PREFIX" | b"REDIRECT" => {
                    return error("ERR the simulated server does not support this tracking option");
                }
                _ => return error(SYNTAX),
            }
        }
        match switch.to_ascii_uppercase().as_slice() {
            b"ON" => tracking.turn_on(connection, no_loop, opt_in),
            b"OFF" => tracking.turn_off(connection),
            _ => return error(SYNTAX),
        }
        ServerReply::Ok
    }

    /// `CLIENT CACHING YES`
    fn caching(&mut self, connection: usize) -> ServerReply {
        if self.keys.tracking.opt_in(connection) {
            return ServerReply::Ok;
        }
        ServerReply::Error(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN \
             or OPTOUT mode enabled"
                .to_owned(),
        )
    }

    /// `FLUSHALL [ASYNC|SYNC]`. `FLUSHDB` does the same, because there is only one database.
    fn flush(&mut self, options: &[Vec<u8>]) -> ServerReply {
        let in_background = match options {
            [] => false,
            [word] if word.eq_ignore_ascii_case(b"SYNC") => false,
            [word] if word.eq_ignore_ascii_case(b"ASYNC") => true,
            _ => return ServerReply::Error(SYNTAX.to_owned()),
        };
        // Redis 8 replies after a background thread has finished, so the notifications come first.
        self.keys
            .flush(self.server_model == ServerModel::Redis8 && !in_background);
        ServerReply::Ok
    }

    /// `AUTH [user] password`
    fn auth(&self, password: &[u8]) -> ServerReply {
        let right = self
            .password
            .as_deref()
            .is_none_or(|own| own.as_bytes() == password);
        if right {
            ServerReply::Ok
        } else {
            ServerReply::Error("WRONGPASS invalid username-password pair".to_owned())
        }
    }

    fn hello(&mut self, args: &[Vec<u8>], resp3: &mut bool) -> ServerReply {
        let protocol = match args.first().map(|version| number(version)) {
            None if *resp3 => 3,
            None => 2,
            Some(Some(version @ 2..=3)) => version,
            Some(Some(_)) => {
                return ServerReply::Error("NOPROTO unsupported protocol version".to_owned());
            }
            Some(None) => {
                return ServerReply::Error(
                    "ERR Protocol version is not an integer or out of range".to_owned(),
                );
            }
        };

        // The words are `AUTH user password`. A refused `HELLO` does not change the protocol.
        let given = args
            .iter()
            .position(|word| word.eq_ignore_ascii_case(b"AUTH"))
            .and_then(|at| args.get(at + 2));
        match (&self.password, given) {
            (Some(_), None) => {
                return ServerReply::Error(
                    "NOAUTH HELLO must be called with the client authenticated".to_owned(),
                );
            }
            (Some(own), Some(given)) if own.as_bytes() != given.as_slice() => {
                return ServerReply::Error("WRONGPASS invalid username-password pair".to_owned());
            }
            _ => {}
        }
        *resp3 = protocol == 3;

        let server = match self.server_model {
            ServerModel::Redis7 | ServerModel::Redis8 => "redis",
            ServerModel::Valkey8 | ServerModel::Valkey9 => "valkey",
        };
        let mode = match self.role {
            Role::Primary | Role::Replica => "standalone",
            Role::Cluster(_) => "cluster",
            Role::Sentinel(_) => "sentinel",
        };
        let mut fields = vec![
            ("server", server),
            ("version", self.version()),
            ("proto", if *resp3 { "3" } else { "2" }),
            ("mode", mode),
        ];
        fields.extend(matches!(self.role, Role::Replica).then_some(("role", "replica")));
        self.last_id += 1;
        let fields = fields
            .into_iter()
            .map(|(name, value)| (name, value.to_owned()));
        ServerReply::Hello(fields.chain([("id", self.last_id.to_string())]).collect())
    }

    pub(crate) fn version(&self) -> &'static str {
        match self.server_model {
            ServerModel::Redis8 => "8.6.3",
            ServerModel::Valkey9 => "9.1.2",
            ServerModel::Redis7 => "7.0.15",
            ServerModel::Valkey8 => "8.1.1",
        }
    }
}

/// Parses a complete array of one to nine bulk strings. Returns `None` for any other input.
fn parse_fast(bytes: &[u8]) -> Option<(Vec<Vec<u8>>, usize)> {
    let (count, mut rest) = match bytes {
        [b'*', count @ b'1'..=b'9', b'\r', b'\n', rest @ ..] => (usize::from(count - b'0'), rest),
        _ => return None,
    };
    let mut words = Vec::with_capacity(count);
    for _ in 0..count {
        let (b"$", after) = rest.split_at_checked(1)? else {
            return None;
        };
        let digits = after.iter().take(5).position(|byte| *byte == b'\r')?;
        let len = number(&after[..digits]).and_then(|len| usize::try_from(len).ok())?;
        let after = after[digits..].strip_prefix(b"\r\n")?;
        let (word, after) = after.split_at_checked(len)?;
        words.push(word.to_vec());
        rest = after.strip_prefix(b"\r\n")?;
    }
    Some((words, bytes.len() - rest.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fast_and_general_command_parsers_agree() {
        let commands: &[&[u8]] = &[
            b"*1\r\n$4\r\nPING\r\n",
            b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$0\r\n\r\n*1\r\n$4\r\nPING\r\n",
            b"*2\r\n$3\r\nGET\r\n$4\r\n\r\n\r\n\r\n",
            b"*11\r\n$1\r\na\r\n",
            b"*1\r\n$01\r\na\r\n",
            b"*1\r\n$-1\r\n",
            b"*1\r\n:1\r\n",
            b"*0\r\n",
            b"PING\r\n",
        ];
        for command in commands {
            for end in 0..=command.len() {
                let bytes = &command[..end];
                if let Some(read) = parse_fast(bytes) {
                    assert_eq!(Some(read), Server::parse_any(bytes));
                }
                for (at, other) in b"*$09\r\n".iter().copied().enumerate() {
                    let mut bytes = bytes.to_vec();
                    let place = (end * 7 + at) % command.len();
                    if let Some(byte) = bytes.get_mut(place) {
                        *byte = other;
                    }
                    if let Some(read) = parse_fast(&bytes) {
                        assert_eq!(Some(read), Server::parse_any(&bytes), "{bytes:?}");
                    }
                }
            }
        }
        assert!(parse_fast(commands[1]).is_some());
    }
}
