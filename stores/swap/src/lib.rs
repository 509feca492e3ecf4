//! The engine for stores that can only compare and swap. It is for the stores of this project, and
//! can change in any release.
//!
//! Such a store keeps one record for each lock. [`Records`] reads the record, executes a command on
//! it with [`Record`](tenure_core::record::Record), and writes it back if nobody else has written
//! it meanwhile. So every kind of lock works on every [`SwapStore`].
//!
//! A record contains durations instead of end times, so no wall clock decides who holds a lock. In
//! the repository, `docs/internals/decisions/0023-time-and-fences-without-a-clock-in-the-store.md`
//! has the rules and the reasons.

#![doc(hidden)]

mod cached_record;
mod connect;
mod cursors;
mod deadline;
mod draft;
mod engine;
mod format;
mod gaps;
pub mod internal;
mod operation;
mod place;
mod race;
mod records;
mod store;
mod time;

pub use connect::first_connection;
pub use engine::{Server, SwapEngine, SystemClock};
pub use format::Timer;
pub use operation::{Operation, Output};
pub use records::Records;
pub use store::{Change, Clock, Foreign, Holders, Loaded, Occupant, SwapStore, Swapped, Write};
pub use time::micros;
