//! [`StoreError`], which stores and the code that connects to them report.

use tenure_core::error::StoreFault;

/// An error of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreError {
    /// The kind of error.
    pub fault: StoreFault,
    /// The error message. It should begin with advice for the user, because the end of a long
    /// message is cut off. Write `advice; problem`: `tenure doctor` shows these two parts apart.
    pub text: String,
    /// `true` if the store may have executed the command in spite of the error.
    pub maybe_executed: bool,
}

impl StoreError {
    /// Creates an error for a command that was not executed.
    pub fn new(fault: StoreFault, text: impl Into<String>) -> StoreError {
        StoreError {
            fault,
            text: text.into(),
            maybe_executed: false,
        }
    }
}
