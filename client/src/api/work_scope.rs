//! Knows under which locks the current thread is working.

use std::cell::RefCell;
use std::mem::DropGuard;
use std::slice;
use std::sync::Arc;

use tenure_core::config::Wait;

use crate::api::lock::{Held, Lock};
use crate::state::handle::{Handle, WholeClient};
use crate::state::lock_state::LockState;
use crate::types::debug::opaque_debug;
use crate::types::error::Error;
use crate::types::options::LockOptions;

thread_local! {
    /// The work that runs on this thread now, the outermost first.
    static SCOPES: RefCell<Vec<WorkScope>> = const { RefCell::new(Vec::new()) };
}

/// The locks that one piece of work holds.
#[derive(Clone)]
pub struct WorkScope {
    /// The address of the client, which is only compared.
    client: usize,
    locks: ScopeLocks,
}

#[derive(Clone)]
enum ScopeLocks {
    One(Arc<LockState>),
    Set(Arc<[Arc<LockState>]>),
}

opaque_debug! { WorkScope }

impl WorkScope {
    /// Returns the scope of work under a set of locks.
    pub fn of_set(locks: &[Lock]) -> WorkScope {
        let states = locks.iter().map(|lock| Arc::clone(&lock.lock_state));
        WorkScope {
            client: locks.first().map_or(0, |lock| address(&lock.handle)),
            locks: ScopeLocks::Set(states.collect()),
        }
    }

    /// Calls `work` inside this scope.
    pub fn enter<T>(self, work: impl FnOnce() -> T) -> T {
        let _ = SCOPES.try_with(|scopes| scopes.borrow_mut().push(self));
        let _leave = DropGuard::new((), |()| {
            let _dropped_after_borrow = SCOPES.try_with(|scopes| scopes.borrow_mut().pop());
        });
        work()
    }

    fn locks(&self) -> &[Arc<LockState>] {
        match &self.locks {
            ScopeLocks::One(lock) => slice::from_ref(lock),
            ScopeLocks::Set(locks) => locks,
        }
    }
}

/// Calls `work` as the work under `held`. A drain lets its requests continue.
pub fn as_work_of<T>(held: &Held, work: impl FnOnce() -> T) -> T {
    let scope = WorkScope {
        client: address(&held.handle),
        locks: ScopeLocks::One(Arc::clone(&held.lock_state)),
    };
    scope.enter(work)
}

/// Returns whether the caller is work under a lock of this client.
#[inline]
pub(crate) fn is_work_of(handle: &Handle) -> bool {
    any_scope(handle, |_| true)
}

/// Refuses a request that would wait forever for the lock of the work that makes it.
pub(crate) fn check_is_not_own_lock(
    handle: &Handle,
    name: &[u8],
    options: &LockOptions,
) -> Result<(), Error> {
    let is_endless = options.wait_or_default() == Wait::Forever;
    if is_endless && waits_for_itself(handle, name, options.sharing().is_shared()) {
        let name = String::from_utf8_lossy(name);
        return Err(Error::invalid_input(format!(
            "this work holds the lock {name:?} already, and would wait for itself forever; locks \
             are not reentrant"
        )));
    }
    Ok(())
}

fn waits_for_itself(handle: &Handle, name: &[u8], is_shared: bool) -> bool {
    any_scope(handle, |scope| {
        // A set is sorted by name.
        let locks = scope.locks();
        let index = locks.binary_search_by(|lock| lock.name().cmp(name));
        index.map(|index| &locks[index]).is_ok_and(|lock| {
            let is_valid = lock.valid_until().is_some_and(|end| handle.now() < end);
            is_valid && !(is_shared && lock.is_shared)
        })
    })
}

#[inline]
fn any_scope(handle: &Handle, is_match: impl Fn(&WorkScope) -> bool) -> bool {
    let client = address(handle);
    let is_match = |scope: &WorkScope| scope.client == client && is_match(scope);
    let found = SCOPES.try_with(|scopes| scopes.borrow().iter().any(is_match));
    found.unwrap_or(false)
}

fn address(handle: &Handle) -> usize {
    Arc::<WholeClient>::as_ptr(&handle.client).addr()
}
