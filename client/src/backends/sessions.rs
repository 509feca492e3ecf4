//! An engine for the locks that a database server keeps for a session.

mod in_parallel;
mod one_session;
pub(crate) mod session;
pub(crate) mod session_locks;
mod session_wait;
