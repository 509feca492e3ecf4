//! Items that only the crates of Tenure need. **Not for users.**
//!
//! This module is outside the compatibility promise: any release can change or remove its items.

pub use crate::leases::ended_wait::EndedWait;
