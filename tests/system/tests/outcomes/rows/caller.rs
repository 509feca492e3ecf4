//! Outcomes that the caller causes: it drops a guard, shuts a runtime down, or is suspended.

use std::assert_matches;
use std::future::Future as _;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::pin::{Pin, pin};
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::task::{Context as Task, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tenure_client::{Acquire, Cause, Error, Lock, Locks, ReleaseError};
use tokio::runtime::{Builder, Runtime};

use super::Test;
use tenure_support::assert_in_time;
use tenure_support::servers::redis::tenure::{CommandLog, LONG, Observed, TestClient, key_of};
use tenure_support::{Client, Failure, Proxy, Server, ServerVersion, Side, eventually};

pub(super) const ALL: &[(&str, Test)] = &[
    ("guard-dropped-at-the-end-of-main", at_the_end_of_main),
    (
        "guard-dropped-after-the-runtime-ended",
        after_the_runtime_ended,
    ),
    (
        "runtime-ended-under-living-locks",
        runtime_ended_with_locks_in_use,
    ),
    ("process-slept-past-the-lease", slept_past_the_lease),
];

const NAME: &str = "orders";
const MINUTE: Duration = Duration::from_mins(1);
/// Enough for a round trip on a busy machine, and much shorter than the leases.
const SOON: Duration = Duration::from_secs(20);
/// How often a test that depends on a race is repeated.
const ROUNDS: usize = 20;

fn poll_once(future: &mut Pin<Box<Acquire>>) -> Poll<Result<Lock, Error>> {
    future.as_mut().poll(&mut Task::from_waker(Waker::noop()))
}

/// Checks that the key is deleted long before it would expire.
fn wait_until_deleted(client: &mut Client, key: &str) -> Result<(), Failure> {
    match eventually(SOON, || matches!(client.exists(key), Ok(false))) {
        true => Ok(()),
        false => Err(format!(
            "the key still exists, with a TTL of {:?}",
            client.pttl(key)?
        )
        .into()),
    }
}

/// A program may also end by a panic, which drops the guard.
fn at_the_end_of_main(kind: ServerVersion) -> Result<(), Failure> {
    let server = &Server::start(kind, &[])?;
    let mut client = server.client()?;
    let key = key_of(NAME);
    let panics = ["panic", "panic-of-threads", "panic-in-a-task"];
    let ends = ["end", "end-of-threads"].into_iter().chain(panics);
    for mode in ends.cycle().take(ROUNDS) {
        let mut program = ChildProgram::start(mode, &server.url())?;
        program.wait_for_line("held")?;
        assert!(client.exists(&key)?);
        program.write_line("go")?;
        let status = program.wait_for_exit()?;
        let errors = program.stderr()?;
        if panics.contains(&mode) {
            assert_eq!(status.code(), Some(101), "{mode}: {status}");
            assert!(errors.contains("panic requested by go"), "{mode}: {errors}");
            assert_eq!(errors.matches("panicked").count(), 1, "{mode}: {errors}");
        } else {
            assert!(status.success(), "{mode}: {errors}");
        }
        wait_until_deleted(&mut client, &key)?;
    }
    // The program ends even if the release gets no reply.
    let proxy = Proxy::start(server.addr())?;
    let mut program = ChildProgram::start("end", &proxy.url())?;
    program.wait_for_line("held")?;
    proxy.hold(Side::ToClient);
    program.write_line("go")?;
    assert!(program.wait_for_exit()?.success());
    wait_until_deleted(&mut client, &key)
}

/// Acquires a lock on a new runtime, which is single-threaded in even rounds and multi-threaded in
/// odd rounds.
fn acquire_on_new_runtime(round: usize, url: &str) -> Result<(Runtime, Locks, Lock), Failure> {
    let mut builder = match round % 2 {
        0 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    let runtime = builder.worker_threads(1).enable_all().build()?;
    let (locks, lock) = runtime.block_on(async {
        let locks = tenure_tokio::connect(url).await?;
        let lock = locks.lock(NAME).lease(MINUTE).acquire().await?;
        Ok::<_, Error>((locks, lock))
    })?;
    Ok((runtime, locks, lock))
}

fn after_the_runtime_ended(kind: ServerVersion) -> Result<(), Failure> {
    let server = &Server::start(kind, &[])?;
    let mut client = server.client()?;
    let key = key_of(NAME);
    // With this timeout, a drop that waits in vain takes at least a minute.
    let url = format!("{}?reply_timeout=5m", server.url());
    for round in 0..ROUNDS {
        let (runtime, locks, lock) = acquire_on_new_runtime(round, &url)?;
        assert!(lock.is_held() && client.exists(&key)?);
        drop(runtime);
        // The work may still be running. So the lock is reported as lost, but the key stays.
        assert!(!lock.is_held());
        assert_matches!(lock.check(), Err(Error::Lost(lost)) if lost.cause == Cause::Closed);
        assert!(client.exists(&key)?);
        let began = Instant::now();
        if round % 4 < 2 {
            drop(lock);
            drop(locks);
        } else {
            drop(locks);
            drop(lock);
        }
        assert_in_time!(began.elapsed() < SOON);
        wait_until_deleted(&mut client, &key)?;
    }
    for round in 0..ROUNDS {
        let mode = ["after-runtime", "after-runtime-of-threads"][round % 2];
        let mut program = ChildProgram::start(mode, &server.url())?;
        program.wait_for_line("held")?;
        program.write_line("go")?;
        assert!(program.wait_for_exit()?.success());
        wait_until_deleted(&mut client, &key)?;
    }
    // If the connection is closed, the key is left to expire. The drop does not wait for that.
    let (runtime, locks, lock) = acquire_on_new_runtime(0, &server.url())?;
    client.ok(&["CLIENT", "KILL", "TYPE", "NORMAL"])?;
    let mut client = server.client()?;
    drop(runtime);
    drop(lock);
    drop(locks);
    assert!(client.pttl(&key)? > Some(MINUTE / 2));
    Ok(())
}

fn runtime_ended_with_locks_in_use(kind: ServerVersion) -> Result<(), Failure> {
    let server = &Server::start(kind, &[])?;
    let mut command_log = CommandLog::start(server)?;
    let mut client = server.client()?;
    for round in 0..ROUNDS {
        let (runtime, locks, lock) = acquire_on_new_runtime(round, &server.url())?;
        let mut waiting = Box::pin(locks.acquire(NAME));
        assert!(poll_once(&mut waiting).is_pending());
        let lost = pin!(lock.lost());
        drop(runtime);
        let mut task = Task::from_waker(Waker::noop());
        assert_matches!(poll_once(&mut waiting), Poll::Ready(Err(Error::Closed)));
        assert_matches!(lost.poll(&mut task), Poll::Ready(lost) if lost.cause == Cause::Closed);
        command_log.clear()?;
        let tried = pin!(locks.try_acquire("another")).poll(&mut task);
        assert_matches!(tried, Poll::Ready(Err(Error::Closed)));
        let mut waited = Box::pin(locks.acquire("another"));
        assert_matches!(poll_once(&mut waited), Poll::Ready(Err(Error::Closed)));
        let closed = pin!(locks.close()).poll(&mut task);
        assert!(closed.is_ready());
        assert_eq!(command_log.names("lock:another")?, [""; 0]);
        let released = pin!(lock.release()).poll(&mut task);
        assert_matches!(released, Poll::Ready(Err(ReleaseError::Lost(lost))) if lost.cause == Cause::Closed);
        wait_until_deleted(&mut client, &key_of(NAME))?;
    }
    Ok(())
}

fn slept_past_the_lease(kind: ServerVersion) -> Result<(), Failure> {
    process_is_stopped(kind)?;
    runtime_is_blocked(kind)
}

/// The process is stopped until its key has expired. In the second round, another client then takes
/// the lock.
fn process_is_stopped(kind: ServerVersion) -> Result<(), Failure> {
    let server = &Server::start(kind, &[])?;
    let mut client = server.client()?;
    let key = key_of(NAME);
    let mut command_log = CommandLog::start(server)?;
    for taken in [false, true] {
        let mut program = ChildProgram::start("sleep", &server.url())?;
        program.wait_for_line("held")?;
        program.wait_for_line("renewed")?;
        program.signal(Signal::STOP)?;
        assert!(eventually(LONG, || matches!(
            client.exists(&key),
            Ok(false)
        )));
        if taken {
            client.set(&key, "another's", Some(MINUTE))?;
        }
        // The client should have given up at two thirds of the lease. Wait, so that `late_by` is at
        // least 100 ms.
        thread::sleep(Duration::from_millis(100));
        command_log.clear()?;
        program.write_line("check")?;
        program.signal(Signal::CONT)?;
        let mut lines = [program.read_line()?, program.read_line()?];
        lines.sort();
        let [lost, no] = &lines[..] else {
            unreachable!()
        };
        assert_eq!(no, "no");
        let late_by: u64 = lost.strip_prefix("lost ").ok_or(lost.as_str())?.parse()?;
        assert!(late_by >= 100, "late by {late_by} ms");
        // The guard still exists, so the work may still be running.
        program.write_line("check")?;
        program.wait_for_line("no")?;
        command_log.assert_no_commands(&key, Duration::from_millis(600))?;
        program.write_line("end")?;
        assert!(program.wait_for_exit()?.success());
        // The loss was reported once, and no renewal followed.
        assert_eq!(program.remaining_output()?, "");
        let left = client.get(&key)?;
        assert_eq!(left.as_deref(), taken.then_some(&b"another's"[..]));
        client.del(&key)?;
    }
    Ok(())
}

/// The only thread of the runtime is blocked. Other threads still see when the validity ends.
fn runtime_is_blocked(kind: ServerVersion) -> Result<(), Failure> {
    let lease = Duration::from_secs(2);
    let server = &Server::start(kind, &[])?;
    let mut client = server.client()?;
    let key = key_of(NAME);
    let mut command_log = CommandLog::start(server)?;
    let tenure = TestClient::connect(&server.url(), "me")?;
    let lock = tenure.hold(NAME, lease)?;
    let held = lock.held();
    let (wake, asleep) = std::sync::mpsc::channel::<()>();
    let sleeping = tenure.spawn(async move { asleep.recv() });
    assert!(
        eventually(LONG, || !held.is_held()),
        "the lock still counts as held"
    );
    assert_eq!(held.remaining(), Duration::ZERO);
    let ends_hold = |event: &Observed| event.ends_hold();
    assert_eq!(tenure.events().count(ends_hold), 0);
    assert!(eventually(LONG, || matches!(
        client.exists(&key),
        Ok(false)
    )));
    client.set(&key, "another's", Some(MINUTE))?;
    command_log.clear()?;
    let renewals = tenure.events().renewals();
    wake.send(())?;
    let lost = tenure.lost(&held, LONG)?;
    assert_matches!(lost.cause, Cause::Expired { late_by } if late_by > Duration::ZERO,
        "{lost:?}");
    command_log.assert_no_commands(&key, lease / 4)?;
    tenure.wait(sleeping)??.ok();
    assert_matches!(tenure.wait(lock.release())?, Err(ReleaseError::Lost(again)) if again == lost);
    assert_eq!(tenure.events().count(ends_hold), 1);
    assert_eq!(tenure.events().renewals(), renewals);
    assert_eq!(client.get(&key)?.as_deref(), Some(&b"another's"[..]));
    client.del(&key)?;
    Ok(())
}

/// A running `tenure-child`. It is killed on drop.
#[derive(Debug)]
struct ChildProgram {
    child: Child,
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
}

impl ChildProgram {
    fn start(mode: &str, url: &str) -> Result<Self, Failure> {
        let path = std::path::Path::new(env!("CARGO_BIN_EXE_tenure-child"));
        let mut child = Command::new(path)
            .args([mode, url, NAME])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .env_remove("RUST_BACKTRACE")
            .spawn()
            .map_err(|error| format!("{}: {error}", path.display()))?;
        let piped = || io::Error::other("it is piped");
        let output = child.stdout.take().ok_or_else(piped)?;
        Ok(Self {
            input: child.stdin.take(),
            output: BufReader::new(output),
            child,
        })
    }

    fn read_line(&mut self) -> Result<String, Failure> {
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        Ok(line.trim().to_owned())
    }

    /// Reads the output until a line equals `text`.
    fn wait_for_line(&mut self, text: &str) -> Result<(), Failure> {
        loop {
            match self.read_line()? {
                line if line == text => return Ok(()),
                line if line.is_empty() => {
                    return Err(format!("the program has ended: {}", self.stderr()?).into());
                }
                _ => {}
            }
        }
    }

    fn write_line(&mut self, text: &str) -> Result<(), Failure> {
        let input = self.input.as_mut().ok_or("the input is closed")?;
        Ok(writeln!(input, "{text}")?)
    }

    fn signal(&self, signal: Signal) -> Result<(), Failure> {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        Ok(kill_process(pid.ok_or("no such process")?, signal)?)
    }

    fn wait_for_exit(&mut self) -> Result<ExitStatus, Failure> {
        let mut status = None;
        eventually(SOON, || {
            status = self.child.try_wait().ok().flatten();
            status.is_some()
        });
        status.ok_or_else(|| "the program did not exit".into())
    }

    /// Returns the unread output. Call this after the program has ended.
    fn remaining_output(&mut self) -> Result<String, Failure> {
        let mut text = String::new();
        self.output.read_to_string(&mut text)?;
        Ok(text)
    }

    /// Returns the standard error output. Call this after the program has ended.
    fn stderr(&mut self) -> Result<String, Failure> {
        let mut text = String::new();
        if let Some(mut errors) = self.child.stderr.take() {
            errors.read_to_string(&mut text)?;
        }
        Ok(text)
    }
}

impl Drop for ChildProgram {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
