//! How connections are opened and encrypted.

pub(crate) mod buffered_writer;
pub(crate) mod dial;
#[cfg(feature = "_tls")]
pub(crate) mod tls;
