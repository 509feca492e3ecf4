//! The lock of a request, for its handler.

use std::ops::Deref;

use tenure_client::Held;

/// The lock under which a request runs. Dereferences to [`Held`], which has its fence and reports
/// when it is lost.
///
/// [`LockLayer`](crate::LockLayer) adds it to the extensions of the request. With the feature
/// `axum` it is also an extractor, which answers 500 if the route has no such layer. A route with
/// two of them gets the lock of the inner one. A route with only an
/// [`IdempotencyLayer`](crate::IdempotencyLayer) gets the lock of its key, unless that layer is
/// [`in_transaction`](crate::IdempotencyLayer::in_transaction), which takes none.
///
/// ```
/// use tenure_http::HeldLock;
///
/// async fn pay(lock: HeldLock) -> String {
///     format!("The lock is valid for another {:?}", lock.remaining())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct HeldLock(Held);

impl HeldLock {
    /// Wraps a lock, so that a unit test can call a handler:
    /// `pay(HeldLock::new(lock.held())).await`.
    pub fn new(held: Held) -> HeldLock {
        HeldLock(held)
    }
}

impl Deref for HeldLock {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.0
    }
}
