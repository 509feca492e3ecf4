//! Shows that a reply on the application's connection belongs to the message that was just sent.
//!
//! After a dropped future, a driver can stay one reply behind, even in its pool. An old reply can
//! look like a grant, or like a missing record. So a message also selects a number of its own.

use std::io;
use std::sync::atomic::{AtomicI64, Ordering};

/// Ends a session that is behind. Each try reads one old reply, until the driver sees the end.
pub(crate) const END_SESSION: [&str; 10] = ["rollback release"; 10];

/// Returns a new number, which the application's own rows are unlikely to contain.
pub(crate) fn next() -> i64 {
    static NEXT: AtomicI64 = AtomicI64::new(8_368_730_000_000_000_000);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Returns a message whose first row is `number`.
///
/// Galera can end a transaction between two statements, without an error. So the number comes
/// first, and `sql` must end with a check of the transaction.
pub(crate) fn before(number: i64, sql: &str) -> String {
    // Without the parentheses, a proxy's rule `^SELECT` could send the writes to a replica.
    format!("(select {number}); {sql}")
}

/// Returns the error for a reply without its number.
pub(crate) fn missing() -> io::Error {
    io::Error::other("use a new connection: this one is closed, or behind after a dropped call")
}
