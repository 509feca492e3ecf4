//! Bounds that turn code which only looks locked into a compile error.

use std::future::Future;

/// The result of work under a lock: any type but a future, which would run after the release.
///
/// A future implements this trait twice, so the compiler refuses it with "type annotations needed".
/// Await the future inside the work of the async `run`, or move a guard into it.
pub trait NotAFuture<M> {}

impl<T> NotAFuture<()> for T {}

impl<T: Future> NotAFuture<AwaitItInsideAsyncWork> for T {}

/// The compiler quotes this name, so it says what to do.
#[derive(Debug)]
pub enum AwaitItInsideAsyncWork {}

/// No type implements this. Without a method that demands it, `Deref` would let `lock.clone()`
/// return a view.
#[diagnostic::on_unimplemented(
    message = "a guard cannot be cloned",
    label = "a copy would not keep the lock",
    note = "to keep the lock in a task, move the guard into it, or share it in an `Arc`",
    note = "to only watch the lock, write `lock.held()`"
)]
pub trait CloneableGuard {}
