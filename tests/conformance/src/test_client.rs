//! A client of a scenario. It has the same methods on every runtime.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tenure_client::{
    Error, Event, Held, Holder, Inspection, Listed, Lock, LockOptions, Locks, Lost, Observer,
    OwnerToken, ReleaseError, Released, Removed, RunError,
};
use tenure_support::Failure;

use crate::Boxed;
use crate::backend::{Link, NetworkFault};

/// A client, its connection, and its recorded events.
pub struct TestClient {
    pub(crate) api: Box<dyn ClientApi>,
    pub(crate) link: Box<dyn Link>,
    pub(crate) events: Arc<Recorder>,
}

impl TestClient {
    /// Acquires a lock, and waits for as long as the options allow.
    ///
    /// # Errors
    /// Returns the error of the client.
    pub async fn acquire(&self, name: &str, options: LockOptions) -> Result<Guard, Error> {
        self.api.acquire(name.as_bytes(), options).await
    }

    /// Makes one attempt.
    ///
    /// # Errors
    /// Returns the error of the client.
    pub async fn try_acquire(
        &self,
        name: &str,
        options: LockOptions,
    ) -> Result<TestAttempt, Error> {
        self.api.try_acquire(name.as_bytes(), options).await
    }

    /// Acquires a lock that must be free.
    ///
    /// # Errors
    /// If the attempt fails, or the lock is taken.
    pub async fn acquire_free(&self, name: &str, options: LockOptions) -> Result<Guard, Failure> {
        match self.try_acquire(name, options).await? {
            TestAttempt::Acquired(guard) => Ok(guard),
            TestAttempt::Held(holder) => Err(format!("{name} is held by {holder}").into()),
        }
    }

    /// Runs work under a lock.
    ///
    /// # Errors
    /// Returns the error of the client.
    pub async fn run(&self, name: &str, options: LockOptions, work: Work) -> RunResult {
        self.api.run(name.as_bytes(), options, work).await
    }

    /// Returns who holds a lock.
    ///
    /// # Errors
    /// Returns the error of the client.
    pub async fn inspect(&self, name: &str) -> Result<Option<Inspection>, Error> {
        self.api.inspect(name.as_bytes()).await
    }

    /// Lists the locks whose names begin with `prefix`.
    ///
    /// # Errors
    /// Returns the error of the client.
    pub async fn list(&self, prefix: &str) -> Result<Listed, Error> {
        self.api.list(prefix.as_bytes()).await
    }

    /// Releases a lock regardless of its holder.
    ///
    /// # Errors
    /// Returns the error of the client.
    pub async fn force_release(&self, name: &str) -> Result<Option<Removed>, Error> {
        self.api.force_release(name.as_bytes()).await
    }

    /// Releases a lock if it is held with this token.
    ///
    /// # Errors
    /// Returns the error of the client.
    pub async fn release_by_token(
        &self,
        name: &str,
        token: &OwnerToken,
    ) -> Result<Option<Removed>, Error> {
        self.api.release_by_token(name.as_bytes(), token).await
    }

    /// Waits until the client has connected.
    ///
    /// # Errors
    /// If the connection attempt fails.
    pub async fn ready(&self) -> Result<(), Error> {
        self.api.ready().await
    }

    /// Closes the client.
    pub async fn close(&self) {
        self.api.close().await;
    }

    /// Returns the async client, for tests that poll and drop futures themselves.
    #[must_use]
    pub fn locks(&self) -> Locks {
        self.api.locks()
    }

    /// Drops the client handle, but returns its link. The connection works until the link is
    /// dropped.
    #[must_use = "dropping the link ends the connection"]
    pub fn into_link(self) -> Box<dyn Link> {
        self.link
    }

    /// Applies a fault to the connection.
    ///
    /// # Errors
    /// If the store has no connections.
    pub fn inject_fault(&self, fault: NetworkFault) -> Result<(), Failure> {
        self.link.link(fault)
    }

    /// Returns the recorded events, such as `connected` or `renewed n`.
    #[must_use]
    pub fn events(&self) -> Vec<String> {
        self.events
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Returns how often this event was recorded.
    #[must_use]
    pub fn count(&self, expected: &str) -> usize {
        self.events()
            .iter()
            .filter(|event| *event == expected)
            .count()
    }
}

/// A lock that is held.
pub type Guard = Box<dyn LockApi>;

/// The outcome of one attempt.
pub enum TestAttempt {
    /// The lock was granted.
    Acquired(Guard),
    /// The lock is taken.
    Held(Holder),
}

/// Work to be done under a lock.
pub type Work = Box<dyn FnOnce(Held) -> Boxed<u32> + Send>;

/// The result of [`TestClient::run`].
pub type RunResult = Result<u32, RunError<u32>>;

/// The operations of a client, as futures.
pub trait ClientApi: Send + Sync + 'static {
    /// As [`TestClient::acquire`].
    fn acquire(&self, name: &[u8], options: LockOptions) -> Boxed<Result<Guard, Error>>;
    /// As [`TestClient::try_acquire`].
    fn try_acquire(&self, name: &[u8], options: LockOptions) -> Boxed<Result<TestAttempt, Error>>;
    /// As [`TestClient::run`].
    fn run(&self, name: &[u8], options: LockOptions, work: Work) -> Boxed<RunResult>;
    /// As [`TestClient::inspect`].
    fn inspect(&self, name: &[u8]) -> Boxed<Result<Option<Inspection>, Error>>;
    /// As [`TestClient::list`].
    fn list(&self, prefix: &[u8]) -> Boxed<Result<Listed, Error>>;
    /// As [`TestClient::force_release`].
    fn force_release(&self, name: &[u8]) -> Boxed<Result<Option<Removed>, Error>>;
    /// As [`TestClient::release_by_token`].
    fn release_by_token(
        &self,
        name: &[u8],
        token: &OwnerToken,
    ) -> Boxed<Result<Option<Removed>, Error>>;
    /// As [`TestClient::ready`].
    fn ready(&self) -> Boxed<Result<(), Error>>;
    /// As [`TestClient::close`].
    fn close(&self) -> Boxed<()>;
    /// As [`TestClient::locks`].
    fn locks(&self) -> Locks;
    /// Another handle of the same client.
    fn clone_handle(&self) -> Box<dyn ClientApi>;
}

/// The operations of a lock, as futures.
pub trait LockApi: Send + Sync + 'static {
    /// Returns a handle that shows the state of the lock.
    fn held(&self) -> Held;
    /// Waits at most `span` until the lock is lost. `sleep` must complete after `span`.
    fn lost_within(&self, span: Duration, sleep: Boxed<()>) -> Boxed<Option<Lost>>;
    /// Renews the lock now.
    fn renew_now(&self) -> Boxed<Result<(), Error>>;
    /// Releases the lock.
    fn release(self: Box<Self>) -> Boxed<Result<Released, ReleaseError>>;
    /// Leaves the lock to expire.
    fn abandon(self: Box<Self>);
}

impl ClientApi for Locks {
    fn acquire(&self, name: &[u8], options: LockOptions) -> Boxed<Result<Guard, Error>> {
        let acquiring = self.lock(name).options(options).acquire();
        Box::pin(async { Ok(Box::new(acquiring.await?) as Guard) })
    }

    fn try_acquire(&self, name: &[u8], options: LockOptions) -> Boxed<Result<TestAttempt, Error>> {
        let trying = self.lock(name).options(options).try_acquire();
        Box::pin(async {
            match trying.await {
                Ok(lock) => Ok(TestAttempt::Acquired(Box::new(lock))),
                Err(Error::Taken { holder }) => Ok(TestAttempt::Held(holder)),
                Err(error) => Err(error),
            }
        })
    }

    fn run(&self, name: &[u8], options: LockOptions, work: Work) -> Boxed<RunResult> {
        Box::pin(self.lock(name).options(options).run(work))
    }

    fn inspect(&self, name: &[u8]) -> Boxed<Result<Option<Inspection>, Error>> {
        Box::pin(Locks::inspect(self, name))
    }

    fn list(&self, prefix: &[u8]) -> Boxed<Result<Listed, Error>> {
        Box::pin(Locks::list(self, prefix))
    }

    fn force_release(&self, name: &[u8]) -> Boxed<Result<Option<Removed>, Error>> {
        Box::pin(Locks::force_release(self, name))
    }

    fn release_by_token(
        &self,
        name: &[u8],
        token: &OwnerToken,
    ) -> Boxed<Result<Option<Removed>, Error>> {
        Box::pin(Locks::release_by_token(self, name, token))
    }

    fn ready(&self) -> Boxed<Result<(), Error>> {
        Box::pin(Locks::ready(self))
    }

    fn close(&self) -> Boxed<()> {
        Box::pin(Locks::close(self))
    }

    fn locks(&self) -> Locks {
        self.clone()
    }

    fn clone_handle(&self) -> Box<dyn ClientApi> {
        Box::new(self.clone())
    }
}

impl LockApi for Lock {
    fn held(&self) -> Held {
        Lock::held(self)
    }

    fn lost_within(&self, _: Duration, sleep: Boxed<()>) -> Boxed<Option<Lost>> {
        let lost = self.lost();
        Box::pin(async {
            tokio::select! { biased;
                lost = lost => Some(lost),
                () = sleep => None,
            }
        })
    }

    fn renew_now(&self) -> Boxed<Result<(), Error>> {
        let held = self.held();
        Box::pin(async move { held.renew_now().await })
    }

    fn release(self: Box<Self>) -> Boxed<Result<Released, ReleaseError>> {
        Box::pin(Lock::release(*self))
    }

    fn abandon(self: Box<Self>) {
        Lock::abandon(*self);
    }
}

/// An observer that records events as short texts.
#[derive(Debug, Default)]
pub(crate) struct Recorder(Mutex<Vec<String>>);

impl Observer for Recorder {
    fn event(&self, event: &Event<'_>) {
        let named = |word: &str, name: &[u8]| {
            // Remove the name of the scenario from the name of the lock.
            let name = name.escape_ascii().to_string();
            let short = name.rsplit_once('/').map_or(&*name, |(_, short)| short);
            format!("{word} {short}")
        };
        let text = match event {
            Event::Connected(_) => "connected".to_owned(),
            Event::ConnectFailed { .. } => "connect failed".to_owned(),
            Event::Disconnected(_) => "disconnected".to_owned(),
            Event::Acquired { lock, .. } => named("acquired", lock.name()),
            Event::HeldByOther { lock, .. } => named("held", lock.name()),
            Event::Failed { lock, .. } => named("failed", lock.name()),
            Event::Renewed { lock, .. } => named("renewed", lock.name()),
            Event::RenewalFailed { lock, .. } => named("renewal failed", lock.name()),
            Event::Lost { lock, .. } => named("lost", lock.name()),
            Event::Released { lock, .. } => named("released", lock.name()),
            Event::Abandoned { lock, .. } => named("abandoned", lock.name()),
            Event::Dropped { lock, .. } => named("dropped", lock.name()),
            Event::Cancelled { lock, .. } => named("cancelled", lock.name()),
            _ => return,
        };
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(text);
    }
}

impl std::fmt::Debug for TestAttempt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            TestAttempt::Acquired(guard) => f.debug_tuple("Acquired").field(&guard.held()).finish(),
            TestAttempt::Held(holder) => f.debug_tuple("Held").field(holder).finish(),
        }
    }
}

impl std::fmt::Debug for dyn LockApi {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.held().fmt(f)
    }
}

impl std::fmt::Debug for TestClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TestClient")
            .field("events", &self.events())
            .finish_non_exhaustive()
    }
}
