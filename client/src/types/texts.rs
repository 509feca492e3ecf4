//! Errors and facts cross released types that have room only for text. So the crate that writes
//! such a text and the crate that reads it share one constant, which is matched at the start.

/// The start of a [`Reason::Input`](crate::Reason::Input) if the system refuses a runtime a thread
/// or a socket.
pub const SYSTEM_GIVES_NO: &str = "the system gives no";
/// The start of a store's error if the system refuses the thread of its runtime or a connection.
pub const NO_THREAD: &str = "raise the limit on threads";
/// The start of the fact about a host that accepts writes, but is not the chosen primary.
pub const HOST_IS_SECOND_PRIMARY: &str = "second primary";
/// The start of the fact about a host that has not answered.
pub const HOST_IS_UNREACHABLE: &str = "unreachable";

/// What stands between the address and the system's error if a client cannot connect to Redis.
pub const AFTER_ADDRESS: &str = ": ";
