//! The canonical spellings of ids, so that one id has one lock.
//!
//! A value that is canonical already is borrowed, so that it costs no allocation.

use std::borrow::Cow;

use uuid::Uuid;

/// Returns the canonical spelling, if the value is a UUID.
pub(crate) fn of_uuid(value: &str) -> Option<Cow<'_, str>> {
    let uuid = Uuid::try_parse(value.trim_ascii()).ok()?;
    let mut buffer = Uuid::encode_buffer();
    let canonical = &*uuid.hyphenated().encode_lower(&mut buffer);
    Some(match canonical == value {
        true => value.into(),
        false => canonical.to_owned().into(),
    })
}

/// Returns the canonical spelling, if the value is a decimal integer of any size.
pub(crate) fn of_integer(value: &str) -> Option<Cow<'_, str>> {
    let value = value.trim_ascii();
    let digits = value.trim_prefix(['+', '-']);
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(match digits.trim_start_matches('0') {
        "" => "0".into(),
        digits if value.starts_with('-') => format!("-{digits}").into(),
        digits => digits.into(),
    })
}
