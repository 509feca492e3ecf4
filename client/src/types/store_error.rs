//! [`StoreError`], which stores and the code that connects to them report.

use std::fmt;

use tenure_core::error::StoreFault;
use tenure_core::internal::unescaped_text;
use tenure_core::store::ErrorText;

/// An error of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreError {
    /// The kind of error.
    pub fault: StoreFault,
    /// What has happened.
    pub text: String,
    /// What the user can do. Messages show it before the text.
    pub advice: Option<String>,
    /// `true` if the store may have executed the command in spite of the error.
    pub maybe_executed: bool,
}

impl StoreError {
    /// Creates an error for a command that was not executed.
    pub fn new(fault: StoreFault, text: impl Into<String>) -> StoreError {
        StoreError {
            fault,
            text: text.into(),
            advice: None,
            maybe_executed: false,
        }
    }

    /// Like [`new`](StoreError::new), with advice.
    pub fn advised(
        fault: StoreFault,
        advice: impl Into<String>,
        text: impl fmt::Display,
    ) -> StoreError {
        StoreError {
            advice: Some(advice.into()),
            ..StoreError::new(fault, text.to_string())
        }
    }

    /// Creates the error for a thread that the operating system has refused.
    pub fn no_thread(cause: impl fmt::Display) -> StoreError {
        StoreError::advised(StoreFault::NoThread, "raise the limit on threads", cause)
    }

    /// Replaces the kind of error.
    #[must_use]
    pub fn with_fault(self, fault: StoreFault) -> StoreError {
        StoreError { fault, ..self }
    }

    /// Sets whether the store may have executed the command.
    #[must_use]
    pub fn with_maybe_executed(self, maybe_executed: bool) -> StoreError {
        StoreError {
            maybe_executed,
            ..self
        }
    }

    /// Returns the message for a failed command, which the server may have quoted.
    pub(crate) fn escaped_text(&self) -> ErrorText {
        ErrorText::new(self.advice.as_deref(), &self.text)
    }

    /// Returns the message for a failed attempt to connect, with paths as the user wrote them.
    pub(crate) fn whole_text(&self) -> ErrorText {
        unescaped_text(self.advice.as_deref(), &self.text)
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.whole_text().fmt(f)
    }
}

impl std::error::Error for StoreError {}
