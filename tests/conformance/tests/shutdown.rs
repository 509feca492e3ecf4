//! Tests that a client leaves no task, thread, file, key or connection when it ends, on every
//! runtime.
//!
//! Resources are counted for the whole process, so each runtime is tested in a child process that
//! runs this same program.

use std::assert_matches;
use std::future::Future;
use std::ops::DerefMut;
use std::pin::{Pin, pin};
use std::process::{Command, ExitCode, Termination as _};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use libtest_mimic::{Arguments, Failed, Trial};
use tenure_client::{Config, Error, LockOptions};
use tenure_conformance::runtime::TestRuntime;
use tenure_conformance::test_client::ClientApi;
use tenure_conformance::{Boxed, Failure, Guard, Outcome, runtimes};
use tenure_support::free_address;
use tenure_support::{Client, Server, ServerVersion, assert_in_time};

/// The first argument of a child process.
const RUN_ON: &str = "run-on";
/// The timeout for anything that the test expects to happen.
const LONG: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(3);
/// The counts must be equal this many times in a row, because executors start their threads at
/// unpredictable times.
const STEADY_POLLS: usize = 20;
/// How often each way to end is repeated, so that leaks add up.
const ROUNDS: usize = 5;
const NAMES: [&str; 3] = ["one", "two", "three"];

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().collect();
    if let [_, word, runtime] = &words[..]
        && word == RUN_ON
    {
        return run_on(runtime).report();
    }
    let trials = runtimes::REAL.map(|runtime| {
        let name = runtime.name.replace(", ", "-").replace(' ', "-");
        Trial::test(format!("nothing_is_left::{name}"), move || {
            let program = std::env::current_exe()?;
            let output = Command::new(program)
                .args([RUN_ON, runtime.name])
                .env("RUST_BACKTRACE", "0")
                .output()?;
            match output.status.success() {
                true => Ok(()),
                false => Err(Failed::from(String::from_utf8_lossy(&output.stderr))),
            }
        })
        // Counting files and threads needs `/proc`.
        .with_ignored_flag(!cfg!(target_os = "linux"))
    });
    libtest_mimic::run(&Arguments::from_args(), trials.into()).exit_code()
}

fn run_on(runtime: &str) -> Outcome {
    let runtime = runtimes::REAL.iter().find(|kind| kind.name == runtime);
    let runtime = runtime.ok_or("there is no such runtime")?;
    let kinds = ServerVersion::selected();
    let newest = kinds.iter().find(|kind| **kind == ServerVersion::Redis86);
    let server = Server::start(*newest.or(kinds.first()).ok_or("no server")?, &[])?;
    let (config, server_client) = (Config::from_url(&server.url())?, server.client()?);
    let unreachable = format!("redis://127.0.0.1:{}/", free_address().port());
    let unreachable = Config::from_url(&unreachable)?;
    (runtime.run)(Box::new(|runtime| {
        Box::pin(async {
            let mut fixture = Fixture {
                runtime,
                config,
                unreachable,
                server_client,
            };
            fixture.check_all_ends().await
        })
    }))
}

struct Fixture {
    runtime: Arc<dyn TestRuntime>,
    config: Config,
    /// The settings for a port on which no server listens.
    unreachable: Config,
    /// Counts the keys and connections on the server.
    server_client: Client,
}

/// The resources of the process and on the server.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Resources {
    files: Vec<String>,
    threads: Vec<String>,
    tasks: Option<usize>,
    keys: usize,
    connections: usize,
}

impl Resources {
    /// Returns whether no resources of a client are left. Files are ignored, because they may
    /// belong to the executor.
    fn is_idle(&self, fresh: &Resources) -> bool {
        let ours = |name: &String| name.starts_with("tenure");
        !self.threads.iter().any(ours)
            && (self.tasks, self.keys, self.connections)
                == (fresh.tasks, fresh.keys, fresh.connections)
    }
}

impl Fixture {
    async fn check_all_ends(&mut self) -> Outcome {
        // Warm up first, because executors and the reactor create their threads and files on first
        // use.
        let fresh = self.count()?;
        for end in End::ALL {
            self.run_clients(end, None).await?;
        }
        let before = self.wait_until_steady(&fresh).await?;
        for end in End::ALL {
            for _ in 0..ROUNDS {
                self.run_clients(end, Some(&before)).await?;
                self.until(&before, end).await?;
            }
        }
        Ok(())
    }

    /// Runs several clients that acquire, release, wait and cancel requests. Then ends them in the
    /// given way.
    async fn run_clients(&mut self, end: End, before: Option<&Resources>) -> Outcome {
        let clients = [
            self.runtime.open(&self.config)?,
            self.runtime.open(&self.config)?,
            self.runtime.memory(&Config::in_memory())?,
            // This client never connects.
            self.runtime.open(&self.unreachable)?,
        ];
        let mut guards = Vec::new();
        for (client, api) in clients[..3].iter().enumerate() {
            api.ready().await?;
            for name in NAMES {
                let name = format!("{client} {name}");
                let guard = self.take(&**api, &name).await?;
                assert_in_time!(guard.release().await?.confirmed);
                guards.push(self.take(&**api, &name).await?);
                // Cancel a request that waits behind the guard.
                poll_and_drop(api.locks().acquire(&name));
            }
            // Cancel a request whose attempt is in flight.
            poll_and_drop(api.locks().acquire("given up"));
            poll_and_drop(guards[0].held().lost());
        }
        poll_and_drop(clients[3].locks().acquire("never"));
        // These requests wait for locks of another client.
        poll_and_drop(clients[1].locks().acquire("0 one"));
        let mut waiting = clients[1].acquire(b"0 two", options());
        assert!(poll_once(&mut waiting).is_pending());
        let alive = self.count()?;
        assert!(alive.keys >= 2 * NAMES.len() && alive.connections >= 3);

        match end {
            End::HandlesFirst => {
                drop(clients);
                drop(waiting);
                drop(guards);
            }
            End::GuardsFirst => {
                drop(guards);
                drop(waiting);
                drop(clients);
            }
            End::Released => {
                drop(waiting);
                for guard in guards {
                    assert_in_time!(guard.release().await?.confirmed);
                }
                drop(clients);
            }
            End::Closed => {
                let view = guards[0].held();
                drop((waiting, guards));
                for api in &clients {
                    api.close().await;
                }
                // All resources must be freed although the handles still exist.
                if let Some(before) = before {
                    self.until(before, end).await?;
                }
                drop((view, clients));
            }
            End::ClosedWhileHeld => {
                let mut closing: Vec<Boxed<()>> = clients.iter().map(|it| it.close()).collect();
                // A call that runs on its own thread may have finished already.
                closing.retain_mut(|closing| poll_once(closing).is_pending());
                assert_matches!(waiting.await, Err(Error::Closed));
                for guard in guards {
                    let lost = guard.lost_within(LONG, self.runtime.sleep(LONG)).await;
                    assert!(lost.is_some());
                    drop(guard);
                }
                for closing in closing {
                    closing.await;
                }
                if let Some(before) = before {
                    self.until(before, end).await?;
                }
                drop(clients);
            }
        }
        Ok(())
    }

    async fn take(&self, api: &dyn ClientApi, name: &str) -> Result<Guard, Error> {
        api.acquire(name.as_bytes(), options()).await
    }

    /// Waits until the counts are stable and no resources of a client are left.
    async fn wait_until_steady(&mut self, fresh: &Resources) -> Result<Resources, Failure> {
        let end = self.runtime.now() + LONG;
        let (mut last, mut times) = (self.count()?, 0);
        while times < STEADY_POLLS {
            if self.runtime.now() > end {
                return Err(format!("the counts are not stable: {last:#?}").into());
            }
            self.runtime.sleep(POLL_INTERVAL).await;
            let count = self.count()?;
            times = match count == last && count.is_idle(fresh) {
                true => times + 1,
                false => 0,
            };
            last = count;
        }
        Ok(last)
    }

    async fn until(&mut self, before: &Resources, what: End) -> Outcome {
        let end = self.runtime.now() + LONG;
        loop {
            let count = self.count()?;
            if count == *before {
                return Ok(());
            }
            if self.runtime.now() > end {
                return Err(format!("{what:?}: {count:#?}, and before {before:#?}").into());
            }
            self.runtime.sleep(POLL_INTERVAL).await;
        }
    }

    fn count(&mut self) -> Result<Resources, Failure> {
        Ok(Resources {
            files: files()?,
            threads: threads()?,
            tasks: self.runtime.tasks(),
            keys: self.server_client.keys()?.len(),
            connections: self
                .server_client
                .ok(&["CLIENT", "LIST"])?
                .text()
                .lines()
                .count(),
        })
    }
}

/// The way in which the clients and their guards end.
#[derive(Clone, Copy, Debug)]
enum End {
    HandlesFirst,
    GuardsFirst,
    Released,
    Closed,
    ClosedWhileHeld,
}

impl End {
    const ALL: [End; 5] = [
        End::HandlesFirst,
        End::GuardsFirst,
        End::Released,
        End::Closed,
        End::ClosedWhileHeld,
    ];
}

fn options() -> LockOptions {
    LockOptions::new().lease(Duration::from_secs(2)).wait(LONG)
}

fn poll_and_drop(future: impl Future) {
    let _ = poll_once(&mut pin!(future));
}

fn poll_once<F: Future + ?Sized>(future: &mut Pin<impl DerefMut<Target = F>>) -> Poll<F::Output> {
    future
        .as_mut()
        .poll(&mut Context::from_waker(Waker::noop()))
}

/// Returns the open files. Inode numbers are removed, because they differ between rounds.
fn files() -> std::io::Result<Vec<String>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir("/proc/self/fd")? {
        // The file may have been closed in the meantime.
        if let Ok(what) = std::fs::read_link(entry?.path()) {
            let what = what.to_string_lossy();
            files.push(what.split(":[").next().unwrap_or_default().to_owned());
        }
    }
    files.sort();
    Ok(files)
}

/// Returns the names of all threads.
fn threads() -> std::io::Result<Vec<String>> {
    let mut threads = Vec::new();
    for entry in std::fs::read_dir("/proc/self/task")? {
        if let Ok(name) = std::fs::read_to_string(entry?.path().join("comm")) {
            threads.push(name.trim_end().to_owned());
        }
    }
    threads.sort();
    Ok(threads)
}
