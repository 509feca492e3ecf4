//! Reads the result of an attempt, so that a test cannot mistake an outage for a taken lock.

use std::fmt::Debug;

use tenure_client::{Error, Holder, TransactionLockError};

/// The result of `try_acquire` or `try_lock`. Each method panics on any error but `Taken`.
pub trait Attempted<L>: Sized {
    /// Returns the holder if the lock was taken.
    fn holder(&self) -> Option<&Holder>;

    /// Returns the guard, or `None` if the lock was taken.
    fn acquired(self) -> Option<L>;

    /// Returns whether the lock was acquired, and drops the guard.
    #[track_caller]
    fn succeeded(self) -> bool {
        self.holder().is_none()
    }
}

impl<L> Attempted<L> for Result<L, Error> {
    #[track_caller]
    fn holder(&self) -> Option<&Holder> {
        match self {
            Ok(_) => None,
            Err(Error::Taken { holder }) => Some(holder),
            Err(error) => panic!("the attempt has failed: {error:?}"),
        }
    }

    #[track_caller]
    fn acquired(self) -> Option<L> {
        self.holder();
        self.ok()
    }
}

impl<L, E: Debug> Attempted<L> for Result<L, TransactionLockError<E>> {
    #[track_caller]
    fn holder(&self) -> Option<&Holder> {
        static UNKNOWN: Holder = Holder::UNKNOWN;
        match self {
            Ok(_) => None,
            Err(TransactionLockError::Taken) => Some(&UNKNOWN),
            Err(TransactionLockError::Driver(error)) => panic!("the attempt has failed: {error:?}"),
        }
    }

    #[track_caller]
    fn acquired(self) -> Option<L> {
        self.holder();
        self.ok()
    }
}
