//! Decodes the numbers and bytes that the server sends in rows and notifications.

use tenure_client::engine::Bytes;

pub(crate) fn integer(text: Option<&str>) -> i64 {
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

pub(crate) fn unsigned(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}

pub(crate) fn hex(text: Option<&str>) -> Option<Bytes> {
    base16ct::mixed::decode_vec(text?).ok().map(Bytes::from)
}
