//! The fuzz targets, as plain functions that take bytes. Each one panics if an invariant is
//! violated.
//!
//! | target | input | invariants |
//! |---|---|---|
//! | [`decode`] | bytes from a peer | no panic; the number and size of the values are bounded by the input |
//! | [`chunks`] | a chunk size, and bytes from a peer | the frames and the error do not depend on the chunk size |
//! | [`conn_ops`] | calls of a connection | each request is answered in order or fails, once; a partly sent one is never removed |
//! | [`lease_ops`] | calls of a lease table, and times | a lock is held exactly when a model says so; each request and lock ends once |
//! | [`url`] | a connection string | no panic; no password is shown; white space around it selects no other locks |
//! | [`world`] | a simulated history | the checker reports no violation |

mod conn;
mod decode;
mod lease;
mod url;
mod world;

pub use conn::conn_ops;
pub use decode::{chunks, decode};
pub use lease::lease_ops;
pub use url::url;
pub use world::world;

/// Reads the input from the front. Returns zeros after its end.
pub(crate) struct Bytes<'a>(&'a [u8]);

impl<'a> Bytes<'a> {
    pub(crate) fn new(data: &'a [u8]) -> Bytes<'a> {
        Bytes(data)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn byte(&mut self) -> u8 {
        match self.0.split_first() {
            Some((first, rest)) => {
                self.0 = rest;
                *first
            }
            None => 0,
        }
    }

    pub(crate) fn word(&mut self) -> u16 {
        u16::from_le_bytes([self.byte(), self.byte()])
    }

    pub(crate) fn slice(&mut self, len: usize) -> &'a [u8] {
        let (slice, rest) = self.0.split_at(len.min(self.0.len()));
        self.0 = rest;
        slice
    }
}
