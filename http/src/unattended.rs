//! Continues a handler under its lock after its client has left.

use std::mem::DropGuard;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use tenure_client::Error;
use tenure_client::internal::{report_unattended, time_of};

use crate::future::{Progress, Rest};
use crate::guard::{OuterLocks, ResponseGuard};
use crate::pile::{Entry, Pile};
use crate::shared_lock::SharedLock;
use crate::spawn::Spawner;

/// The pile of a layer, which its clones share. axum can create a service for each connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedPile(Arc<Mutex<Pile<Weak<SharedLock>>>>);

/// A request that runs its handler under a lock.
pub(crate) struct UnderLock {
    /// Set when the handler starts. Without a pile, only the limit of the lock ends the handler.
    started: OnceLock<(Weak<SharedLock>, Option<SharedPile>)>,
    /// After the loss of one of these locks, the request has nothing left to do.
    needs: OuterLocks,
}

impl UnderLock {
    pub(crate) fn new(needs: OuterLocks) -> Arc<UnderLock> {
        let started = OnceLock::new();
        Arc::new(UnderLock { started, needs })
    }

    /// From here on, the request continues even if its client leaves.
    pub(crate) fn start(
        &self,
        guard: &ResponseGuard,
        outer: &[ResponseGuard],
        pile: Option<SharedPile>,
    ) {
        // The loss of an outer lock would cancel the handler too.
        if pile.is_none() {
            outer.iter().for_each(|outer| outer.lock().spare());
        }
        self.started.get_or_init(|| (guard.downgrade(), pile));
    }
}

impl Progress for UnderLock {
    fn may_continue(&self) -> bool {
        self.started.get().is_some()
    }

    fn adopt(&self, rest: Rest, spawner: Spawner) {
        // An outer layer that cancels its handler relies on the end of this one.
        let Some((lock, pile)) = self.started.get().filter(|_| self.needs.are_held()) else {
            return;
        };
        // The handler has ended if only the release is left.
        let Some(lock) = lock.upgrade() else {
            return spawner.spawn(rest);
        };
        report_unattended(&lock, 1);
        let entry = pile.clone().map(|pile| (pile.add(&lock), pile));
        // The handler comes first, so that it is dropped before its lock.
        let mut task = (rest, DropGuard::new((lock, entry), end));
        spawner.spawn(async move {
            let (rest, _lock) = &mut task;
            rest.await;
        });
    }
}

/// Called when a handler has ended, also by a panic.
fn end((lock, entry): (Arc<SharedLock>, Option<(Entry, SharedPile)>)) {
    report_unattended(&lock, -1);
    let Some((entry, pile)) = entry else { return };
    let has_finished = !matches!(lock.check(), Err(Error::Lost(_)));
    pile.lock().remove(time_of(&lock), entry, has_finished);
}

impl SharedPile {
    fn add(&self, lock: &Arc<SharedLock>) -> Entry {
        let (entry, overdue) = self.lock().add(time_of(lock), Arc::downgrade(lock));
        if let Some(overdue) = overdue.as_ref().and_then(Weak::upgrade) {
            overdue.cancel();
        }
        entry
    }

    fn lock(&self) -> MutexGuard<'_, Pile<Weak<SharedLock>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
