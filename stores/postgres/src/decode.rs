//! Decodes the numbers and bytes that the server sends in rows and notifications.

use tenure_client::engine::Bytes;

pub(crate) fn integer(text: Option<&str>) -> i64 {
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

pub(crate) fn unsigned(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}

pub(crate) fn hex(text: Option<&str>) -> Option<Bytes> {
    let text = text?.as_bytes();
    let digit = |digit: u8| char::from(digit).to_digit(16).unwrap_or(0) as u8;
    let byte = |pair: &[u8]| 16 * digit(pair[0]) + digit(pair[1]);
    Some(Vec::from_iter(text.chunks_exact(2).map(byte)).into())
}
