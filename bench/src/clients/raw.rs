//! The theoretical limit: a blocking socket, and a single write for all commands that can be sent
//! together.

use std::fmt::Write as _;
use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::LazyLock;
use std::thread;
use std::time::{Duration, Instant};

use redis::Script;

use super::by_hand::RENEW;
use super::{HANDED_OVER, RENEW_EVERY, WorkloadClient, batches, held_name, task_name};
use crate::BenchResult;

const TOKEN: &str = "01234567890123456789";
/// The number of writes in each interval of [`RENEW_EVERY`]. Together, they renew all locks.
const WRITES_PER_INTERVAL: usize = 100;

pub(crate) struct Raw {
    connection: PlainConnection,
    /// A subscription to the releases of the lock that is handed over, once the client has had to
    /// wait.
    releases: Option<PlainConnection>,
    address: String,
    /// The prepared renewals of all held locks.
    renewals: Vec<String>,
}

struct PlainConnection {
    stream: TcpStream,
    replies: Vec<u8>,
}

impl PlainConnection {
    fn open(address: &str) -> io::Result<PlainConnection> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        Ok(PlainConnection {
            stream,
            replies: vec![0; 1 << 16],
        })
    }

    /// Sends commands and reads their replies, which have this many lines. Returns whether all
    /// commands succeeded: errors and null replies contain a minus sign.
    fn exchange(&mut self, commands: &str, lines: usize) -> io::Result<bool> {
        self.stream.write_all(commands.as_bytes())?;
        let (mut left, mut succeeded) = (lines, true);
        while left > 0 {
            let count = self.stream.read(&mut self.replies)?;
            let read = &self.replies[..count];
            left -= read.iter().filter(|byte| **byte == b'\n').count();
            succeeded &= !read.contains(&b'-');
        }
        Ok(succeeded)
    }
}

impl Raw {
    pub(crate) fn connect(address: &str) -> BenchResult<Raw> {
        let mut connection = PlainConnection::open(address)?;
        connection.exchange(&command(&["SCRIPT", "LOAD", RENEW]), 2)?;
        Ok(Raw {
            connection,
            releases: None,
            address: address.to_owned(),
            renewals: Vec::new(),
        })
    }
}

impl WorkloadClient for Raw {
    fn pairs(&mut self, tasks: usize, times: usize) -> BenchResult<()> {
        let keys: Vec<String> = (0..tasks).map(|task| key(&task_name(task))).collect();
        let acquire: String = keys.iter().map(|key| set(key)).collect();
        let release = keys
            .iter()
            .map(|key| command(&["DELEX", key, "IFEQ", TOKEN]));
        let release: String = release.collect();
        for _ in 0..times / tasks {
            assert!(self.connection.exchange(&acquire, tasks)?);
            assert!(self.connection.exchange(&release, tasks)?);
        }
        Ok(())
    }

    fn hold(&mut self, count: usize) -> BenchResult<()> {
        for batch in batches(self.renewals.len(), count) {
            let keys: Vec<String> = batch.map(|at| key(&held_name(at))).collect();
            let acquire: String = keys.iter().map(|key| set(key)).collect();
            assert!(self.connection.exchange(&acquire, keys.len())?);
            self.renewals.extend(keys.iter().map(|key| renew(key)));
        }
        Ok(())
    }

    fn renew_all(&mut self, times: usize) -> BenchResult<()> {
        let renewals = self.renewals.concat();
        for _ in 0..times {
            assert!(self.connection.exchange(&renewals, self.renewals.len())?);
        }
        Ok(())
    }

    fn hold_renewed(&mut self, count: usize, _spread: Duration) -> BenchResult<()> {
        self.hold(count)
    }

    fn keep_for(&mut self, time: Duration) -> BenchResult<usize> {
        let until = Instant::now() + time;
        let per_write = self.renewals.len().div_ceil(WRITES_PER_INTERVAL);
        let mut due = self.renewals.chunks(per_write.max(1)).cycle();
        let mut renewed = 0;
        while Instant::now() < until {
            thread::sleep((RENEW_EVERY / WRITES_PER_INTERVAL as u32).min(until - Instant::now()));
            if let Some(due) = due.next() {
                assert!(self.connection.exchange(&due.concat(), due.len())?);
                renewed += due.len();
            }
        }
        Ok(renewed)
    }

    fn acquire(&mut self) -> BenchResult<()> {
        while !self.connection.exchange(&set(HANDED_OVER), 1)? {
            match &mut self.releases {
                Some(releases) => _ = releases.stream.read(&mut releases.replies)?,
                None => {
                    let mut releases = PlainConnection::open(&self.address)?;
                    releases.exchange(&command(&["SUBSCRIBE", HANDED_OVER]), 6)?;
                    self.releases = Some(releases);
                }
            }
        }
        Ok(())
    }

    /// Deletes the key and notifies the waiting client in one step.
    fn release(&mut self) -> BenchResult<()> {
        const RELEASE: &str = "redis.call('DEL',KEYS[1]) return redis.call('PUBLISH',KEYS[1],'')";
        let release = command(&["EVAL", RELEASE, "1", HANDED_OVER]);
        assert!(self.connection.exchange(&release, 1)?);
        Ok(())
    }
}

fn key(name: &str) -> String {
    format!("raw:{name}")
}

fn set(key: &str) -> String {
    command(&["SET", key, TOKEN, "NX", "PX", "600000"])
}

fn renew(key: &str) -> String {
    static SCRIPT: LazyLock<Script> = LazyLock::new(|| Script::new(RENEW));
    command(&["EVALSHA", SCRIPT.get_hash(), "1", key, TOKEN, "600000"])
}

fn command(words: &[&str]) -> String {
    let mut command = format!("*{}\r\n", words.len());
    for word in words {
        let _ = write!(command, "${}\r\n{word}\r\n", word.len());
    }
    command
}
