//! Tests that real servers notify waiters and holders.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use tenure_client::{Cause, Config, Locks};
use tenure_support::assert_in_time;
use tenure_support::{
    Client, CommandLog, Failure, Observed, Server, ServerVersion, TestClient, eventually, key_of,
};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

type Outcome = Result<(), Failure>;

/// The timeout for anything that a test expects to happen.
const LONG: Duration = Duration::from_secs(20);
/// Long enough that no lock is renewed or expires before a test times out.
const LEASE: Duration = Duration::from_mins(5);

fn runtime() -> Result<Runtime, Failure> {
    let mut builder = Builder::new_multi_thread();
    Ok(builder.worker_threads(2).enable_all().build()?)
}

/// Without polling, a waiter that misses its notification makes the test fail.
fn without_polling(url: &str) -> Result<Config, Failure> {
    Ok(Config::from_url(url)?.max_poll_interval(Duration::MAX))
}

/// Waits until the server has executed more than `count` `SET` commands.
fn wait_for_attempts(client: &mut Client, count: u64) -> Outcome {
    match eventually(LONG, || {
        client.calls("set").is_ok_and(|calls| calls > count)
    }) {
        true => Ok(()),
        false => Err("the waiter made no attempt".into()),
    }
}

async fn connect(url: &str) -> Result<Locks, Failure> {
    Ok(tenure_tokio::connect_config(&without_polling(url)?).await?)
}

/// Two clients take turns. Each release happens at a different point of the other client's request.
#[test]
fn rule_s9_none_of_5000_hand_overs_is_missed() -> Outcome {
    for kind in ServerVersion::selected() {
        let hand_overs = match kind {
            ServerVersion::Redis86 | ServerVersion::Valkey91 => 5_000,
            _ => 500,
        };
        let server = Server::start(kind, &[])?;
        runtime()?.block_on(async {
            let clients = [connect(&server.url()).await?, connect(&server.url()).await?];
            let mut held = clients[0].lock("a").lease(LEASE).acquire().await?;
            for turn in 1..=hand_overs {
                let acquiring = clients[turn % 2].lock("a").lease(LEASE).acquire();
                let acquiring = tokio::spawn(acquiring);
                // The pauses range from zero to more than a round trip.
                let pause = Duration::from_micros((turn * 7 % 50 * 8) as u64);
                let until = Instant::now() + pause;
                while Instant::now() < until {
                    tokio::task::yield_now().await;
                }
                assert_in_time!(held.release().await?.confirmed);
                let woken = timeout(LONG, acquiring).await;
                held = woken.map_err(|_| format!("{kind}: hand-over {turn} was missed"))???;
            }
            Ok::<_, Failure>(())
        })?;
        let sent = server
            .client()?
            .info_field("stats", "tracking_total_keys")?;
        assert!(sent.is_some());
    }
    Ok(())
}

/// A blocking client must not pause reading while a request waits for a notification.
#[test]
fn rule_s9_none_of_500_hand_overs_between_threads_is_missed() -> Outcome {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let config = without_polling(&server.url())?;
        let clients = [
            tenure_blocking::connect_config(&config)?,
            tenure_blocking::connect_config(&config)?,
        ];
        thread::scope(|scope| {
            for locks in &clients {
                scope.spawn(|| {
                    for _ in 0..500 {
                        let began = Instant::now();
                        let lock = locks
                            .request("a")
                            .lease(LEASE)
                            .wait(2 * LONG)
                            .acquire()
                            .unwrap();
                        // The last attempt of the wait would find the lock free too.
                        assert_in_time!(began.elapsed() < LONG * 3 / 2);
                        assert_in_time!(lock.release().unwrap().confirmed);
                    }
                });
            }
        });
    }
    Ok(())
}

#[test]
fn rule_s9_every_command_that_frees_the_lock_wakes_a_waiter() -> Outcome {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        let commands: [&[&str]; 5] = [
            &["DEL", "lock:a"],
            &["UNLINK", "lock:a"],
            &["PEXPIRE", "lock:a", "1"],
            &["FLUSHALL"],
            &["FLUSHDB", "ASYNC"],
        ];
        let tenure = TestClient::start(&server.url(), |config| {
            config.max_poll_interval(Duration::MAX)
        })?;
        for command in commands {
            client.set(&key_of("a"), "theirs", Some(LEASE))?;
            let attempts = client.calls("set")?;
            let acquiring = tenure.spawn(tenure.locks().lock("a").lease(LEASE).acquire());
            wait_for_attempts(&mut client, attempts)?;
            client.ok(command)?;
            let lock = tenure.wait(acquiring)???;
            tenure.release(lock)?;
        }
    }
    Ok(())
}

/// The connection of a waiter is killed. The lock becomes free either before or after the client
/// reconnects.
#[test]
fn rule_s9_no_notification_is_missed_during_a_reconnect() -> Outcome {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        let tenure = TestClient::start(&server.url(), |config| {
            config.max_poll_interval(Duration::MAX)
        })?;
        for before in [true, false] {
            client.set(&key_of("a"), "theirs", Some(LEASE))?;
            let attempts = client.calls("set")?;
            let acquiring = tenure.spawn(tenure.locks().lock("a").lease(LEASE).acquire());
            wait_for_attempts(&mut client, attempts)?;
            let attempts = client.calls("set")?;
            let kill = ["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"];
            if before {
                // Use a transaction, so that the client cannot reconnect in between.
                client.ok(&["MULTI"])?;
                client.ok(&kill)?;
                client.ok(&["DEL", "lock:a"])?;
                client.ok(&["EXEC"])?;
            } else {
                client.ok(&kill)?;
                wait_for_attempts(&mut client, attempts)?;
                client.ok(&["DEL", "lock:a"])?;
            }
            let lock = tenure.wait(acquiring)???;
            tenure.release(lock)?;
        }
    }
    Ok(())
}

#[test]
fn holder_learns_of_a_deleted_or_replaced_key_without_a_renewal() -> Outcome {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        let tenure = TestClient::connect(&server.url(), "me")?;
        let commands: [(&[&str], Cause); 4] = [
            (&["DEL", "lock:a"], Cause::Gone),
            (&["SET", "lock:a", "theirs"], Cause::Replaced),
            (&["FLUSHALL"], Cause::Gone),
            (&["PEXPIRE", "lock:a", "1"], Cause::Gone),
        ];
        for (command, cause) in commands {
            let lock = tenure.hold("a", LEASE)?;
            let mut command_log = CommandLog::start(&server)?;
            client.ok(command)?;
            let lost = tenure.lost(&lock.held(), LONG)?;
            assert_eq!(lost.cause, cause, "{command:?}");
            // The client reads the key, the record of a forced release, and the key again. On a
            // busy machine, the read that starts notifications may be counted too. A changed TTL
            // causes one more read.
            let max_reads = if command[0] == "PEXPIRE" { 5 } else { 4 };
            let sent = command_log.all()?;
            let reads = sent.iter().filter(|seen| seen.name() == "GET").count();
            assert_in_time!((1..=max_reads).contains(&reads), "{sent:?}");
            drop(lock);
            client.ok(&["DEL", "lock:a"])?;
        }
    }
    Ok(())
}

#[test]
fn rule_s9_client_without_the_right_to_notifications_polls_and_reports_it_once() -> Outcome {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        client.ok(&[
            "ACL",
            "SETUSER",
            "plain",
            "on",
            ">word",
            "~*",
            "+@all",
            "-client|tracking",
        ])?;
        let url = format!("redis://plain:word@127.0.0.1:{}/", server.port());
        let tenure = TestClient::connect(&url, "me")?;
        let recorder = tenure.events();
        client.set(&key_of("a"), "theirs", Some(LEASE))?;
        let attempts = client.calls("set")?;
        let acquiring = tenure.spawn(tenure.locks().lock("a").lease(LEASE).acquire());
        // The waiter polls.
        wait_for_attempts(&mut client, attempts + 3)?;
        client.ok(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"])?;
        let attempts = client.calls("set")?;
        wait_for_attempts(&mut client, attempts + 3)?;
        client.del(&key_of("a"))?;
        let lock = tenure.wait(acquiring)???;
        tenure.release(lock)?;
        let reports = recorder.count(|event| matches!(event, Observed::NoNotifications(_)));
        assert_eq!(reports, 1, "{:?}", recorder.all());
    }
    Ok(())
}

/// The lock is held and renewed for 10 s. The waiters use almost no commands and CPU time, and each
/// one gets the lock afterwards.
#[test]
fn rule_s9_500_waiters_in_5_processes_send_almost_no_commands() -> Outcome {
    const HELD: Duration = Duration::from_secs(10);
    let kind = ServerVersion::selected()[0];
    let server = Server::start(kind, &[])?;
    let mut client = server.client()?;
    let tenure = TestClient::connect(&server.url(), "holder")?;
    let lock = tenure.hold("a", Duration::from_secs(30))?;
    let mut waiters = Vec::new();
    for _ in 0..5 {
        let mut waiter = Waiter::start(&server.url())?;
        assert_eq!(waiter.read_line()?, "connected");
        waiters.push(waiter);
    }
    let count = |client: &mut Client| -> Result<u64, Failure> {
        let processed = client.info_field("stats", "total_commands_processed")?;
        Ok(processed.ok_or("no count")?.parse()?)
    };
    let spent = |waiters: &[Waiter]| waiters.iter().map(Waiter::processor_time).sum::<Duration>();
    let commands = count(&mut client)?;
    waiters.iter_mut().try_for_each(Waiter::start_waiting)?;
    // The CPU time to start 500 tasks depends on the machine. The second half includes a renewal.
    thread::sleep(HELD / 2);
    let time = spent(&waiters);
    thread::sleep(HELD / 2);
    let sent = count(&mut client)? - commands;
    let busy = spent(&waiters).saturating_sub(time);
    println!("{kind}: {sent} commands in {HELD:?}, {busy:?} of CPU time in all five processes");
    assert!(lock.is_held() && tenure.events().renewals() > 0);
    // This includes the holder's renewals and the test's own `INFO`.
    assert_in_time!(sent <= 100, "{sent} commands");
    assert!(sent >= 10, "nobody waited");
    assert_in_time!(busy < HELD / 20, "{busy:?}");
    tenure.release(lock)?;
    for waiter in &mut waiters {
        assert_eq!(waiter.read_line()?, "done");
    }
    Ok(())
}

/// A process with a hundred waiters.
struct Waiter {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Waiter {
    fn start(url: &str) -> Result<Waiter, Failure> {
        let mut process = Command::new(env!("CARGO_BIN_EXE_tenure-child"))
            .args(["queue", url, "a"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let input = process.stdin.take().ok_or("no input")?;
        let output = BufReader::new(process.stdout.take().ok_or("no output")?);
        Ok(Waiter {
            process,
            input,
            output,
        })
    }

    fn start_waiting(&mut self) -> Outcome {
        Ok(writeln!(self.input, "go")?)
    }

    fn read_line(&mut self) -> Result<String, Failure> {
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        Ok(line.trim().to_owned())
    }

    /// Returns the CPU time that the process has used.
    fn processor_time(&self) -> Duration {
        let path = format!("/proc/{}/schedstat", self.process.id());
        let stat = std::fs::read_to_string(path).expect("/proc is readable");
        let nanos = stat.split(' ').next().and_then(|field| field.parse().ok());
        Duration::from_nanos(nanos.expect("a number"))
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
