//! Searches every interleaving of a few leases: `cargo xtask verify searches`.

mod lease;
mod leases;
mod waking;

use std::fmt::{self, Write as _};
use std::hash::{DefaultHasher, Hasher as _};

/// Computes a hash of the debug output without storing the output.
#[derive(Default)]
struct HashWriter(DefaultHasher);

impl fmt::Write for HashWriter {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.write(text.as_bytes());
        Ok(())
    }
}

fn state_hash(state: &impl fmt::Debug) -> u64 {
    let mut hash = HashWriter::default();
    let _ = write!(hash, "{state:?}");
    hash.0.finish()
}
