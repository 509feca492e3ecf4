//! The lock of a running request.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use http::Extensions;
use tenure_client::internal::{WorkPoller, finish_work};
use tenure_client::{Error, Lock, WaitLost};

use crate::shared_lock::SharedLock;

/// When the lock of a request is released.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum HoldUntil {
    /// When the handler has returned its response, before the body is sent. A slow client then does
    /// not keep the lock, but the next request can change a file that the body still reads.
    Head,
    /// When the response body has ended or is dropped. Use this for handlers that still work while
    /// they stream the body.
    #[default]
    Body,
}

/// Holds the lock, and notices when it is lost.
#[derive(Debug)]
pub(crate) struct ResponseGuard {
    lost: WaitLost,
    /// `None` until the work begins.
    poller: Option<WorkPoller>,
    lock: Arc<SharedLock>,
    /// The locks of the other spellings of its name.
    aliases: Vec<ResponseGuard>,
    pub(crate) until: HoldUntil,
}

/// The locks that outer layers hold for a request. It is an extension of the request, and does not
/// keep them taken.
#[derive(Clone, Default)]
pub(crate) struct OuterLocks(Vec<(Weak<SharedLock>, HoldUntil)>);

/// Keeps the locks of a response without a body, until the server drops its head. It is an
/// extension of the response.
#[derive(Clone, Default)]
struct KeptLocks(Vec<Arc<SharedLock>>);

impl OuterLocks {
    pub(crate) fn of(extensions: &Extensions) -> OuterLocks {
        extensions.get().cloned().unwrap_or_default()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn are_held(&self) -> bool {
        let is_held = |lock: Arc<SharedLock>| !lock.remaining().is_zero();
        (self.0.iter()).all(|(lock, _)| lock.upgrade().is_some_and(is_held))
    }

    /// Returns guards that keep these locks, even if their layers drop the request.
    pub(crate) fn keep(extensions: &Extensions) -> Vec<ResponseGuard> {
        let locks = extensions.get::<OuterLocks>().into_iter();
        let locks = locks.flat_map(|locks| &locks.0);
        locks
            .filter_map(|(lock, until)| Some(ResponseGuard::sharing(lock.upgrade()?, *until)))
            .collect()
    }
}

impl ResponseGuard {
    pub(crate) fn new(lock: Lock, until: HoldUntil) -> ResponseGuard {
        ResponseGuard::sharing(Arc::new(SharedLock::new(lock)), until)
    }

    fn sharing(lock: Arc<SharedLock>, until: HoldUntil) -> ResponseGuard {
        ResponseGuard {
            lost: lock.lost(),
            poller: None,
            lock,
            aliases: Vec::new(),
            until,
        }
    }

    pub(crate) fn with_aliases(mut self, aliases: Vec<Lock>) -> ResponseGuard {
        let guard = |lock| ResponseGuard::new(lock, self.until);
        self.aliases = aliases.into_iter().map(guard).collect();
        self
    }

    fn locks(&self) -> impl Iterator<Item = &Arc<SharedLock>> {
        self.aliases.iter().chain([self]).map(|guard| &guard.lock)
    }

    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.lock.name() == name.as_bytes()
    }

    pub(crate) fn lock(&self) -> &SharedLock {
        &self.lock
    }

    pub(crate) fn downgrade(&self) -> Weak<SharedLock> {
        Arc::downgrade(&self.lock)
    }

    /// Adds the lock to the [`OuterLocks`] of a request.
    pub(crate) fn announce(&self, extensions: &mut Extensions) {
        let locks = extensions.get_or_insert_default::<OuterLocks>();
        (locks.0).extend(self.locks().map(|lock| (Arc::downgrade(lock), self.until)));
    }

    /// Keeps the lock for as long as these extensions of a response.
    pub(crate) fn keep_in(self, extensions: &mut Extensions) {
        let kept = extensions.get_or_insert_default::<KeptLocks>();
        kept.0.extend(self.locks().cloned());
    }

    /// Releases the lock, unless another guard keeps it. Waits at most 1 s, because a thread or an
    /// unwritten result can postpone the release.
    pub(crate) async fn release(self) {
        if let Some(lock) = Arc::into_inner(self.lock).and_then(SharedLock::into_releasable) {
            // An error means that the lock is already gone.
            let _ = finish_work(lock, ()).await;
        }
    }

    /// Polls work of the lock, unless this lock, an alias or one of `outer` is lost.
    pub(crate) fn poll_work<T>(
        &mut self,
        outer: &mut [ResponseGuard],
        cx: &mut Context<'_>,
        work: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<Result<T, Error>> {
        let find_any_loss = |cx: &mut Context<'_>| {
            let mut others = outer.iter_mut().chain(&mut self.aliases);
            let other_loss = others.find_map(|guard| find_loss(&guard.lock, &mut guard.lost, cx));
            other_loss.or_else(|| find_loss(&self.lock, &mut self.lost, cx))
        };
        let poller = (self.poller).get_or_insert_with(|| WorkPoller::new(&self.lock));
        poller.poll(&self.lock, cx, find_any_loss, work)
    }

    /// Returns an error if the lock is lost, or if its lease has expired by the clock.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.locks().try_for_each(|lock| lock.check())
    }
}

/// Returns the loss of the lock, or else lets `lost` wake the task.
fn find_loss(lock: &Lock, lost: &mut WaitLost, cx: &mut Context<'_>) -> Option<Error> {
    if let Poll::Ready(lost) = Pin::new(lost).poll(cx) {
        return Some(Error::Lost(lost));
    }
    // After a pause of the process this may be polled before the client has noticed the loss.
    lock.check().err()
}
