//! The header with the key, and the name that follows from it.

use http::HeaderMap;
use sha2::{Digest, Sha256};

pub(super) const HEADER: &str = "idempotency-key";

/// Returns the key without quotes and escapes. Returns `None` unless there is exactly one, and it
/// is well-formed.
pub(super) fn parse(headers: &HeaderMap) -> Option<Vec<u8>> {
    let mut values = headers.get_all(HEADER).iter();
    let value = values.next()?.as_bytes().trim_ascii();
    let key = match value {
        [b'"', quoted @ .., b'"'] => unescape(quoted)?,
        [b'"', ..] => return None,
        // A proxy joins two headers with a comma, and perhaps a space.
        bare if bare.contains(&b' ') || is_repeated(bare) => return None,
        bare => bare.to_vec(),
    };
    let is_printable = key.iter().all(|byte| matches!(byte, b' '..=b'~'));
    (is_printable && (1..=255).contains(&key.len()) && values.next().is_none()).then_some(key)
}

/// Returns whether a value consists of copies of one key, with commas between them. That key can
/// have commas too.
fn is_repeated(value: &[u8]) -> bool {
    let mut commas = (0..value.len().min(256)).filter(|at| value[*at] == b',');
    // A value that repeats after each `at + 1` bytes is equal to itself, shifted by that much.
    commas.any(|at| (value.len() + 1).is_multiple_of(at + 1) && value.starts_with(&value[at + 1..]))
}

/// Reads the inside of a string of RFC 9651.
fn unescape(quoted: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = quoted.iter().copied();
    let mut key = Vec::new();
    while let Some(byte) = bytes.next() {
        key.push(match byte {
            b'\\' => bytes.next().filter(|byte| matches!(byte, b'"' | b'\\'))?,
            b'"' => return None,
            byte => byte,
        });
    }
    Some(key)
}

/// Returns the name of the lock and the result. A key has no line feed, so different pairs never
/// give the same input for the hash.
pub(super) fn name(key: &[u8], scope: &str) -> String {
    let digest = Sha256::digest([key, b"\n", scope.as_bytes()].concat());
    format!("idempotency:{}", base16ct::lower::encode_string(&digest))
}
