//! Tests of the rows of `outcomes.toml` that no scenario of `tenure-conformance` can show. They run
//! on every version of Redis and Valkey.
//!
//! The table names these tests. `cargo xtask outcomes --check` reads their names from the lists
//! `ALL`.

mod caller;
mod permissions;
mod refusals;

use tenure_support::{Failure, ServerVersion};

/// Shows one row on a server of this kind.
pub(crate) type Test = fn(ServerVersion) -> Result<(), Failure>;

/// Returns all tests and their names.
#[must_use]
pub(crate) fn all() -> Vec<(&'static str, Test)> {
    [refusals::ALL, permissions::ALL, caller::ALL].concat()
}
