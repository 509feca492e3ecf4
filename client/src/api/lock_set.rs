//! [`LockSet`]: several locks that are acquired together, either all of them or none.

use std::collections::BTreeSet;
use std::future::{Future, poll_fn};
use std::mem::take;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use super::waiting_room::WaitingRoom;
use tenure_core::config::Wait;
use tenure_core::leases::Holder;
use tenure_core::time::Tick;

use crate::api::lock::{Held, Lock};
use crate::api::locks::{Locks, Request};
use crate::state::withdrawal::{Patience, SetCaller};
use crate::state::without_blocking;
use crate::types::error::{Error, Lost, ReleaseError, or_taken};
use crate::types::options::LockOptions;
use crate::types::verb::Verb;

impl Locks {
    /// Waits until all these locks are acquired.
    ///
    /// This method uses the default options. To set other options, use
    /// [`lock_all`](Locks::lock_all).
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
    /// Set options on the request, then call [`run`](RequestAll::run),
    /// [`acquire`](RequestAll::acquire) or [`try_acquire`](RequestAll::try_acquire).
    ///
    /// Two requests for several locks cannot deadlock, because every such request acquires its
    /// locks in the order of their names.
    pub fn lock_all(&self, names: impl IntoIterator<Item: AsRef<[u8]>>) -> RequestAll {
        let names = names.into_iter().map(|name| name.as_ref().into());
        RequestAll {
            locks: self.clone(),
            names: names.collect(),
            options: LockOptions::new(),
        }
    }
}

/// A request for several locks. Created by [`Locks::lock_all`].
///
/// Set options first, then call [`run`](RequestAll::run), [`acquire`](RequestAll::acquire) or
/// [`try_acquire`](RequestAll::try_acquire). Nothing is sent before the returned future is polled.
#[derive(Clone, Debug)]
#[must_use = "a request does nothing without a verb: run, acquire or try_acquire"]
pub struct RequestAll {
    locks: Locks,
    names: BTreeSet<Box<[u8]>>,
    pub(super) options: LockOptions,
}

/// Awaiting a request is the same as awaiting [`acquire`](RequestAll::acquire).
impl IntoFuture for RequestAll {
    type Output = Result<LockSet, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.acquire())
    }
}

impl RequestAll {
    /// Changes the options that `options` sets, as [`Request::options`] does.
    pub fn options(mut self, options: LockOptions) -> RequestAll {
        self.options.change(options);
        self
    }

    /// Waits until all these locks are acquired. The limit set by [`wait`](RequestAll::wait)
    /// applies to the whole request, not to each lock.
    ///
    /// The client waits for one lock at a time, in the order of the names. Whenever it gets a lock,
    /// it tries later ones at once, and keeps those that come before the first taken lock. So a set
    /// of free locks costs two round trips. The limit does not cut these attempts short.
    ///
    /// The client always uses the option [`fair`](LockOptions::fair), so that requests for single
    /// locks cannot starve this request. If the client loses one lock while it still waits for
    /// another, it releases all the locks and starts again.
    ///
    /// # Errors
    /// See [`Request::acquire`]. After an error, none of the locks is held.
    ///
    /// # Cancellation
    /// Dropping the future releases the locks that were acquired so far.
    pub async fn acquire(mut self) -> Result<LockSet, Error> {
        self.settle(Verb::Acquire)?;
        self.options = self.options.fair();
        self.acquire_in_order(None).await
    }

    async fn acquire_in_order(self, room: Option<&WaitingRoom>) -> Result<LockSet, Error> {
        let deadline = match self.options.wait_or_default() {
            Wait::Forever => None,
            Wait::For(limit) => Some(self.locks.now() + limit),
            Wait::Now => Some(self.locks.now()),
        };
        let locks = until_received(|locks| self.wait_for_each(deadline, room, locks)).await?;
        Ok(locks.into_lock_set(self.options.time_limit))
    }

    async fn wait_for_each(
        &self,
        deadline: Option<Tick>,
        room: Option<&WaitingRoom>,
        mut locks: AcquiredSoFar,
    ) -> Result<AcquiredSoFar, Error> {
        let time_left = || deadline.map(|deadline| deadline.saturating_since(self.locks.now()));
        let mut holder = None;
        let mut window = usize::MAX;
        while let Some(name) = self.names.iter().nth(locks.held.len()) {
            let wait = time_left().map_or(Wait::Forever, Wait::from);
            let request = self.request(name).wait(wait);
            let lock = match room {
                Some(room) => room.acquire(request).await,
                None => request.acquire().await,
            };
            locks.push(lock.map_err(|error| or_taken(error, holder))?);
            loop {
                let held_before = locks.held.len();
                let result = self.try_next(window, &mut locks).await;
                // If many locks are taken, trying all later ones after each wait would cost a
                // quadratic number of commands.
                window = 2 * (locks.held.len() - held_before + 1);
                holder = match result {
                    Ok(None) if locks.held.len() < self.names.len() => continue,
                    Err(error) if time_left() == Some(Duration::ZERO) => return Err(error),
                    // If the error lasts, the wait for that lock reports it.
                    result => result.unwrap_or(None),
                };
                // `is_held` would report a loss to work that never gets the lock.
                if locks.held.len() < self.names.len() || locks.held.iter().all(|it| it.is_valid())
                {
                    break;
                }
                locks.keep_first(0);
            }
        }
        Ok(locks)
    }

    /// Makes one attempt for the first lock in the order of the names, and then one for each of the
    /// others. If any lock is taken, the client releases the locks that it has just acquired.
    ///
    /// Of several requests for the same free names, one gets them. Requests for different sets that
    /// overlap can all be refused.
    ///
    /// Dropping the future releases the locks that were acquired so far.
    ///
    /// ```
    /// # use tenure_client as tenure;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
    /// # let locks = tenure_tokio::memory();
    /// let lock = locks.acquire("b").await?;
    /// let attempt = locks.lock_all(["a", "b"]).try_acquire().await;
    /// assert!(matches!(attempt, Err(tenure::Error::Taken { .. })));
    /// let _a = locks.try_acquire("a").await?;
    /// # drop(lock);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`Request::try_acquire`].
    pub async fn try_acquire(mut self) -> Result<LockSet, Error> {
        self.settle(Verb::Try)?;
        let locks = until_received(|locks| self.try_each(locks)).await?;
        Ok(locks.into_lock_set(self.options.time_limit))
    }

    async fn try_each(&self, mut locks: AcquiredSoFar) -> Result<AcquiredSoFar, Error> {
        // The first name decides between requests for the same names. Otherwise each could get
        // some of them, and all would give up.
        for count in [1, usize::MAX] {
            if let Some(holder) = self.try_next(count, &mut locks).await? {
                return Err(Error::Taken { holder });
            }
        }
        Ok(locks)
    }

    /// Makes one attempt for each of the next `count` names after those in `locks`, all at the same
    /// time. Adds the locks that come before the first one that was not acquired, and returns the
    /// holder of that lock.
    ///
    /// The later locks are released, because holding one of them during a wait for an earlier lock
    /// could cause a deadlock.
    async fn try_next(
        &self,
        count: usize,
        locks: &mut AcquiredSoFar,
    ) -> Result<Option<Holder>, Error> {
        let names = self.names.iter().skip(locks.held.len()).take(count);
        let attempts =
            Vec::from_iter(names.map(|name| self.request(name).wait(Wait::Now).acquire()));
        let held_before = locks.held.len();
        let mut acquired_count = attempts.len();
        let mut holder = Ok(None);
        join_all(attempts, |index, attempt| {
            let refusal = match attempt {
                Ok(lock) => return locks.push(lock),
                Err(Error::Taken { holder }) => Ok(Some(holder)),
                Err(error) => Err(error),
            };
            if index < acquired_count {
                acquired_count = index;
                holder = refusal;
            }
        })
        .await;
        locks
            .held
            .sort_by(|left, right| left.name().cmp(right.name()));
        locks.keep_first(held_before + acquired_count);
        holder
    }

    fn settle(&mut self, verb: Verb) -> Result<(), Error> {
        self.options
            .settle(verb, self.locks.defaults.take().as_deref())
    }

    fn request(&self, name: &[u8]) -> Request {
        let mut request = self.locks.lock(name);
        request.options = self.options.clone();
        // The time limit begins when all locks are held.
        request.options.time_limit = None;
        request
    }
}

/// Makes one attempt for each lock, all at the same time. Returns the locks that come before
/// the first one that was not acquired, and the holder of that lock or the error. The command
/// `tenure` uses this, because it reports on each lock for which it waits.
pub async fn try_acquire_in_order(
    request: RequestAll,
) -> (Vec<Lock>, Result<Option<Holder>, Error>) {
    let request = &request;
    let attempt = |mut locks| async move {
        let holder = request.try_next(usize::MAX, &mut locks).await;
        (locks, holder)
    };
    let (mut locks, holder) = until_received(attempt).await;
    (take(&mut locks.held), holder)
}

/// Acquires the lock of `request` under other names too, like [`RequestAll::acquire`]. But these
/// requests need not be fair, which not every store offers. The request's own lock comes last.
///
/// # Errors
/// See [`Request::acquire`].
pub async fn acquire_with_aliases(
    locks: &Locks,
    request: Request,
    aliases: &[String],
    room: &WaitingRoom,
) -> Result<Vec<Lock>, Error> {
    let mut all = locks.lock_all(aliases);
    all.names.insert(request.name.clone());
    all.options = request.options;
    all.settle(Verb::Acquire)?;
    let mut held = take(&mut all.acquire_in_order(Some(room)).await?.0);
    held.sort_by_key(|lock| *lock.name() == *request.name);
    Ok(held)
}

/// Runs `gather`, which acquires the locks of a set. If the client withdraws these locks because
/// the caller seems to hang, the next poll starts again.
async fn until_received<F: Future>(gather: impl Fn(AcquiredSoFar) -> F) -> F::Output {
    let mut patience = Patience::default();
    loop {
        let caller = Arc::new(SetCaller::new(patience));
        let mut gathering = pin!(gather(AcquiredSoFar {
            held: Vec::new(),
            caller: Arc::clone(&caller),
        }));
        let output = poll_fn(|cx| {
            if !caller.answer(cx) {
                return Poll::Ready(None);
            }
            gathering.as_mut().poll(cx).map(Some)
        });
        match output.await {
            Some(output) if caller.complete() => return output,
            _ => patience = patience.doubled(),
        }
    }
}

/// Runs all futures at the same time. Passes the output of each one to `on_output`, with the
/// future's index.
async fn join_all<F: Future + Unpin>(futures: Vec<F>, mut on_output: impl FnMut(usize, F::Output)) {
    let mut futures = Vec::from_iter(futures.into_iter().enumerate());
    poll_fn(|cx| {
        without_blocking(|| {
            futures.retain_mut(|(index, future)| {
                let polled = Pin::new(future).poll(cx);
                polled.map(|output| on_output(*index, output)).is_pending()
            });
        });
        if futures.is_empty() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

/// Ends these locks together, so that a database gets their releases in few round trips.
fn end_all(locks: Vec<Lock>, end: fn(Lock)) {
    let Some(handle) = locks.first().map(|lock| Arc::clone(&lock.handle)) else {
        return;
    };
    let states = Vec::from_iter(locks.iter().map(|lock| Arc::clone(&lock.lock_state)));
    without_blocking(|| locks.into_iter().for_each(end));
    if let Ok(ops) = handle.ops() {
        ops.complete_releases(&states);
    }
}

/// The locks that a [`RequestAll`] has acquired so far. Dropping this value releases them at once,
/// ignoring the minimum hold time.
struct AcquiredSoFar {
    held: Vec<Lock>,
    caller: Arc<SetCaller>,
}

impl AcquiredSoFar {
    fn push(&mut self, lock: Lock) {
        lock.lock_state.join_set(&self.caller);
        self.held.push(lock);
    }

    /// Releases all locks but the first `count`.
    fn keep_first(&mut self, count: usize) {
        end_all(self.held.split_off(count), Lock::release_unused);
    }

    fn into_lock_set(mut self, time_limit: Option<Duration>) -> LockSet {
        for lock in &self.held {
            lock.start_time_limit(time_limit);
        }
        LockSet(take(&mut self.held))
    }
}

impl Drop for AcquiredSoFar {
    fn drop(&mut self) {
        self.keep_first(0);
    }
}

/// A guard for several locks. Dropping the guard releases all locks.
///
/// If one lock is lost, the other locks stay held until you release them, because your code may
/// need them to clean up.
#[derive(Debug)]
#[must_use = "the locks are released at once; to hold them, write `let locks = ..` or `let _locks \
    = ..`, not `let _ = ..`"]
pub struct LockSet(Vec<Lock>);

impl LockSet {
    /// Returns the locks, sorted by name.
    pub fn locks(&self) -> &[Lock] {
        &self.0
    }

    /// Returns the lock with this name, or `None` if the set does not contain it.
    pub fn get(&self, name: impl AsRef<[u8]>) -> Option<&Lock> {
        let name = name.as_ref();
        let index = self.0.binary_search_by(|lock| lock.name().cmp(name));
        self.0.get(index.ok()?)
    }

    /// Returns whether all locks are held now. Call this method before each step that must not
    /// overlap with the work of another holder.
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

    /// Releases all locks, and waits for the replies of the server. Dropping the future does not
    /// cancel the releases.
    ///
    /// # Errors
    /// Fails like [`Lock::release`] if a lock was lost. If several releases fail, returns the first
    /// error. The client still releases the other locks.
    pub async fn release(mut self) -> Result<(), ReleaseError> {
        let releases = Vec::from_iter(self.0.drain(..).map(Lock::release));
        let mut first_error = None;
        join_all(releases, |_, released| {
            first_error = first_error.take().or(released.err());
        })
        .await;
        first_error.map_or(Ok(()), Err)
    }

    /// Does [`Lock::release_within_timeout`] for all locks at once, and returns the first loss.
    pub(super) async fn release_within_timeout(mut self) -> Option<Lost> {
        let release = |lock: Lock| Box::pin(lock.release_within_timeout());
        let mut first_loss = None;
        join_all(self.0.drain(..).map(release).collect(), |_, lost| {
            first_loss = first_loss.take().or(lost);
        })
        .await;
        first_loss
    }
}

impl Drop for LockSet {
    fn drop(&mut self) {
        end_all(take(&mut self.0), drop);
    }
}
