//! The environment of a scenario.

use std::sync::Arc;
use std::time::Duration;

use tenure_client::{Config, Error, LockOptions};

use crate::backend::{Backend, Key, Link, NetworkFault, Refusal, ServerEvent};
use crate::matrix::Combination;
use crate::runtime::TestRuntime;
use crate::test_client::{Guard, Recorder, TestClient};
use crate::{Failure, Need};

/// A lease that is short enough to wait for its end. It is the default in virtual time.
pub const LEASE: Duration = Duration::from_secs(2);
/// The default lease in real time. Even its first renewal is due only after three times [`LONG`],
/// so neither a renewal nor an expiry can explain what a scenario has waited for.
pub const LONG_LEASE: Duration = Duration::from_mins(5);
/// The timeout for anything that a scenario expects to happen.
pub const LONG: Duration = Duration::from_secs(20);
/// Much shorter than [`LEASE`], but enough for a command on a busy machine.
pub const SOON: Duration = Duration::from_millis(350);

/// The runtime, the store and the lock names of a scenario.
#[derive(Clone)]
pub struct TestContext {
    /// The start of every lock name.
    pub(crate) scope: String,
    pub(crate) combination: Combination,
    pub(crate) runtime: Arc<dyn TestRuntime>,
    pub(crate) backend: Arc<dyn Backend>,
    /// Whether clients get [`with_long_timeouts`]. Their own settings take precedence.
    pub(crate) has_long_timeouts: bool,
}

impl TestContext {
    /// Opens a client with this label, and waits until it has connected.
    ///
    /// # Errors
    /// If the connection attempt fails.
    pub async fn client(&self, label: &str) -> Result<TestClient, Failure> {
        let client = self.client_with(label, |config| config)?;
        client.ready().await?;
        if matches!(self.combination, Combination::Deployed(..)) {
            // A client connects to a node when it first needs it. A list needs them all.
            client.list(&self.name("none/")).await?;
        }
        Ok(client)
    }

    /// Opens a client with these settings, without waiting for its connection.
    ///
    /// # Errors
    /// If the settings are refused.
    pub fn client_with(
        &self,
        label: &str,
        settings: impl Fn(Config) -> Config,
    ) -> Result<TestClient, Error> {
        self.open(label, settings, |_| ())
    }

    /// Like [`client_with`](Self::client_with), with a fault that begins before the first
    /// connection.
    ///
    /// # Errors
    /// If the settings are refused.
    ///
    /// # Panics
    /// If the store has no link.
    pub fn client_behind(
        &self,
        fault: NetworkFault,
        settings: impl Fn(Config) -> Config,
    ) -> Result<TestClient, Error> {
        self.open("a", settings, |link| link.link(fault).expect("a link"))
    }

    fn open(
        &self,
        label: &str,
        settings: impl Fn(Config) -> Config,
        prepare: impl Fn(&dyn Link),
    ) -> Result<TestClient, Error> {
        let events = Arc::new(Recorder::default());
        let settings = |config: Config| {
            let config = match self.has_long_timeouts {
                true => with_long_timeouts(config),
                false => config,
            };
            settings(config.label(label).observe(Arc::<Recorder>::clone(&events)))
        };
        let (api, link) = self.backend.open(&*self.runtime, &settings, &prepare)?;
        Ok(TestClient { api, link, events })
    }

    /// Returns a lock name that no other scenario uses.
    #[must_use]
    pub fn name(&self, name: &str) -> String {
        format!("{}/{name}", self.scope)
    }

    /// Returns whether time is virtual. Only then is an upper bound on a duration exact.
    #[must_use]
    pub const fn is_simulated(&self) -> bool {
        self.combination.is_simulated()
    }

    /// Returns the default lease. In real time it is long, so that no stall can end a lock.
    #[must_use]
    pub const fn lease(&self) -> Duration {
        match self.is_simulated() {
            true => LEASE,
            false => LONG_LEASE,
        }
    }

    /// Returns options with the default lease and a wait of [`LONG`].
    pub fn options(&self) -> LockOptions {
        LockOptions::new().lease(self.lease()).wait(LONG)
    }

    /// Returns options with a lease of [`LEASE`], for a lock that must expire or outlive its lease.
    pub fn short_lease(&self) -> LockOptions {
        self.options().lease(LEASE)
    }

    /// Returns options with the default lease, which is renewed as often as a short one. They suit
    /// a scenario that waits for a renewal, or for a loss that only a renewal may notice.
    pub fn frequent_renewals(&self) -> LockOptions {
        self.options().renew_every(LEASE / 5)
    }

    /// Returns options for a lock that must outlive a restart, and be renewed soon after it. On a
    /// busy machine, MySQL can take longer than [`LONG`] to start.
    pub fn restart_lease(&self) -> LockOptions {
        self.options().lease(LONG_LEASE).renew_every(LEASE * 3)
    }

    /// Returns the bound for something that must not wait for the client's reply timeout: `exact`
    /// in virtual time, and half of that timeout in real time.
    #[must_use]
    pub fn before_reply_timeout(&self, exact: Duration) -> Duration {
        match self.is_simulated() {
            true => exact,
            false => LONG / 2,
        }
    }

    /// Sleeps for `span`.
    pub async fn sleep(&self, span: Duration) {
        self.runtime.sleep(span).await;
    }

    /// Returns the time since a fixed moment.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.runtime.now()
    }

    /// Runs a future. Returns `None` if it takes longer than `span`.
    pub async fn within<T>(&self, span: Duration, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! { biased;
            value = future => Some(value),
            () = self.sleep(span) => None,
        }
    }

    /// Waits until the condition is true.
    ///
    /// # Errors
    /// If that takes longer than [`LONG`].
    pub async fn until(
        &self,
        what: &str,
        mut condition: impl FnMut() -> bool,
    ) -> Result<(), Failure> {
        let end = self.now() + LONG;
        while !condition() {
            if self.now() > end {
                return Err(format!("timed out after {LONG:?} while waiting for: {what}").into());
            }
            self.sleep(Duration::from_millis(3)).await;
        }
        Ok(())
    }

    /// Waits for something that happens only while a lock is held, such as its renewal.
    ///
    /// # Errors
    /// If the lock is lost, or that takes longer than [`LONG`].
    pub async fn hold_until(
        &self,
        guard: &Guard,
        what: &str,
        mut condition: impl FnMut() -> bool,
    ) -> Result<(), Failure> {
        let held = guard.held();
        self.until(what, || condition() || !held.is_held()).await?;
        Ok(held.check()?)
    }

    /// Waits at most `span` until a lock is lost.
    pub async fn lost_within(&self, guard: &Guard, span: Duration) -> Option<tenure_client::Lost> {
        guard.lost_within(span, self.runtime.sleep(span)).await
    }

    /// Waits until a lock is lost.
    ///
    /// # Errors
    /// If that takes longer than [`LONG`].
    pub async fn lost(&self, guard: &Guard) -> Result<tenure_client::Lost, Failure> {
        let lost = self.lost_within(guard, LONG).await;
        lost.ok_or_else(|| "no loss was reported".into())
    }

    /// Returns the token and the TTL of a lock's key.
    ///
    /// # Errors
    /// If the store does not support this, or the operation fails.
    pub fn read_key(&self, name: &str) -> Result<Option<Key>, Failure> {
        self.backend.read_key(&key_of(name))
    }

    /// Returns the token of a lock. Returns `None` if its key does not exist or cannot be read.
    #[must_use]
    pub fn token(&self, name: &str) -> Option<Vec<u8>> {
        self.read_key(name).ok().flatten().map(|(token, _)| token)
    }

    /// Returns whether the store meets this need.
    #[must_use]
    pub fn can(&self, need: Need) -> bool {
        self.combination.can(need)
    }

    /// Checks the label of a lock that another client holds. A session lock has no label: the
    /// server describes the session instead.
    ///
    /// # Panics
    /// If the label is wrong.
    #[track_caller]
    pub fn assert_label(&self, label: Option<&str>, expected: &str) {
        match self.can(Need::Session) {
            true => assert!(label.is_some_and(|label| !label.is_empty()), "{label:?}"),
            false => assert_eq!(label, Some(expected)),
        }
    }

    /// Returns whether the key of a lock exists.
    #[must_use]
    pub fn is_taken(&self, name: &str) -> bool {
        self.read_key(name).is_ok_and(|key| key.is_some())
    }

    /// Waits until the key of a lock no longer exists.
    ///
    /// # Errors
    /// If that takes longer than [`LONG`].
    pub async fn wait_until_free(&self, name: &str) -> Result<(), Failure> {
        self.until(&format!("{name} has no key"), || {
            self.read_key(name).is_ok_and(|key| key.is_none())
        })
        .await
    }

    /// Deletes the key of a lock, as another program would.
    ///
    /// # Errors
    /// If the key does not exist.
    pub fn delete(&self, name: &str) -> Result<(), Failure> {
        match self.backend.delete(&key_of(name))? {
            true => Ok(()),
            false => Err(format!("{name} has no key to delete").into()),
        }
    }

    /// Writes the key of a lock, as another program would.
    ///
    /// # Errors
    /// If the store does not support this, or the operation fails.
    pub fn put(&self, name: &str, value: &str, ttl: Option<Duration>) -> Result<(), Failure> {
        self.backend.put(&key_of(name), value, ttl)
    }

    /// Replaces the key of a lock with a list, as another program would.
    ///
    /// # Errors
    /// If the store does not support this, or the operation fails.
    pub fn make_list(&self, name: &str) -> Result<(), Failure> {
        self.backend.make_list(&key_of(name))
    }

    /// Applies an event to the server.
    ///
    /// # Errors
    /// If the store does not support this, or the operation fails.
    pub async fn server(&self, what: ServerEvent) -> Result<(), Failure> {
        self.backend.server(what).await
    }

    /// Returns the ways in which the server can refuse writes for a while.
    #[must_use]
    pub fn refusals(&self) -> &[Refusal] {
        self.backend.refusals()
    }
}

/// Sets timeouts that a stall does not reach. They are no longer than the usual wait, because a
/// blocking client would then leave all calls to its worker, unlike with its defaults.
pub(crate) fn with_long_timeouts(config: Config) -> Config {
    config.connect_timeout(LONG).reply_timeout(LONG)
}

fn key_of(name: &str) -> String {
    format!("lock:{name}")
}
