//! Scenarios that every runtime and every store must pass.
//!
//! A [`Scenario`] is an `async fn` that takes a [`TestContext`]. It opens clients, sleeps, reads
//! keys and injects faults, without knowing the runtime or the store. A
//! [`TestRuntime`](runtime::TestRuntime) provides clients and time. A [`Backend`](backend::Backend)
//! provides the store and its faults.
//!
//! There is no list of scenarios to skip. A scenario declares its [needs](Need), and runs on each
//! store that [meets](matrix::Combination::can) them. `tests/conformance/README.md` shows the
//! result.
//!
//! To add a runtime, see [`runtimes`].

#![forbid(unsafe_code)]

pub mod backend;
pub mod backends;
pub mod commands;
pub mod matrix;
mod need;
mod order;
pub mod page;
pub mod rough;
pub mod round_trips;
pub mod runtime;
pub mod runtimes;
pub mod scenarios;
pub mod stores;
pub mod test_client;
pub mod test_context;

use std::future::Future;
use std::pin::Pin;

pub use need::Need;
pub use runtime::open;
pub use tenure_support::Failure;
pub use test_client::{Guard, TestAttempt, TestClient};
pub use test_context::TestContext;

/// The result of a scenario.
pub type Outcome = Result<(), Failure>;

/// A boxed future.
pub type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The test of one guarantee.
#[derive(Clone, Copy)]
pub struct Scenario {
    /// The name, which states the guarantee.
    pub name: &'static str,
    /// The capabilities that the store must have.
    pub needs: &'static [Need],
    /// Runs the scenario.
    pub run: fn(TestContext) -> Boxed<Outcome>,
}

impl std::fmt::Debug for Scenario {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scenario")
            .field("name", &self.name)
            .field("needs", &self.needs)
            .finish_non_exhaustive()
    }
}
