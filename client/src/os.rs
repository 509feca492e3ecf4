//! What the client needs from the operating system and from a runtime.

pub(crate) mod host;
pub(crate) mod input;
pub(crate) mod printable;
pub(crate) mod process;
pub(crate) mod runtime;
pub(crate) mod stand_in;
#[cfg(feature = "system")]
pub mod system;
