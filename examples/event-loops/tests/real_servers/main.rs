//! Runs the example programs against real servers, and checks their output and the keys on the
//! server.

mod failovers;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tenure_support::assert_in_time;
use tenure_support::servers::redis::faults::ServerFault;
use tenure_support::{
    Cluster, Cut, Failure, Proxy, Reply, Sentinels, Server, ServerVersion, Side, eventually,
    key_of, out_of_time, wait_until,
};

type Outcome = Result<(), Failure>;

/// Long enough for every step of these tests, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);

/// How the programs report a lease that has expired.
const EXPIRED: &str = "lost: no renewal was confirmed in time";

/// A running program. It is killed on drop.
struct Program {
    child: Child,
    input: Option<ChildStdin>,
    lines: Receiver<String>,
}

impl Program {
    fn start(path: &str, arguments: &[&str]) -> Result<Self, Failure> {
        let mut child = Command::new(path)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = child.stdout.take().ok_or("no output")?;
        let (send, lines) = channel();
        thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                send.send(line).ok();
            }
        });
        let input = child.stdin.take();
        Ok(Self {
            child,
            input,
            lines,
        })
    }

    /// Waits for a line that starts with `prefix`, and returns it.
    fn wait_for_line(&self, prefix: &str) -> Result<String, Failure> {
        self.wait_for_any_line(&[prefix])
    }

    fn wait_for_any_line(&self, prefixes: &[&str]) -> Result<String, Failure> {
        let mut other_lines = Vec::new();
        loop {
            match self.lines.recv_timeout(TIMEOUT) {
                Ok(line) if prefixes.iter().any(|it| line.starts_with(it)) => return Ok(line),
                // On an overloaded machine, a lease can expire while a test waits for a renewal.
                Ok(line) if line.starts_with(EXPIRED) => {
                    return Err(out_of_time(format!("{line}, after {other_lines:?}")));
                }
                Ok(line) => other_lines.push(line),
                Err(_) => return Err(format!("expected {prefixes:?}, got {other_lines:?}").into()),
            }
        }
    }

    fn type_line(&mut self, line: &str) -> Outcome {
        let input = self.input.as_mut().ok_or("its input has ended")?;
        Ok(writeln!(input, "{line}")?)
    }

    /// Closes the input of the program, waits until it exits, and returns its exit status.
    fn end(mut self) -> Result<i32, Failure> {
        drop(self.input.take());
        let mut status = None;
        eventually(TIMEOUT, || {
            status = self.child.try_wait().ok().flatten();
            status.is_some()
        });
        Ok(status
            .and_then(|status| status.code())
            .ok_or("the program did not exit")?)
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// Makes the server refuse writes until a client has tried one.
fn refuse_a_renewal(server: &Server) -> Outcome {
    let mut client = server.client()?;
    let began = Instant::now();
    ServerFault::NoReplicas.enter(server)?;
    let has_refused = eventually(TIMEOUT, || {
        client
            .info("errorstats")
            .is_ok_and(|errors| errors.contains("NOREPLICAS"))
    });
    ServerFault::NoReplicas.leave(server)?;
    // A longer fault can cost a correct program its locks.
    assert_in_time!(has_refused && began.elapsed() < Duration::from_millis(1_200));
    Ok(())
}

/// Tests a program that prints `held`, `renewed` and `lost` on separate lines.
fn check_renewal_and_loss(path: &str, address: impl Fn(&Proxy) -> String) -> Outcome {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        let proxy = Proxy::start(server.addr())?;
        // Replies arrive one byte at a time.
        proxy.trickle(Side::ToClient, true);
        let key = key_of("a");

        // The program acquires and renews the lock, and renews it again after a reconnect.
        let program = Program::start(path, &[&address(&proxy), "a"])?;
        program.wait_for_line("held")?;
        program.wait_for_line("renewed")?;
        assert!(client.exists(&key)?);
        let connections = proxy.counts().connections;
        proxy.cut(Cut::Reset);
        program.wait_for_line("renewed")?;
        // On a busy machine, a connection attempt can time out, so there may be several new
        // connections.
        assert!(proxy.counts().connections > connections);
        assert_eq!(program.end()?, 0);
        assert!(!client.exists(&key)?);

        // If the key is deleted, the program reports the loss and does not create the key again.
        let program = Program::start(path, &[&address(&proxy), "a"])?;
        program.wait_for_line("held")?;
        assert!(client.del(&key)?);
        let lost = program.wait_for_line("lost")?;
        assert_eq!(
            lost,
            "lost: its key was deleted, evicted or flushed on the server, or its database session has ended"
        );
        assert_eq!(program.end()?, 1);
        assert!(!client.exists(&key)?);

        // If the server stops replying, the program reports the loss before the key expires.
        let program = Program::start(path, &[&address(&proxy), "a"])?;
        program.wait_for_line("held")?;
        proxy.black_hole(true);
        let lost = program.wait_for_line("lost")?;
        assert!(lost.starts_with(EXPIRED), "{lost}");
        assert!(client.exists(&key)?);
        proxy.black_hole(false);
        assert_eq!(program.end()?, 1);
        assert!(!client.exists(&key)?);
    }
    Ok(())
}

#[test]
fn poll_keeps_one_lease() -> Outcome {
    check_renewal_and_loss(env!("CARGO_BIN_EXE_poll"), Proxy::url)
}

#[test]
fn poll_takes_its_settings_from_the_url() -> Outcome {
    let kind = ServerVersion::selected().pop().ok_or("no server")?;
    let server = Server::start(kind, &[])?;
    let mut client = server.client()?;
    client.ok(&["SELECT", "2"])?;
    client.config_set("requirepass", "p@ss")?;
    let url = format!("redis://:p%40ss@{}/2?prefix=app:", server.addr());
    let program = Program::start(env!("CARGO_BIN_EXE_poll"), &[&url, "a"])?;
    program.wait_for_line("held")?;
    assert_in_time!(client.exists("app:a")?);

    for scheme in ["rediss", "redis+cluster", "etcd"] {
        let config = tenure_client::Config::from_url(&format!("{scheme}://{}", server.addr()))?;
        let host = tenure_event_loops::TcpHost::new(server.addr())?;
        assert!(config.step_driver(host).is_err(), "{scheme}");
    }
    Ok(())
}

#[test]
fn own_connection_keeps_a_lease_between_other_commands() -> Outcome {
    let path = env!("CARGO_BIN_EXE_own_connection");
    check_renewal_and_loss(path, Proxy::url)?;
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        let mut first = Program::start(path, &[&server.url(), "journal"])?;
        first.wait_for_line("held")?;
        let mut second = Program::start(path, &[&server.url(), "journal"])?;
        second.type_line("of the second")?;
        first.type_line("of the first")?;
        first.type_line("of the first, too")?;
        first.wait_for_line("renewed")?;
        assert_eq!(first.end()?, 0);
        second.wait_for_line("held")?;
        assert_eq!(second.end()?, 0);

        let journal = client.ok(&["LRANGE", "journal", "0", "-1"])?;
        let mut lines = Vec::from_iter(journal.parts().iter().map(Reply::text));
        lines.dedup();
        assert_eq!(
            lines,
            ["of the first", "of the first, too", "of the second"]
        );
        // The program appends a line again if the reply is late.
        assert_in_time!(journal.parts().len() == lines.len(), "{}", journal.text());
    }
    Ok(())
}

#[test]
fn own_connection_renews_during_a_backlog() -> Outcome {
    let kind = ServerVersion::selected().pop().ok_or("no server")?;
    let server = Server::start(kind, &[])?;
    let mut client = server.client()?;
    let proxy = Proxy::start(server.addr())?;
    proxy.delay(Side::ToClient, Duration::from_millis(10));
    client.set(&key_of("a"), "rival", None)?;

    // These lines take longer than a lease.
    let mut program = Program::start(env!("CARGO_BIN_EXE_own_connection"), &[&proxy.url(), "a"])?;
    for _ in 0..300 {
        program.type_line("line")?;
    }
    wait_until("the program waits", || client.calls("set").unwrap() > 5);
    client.del(&key_of("a"))?;
    program.wait_for_line("renewed")?;
    program.wait_for_line("renewed")?;
    assert_in_time!(program.end()? == 0);
    assert!(client.ok(&["LRANGE", "journal", "0", "-1"])?.parts().len() >= 300);
    Ok(())
}

#[test]
fn own_frames_fails_without_the_password() -> Outcome {
    let kind = ServerVersion::selected().pop().ok_or("no server")?;
    let server = Server::start(kind, &[])?;
    server.client()?.config_set("requirepass", "secret")?;
    let address = server.addr().to_string();
    let program = Program::start(env!("CARGO_BIN_EXE_own_frames"), &[&address, "a"])?;
    program.wait_for_line("failed")?;
    assert_eq!(program.end()?, 1);
    Ok(())
}

#[test]
fn own_frames_keeps_one_lease() -> Outcome {
    check_renewal_and_loss(env!("CARGO_BIN_EXE_own_frames"), |proxy| {
        proxy.addr().to_string()
    })
}

#[test]
fn thousand_renews_many_in_few_writes() -> Outcome {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        let proxy = Proxy::start(server.addr())?;
        let address = proxy.addr().to_string();
        let program = Program::start(env!("CARGO_BIN_EXE_thousand"), &[&address])?;
        // On an overloaded machine, a lease can expire. Any other loss is final.
        let wait_for_line = |prefix| {
            let line = program.wait_for_any_line(&[prefix, "lost: "])?;
            assert_in_time!(!line.starts_with("lost: Expired"), "{line}");
            assert!(line.starts_with(prefix), "{line}");
            Ok::<_, Failure>(line)
        };
        wait_for_line("1000 held")?;
        // All locks are still held after a refused renewal and a reconnect.
        refuse_a_renewal(&server)?;
        proxy.cut(Cut::Reset);
        let key_count = client.keys()?.len();
        let line = wait_for_line("5")?;
        assert_eq!(key_count, 1000);
        let numbers: Vec<u32> = line
            .split(' ')
            .filter_map(|word| word.parse().ok())
            .collect();
        let [renewals, writes] = numbers[..] else {
            return Err(line.into());
        };
        assert_in_time!(renewals >= 5000 && writes * 10 < renewals, "{line}");
        assert_eq!(wait_for_line("1000 released")?, "1000 released, 0 lost");
        assert_eq!(program.end()?, 0);
        assert!(client.keys()?.is_empty());
    }
    Ok(())
}

#[test]
fn embedded_opens_the_valve_while_it_holds() -> Outcome {
    let path = env!("CARGO_BIN_EXE_embedded");
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        let proxy = Proxy::start(server.addr())?;
        proxy.trickle(Side::ToClient, true);
        let address = proxy.addr().to_string();
        let key = key_of("valve");

        let first = Program::start(path, &[&address, "valve"])?;
        first.wait_for_line("open")?;
        let second = Program::start(path, &[&address, "valve"])?;
        proxy.cut(Cut::Fin);
        assert_eq!(first.end()?, 0);
        second.wait_for_line("open")?;
        // The valve closes before the key can expire.
        proxy.black_hole(true);
        second.wait_for_line("closed")?;
        assert!(client.exists(&key)?);
        proxy.black_hole(false);
        assert_eq!(second.end()?, 0);
        assert!(!client.exists(&key)?);
    }
    Ok(())
}

#[test]
fn leader_counts_with_each_kind_of_url() -> Outcome {
    let kind = ServerVersion::selected().pop().ok_or("no server")?;
    let (server, sentinels) = (Server::start(kind, &[])?, Sentinels::start(kind)?);
    let cluster = Cluster::setup(kind).shape(3, 0).start()?;
    for url in [server.url(), sentinels.url(), cluster.url_with_seeds()] {
        Program::start(env!("CARGO_BIN_EXE_leader"), &[&url])?.wait_for_line("2")?;
    }
    Ok(())
}

/// The server's own log of the writes shows whether an earlier owner has written after a later one.
#[test]
fn shards_have_one_owner_through_a_kill_a_pause_and_a_drain() -> Outcome {
    let server = Server::start(ServerVersion::selected()[0], &[])?;
    let monitor = server.monitor()?;
    let start = |name| Program::start(env!("CARGO_BIN_EXE_shards"), &[&server.url(), name]);
    let signal =
        |program: &Program, signal| tenure_support::process::signal(program.child.id(), signal);
    let wait_until_shared_by = |programs: &[&Program]| {
        programs
            .iter()
            .for_each(|it| it.lines.try_iter().for_each(drop));
        let mut owners = BTreeMap::new();
        wait_until("each shard has an owner, and each program a shard", || {
            for (owner, program) in programs.iter().enumerate() {
                let shard = |line: String| (line.split(' ').nth(1).unwrap().to_owned(), owner);
                owners.extend(
                    program
                        .lines
                        .try_iter()
                        .filter(|it| it.contains("item"))
                        .map(shard),
                );
            }
            owners.len() == 16 && BTreeSet::from_iter(owners.values()).len() == programs.len()
        });
    };

    let (a, b, c) = (start("a")?, start("b")?, start("c")?);
    wait_until_shared_by(&[&a, &b, &c]);
    drop(a);
    wait_until_shared_by(&[&b, &c]);
    signal(&b, Signal::STOP);
    wait_until_shared_by(&[&c]);
    signal(&b, Signal::CONT);
    wait_until_shared_by(&[&b, &c]);
    assert_eq!(c.end()?, 0);
    wait_until_shared_by(&[&b]);
    assert_eq!(b.end()?, 0);

    let mut last = BTreeMap::new();
    let commands = monitor.commands();
    for write in commands
        .iter()
        .filter(|it| it.name() == "HSET" && it.arg(2) == "fence")
    {
        let new: (u64, u64) = (write.arg(3).parse()?, write.arg(5).parse()?);
        let old = last.insert(write.arg(1), new).unwrap_or_default();
        assert!(old.0 <= new.0 && old.1 <= new.1, "{old:?} before {new:?}");
    }
    assert!(!last.is_empty());
    Ok(())
}
