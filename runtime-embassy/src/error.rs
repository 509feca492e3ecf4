//! Why a request has no lock, or no longer has it.

use core::fmt;

use crate::{Cause, ConfigError, ErrorReport, Holder};

/// The error of a request or a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// A name or a setting is not valid. Nothing was sent.
    Invalid(ConfigError),
    /// The lock is taken, and the request does not wait.
    Held(Holder),
    /// The lock was still taken at the end of the wait.
    TimedOut(Holder),
    /// The server cannot be reached, or has refused the request.
    Failed(ErrorReport),
    /// The lock was lost before its release.
    Lost(Cause),
}

impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Error {
        Error::Invalid(error)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Invalid(error) => error.fmt(f),
            Error::Held(holder) => write!(f, "the lock is held by {holder}"),
            Error::TimedOut(holder) => write!(f, "timed out; the lock is held by {holder}"),
            Error::Failed(report) => report.fmt(f),
            Error::Lost(cause) => write!(f, "the lock was lost: {cause}"),
        }
    }
}

impl core::error::Error for Error {}
