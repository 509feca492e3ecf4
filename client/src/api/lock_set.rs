//! [`LockSet`]: several locks that are acquired together, either all of them or none.

use std::collections::BTreeSet;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tenure_core::config::Wait;

use crate::api::lock::{Held, Lock};
use crate::api::locks::{Attempt, Locks, Request};
use crate::error::{Error, Lost};
use crate::options::LockOptions;

impl Locks {
    /// Waits until all these locks are acquired.
    ///
    /// This method uses the default options. To set other options, use [`lock_all`](Locks::lock_all).
    ///
    /// ```
    /// # use tenure_client as tenure;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
    /// # let locks = tenure_tokio::memory();
    /// let accounts = locks.acquire_all(["account:7", "account:3"]).await?;
    /// // ... while accounts.is_held(), move money from one account to the other ...
    /// accounts.release().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`RequestAll::acquire`].
    pub async fn acquire_all(
        &self,
        names: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<LockSet, Error> {
        self.lock_all(names).acquire().await
    }

    /// Returns a request for all these locks. Duplicate names are ignored.
    ///
    /// Set options on the request, then call [`acquire`](RequestAll::acquire) or [`try_acquire`](RequestAll::try_acquire).
    ///
    /// Two requests for several locks cannot deadlock, because every such request acquires its locks in the order of their names.
    pub fn lock_all(&self, names: impl IntoIterator<Item: AsRef<[u8]>>) -> RequestAll {
        let names = names.into_iter().map(|name| name.as_ref().into());
        RequestAll {
            locks: self.clone(),
            names: names.collect(),
            options: self.defaults().clone(),
        }
    }
}

/// A request for several locks. Created by [`Locks::lock_all`].
///
/// Set options first, then call [`acquire`](RequestAll::acquire) or [`try_acquire`](RequestAll::try_acquire). Nothing is sent before the
/// returned future is polled.
#[derive(Clone, Debug)]
#[must_use = "a request does nothing without a verb: acquire or try_acquire"]
pub struct RequestAll {
    locks: Locks,
    names: BTreeSet<Box<[u8]>>,
    options: LockOptions,
}

impl RequestAll {
    crate::request_options!(options);

    /// Replaces all options, including the defaults of the client.
    pub fn options(mut self, options: LockOptions) -> RequestAll {
        self.options = options;
        self
    }

    /// Waits until all these locks are acquired. The limit set by [`wait`](RequestAll::wait) applies to the whole request, not to each
    /// lock.
    ///
    /// The client acquires the locks one after the other. It always uses the option [`fair`](LockOptions::fair), so that requests for
    /// single locks cannot starve this request. If the client loses one lock while it still waits for another, it releases all the locks
    /// and starts again.
    ///
    /// # Errors
    /// See [`Request::acquire`]. After an error, none of the locks is held.
    ///
    /// # Cancellation
    /// Dropping the future releases the locks that were acquired so far.
    pub async fn acquire(self) -> Result<LockSet, Error> {
        let deadline = match self.options.wait {
            Wait::Forever => None,
            Wait::For(limit) => Some(self.locks.now() + limit),
            Wait::Now => Some(self.locks.now()),
        };
        loop {
            let mut locks = AcquiredSoFar(Vec::with_capacity(self.names.len()));
            for name in &self.names {
                let wait = deadline.map_or(Wait::Forever, |deadline| {
                    deadline.saturating_since(self.locks.now()).into()
                });
                let lock = self.request(name).fair().wait(wait).acquire().await?;
                locks.0.push(lock);
            }
            if locks.0.iter().all(|lock| lock.is_held()) {
                return Ok(locks.into_lock_set());
            }
        }
    }

    /// Makes one attempt for each lock, all at the same time. If any lock is taken, the client releases the locks that it has just
    /// acquired.
    ///
    /// Dropping the future releases the locks that were acquired so far.
    ///
    /// ```
    /// # use tenure_client as tenure;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
    /// # let locks = tenure_tokio::memory();
    /// let lock = locks.acquire("b").await?;
    /// let attempt = locks.lock_all(["a", "b"]).try_acquire().await?;
    /// assert!(attempt.acquired().is_none());
    /// assert!(locks.try_acquire("a").await?.acquired().is_some());
    /// # drop(lock);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`Request::try_acquire`].
    pub async fn try_acquire(self) -> Result<Attempt<LockSet>, Error> {
        let names = self.names.iter();
        let mut attempts: Vec<_> = names
            .map(|name| Some(self.request(name).try_acquire()))
            .collect();
        let mut locks = AcquiredSoFar(Vec::with_capacity(attempts.len()));
        let holder = poll_fn(|cx| {
            for slot in &mut attempts {
                let Some(attempt) = slot else { continue };
                match Pin::new(attempt).poll(cx)? {
                    Poll::Ready(Attempt::Acquired(lock)) => locks.0.push(lock),
                    Poll::Ready(Attempt::Held(holder)) => return Poll::Ready(Ok(Some(holder))),
                    Poll::Pending => continue,
                }
                *slot = None;
            }
            match attempts.iter().all(Option::is_none) {
                true => Poll::Ready(Ok::<_, Error>(None)),
                false => Poll::Pending,
            }
        });
        Ok(match holder.await? {
            Some(holder) => Attempt::Held(holder),
            None => Attempt::Acquired(locks.into_lock_set()),
        })
    }

    fn request(&self, name: &[u8]) -> Request {
        self.locks.lock(name).options(self.options.clone())
    }
}

/// The locks that a [`RequestAll`] has acquired so far. Dropping this value releases them at once, ignoring the minimum hold time.
struct AcquiredSoFar(Vec<Lock>);

impl AcquiredSoFar {
    fn into_lock_set(mut self) -> LockSet {
        let mut locks = std::mem::take(&mut self.0);
        locks.sort_by(|left, right| left.name().cmp(right.name()));
        LockSet(locks)
    }
}

impl Drop for AcquiredSoFar {
    fn drop(&mut self) {
        self.0.drain(..).for_each(Lock::release_unused);
    }
}

/// A guard for several locks. Dropping the guard releases all locks.
///
/// If one lock is lost, the other locks stay held until you release them, because your code may need them to clean up.
#[derive(Debug)]
#[must_use = "the locks are released at once; to hold them, write `let locks = ..` or `let _locks = ..`, not `let _ = ..`"]
pub struct LockSet(Vec<Lock>);

impl LockSet {
    /// Returns the locks, sorted by name.
    pub fn locks(&self) -> &[Lock] {
        &self.0
    }

    /// Returns the lock with this name, or `None` if the set does not contain it.
    pub fn get(&self, name: impl AsRef<[u8]>) -> Option<&Lock> {
        self.0.iter().find(|lock| lock.name() == name.as_ref())
    }

    /// Returns whether all locks are held now. Call this method before each step that must not overlap with the work of another holder.
    pub fn is_held(&self) -> bool {
        self.0.iter().all(|lock| lock.is_held())
    }

    /// Returns `Ok` if all locks are held now.
    ///
    /// # Errors
    /// Returns the error of [`Held::check`] for the first lock that is not held.
    pub fn check(&self) -> Result<(), Error> {
        self.0.iter().try_for_each(|lock| lock.check())
    }

    /// Waits until any of the locks is lost. Returns that lock and the cause. See [`Held::lost`].
    pub fn lost(&self) -> impl Future<Output = (Held, Lost)> + Send + use<> {
        let held = self.0.iter().map(|lock| (lock.held(), lock.lost()));
        let mut held: Vec<_> = held.collect();
        poll_fn(move |cx| {
            for (held, lost) in &mut held {
                if let Poll::Ready(lost) = Pin::new(lost).poll(cx) {
                    return Poll::Ready((held.clone(), lost));
                }
            }
            Poll::Pending
        })
    }

    /// Releases all locks, and waits for the replies of the server. Dropping the future does not cancel the releases.
    ///
    /// # Errors
    /// Fails like [`Lock::release`] if a lock was lost. If several releases fail, returns the first error. The client still releases the
    /// other locks.
    pub async fn release(self) -> Result<(), Error> {
        let mut releases: Vec<_> = self.0.into_iter().map(Lock::release).map(Some).collect();
        let mut result = Ok(());
        poll_fn(|cx| {
            for slot in &mut releases {
                let Some(release) = slot else { continue };
                if let Poll::Ready(released) = Pin::new(release).poll(cx) {
                    *slot = None;
                    result = std::mem::replace(&mut result, Ok(())).and(released.map(drop));
                }
            }
            match releases.iter().all(Option::is_none) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
        result
    }
}
