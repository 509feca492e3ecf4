//! What `commit_once` needs to know of an HTTP request, whose crate the stores do not depend on.

use crate::types::error::Error;
use crate::types::outcome::Once;
use crate::work::results::keep::Keep;
use crate::work::results::value::Value;

/// The key of a request. Only `IdempotencyKey` of `tenure-http` implements this.
#[diagnostic::on_unimplemented(
    note = "pass the `IdempotencyKey` of `tenure-http`, or call `once` for another name"
)]
pub trait RequestKey {
    /// A result with the fingerprint of its request.
    type Bound<T: Value>: Value;

    /// Returns the name of the record, and how long to keep it.
    fn record(&self) -> (&str, Keep);

    /// Adds the fingerprint to a result.
    fn bind<T: Value>(&self, value: T) -> Self::Bound<T>;

    /// Returns a result that is committed.
    ///
    /// # Errors
    /// [`Error::Misconfigured`] if it belongs to another request.
    fn check<T: Value>(&self, result: Once<Self::Bound<T>>) -> Result<T, Error>;
}
