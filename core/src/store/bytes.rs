//! Byte strings that stay out of logs.

use alloc::boxed::Box;
use core::borrow::Borrow;
use core::fmt;
use core::ops::Deref;

use crate::names::Token;

/// A byte string that a store receives or returns, such as a key, a token, or an error message that
/// may quote a token.
///
/// Anybody who knows a token can release its lock. So the `Debug` output shows only the label and
/// the attempt number of a token, and only the length of anything else.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Bytes(Box<[u8]>);

impl<T: AsRef<[u8]>> From<T> for Bytes {
    fn from(bytes: T) -> Bytes {
        Bytes(bytes.as_ref().into())
    }
}

impl Deref for Bytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl Borrow<[u8]> for Bytes {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl fmt::Debug for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match Token::parse(self) {
            Some(token) => write!(f, "Token({}, attempt {})", token.label, token.attempt),
            None => write!(f, "Bytes({} bytes)", self.len()),
        }
    }
}
