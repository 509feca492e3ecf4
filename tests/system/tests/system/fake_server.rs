//! Sends the same commands to the simulated server and to real servers, and compares each reply.
//!
//! The comparison covers the type and the value of a reply, the first word of an error, and TTLs to
//! within a second. It leaves out:
//!
//! - The rest of an error message, because the client uses only the first word.
//! - Commands that the client never sends, such as `SET .. XX`, `DELEX .. IFNE` and other scripts.
//!   The simulated server refuses them.
//! - The fields of `HELLO` and `INFO` that the client does not read.
//! - Tracking modes that the client does not use: `BCAST`, `OPTOUT` and `REDIRECT`. The simulated
//!   server refuses them too.

mod fenced_writes;
mod inspection;
mod shared;
mod tracking;

use std::io::{BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tenure_core::commands::{
    ACQUIRE_FAIR, ACQUIRE_FENCED, CHANGE_RESULT, FORCE_RELEASE, HAND_OVER, RELEASE,
    RELEASE_WITH_MIN_HOLD, RENEW, RENEW_SHARED, REPLACE_TOKEN,
};
use tenure_core::rng::Rng;
use tenure_sim::{FakeServer, ServerMode, ServerModel};
use tenure_support::{Failure, Server, ServerVersion};

const SEQUENCES: u64 = 250;
const COMMANDS: usize = 60;

/// Returns the model that simulates this kind of server.
fn model_of(kind: ServerVersion) -> ServerModel {
    match kind {
        ServerVersion::Redis70 => ServerModel::Redis7,
        ServerVersion::Redis86 => ServerModel::Redis8,
        ServerVersion::Valkey81 => ServerModel::Valkey8,
        _ => ServerModel::Valkey9,
    }
}

/// A reply in RESP2 or RESP3.
#[derive(Clone, Debug, PartialEq)]
enum Reply {
    /// `+`, `_`, `$-1`, `*-1` and everything else that is one line.
    Line(String),
    /// The first word of an error.
    Error(String),
    Int(i64),
    Bulk(Vec<u8>),
    /// The type and the elements of an aggregate.
    Aggregate(char, Vec<Reply>),
}

impl Reply {
    fn read(from: &mut impl std::io::BufRead) -> Result<Reply, Failure> {
        let mut line = String::new();
        from.read_line(&mut line)?;
        let line = line.strip_suffix("\r\n").ok_or("incomplete line")?;
        let kind = line.chars().next().ok_or("an empty line")?;
        let rest = &line[1..];
        Ok(match kind {
            '-' => Reply::Error(rest.split(' ').next().unwrap_or_default().to_owned()),
            ':' => Reply::Int(rest.parse()?),
            '$' | '=' if rest != "-1" => {
                let mut bytes = vec![0; rest.parse::<usize>()? + 2];
                from.read_exact(&mut bytes)?;
                bytes.truncate(bytes.len() - 2);
                Reply::Bulk(bytes)
            }
            '*' | '>' | '%' if rest != "-1" => {
                let pairs = if kind == '%' { 2 } else { 1 };
                let count = rest.parse::<usize>()? * pairs;
                let inside = (0..count)
                    .map(|_| Reply::read(from))
                    .collect::<Result<_, _>>()?;
                Reply::Aggregate(kind, inside)
            }
            _ => Reply::Line(line.to_owned()),
        })
    }

    /// Keeps only those fields of a reply to `HELLO` that are compared. The version is left out,
    /// because one model stands for many releases.
    fn reduce_hello(self) -> Reply {
        let Reply::Aggregate(kind, fields) = self else {
            return self;
        };
        let simulated_fields = [&b"server"[..], b"proto", b"mode"];
        let pairs = fields.as_chunks().0.iter().filter(
            |[name, _]| matches!(name, Reply::Bulk(name) if simulated_fields.contains(&name.as_slice())),
        );
        Reply::Aggregate(kind, pairs.flatten().cloned().collect())
    }

    /// Keeps only the members of a reply with scores, because the scores depend on the server's
    /// clock.
    fn without_scores(self) -> Reply {
        let Reply::Aggregate(kind, items) = self else {
            return self;
        };
        let items = items.into_iter().flat_map(|item| match item {
            Reply::Aggregate(_, pair) => pair,
            item => vec![item],
        });
        Reply::Aggregate(kind, items.step_by(2).collect())
    }

    /// Returns whether two replies are equal. TTLs and fences may differ by up to a second.
    fn agrees(&self, other: &Reply, ttl: bool) -> bool {
        match (self, other) {
            (Reply::Int(a), Reply::Int(b)) if ttl && *a >= 0 && *b >= 0 => a.abs_diff(*b) < 1_000,
            // Fences come from the clock, which the two servers read at slightly different times.
            (Reply::Int(a), Reply::Int(b)) if *a > MIN_FENCE && *b > MIN_FENCE => near(*a, *b),
            (Reply::Bulk(a), Reply::Bulk(b)) => match (fence(a), fence(b)) {
                (Some(a), Some(b)) => near(a, b),
                _ => a == b,
            },
            // A refusal: the token of the holder, and its TTL.
            (Reply::Aggregate('*', a), Reply::Aggregate('*', b)) => match (&a[..], &b[..]) {
                ([value, left, full @ ..], [other, right @ Reply::Int(_), also @ ..]) => {
                    value == other && full == also && left.agrees(right, true)
                }
                _ => a == b,
            },
            (a, b) => a == b,
        }
    }
}

/// A Unix time in the past, in microseconds. Larger numbers are treated as fences.
const MIN_FENCE: i64 = 1_700_000_000_000_000;

/// Parses a fence counter. Returns `None` unless it is above [`MIN_FENCE`].
fn fence(text: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(text).ok()?;
    text.parse().ok().filter(|fence| *fence > MIN_FENCE)
}

fn near(a: i64, b: i64) -> bool {
    a.abs_diff(b) < 1_000_000
}

/// A connection to a real server.
struct RealConnection(BufReader<UnixStream>);

impl RealConnection {
    fn connect(server: &Server) -> Result<RealConnection, Failure> {
        let stream = UnixStream::connect(server.socket_path())?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        Ok(RealConnection(BufReader::new(stream)))
    }

    fn execute(&mut self, words: &[Vec<u8>]) -> Result<Reply, Failure> {
        self.send(words)?;
        Reply::read(&mut self.0)
    }

    fn send(&mut self, words: &[Vec<u8>]) -> Result<(), Failure> {
        let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            bytes.extend(format!("${}\r\n", word.len()).into_bytes());
            bytes.extend(word);
            bytes.extend(b"\r\n");
        }
        Ok(self.0.get_mut().write_all(&bytes)?)
    }

    /// Sends `PING` and returns all frames before its reply. These include the pushes caused by
    /// earlier commands.
    fn until_pong(&mut self) -> Result<Vec<Reply>, Failure> {
        self.send(&words(&["PING"]))?;
        let mut before = Vec::new();
        loop {
            match Reply::read(&mut self.0)? {
                Reply::Line(pong) if pong == "+PONG" => return Ok(before),
                other => before.push(other),
            }
        }
    }
}

/// A real and a simulated server, and a log of their commands.
struct ServerPair {
    real: RealConnection,
    fake: FakeServer,
    began: Instant,
    log: Vec<String>,
}

impl ServerPair {
    fn new(server: &Server, server_model: ServerModel) -> Result<ServerPair, Failure> {
        let mut real = RealConnection::connect(server)?;
        real.execute(&words(&["FLUSHALL"]))?;
        real.execute(&words(&["SCRIPT", "FLUSH"]))?;
        let mut fake = FakeServer::new(server_model);
        // The real server uses the clock of this machine.
        fake.set_clock(SystemTime::now().duration_since(UNIX_EPOCH)?);
        Ok(ServerPair {
            real,
            fake,
            began: Instant::now(),
            log: Vec::new(),
        })
    }

    /// Sends a command to both servers. Fails if their replies differ.
    fn compare(&mut self, command: &[Vec<u8>]) -> Result<(), Failure> {
        let name = command[0].to_ascii_uppercase();
        let mut real = self.real.execute(command)?;
        // Keep the simulated clock in sync with the real one.
        let now = Instant::now();
        self.fake.advance(now - self.began);
        self.began = now;
        let mut fake = Reply::read(&mut self.fake.execute(command).as_slice())?;
        if name == b"HELLO" {
            (real, fake) = (real.reduce_hello(), fake.reduce_hello());
        }
        if name == b"ZRANGEBYSCORE" {
            (real, fake) = (real.without_scores(), fake.without_scores());
        }
        self.log
            .push(format!("{} -> {real:?}", command_text(command)));
        if real.agrees(&fake, name == b"PTTL") {
            return Ok(());
        }
        let from = self.log.len().saturating_sub(25);
        Err(format!(
            "the simulated server replied {fake:?}\n{}",
            self.log[from..].join("\n")
        )
        .into())
    }
}

fn words(words: &[&str]) -> Vec<Vec<u8>> {
    words.iter().map(|word| word.as_bytes().to_vec()).collect()
}

fn command_text(command: &[Vec<u8>]) -> String {
    let words = command.iter().map(|word| match word.len() {
        0..60 => String::from_utf8_lossy(word).into_owned(),
        _ => format!("{}..", String::from_utf8_lossy(&word[..20])),
    });
    words.collect::<Vec<_>>().join(" ")
}

/// Generates random commands.
struct Generator(Rng);

impl Generator {
    fn below(&mut self, bound: usize) -> usize {
        (self.0.next_u64() % bound as u64) as usize
    }

    fn pick(&mut self, from: &[&str]) -> Vec<u8> {
        from[self.below(from.len())].as_bytes().to_vec()
    }

    fn key(&mut self) -> Vec<u8> {
        self.pick(&["a", "b", "{c}"])
    }

    fn value(&mut self) -> Vec<u8> {
        self.pick(&[
            "one",
            "two",
            "one",
            "two",
            "",
            "tn1:t:0:me.s.1",
            "\u{fffd}\r\n$",
        ])
    }

    /// Returns a long or an invalid TTL, so that no key expires on only one of the servers.
    fn ttl(&mut self) -> Vec<u8> {
        let far = ["60000", "300000", "100", "7000000"];
        let wrong = [
            "0",
            "-1",
            "",
            "x",
            "1.5",
            "+60000",
            "060000",
            " 60000",
            "60000 ",
            "-0",
            "9223372036854775807",
            "9223372036854775808",
            "-9223372036854775808",
            "9223372036854775",
            "4611686018427387904",
            "18446744073709551615",
        ];
        match self.below(4) {
            0 => self.pick(&wrong),
            _ => self.pick(&far[..2]),
        }
    }

    fn random_case(&mut self, word: &str) -> Vec<u8> {
        match self.below(8) {
            0 => word.to_ascii_lowercase().into_bytes(),
            _ => word.as_bytes().to_vec(),
        }
    }

    fn set(&mut self) -> Vec<Vec<u8>> {
        let mut command = vec![self.random_case("SET"), self.key(), self.value()];
        let mut options: Vec<Vec<Vec<u8>>> = Vec::new();
        if self.below(3) == 0 {
            options.push(vec![self.random_case("NX")]);
        }
        if self.below(2) == 0 {
            options.push(vec![self.random_case("GET")]);
        }
        if self.below(3) == 0 {
            options.push(vec![self.random_case("IFEQ"), self.value()]);
        }
        match self.below(12) {
            0..=5 => options.push(vec![self.random_case("PX"), self.ttl()]),
            6 | 7 => options.push(vec![self.random_case("EX"), self.ttl()]),
            8 => {
                options.push(vec![self.random_case("EX"), b"100".to_vec()]);
                options.push(vec![self.random_case("PX"), self.ttl()]);
            }
            _ => {}
        }
        match self.below(24) {
            0 => options.push(vec![self.pick(&["PX", "EX", "IFEQ", "BOGUS", ""])]),
            1 => options.push(vec![self.pick(&["NX", "GET"])]),
            2 => options.push(vec![self.random_case("PX"), self.ttl()]),
            3 => options.push(vec![self.random_case("IFEQ"), self.value()]),
            _ => {}
        }
        while !options.is_empty() {
            let next = self.below(options.len());
            command.extend(options.swap_remove(next));
        }
        command
    }

    fn script(&mut self) -> Vec<Vec<u8>> {
        let script = [&RENEW, &REPLACE_TOKEN, &RELEASE][self.below(3)];
        let mut command = match self.below(2) {
            0 => vec![self.random_case("EVAL"), script.text.as_bytes().to_vec()],
            _ => vec![
                self.random_case("EVALSHA"),
                self.random_case(&script.sha.to_ascii_uppercase()),
            ],
        };
        if command[1].len() == 40 && self.below(3) > 0 {
            command[1] = script.sha.as_bytes().to_vec();
        }
        command.push(match self.below(16) {
            0 => self.pick(&["0", "2", "x", "-1", "", "01", "+1"]),
            _ => b"1".to_vec(),
        });
        command.extend([self.key(), self.value(), self.ttl(), self.value()]);
        match self.below(12) {
            0 => command.truncate(3 + self.below(4)),
            1 => command.push(self.value()),
            _ if command[1] == RELEASE.text.as_bytes() => command.truncate(5),
            _ => {}
        }
        command
    }

    /// Returns a call of the script for a forced release. The script relies on a valid number of
    /// keys and arguments.
    fn force_release(&mut self) -> Vec<Vec<u8>> {
        let script = match self.below(2) {
            0 => [
                self.random_case("EVAL"),
                FORCE_RELEASE.text.as_bytes().to_vec(),
            ],
            _ => [
                self.random_case("EVALSHA"),
                FORCE_RELEASE.sha.as_bytes().to_vec(),
            ],
        };
        let rest = [b"2".to_vec(), self.key(), self.key(), self.value()];
        let mut command: Vec<Vec<u8>> = script.into_iter().chain(rest).collect();
        if self.below(2) == 0 {
            command.push(self.value());
        }
        command
    }

    /// Returns a call of the script that releases during the minimum hold time. The tokens of the
    /// held lock come first.
    fn minimum_hold(&mut self) -> Vec<Vec<u8>> {
        let script = match self.below(2) {
            0 => [
                self.random_case("EVAL"),
                RELEASE_WITH_MIN_HOLD.text.as_bytes().to_vec(),
            ],
            _ => [
                self.random_case("EVALSHA"),
                RELEASE_WITH_MIN_HOLD.sha.as_bytes().to_vec(),
            ],
        };
        let mut command: Vec<Vec<u8>> = script.into_iter().collect();
        command.extend([b"1".to_vec(), self.key(), self.value()]);
        command.extend([
            self.pick(&["60000", "300000"]),
            self.pick(&["1", "1", "2", "0"]),
        ]);
        for _ in 0..1 + self.below(3) {
            command.push(self.value());
        }
        command
    }

    /// Returns the key of a fence counter. Other commands avoid these keys, because their digits
    /// differ between the servers.
    fn counter(&mut self) -> Vec<u8> {
        self.pick(&["f", "f", "g"])
    }

    /// Returns a fenced attempt, or a command on a fence counter.
    fn fenced(&mut self) -> Vec<Vec<u8>> {
        let counters = [
            "0",
            "5",
            "007",
            "9007199254740990",
            "9007199254740993",
            "99999999999999999999999",
            "",
            "x",
            "-5",
            "0x10",
            "1e15",
            " 1",
        ];
        match self.below(8) {
            0 => {
                return vec![
                    self.random_case("SET"),
                    self.counter(),
                    self.pick(&counters),
                ];
            }
            1 => return vec![self.random_case("DEL"), self.counter()],
            2 => return vec![self.pick(&["GET", "PTTL"]), self.counter()],
            3 if self.below(4) == 0 => {
                return vec![b"RPUSH".to_vec(), self.counter(), b"x".to_vec()];
            }
            _ => {}
        }
        let mut command = match self.below(2) {
            0 => vec![
                self.random_case("EVAL"),
                ACQUIRE_FENCED.text.as_bytes().to_vec(),
            ],
            _ => vec![
                self.random_case("EVALSHA"),
                ACQUIRE_FENCED.sha.as_bytes().to_vec(),
            ],
        };
        let floor = self.pick(&["0", "0", "5", "9007199254740990"]);
        let (key, counter) = (self.key(), self.counter());
        command.extend([b"2".to_vec(), key, counter, self.value()]);
        command.extend([self.pick(&["60000", "300000"]), floor]);
        if self.below(2) == 0 {
            command.push(self.value());
        }
        command
    }

    /// Returns a queue entry with a long lease, or an empty string for no entry.
    fn entry(&mut self) -> Vec<u8> {
        self.pick(&["60000 one", "60000 two", "300000 three", "300000 four", ""])
    }

    /// Returns a fair attempt, a hand-over, or a command on a queue.
    fn queued(&mut self) -> Vec<Vec<u8>> {
        let queue = self.pick(&["q", "q", "r"]);
        let alive = [&queue[..], b"+"].concat();
        match self.below(12) {
            0 => return vec![self.pick(&["TYPE", "EXISTS", "PTTL", "GET"]), queue],
            1 => return vec![self.pick(&["TYPE", "EXISTS", "PTTL", "DEL"]), alive],
            2 if self.below(8) == 0 => return vec![b"RPUSH".to_vec(), queue, b"x".to_vec()],
            _ => {}
        }
        // The ages are far apart, so that both servers sort the waiters in the same order.
        let age = self.pick(&["0", "0", "10000000", "20000000"]);
        let key = self.key();
        let (script, rest) = match self.below(2) {
            0 => {
                let keys = [b"4".to_vec(), key, queue, alive, self.counter()];
                let ttl = self.pick(&["60000", "300000"]);
                let floor = self.pick(&["", "", "0", "9007199254740990"]);
                let arguments = [self.value(), ttl, self.entry(), age, floor];
                let max_waiters = match self.below(2) {
                    0 => vec![],
                    _ => vec![self.pick(&["1", "1", "2"])],
                };
                (
                    &ACQUIRE_FAIR,
                    [&keys[..], &arguments, &max_waiters].concat(),
                )
            }
            _ => {
                let keys = [b"3".to_vec(), key, queue, alive];
                let arguments = [self.entry(), self.entry(), age, self.pick(&["0", "1", "2"])];
                let mut rest = [&keys[..], &arguments].concat();
                for _ in 0..self.below(3) {
                    rest.push(self.pick(&["one", "two", "three"]));
                }
                (&HAND_OVER, rest)
            }
        };
        let command = match self.below(2) {
            0 => [self.random_case("EVAL"), script.text.as_bytes().to_vec()],
            _ => [self.random_case("EVALSHA"), script.sha.as_bytes().to_vec()],
        };
        command.into_iter().chain(rest).collect()
    }

    /// Returns a command on a shared lock. Each holder has a different lease, so that both servers
    /// sort the holders in the same order.
    fn shared(&mut self) -> Vec<Vec<u8>> {
        let (queue, alive) = (b"s".to_vec(), b"s+".to_vec());
        let key = match self.below(8) {
            0 => self.key(),
            _ => b"{s}".to_vec(),
        };
        let words = ["tn1:one 60000", "tn1:two 120000", "tn1:three 180000"];
        let (token, ttl) = words[self.below(3)].split_once(' ').unwrap_or_default();
        let (token, ttl) = (token.as_bytes().to_vec(), ttl.as_bytes().to_vec());
        let limit = self.pick(&["*", "*", "2", "3"]);
        let entry = [b"240000 tn1:four ", &limit[..]].concat();
        let entry = match self.below(3) {
            0 => entry,
            1 => self.pick(&["300000 tn1:five *", "360000 tn1:six"]),
            _ => Vec::new(),
        };
        let floor = self.pick(&["", "", "0"]);
        let age = self.pick(&["0", "10000000", "20000000"]);
        let (script, rest) = match self.below(8) {
            0 => return vec![b"ZRANK".to_vec(), key, token],
            1 => {
                let words = [
                    "ZRANGEBYSCORE",
                    "(0",
                    "+inf",
                    "LIMIT",
                    "0",
                    "100",
                    "WITHSCORES",
                ];
                let mut command: Vec<_> = words.map(|word| word.as_bytes().to_vec()).into();
                command.insert(1, key);
                return command;
            }
            2 => return vec![self.pick(&["TYPE", "PTTL", "GET", "DEL"]), key],
            3 => {
                let rest = [b"1".to_vec(), key, token.clone(), ttl, token, limit];
                (&RENEW_SHARED, rest.to_vec())
            }
            4 => {
                let entries = [entry, Vec::new(), b"0".to_vec(), b"1".to_vec()];
                let keys = [b"3".to_vec(), key, queue, alive];
                (&HAND_OVER, [&keys[..], &entries, &[token]].concat())
            }
            _ => {
                let keys = [b"4".to_vec(), key, queue, alive, b"sf".to_vec()];
                let mut arguments = vec![token, ttl, entry, age, floor];
                if self.below(5) > 0 {
                    arguments.extend([b"0".to_vec(), limit]);
                    arguments.extend((self.below(3) == 0).then(|| b"tn1:two".to_vec()));
                }
                (&ACQUIRE_FAIR, [&keys[..], &arguments].concat())
            }
        };
        let start = [b"EVAL".to_vec(), script.text.as_bytes().to_vec()];
        start.into_iter().chain(rest).collect()
    }

    /// Returns a change of a stored result, or a command on its key.
    fn result(&mut self) -> Vec<Vec<u8>> {
        let (key, token, result) = (self.key(), self.value(), b"result".to_vec());
        let mut command = match self.below(8) {
            0..=2 => return vec![self.pick(&["GET", "PTTL"]), result],
            3 => return vec![b"RPUSH".to_vec(), result, b"x".to_vec()],
            4 => words(&["EVALSHA", CHANGE_RESULT.sha, "2"]),
            _ => words(&["EVAL", CHANGE_RESULT.text, "2"]),
        };
        command.extend([key, result, token]);
        if self.below(4) > 0 {
            command.extend([self.value(), self.pick(&["60000", "300000"])]);
        }
        command
    }

    fn command(&mut self) -> Vec<Vec<u8>> {
        match self.below(18) {
            0 | 1 => return self.fenced(),
            2 | 3 => return self.queued(),
            4 => return self.minimum_hold(),
            5 | 6 => return self.shared(),
            7 | 8 => return self.result(),
            _ => {}
        }
        let mut command = match self.below(40) {
            0..=11 => self.set(),
            12..=19 => self.script(),
            20 if self.below(2) == 0 => self.force_release(),
            20 => {
                let mut place = || self.pick(&["0", "1", "-1", "-3", "255", "x"]);
                let (start, end) = (place(), place());
                vec![self.random_case("GETRANGE"), self.key(), start, end]
            }
            21 | 22 => vec![self.random_case("GET"), self.key()],
            23..=26 => vec![self.random_case("PTTL"), self.key()],
            27 => vec![self.random_case("EXISTS"), self.key()],
            28 | 29 => vec![self.random_case("DEL"), self.key()],
            30 | 31 => vec![
                self.random_case("DELEX"),
                self.key(),
                self.random_case("IFEQ"),
                self.value(),
            ],
            32 | 33 => vec![self.random_case("DELIFEQ"), self.key(), self.value()],
            34 => vec![self.random_case("RPUSH"), self.key(), self.value()],
            35 => words(&["SCRIPT", "FLUSH"]),
            36 => vec![
                self.random_case("HELLO"),
                self.pick(&["2", "3", "2", "3", "4", "x", "1", ""]),
            ],
            37 => vec![self.pick(&["NOSUCH", "", "TENURE", "DELX"]), self.key()],
            38 => vec![self.random_case("DELEX"), self.key()],
            _ => vec![self.random_case("PING")],
        };
        if self.below(40) == 0 {
            // Remove or add an argument.
            match self.below(2) {
                0 if command.len() > 1 => drop(command.pop()),
                // For these commands, an extra argument can give a valid form that the client never
                // sends.
                _ if !["DEL", "EXISTS", "PING", "RPUSH", "HELLO", "SCRIPT"]
                    .iter()
                    .any(|name| command[0].eq_ignore_ascii_case(name.as_bytes())) =>
                {
                    command.push(self.value());
                }
                _ => {}
            }
        }
        command
    }
}

/// Runs a test on each selected kind of server, with its model. The test returns the number of
/// commands that it has compared.
fn on_each_server(
    test: impl Fn(&Server, ServerModel) -> Result<usize, Failure>,
) -> Result<(), Failure> {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let commands = test(&server, model_of(kind)).inspect_err(|_| println!("on {kind}"))?;
        println!("{kind}: {commands} commands had the same replies");
    }
    Ok(())
}

#[test]
fn simulated_server_replies_like_a_real_one() -> Result<(), Failure> {
    on_each_server(|server, server_model| {
        let mut failures = Vec::new();
        for seed in 0..SEQUENCES {
            let mut generator = Generator(Rng::new(seed));
            let mut pair = ServerPair::new(server, server_model)?;
            for _ in 0..COMMANDS {
                let command = generator.command();
                if let Err(error) = pair.compare(&command) {
                    failures.push(format!("seed {seed}: {error}"));
                    break;
                }
            }
        }
        match failures.first() {
            None => Ok(SEQUENCES as usize * COMMANDS),
            Some(first) => Err(format!(
                "{} of {SEQUENCES} sequences differ; {first}",
                failures.len()
            )
            .into()),
        }
    })
}

#[test]
fn rule_s16_simulated_wait_without_replicas_matches_a_real_server() -> Result<(), Failure> {
    on_each_server(|server, server_model| {
        let mut pair = ServerPair::new(server, server_model)?;
        let all = [
            "SET a b",
            "WAIT 1 1",
            "WAIT 0 1",
            "WAIT one 1",
            "WAIT 1 -1",
            "WAIT 1",
            "WAITAOF 0 1 1",
            "WAITAOF 0 0 1",
            "WAITAOF 1 1 1",
            "WAITAOF 1 1",
        ];
        for line in all {
            let command: Vec<&str> = line.split(' ').collect();
            pair.compare(&words(&command))?;
        }
        Ok(all.len())
    })
}

#[test]
fn rule_s25_only_the_holder_changes_a_result_even_on_a_full_server() -> Result<(), Failure> {
    on_each_server(|server, server_model| {
        let mut pair = ServerPair::new(server, server_model)?;
        pair.compare(&words(&["SET", "a", "mine", "PX", "600000"]))?;
        pair.real
            .execute(&words(&["CONFIG", "SET", "maxmemory", "1"]))?;
        pair.fake.server_mode(ServerMode::OutOfMemory);
        pair.compare(&words(&["SET", "b", "refused"]))?;
        assert_eq!(pair.real.execute(&words(&["EXISTS", "b"]))?, Reply::Int(0));
        let changes: [(&[&str], Option<&str>); 7] = [
            (&["other", "foreign", "60000"], None),
            (&["mine", "started", "60000"], Some("started")),
            (&["mine", "done", "300000"], Some("done")),
            (&["other"], Some("done")),
            (&["mine"], None),
            (&["mine", "done", "60000"], Some("done")),
            (&[""], None),
        ];
        for (arguments, expected) in changes {
            let start = ["EVAL", CHANGE_RESULT.text, "2", "a", "result"];
            let comparison = pair.compare(&words(&[&start[..], arguments].concat()));
            let expected =
                expected.map_or(Reply::Line("$-1".into()), |text| Reply::Bulk(text.into()));
            assert_eq!(pair.real.execute(&words(&["GET", "result"]))?, expected);
            comparison?;
            pair.compare(&words(&["GET", "result"]))?;
            pair.compare(&words(&["PTTL", "result"]))?;
        }
        Ok(pair.log.len())
    })
}

#[test]
fn simulated_keys_expire_like_real_ones() -> Result<(), Failure> {
    on_each_server(|server, server_model| {
        let mut generator = Generator(Rng::new(7));
        let mut commands = 0;
        for round in 0..24 {
            let mut pair = ServerPair::new(server, server_model)?;
            let ms = (20 + generator.below(31)).to_string();
            let writes: Vec<Vec<&str>> = match round % 4 {
                0 => vec![vec!["SET", "a", "one", "PX", &ms]],
                1 => vec![vec!["SET", "a", "one", "NX", "GET", "PX", &ms]],
                2 => vec![
                    vec!["SET", "a", "one", "EX", "100"],
                    vec!["EVAL", RENEW.text, "1", "a", "one", &ms],
                ],
                _ if round % 8 == 3 => vec![
                    vec!["SET", "b", "tn1:p:0:me.s.1", "PX", "70000"],
                    vec!["EVAL", FORCE_RELEASE.text, "2", "b", "a", "by"],
                    vec!["PEXPIRE", "a", &ms],
                ],
                _ => vec![
                    vec!["SET", "a", "one"],
                    vec!["EVAL", REPLACE_TOKEN.text, "1", "a", "one", &ms, "two"],
                ],
            };
            for write in &writes {
                pair.compare(&words(write))?;
            }
            std::thread::sleep(Duration::from_millis(60));
            let read = ["GET", "PTTL", "EXISTS", "DEL"][generator.below(4)];
            pair.compare(&words(&[read, "a"]))?;
            pair.compare(&words(&["SET", "a", "new", "NX", "PX", "60000"]))?;
            pair.compare(&words(&["GET", "a"]))?;
            pair.compare(&words(&["PTTL", "a"]))?;
            commands += writes.len() + 4;
        }
        Ok(commands)
    })
}

/// Checks that the comparison can fail.
#[test]
fn comparison_detects_the_wrong_server_model() -> Result<(), Failure> {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        // Only Valkey 9 has `DELIFEQ`.
        let wrong = match model_of(kind) {
            ServerModel::Valkey9 => ServerModel::Valkey8,
            _ => ServerModel::Valkey9,
        };
        let mut pair = ServerPair::new(&server, wrong)?;
        let differs = pair.compare(&words(&["DELIFEQ", "a", "one"])).unwrap_err();
        assert!(differs.to_string().contains("DELIFEQ"), "{differs}");
        let mut pair = ServerPair::new(&server, model_of(kind))?;
        pair.compare(&words(&["SET", "a", "one", "PX", "60000"]))?;
        pair.fake.advance(Duration::from_secs(5));
        assert!(pair.compare(&words(&["PTTL", "a"])).is_err());
    }
    Ok(())
}
