//! How connections are opened and encrypted.

pub(crate) mod buffered_writer;
pub(crate) mod dial;
pub(crate) mod encryption;
#[cfg(feature = "_tls")]
pub(crate) mod tls;

/// Joins the parts of a vectored write. A single part is not copied.
#[cfg(any(feature = "_tls", feature = "_tokio"))]
fn join<'a>(parts: &'a [std::io::IoSlice<'_>]) -> std::borrow::Cow<'a, [u8]> {
    if let [only_part] = parts {
        return only_part[..].into();
    }
    let mut joined = Vec::new();
    parts.iter().for_each(|part| joined.extend_from_slice(part));
    joined.into()
}
