//! Recognizes the requests that work under a lock makes, so that a drain can admit them.

use std::cell::RefCell;
use std::sync::Arc;

use crate::api::lock::Held;
use crate::state::handle::{Handle, WholeClient};

thread_local! {
    /// The clients under whose locks this thread works at the moment.
    static CLIENTS: RefCell<Vec<*const WholeClient>> = const { RefCell::new(Vec::new()) };
}

/// Runs work of the holder of a lock, or one poll of it.
pub fn as_work_of<T>(held: &Held, work: impl FnOnce() -> T) -> T {
    struct Leave;
    impl Drop for Leave {
        fn drop(&mut self) {
            let _ = CLIENTS.try_with(|clients| clients.borrow_mut().pop());
        }
    }
    let _ = CLIENTS.try_with(|clients| clients.borrow_mut().push(Arc::as_ptr(&held.handle.client)));
    let _leave = Leave;
    work()
}

/// Returns whether this thread works under a lock of this client.
#[inline]
pub(crate) fn is_work_of(handle: &Handle) -> bool {
    let client = Arc::as_ptr(&handle.client);
    CLIENTS
        .try_with(|clients| clients.borrow().contains(&client))
        .unwrap_or(false)
}
