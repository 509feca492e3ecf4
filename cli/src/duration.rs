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
    let limit = parse_duration(text).map_err(|error| format!("{error}, or `forever`"))?;
    if limit.is_zero() {
        return Ok(WaitLimit::NoWait);
    }
    Ok(WaitLimit::For(limit))
}

/// Parses a number with a unit. A number without a unit means seconds, as in `flock` and `timeout`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    const EXPECTED_FORMAT: &str = "one number and one unit: 30 (seconds), 250ms, 1.5s, 10m, 2h, 1d";
    let unit_at = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, unit) = text.split_at(unit_at.unwrap_or(text.len()));
    let unit = match unit {
        "ms" => 0.001,
        "" | "s" => 1.0,
        "m" => 60.0,
        "h" => 3_600.0,
        "d" => 86_400.0,
        "w" => 604_800.0,
        _ => return Err(EXPECTED_FORMAT.to_owned()),
    };
    let number: f64 = number.parse().map_err(|_| EXPECTED_FORMAT.to_owned())?;
    Duration::try_from_secs_f64(number * unit).map_err(|_| "the duration is too long".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_without_a_unit_is_in_seconds() {
        for (text, ms) in [
            ("30", 30_000),
            ("1.5", 1_500),
            ("250ms", 250),
            ("2s", 2_000),
            ("2m", 120_000),
            ("1h", 3_600_000),
            ("1d", 86_400_000),
            ("1w", 604_800_000),
            ("0", 0),
        ] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(ms)),
                "{text}"
            );
        }
        for text in [
            "", "s", "-1", "1y", "1 s", "1.2.3", "forever", "1e400d", ".",
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
        assert_eq!(parse_wait("forever"), Ok(WaitLimit::Forever));
        assert_eq!(parse_wait("0"), Ok(WaitLimit::NoWait));
    }
}
