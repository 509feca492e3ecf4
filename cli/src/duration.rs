//! Parses the durations of the command line.

use std::time::Duration;

/// How long to wait for the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitLimit {
    /// Make only one attempt.
    NoWait,
    For(Duration),
    Forever,
}

pub(crate) fn parse_wait(text: &str) -> Result<WaitLimit, String> {
    if text == "forever" {
        return Ok(WaitLimit::Forever);
    }
    let limit = parse_duration(text)
        .map_err(|error| format!("{error}; `forever` waits without a limit"))?;
    if limit.is_zero() {
        return Ok(WaitLimit::NoWait);
    }
    Ok(WaitLimit::For(limit))
}

/// A number without a unit means seconds, as in `flock` and `timeout`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let is_number = text
        .bytes()
        .all(|byte| byte.is_ascii_digit() || byte == b'.');
    let unit = if is_number { "s" } else { "" };
    Ok(tenure_duration::parse(&format!("{text}{unit}"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_without_a_unit_is_in_seconds() {
        for (text, ms) in [
            ("30", 30_000),
            ("1.5", 1_500),
            (".5", 500),
            ("1h30m", 5_400_000),
            ("0", 0),
        ] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(ms)),
                "{text}"
            );
        }
        for text in ["", "-1", "1.2.3", "forever", "."] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        assert_eq!(parse_wait("forever"), Ok(WaitLimit::Forever));
        assert_eq!(parse_wait("0"), Ok(WaitLimit::NoWait));
    }
}
