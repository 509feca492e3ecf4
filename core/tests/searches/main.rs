//! Searches every interleaving of a few leases: `cargo xtask verify searches`.

mod lease;
mod leases;
mod waking;
