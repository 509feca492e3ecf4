//! Keys that are longer than the column `name`. A name has at most 1,024 bytes, but escaping can
//! make its key three times as long.
//!
//! Such a key is stored as its first 256 bytes, which contain the whole prefix, then the rest
//! without escapes, then `{` and spaces up to the size of the column. Other keys of that size
//! contain no brace.

use std::borrow::Cow;

use tenure_client::engine::Bytes;
use tenure_core::config::MAX_PREFIX_LENGTH;

const COLUMN_SIZE: usize = 1_400;
const ESCAPES: [(u8, &[u8]); 3] = [(b'%', b"%25"), (b'{', b"%7B"), (b'}', b"%7D")];

/// Returns the value of the column `name` for a key.
pub(crate) fn stored(key: &[u8]) -> Cow<'_, [u8]> {
    if key.len() <= COLUMN_SIZE {
        return key.into();
    }
    let (start, mut rest) = key.split_at(MAX_PREFIX_LENGTH);
    let mut stored = start.to_vec();
    while let [first, ..] = rest {
        let escape = ESCAPES.into_iter().find(|(_, text)| rest.starts_with(text));
        stored.push(escape.map_or(*first, |(byte, _)| byte));
        rest = &rest[escape.map_or(1, |(_, text)| text.len())..];
    }
    stored.push(b'{');
    stored.resize(COLUMN_SIZE.max(stored.len()), b' ');
    stored.into()
}

/// Reverses [`stored`].
pub(crate) fn original(stored: Bytes) -> Bytes {
    if stored.len() != COLUMN_SIZE {
        return stored;
    }
    let shortened = stored.trim_ascii_end().strip_suffix(b"{");
    let Some((start, rest)) = shortened.and_then(|key| key.split_at_checked(MAX_PREFIX_LENGTH))
    else {
        return stored;
    };
    let mut key = start.to_vec();
    for byte in rest {
        match ESCAPES.iter().find(|(special, _)| special == byte) {
            Some((_, text)) => key.extend(*text),
            None => key.push(*byte),
        }
    }
    key.into()
}

/// Returns what the stored values of all keys that begin with `start` begin with.
pub(crate) fn stored_start(start: &[u8]) -> &[u8] {
    &start[..start.len().min(MAX_PREFIX_LENGTH)]
}
