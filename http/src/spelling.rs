//! The canonical spellings of ids, so that one id has one lock.

use uuid::Uuid;

/// Returns the canonical spelling, if the value is a UUID.
pub(crate) fn of_uuid(value: &str) -> Option<String> {
    Some(Uuid::try_parse(value.trim_ascii()).ok()?.to_string())
}

/// Returns the canonical spelling, if the value is a decimal integer of any size.
pub(crate) fn of_integer(value: &str) -> Option<String> {
    let value = value.trim_ascii();
    let digits = value.strip_prefix(['+', '-']).unwrap_or(value);
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(match digits.trim_start_matches('0') {
        "" => "0".into(),
        digits if value.starts_with('-') => format!("-{digits}"),
        digits => digits.into(),
    })
}
