//! The replicas of a simulated server, and the commands `WAIT` and `WAITAOF`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tenure_core::time::Tick;

use super::command::SentCommand;
use super::keys::{Entries, NOT_A_NUMBER, ServerModel, ServerReply, number};
use super::{Server, ServerMode};

#[derive(Debug)]
pub(crate) struct Replica {
    /// The time until the replica has received and confirmed a write.
    pub(crate) lag: Duration,
    pub(crate) frozen: bool,
    /// The number of the last change that the replica has received, and the keys after this change.
    pub(crate) received: (u64, Entries),
    /// The changes in flight, with their arrival times. Nothing arrives while the replica is
    /// frozen.
    pub(crate) stream: VecDeque<(Tick, u64, Entries)>,
}

impl Replica {
    /// Puts the keys after a change on their way. Returns when they arrive.
    pub(crate) fn send(&mut self, now: Tick, changes: u64, entries: Entries) -> Tick {
        let last = self.stream.back().map_or(now, |(tick, ..)| *tick);
        let tick = (now + self.lag).max(last);
        self.stream.push_back((tick, changes, entries));
        tick
    }

    /// Applies the changes that have arrived.
    pub(crate) fn receive(&mut self, now: Tick) {
        let arrived = |(tick, ..): &mut (Tick, u64, Entries)| *tick <= now;
        while !self.frozen
            && let Some((_, changes, entries)) = self.stream.pop_front_if(arrived)
        {
            self.received = (changes, entries);
        }
    }
}

/// A `WAIT` or `WAITAOF` that blocks its connection.
#[derive(Debug)]
pub(crate) struct ReplicaWait {
    pub(crate) command: Arc<SentCommand>,
    /// The number of the last change made on this connection. If this is 0, every replica counts as
    /// up to date.
    last_change: u64,
    count: usize,
    on_disk: bool,
    until: Tick,
}

impl ReplicaWait {
    pub(crate) fn until(&self) -> Tick {
        self.until
    }

    /// Returns the reply if enough replicas have confirmed, or if the timeout has passed.
    pub(crate) fn reply(&self, server: &Server, now: Tick) -> Option<ServerReply> {
        let confirmed = server.replicas.iter();
        let confirmed = confirmed.filter(|replica| replica.received.0 >= self.last_change);
        let confirmed = confirmed.count();
        let is_done = confirmed >= self.count || now >= self.until;
        is_done.then(
            || match (self.on_disk, ServerReply::Int(confirmed as i64)) {
                (false, confirmed) => confirmed,
                (true, confirmed) => {
                    ServerReply::Array(vec![ServerReply::Int(server.has_aof().into()), confirmed])
                }
            },
        )
    }
}

impl Server {
    /// Starts `WAIT n ms` or `WAITAOF 0|1 n ms`. Returns `None` for other commands, or if the
    /// server does not know `WAITAOF`.
    pub(crate) fn wait(
        &self,
        now: Tick,
        command: &Arc<SentCommand>,
        last_change: u64,
    ) -> Option<Result<ReplicaWait, ServerReply>> {
        let (name, args) = command.words.split_first()?;
        let on_disk = name.eq_ignore_ascii_case(b"WAITAOF");
        if !(on_disk || name.eq_ignore_ascii_case(b"WAIT"))
            || (on_disk && self.server_model == ServerModel::Redis7)
        {
            return None;
        }
        let wait = self
            .parse_wait_args(on_disk, args, now)
            .map(|(count, until)| ReplicaWait {
                command: Arc::clone(command),
                last_change,
                count,
                on_disk,
                until,
            });
        Some(wait.map_err(|text| ServerReply::Error(text.to_owned())))
    }

    /// Like [`wait`](Server::wait), for a command that no client of a world has sent.
    pub(crate) fn wait_with(
        &self,
        now: Tick,
        words: Vec<Vec<u8>>,
        last_change: u64,
    ) -> Option<Result<ReplicaWait, ServerReply>> {
        let command = Arc::new(SentCommand {
            client: 0,
            connection: 0,
            words,
            at: now,
            client_time: now,
            stamp: 0,
        });
        self.wait(now, &command, last_change)
    }

    /// Replies to `WAIT` or `WAITAOF` without blocking, as if the timeout had passed.
    pub(crate) fn wait_at_once(&self, name: &[u8], args: &[Vec<u8>], now: Tick) -> ServerReply {
        let words = [&[name.to_vec()], args].concat();
        match self.wait_with(now, words, self.keys.changes) {
            Some(Ok(wait)) => wait.reply(self, Tick::MAX).unwrap_or(ServerReply::Null),
            Some(Err(refused)) => refused,
            None => ServerReply::Error("ERR unknown command 'WAITAOF'".to_owned()),
        }
    }

    /// Returns whether the append-only file is enabled.
    pub(crate) fn has_aof(&self) -> bool {
        self.settings.get("appendonly").map(String::as_str) == Some("yes")
    }

    /// Returns the number of replicas to wait for, and the deadline.
    fn parse_wait_args(
        &self,
        on_disk: bool,
        args: &[Vec<u8>],
        now: Tick,
    ) -> Result<(usize, Tick), &'static str> {
        let (local, count, ms) = match (on_disk, args) {
            (false, [count, ms]) => (0, count, ms),
            (true, [local, count, ms]) => (number(local).ok_or(NOT_A_NUMBER)?, count, ms),
            (false, _) => return Err("ERR wrong number of arguments for 'wait' command"),
            (true, _) => return Err("ERR wrong number of arguments for 'waitaof' command"),
        };
        if self.refuses_wait {
            return Err("NOPERM User default has no permissions to run the 'wait' command");
        }
        match self.server_mode {
            ServerMode::ReadOnly => return Err("ERR WAIT cannot be used with replica instances."),
            ServerMode::Busy => return Err("BUSY Redis is busy running a script."),
            ServerMode::Loading => return Err("LOADING Redis is loading the dataset in memory"),
            _ => {}
        }
        let count = number(count).ok_or(NOT_A_NUMBER)?;
        let ms = number(ms).and_then(|ms| u64::try_from(ms).ok());
        let ms = ms.ok_or("ERR timeout is negative")?;
        if local > 0 && !self.has_aof() {
            return Err(
                "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.",
            );
        }
        let until = match ms {
            0 => Tick::MAX,
            ms => now + Duration::from_millis(ms),
        };
        Ok((usize::try_from(count).unwrap_or(0), until))
    }

    /// Adds an up-to-date replica, and returns its index.
    pub(crate) fn add_replica(&mut self, lag: Duration) -> usize {
        self.replicas.push(Replica {
            lag,
            frozen: false,
            received: (self.keys.changes, self.keys.entries().clone()),
            stream: VecDeque::new(),
        });
        self.replicas.len() - 1
    }

    /// Copies the current keys to all replicas, and discards the changes in flight.
    pub(crate) fn resync(&mut self) {
        let received = (self.keys.changes, self.keys.entries().clone());
        for replica in &mut self.replicas {
            replica.received = received.clone();
            replica.stream.clear();
        }
    }
}
