//! Several locks that are acquired together.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tenure_client::internal::{self, WorkScope, finish_all, flatten_outcome};
use tenure_client::{
    Error, Held, Holder, Lock, LockOptions, Lost, NotAFuture, ReleaseError, RunError, Wait,
};

use crate::client::SharedClient;
use crate::lock::{BlockingHeld, BlockingLock, wait_for_loss};
use crate::locks::BlockingLocks;

impl BlockingLocks {
    /// Acquires the locks with all these names, or none of them. Waits as long as the default
    /// options allow. See [`request_all`](BlockingLocks::request_all).
    ///
    /// ```
    /// # fn main() -> Result<(), tenure_blocking::Error> {
    /// # let locks = tenure_blocking::memory();
    /// let accounts = locks.acquire_all(["account:7", "account:3"])?;
    /// // ... move money from one to the other while accounts.is_held() ...
    /// accounts.release()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Same as [`BlockingRequestAll::acquire`].
    pub fn acquire_all(
        &self,
        names: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<BlockingLockSet, Error> {
        self.request_all(names).acquire()
    }

    /// Creates a request for the locks with all these names. Duplicate names count once. Set its
    /// options, then call [`acquire`](BlockingRequestAll::acquire) or
    /// [`try_acquire`](BlockingRequestAll::try_acquire).
    ///
    /// Requests whose names overlap cannot deadlock, because all of them acquire the locks in the
    /// same order.
    pub fn request_all(&self, names: impl IntoIterator<Item: AsRef<[u8]>>) -> BlockingRequestAll {
        let (inner, client) = self.parts();
        BlockingRequestAll {
            inner: inner.lock_all(names),
            client: Arc::clone(client),
        }
    }
}

/// A request for several locks, created by [`BlockingLocks::request_all`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing without a verb: run, acquire or try_acquire"]
pub struct BlockingRequestAll {
    inner: tenure_client::RequestAll,
    client: Arc<SharedClient>,
}

impl BlockingRequestAll {
    /// Changes the options that `options` sets, as [`tenure_client::Request::options`] does.
    pub fn options(mut self, options: LockOptions) -> BlockingRequestAll {
        self.inner = self.inner.options(options);
        self
    }

    /// Waits for all locks, as long as the options allow. The limit applies to all of them
    /// together. See [`tenure_client::RequestAll::acquire`].
    ///
    /// # Errors
    /// Same as [`BlockingRequest::acquire`](crate::BlockingRequest::acquire). After an error, none
    /// of the locks is held.
    pub fn acquire(self) -> Result<BlockingLockSet, Error> {
        let BlockingRequestAll { inner, client } = self;
        client.check_may_wait()?;
        let inner = client.wait_for(inner.acquire())?;
        Ok(BlockingLockSet { inner, client })
    }

    /// Makes one attempt for each lock, as in [`tenure_client::RequestAll::try_acquire`]. If any
    /// lock is taken, none of them is held afterwards.
    ///
    /// # Errors
    /// Same as [`BlockingRequest::try_acquire`](crate::BlockingRequest::try_acquire).
    pub fn try_acquire(self) -> Result<BlockingLockSet, Error> {
        let BlockingRequestAll { inner, client } = self;
        client.check_may_wait()?;
        let inner = client.wait_for(inner.try_acquire())?;
        Ok(BlockingLockSet { inner, client })
    }

    /// Acquires all locks, runs `work`, and releases them. `work` gets a view of each lock, sorted
    /// by name. Everything else is as in [`BlockingRequest::run`](crate::BlockingRequest::run).
    ///
    /// # Errors
    /// Same as [`BlockingRequest::run`](crate::BlockingRequest::run).
    pub fn run<T, M>(self, work: impl FnOnce(Vec<BlockingHeld>) -> T) -> Result<T, RunError<T>>
    where
        T: NotAFuture<M>, // Block on the future inside the work, or use the async client.
    {
        self.acquire().map_err(RunError::NotStarted)?.run(work)
    }

    /// Like [`run`](BlockingRequestAll::run), for work that returns a `Result`.
    ///
    /// # Errors
    /// Same as [`BlockingRequest::run_fallible`](crate::BlockingRequest::run_fallible).
    pub fn run_fallible<T, E: From<Error>, M>(
        self,
        work: impl FnOnce(Vec<BlockingHeld>) -> Result<T, E>,
    ) -> Result<T, E>
    where
        T: NotAFuture<M>, // Block on the future inside the work, or use the async client.
    {
        flatten_outcome(self.run(work))
    }

    /// Like [`run_fallible`](BlockingRequestAll::run_fallible), but returns `None` at once if any
    /// lock is taken.
    ///
    /// # Errors
    /// Same as [`BlockingRequest::run_fallible`](crate::BlockingRequest::run_fallible).
    pub fn run_or_skip<T, E: From<Error>, M>(
        self,
        work: impl FnOnce(Vec<BlockingHeld>) -> Result<T, E>,
    ) -> Result<Option<T>, E>
    where
        T: NotAFuture<M>, // Block on the future inside the work, or use the async client.
    {
        match self.try_acquire() {
            Ok(locks) => flatten_outcome(locks.run(work)).map(Some),
            Err(Error::Taken { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    tenure_client::request_options!(inner);
}

/// See [`internal::try_acquire_in_order`].
pub fn try_acquire_in_order(
    request: BlockingRequestAll,
) -> (Vec<BlockingLock>, Result<Option<Holder>, Error>) {
    let BlockingRequestAll { inner, client } = request;
    if let Err(error) = client.check_may_wait() {
        return (Vec::new(), Err(error));
    }
    let (locks, holder) = client.wait_for(internal::try_acquire_in_order(inner));
    let wrap = |lock| BlockingLock::new(lock, Arc::clone(&client));
    (locks.into_iter().map(wrap).collect(), holder)
}

/// Several locks that are held until they are released, dropped or lost. Dropping the set releases
/// all of them.
///
/// If one lock is lost, the others stay held until they are released, because the work may need
/// them to clean up. The set dereferences to [`tenure_client::LockSet`], whose methods `is_held`,
/// `check` and `get` never wait.
#[derive(Debug)]
#[must_use = "the locks are released at once; to hold them, write `let locks = ..` or `let _locks \
    = ..`, not `let _ = ..`"]
pub struct BlockingLockSet {
    inner: tenure_client::LockSet,
    client: Arc<SharedClient>,
}

impl BlockingLockSet {
    /// Waits until one of the locks is lost, but at most for `limit`. Returns that lock and the
    /// cause, or `None` if no lock was lost in this time. In a callback on the driver's thread,
    /// this method does not wait.
    pub fn lost_timeout(&self, limit: Duration) -> Option<(Held, Lost)> {
        wait_for_loss(self.inner.lost(), limit)
    }

    /// Releases all locks, and waits for the replies.
    ///
    /// # Errors
    /// Same as [`BlockingLock::release`](crate::BlockingLock::release), for the first lock that was
    /// lost. The other locks are released anyway.
    pub fn release(self) -> Result<(), ReleaseError> {
        self.client.check_may_wait().map_err(ReleaseError::Other)?;
        self.client.wait_for(self.inner.release())
    }

    fn run<T>(self, work: impl FnOnce(Vec<BlockingHeld>) -> T) -> Result<T, RunError<T>> {
        let view = |lock: &Lock| BlockingHeld::new(lock.held(), Arc::clone(&self.client));
        let held = self.locks().iter().map(view).collect();
        let result = WorkScope::of_set(self.locks()).enter(|| work(held));
        self.client.wait_for(finish_all(self.inner, result))
    }
}

impl Deref for BlockingLockSet {
    type Target = tenure_client::LockSet;

    fn deref(&self) -> &tenure_client::LockSet {
        &self.inner
    }
}
