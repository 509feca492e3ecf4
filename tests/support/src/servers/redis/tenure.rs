//! The client under test, on its own runtime and with a record of its events.
//!
//! Tests are synchronous. They can block on a monitor or a proxy while the client keeps running.

use std::future::Future;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tenure_client::runtime::connect_with;
use tenure_client::{
    Config, ConnectionFault, Error, Event, Held, Holder, Lock, Locks, Lost, ObservedLock, Observer,
};
use tenure_tokio::TokioRuntime;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

use crate::{Client, ExecutedCommand, Failure, Monitor, Server};

/// The timeout for anything that a test expects to happen.
pub const LONG: Duration = Duration::from_secs(20);

/// A timeout that does not fire on a busy machine.
const PATIENT: Duration = Duration::from_mins(1);

/// Returns the key of a lock. The name must not need escaping.
#[must_use]
pub fn key_of(name: &str) -> String {
    format!("lock:{name}")
}

/// A client with its own runtime and a record of its events.
///
/// The driver runs on a thread of the runtime. Dropping this value ends the runtime and the client.
#[derive(Debug)]
pub struct TestClient {
    locks: Locks,
    events: Arc<Recorder>,
    runtime: Runtime,
}

impl TestClient {
    /// Connects a client with this label.
    ///
    /// # Errors
    /// If the first connection attempt fails.
    pub fn connect(url: &str, label: &str) -> Result<Self, Failure> {
        let tenure = Self::start(url, |config| config.label(label))?;
        tenure.wait(tenure.locks.ready())??;
        Ok(tenure)
    }

    /// Starts a client with these settings. It connects in the background.
    ///
    /// The server gets a minute to connect and to reply, unless the URL or `settings` set other
    /// timeouts.
    ///
    /// # Errors
    /// If the settings are refused.
    pub fn start(url: &str, settings: impl FnOnce(Config) -> Config) -> Result<Self, Failure> {
        let events = Arc::new(Recorder::default());
        let config = settings(patient_config(url)?).observe(Arc::<Recorder>::clone(&events));
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let entered = runtime.enter();
        let (locks, driver) = connect_with(TokioRuntime::new(), &config)?;
        drop(entered);
        runtime.spawn(driver);
        Ok(Self {
            locks,
            events,
            runtime,
        })
    }

    /// Returns the client.
    #[must_use]
    pub const fn locks(&self) -> &Locks {
        &self.locks
    }

    /// Returns the recorded events.
    #[must_use]
    pub fn events(&self) -> &Recorder {
        &self.events
    }

    /// Returns the runtime.
    #[must_use]
    pub const fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    /// Waits for a future.
    ///
    /// # Errors
    /// If it takes longer than [`LONG`].
    pub fn wait<F: Future>(&self, future: F) -> Result<F::Output, Failure> {
        self.wait_at_most(LONG, future)
    }

    /// Waits for a future.
    ///
    /// # Errors
    /// If it takes longer than `within`. That failure is final, because the future may wait for the
    /// report of a loss.
    pub fn wait_at_most<F: Future>(
        &self,
        within: Duration,
        future: F,
    ) -> Result<F::Output, Failure> {
        let waited = async { tokio::time::timeout(within, future).await };
        let output = self.runtime.block_on(waited);
        output.map_err(|_| format!("not ready within {within:?}").into())
    }

    /// Spawns a future on the runtime. Pass the handle to [`Self::wait`] to get its output.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.runtime.spawn(future)
    }

    /// Acquires a free lock with `try_acquire`.
    ///
    /// # Errors
    /// If the attempt fails, or the lock is taken.
    pub fn hold(&self, name: &str, lease: Duration) -> Result<Lock, Failure> {
        Ok(self.wait(self.locks.lock(name).lease(lease).try_acquire())??)
    }

    /// Waits until a lock is lost.
    ///
    /// # Errors
    /// If no loss is reported in time.
    pub fn lost(&self, held: &Held, within: Duration) -> Result<Lost, Failure> {
        self.wait_at_most(within, held.lost())
    }

    /// Releases a lock and waits for the server's confirmation.
    ///
    /// # Errors
    /// If the lock was lost, or the release is not confirmed.
    pub fn release(&self, lock: Lock) -> Result<(), Failure> {
        match self.wait(lock.release())?? {
            released if released.confirmed => Ok(()),
            _ => Err(crate::out_of_time("the release is not confirmed")),
        }
    }
}

fn patient_config(url: &str) -> Result<Config, Error> {
    let mut config = Config::from_url(url)?;
    if !url.contains("connect_timeout=") {
        config = config.connect_timeout(PATIENT);
    }
    if !url.contains("reply_timeout=") {
        config = config.reply_timeout(PATIENT);
    }
    Ok(config)
}

/// An owned copy of an [`Event`].
#[derive(Clone, Debug, PartialEq)]
pub enum Observed {
    /// The client has connected.
    Connected,
    /// A connection attempt failed.
    ConnectFailed(ConnectionFault, Option<String>),
    /// The connection was lost.
    Disconnected(ConnectionFault),
    /// The lock with this name was acquired.
    Acquired(String),
    /// `try_acquire` found the lock taken.
    Held(String, Holder),
    /// A request failed or timed out.
    Failed(String, Error),
    /// A renewal was confirmed.
    Renewed(String),
    /// A renewal failed.
    RenewalFailed(String, Error),
    /// A lock was lost.
    Lost(String, Lost),
    /// A lock was released. The flag says whether the server confirmed it.
    Released(String, bool),
    /// A lock was left to expire.
    Abandoned(String),
    /// A guard was dropped.
    Dropped(String),
    /// A future was dropped.
    Cancelled(String),
    /// The server sends no notifications, for this reason.
    NoNotifications(String),
    /// The server endangers locks in this way.
    Risk(String),
    /// Any other event.
    Other,
}

/// An observer that records all events.
#[derive(Debug, Default)]
pub struct Recorder {
    events: Mutex<Vec<Observed>>,
    changed: Condvar,
}

impl Recorder {
    /// Returns all events so far.
    #[must_use]
    pub fn all(&self) -> Vec<Observed> {
        self.lock().clone()
    }

    /// Returns the number of events that meet the condition.
    #[must_use]
    pub fn count(&self, condition: impl Fn(&Observed) -> bool) -> usize {
        self.lock().iter().filter(|it| condition(it)).count()
    }

    /// Returns the number of confirmed renewals.
    #[must_use]
    pub fn renewals(&self) -> usize {
        self.count(|event| matches!(event, Observed::Renewed(_)))
    }

    /// Waits for `count` new events that meet the condition.
    ///
    /// # Errors
    /// On timeout.
    pub fn wait_for_more(
        &self,
        count: usize,
        within: Duration,
        condition: impl Fn(&Observed) -> bool,
    ) -> Result<(), Failure> {
        let known = self.count(&condition);
        self.wait_for(known + count, within, condition)
    }

    /// Waits until `count` events meet the condition, including earlier events.
    ///
    /// # Errors
    /// On timeout. The error lists the recorded events.
    pub fn wait_for(
        &self,
        count: usize,
        within: Duration,
        condition: impl Fn(&Observed) -> bool,
    ) -> Result<(), Failure> {
        let until = Instant::now() + within;
        let mut events = self.lock();
        while events.iter().filter(|it| condition(it)).count() < count {
            let Some(left) = until.checked_duration_since(Instant::now()) else {
                return Err(format!(
                    "expected events are missing after {within:?}; got {events:?}"
                )
                .into());
            };
            let waited = self.changed.wait_timeout(events, left);
            events = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Observed>> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Observer for Recorder {
    fn event(&self, event: &Event<'_>) {
        let observed = Observed::of(event);
        self.lock().push(observed);
        self.changed.notify_all();
    }
}

impl Observed {
    /// Returns whether the lock is no longer held after this event.
    #[must_use]
    pub const fn ends_hold(&self) -> bool {
        matches!(
            self,
            Self::Lost(..) | Self::Released(..) | Self::Abandoned(_) | Self::Dropped(_)
        )
    }

    fn of(event: &Event<'_>) -> Self {
        let text = |lock: &ObservedLock<'_>| String::from_utf8_lossy(lock.name()).into_owned();
        match event {
            Event::Connected(_) => Self::Connected,
            Event::NoNotifications(why) => Self::NoNotifications(why.to_string()),
            Event::Risk(risk) => Self::Risk(risk.to_string()),
            Event::ConnectFailed { fault, text, .. } => {
                Self::ConnectFailed(*fault, text.map(str::to_owned))
            }
            Event::Disconnected(fault) => Self::Disconnected(*fault),
            Event::Acquired { lock, .. } => Self::Acquired(text(lock)),
            Event::HeldByOther { lock, holder, .. } => Self::Held(text(lock), (*holder).clone()),
            Event::Failed { lock, error, .. } => Self::Failed(text(lock), (*error).clone()),
            Event::Renewed { lock, .. } => Self::Renewed(text(lock)),
            Event::RenewalFailed { lock, error, .. } => {
                Self::RenewalFailed(text(lock), (*error).clone())
            }
            Event::Lost { lock, lost, .. } => Self::Lost(text(lock), (*lost).clone()),
            Event::Released {
                lock, confirmed, ..
            } => Self::Released(text(lock), *confirmed),
            Event::Abandoned { lock, .. } => Self::Abandoned(text(lock)),
            Event::Dropped { lock, .. } => Self::Dropped(text(lock)),
            Event::Cancelled { lock, .. } => Self::Cancelled(text(lock)),
            _ => Self::Other,
        }
    }
}

/// Records the commands that clients send over TCP. It ignores the commands of scripts, and those
/// that the test sends over the Unix socket.
#[derive(Debug)]
pub struct CommandLog {
    monitor: Monitor,
    client: Client,
    markers: u32,
}

impl CommandLog {
    /// Starts recording.
    ///
    /// # Errors
    /// If the server does not answer.
    pub fn start(server: &Server) -> Result<Self, Failure> {
        Ok(Self {
            monitor: server.monitor()?,
            client: server.client()?,
            markers: 0,
        })
    }

    /// Returns the commands executed so far that have `key` as an argument.
    ///
    /// # Errors
    /// If the server does not answer.
    pub fn commands_with_key(&mut self, key: &str) -> Result<Vec<ExecutedCommand>, Failure> {
        self.sync()?;
        let mut seen = self.monitor.commands_with_key(key);
        seen.retain(is_from_tested_client);
        Ok(seen)
    }

    /// Returns all commands executed so far.
    ///
    /// # Errors
    /// If the server does not answer.
    pub fn all(&mut self) -> Result<Vec<ExecutedCommand>, Failure> {
        self.sync()?;
        let mut seen = self.monitor.commands();
        seen.retain(is_from_tested_client);
        Ok(seen)
    }

    /// Returns the names of the commands that have `key` as an argument.
    ///
    /// # Errors
    /// If the server does not answer.
    pub fn names(&mut self, key: &str) -> Result<Vec<String>, Failure> {
        Ok(self
            .commands_with_key(key)?
            .iter()
            .map(ExecutedCommand::name)
            .collect())
    }

    /// Waits until `count` recorded commands meet the condition.
    ///
    /// # Errors
    /// On timeout.
    pub fn wait_for(
        &self,
        count: usize,
        within: Duration,
        condition: impl Fn(&ExecutedCommand) -> bool,
    ) -> Result<(), Failure> {
        match self.monitor.wait_for(count, within, |seen| {
            is_from_tested_client(seen) && condition(seen)
        }) {
            true => Ok(()),
            false => Err(format!(
                "expected commands are missing after {within:?}; got {:?}",
                self.monitor.commands()
            )
            .into()),
        }
    }

    /// Discards the commands executed so far.
    ///
    /// # Errors
    /// If the server does not answer.
    pub fn clear(&mut self) -> Result<(), Failure> {
        self.sync()?;
        self.monitor.clear();
        Ok(())
    }

    /// Sleeps for `span`, and checks that no command uses the key in this time.
    ///
    /// # Errors
    /// If a command uses the key.
    pub fn assert_no_commands(&mut self, key: &str, span: Duration) -> Result<(), Failure> {
        self.clear()?;
        std::thread::sleep(span);
        match self.names(key)? {
            names if names.is_empty() => Ok(()),
            names => Err(format!("expected no commands, got {names:?}").into()),
        }
    }

    /// Waits until the monitor has received all commands that the server has executed so far.
    fn sync(&mut self) -> Result<(), Failure> {
        self.markers += 1;
        let marker = format!("mark-{}", self.markers);
        self.client.ok(&["ECHO", &marker])?;
        match self.monitor.wait_for(1, LONG, |seen| {
            seen.args.len() == 2 && seen.arg(1) == marker
        }) {
            true => Ok(()),
            false => Err("the monitor did not receive the marker".into()),
        }
    }
}

fn is_from_tested_client(seen: &ExecutedCommand) -> bool {
    seen.from != "lua" && !seen.from.starts_with("unix:")
}
