//! The grammar of durations in Tenure. **Not for users.**
//!
//! It is a crate of its own, because the attributes need it at compile time.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

const MAX: Duration = Duration::from_hours(1_000 * 366 * 24);
const EXPECTED: &str = "expected a duration such as 250ms, 1.5s, 10m, 1h30m or 1d";
const TOO_LONG: &str = "a duration must not be longer than 1,000 years";

/// Parses a duration such as `250ms`, `1h30m`, `1.5s`, `30 seconds` or `PT30S`. A day has 24 hours.
///
/// # Errors
/// Returns the cause, without a part of the text.
pub fn parse(text: &str) -> Result<Duration, &'static str> {
    // jiff would read `3,600s` as 3.6 s.
    if text.contains(',') {
        return Err("a duration must not have a comma; write 1.5s or 3600s");
    }
    let duration = match text.parse() {
        Ok(span) => length(span)?,
        Err(_) if text == "0" => Duration::ZERO,
        Err(_) => multiple_of_unit(text)?,
    };
    (duration <= MAX).then_some(duration).ok_or(TOO_LONG)
}

fn length(span: Span) -> Result<Duration, &'static str> {
    let signed = span
        .to_duration(SpanRelativeTo::days_are_24_hours())
        .or(Err(
            "a month or a year has no fixed length; write days, such as 30d",
        ))?;
    Duration::try_from(signed).or(Err("a duration must not be negative"))
}

/// Reads the numbers that jiff refuses: `.5s`, `1.5d`, and the long fractions that scripts compute.
fn multiple_of_unit(text: &str) -> Result<Duration, &'static str> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = format!("1{}", &text[number.len()..]);
    let number = number.trim_end();
    if !number.bytes().all(|it| it.is_ascii_digit() || it == b'.') {
        return Err(EXPECTED);
    }
    let number: f64 = number.parse().or(Err(EXPECTED))?;
    let unit = length(unit.parse().or(Err(EXPECTED))?)?;
    Duration::try_from_secs_f64(number * unit.as_secs_f64()).or(Err(TOO_LONG))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_usual_form_is_read() {
        for (texts, ms) in [
            ("0,0s,0ms", 0),
            (".5s,500ms,0.5s", 500),
            ("0.30000000000000004s,300.ms", 300),
            ("30s,30 seconds,PT30S,.5m", 30_000),
            ("1h30m,1h 30m,90min,1.5h", 5_400_000),
            ("1.5d,1.5 days,36h,1d12h,P1DT12H", 129_600_000),
            (".5w,3.5d", 302_400_000),
        ] {
            for text in texts.split(',') {
                assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
            }
        }
    }

    #[test]
    fn refusal_names_its_cause() {
        for (texts, cause) in [
            ("|s|.|30|1M|1.2.3s|1e400d|infd|5é", "expected"),
            ("3,600s|1,5d|1h, 30m", "comma"),
            ("-1s|-1d|5s ago|-PT1S", "negative"),
            ("1mo|1y|P1M", "no fixed length"),
            ("400000d|99999999h|99999999999999999999999d", "1,000 years"),
        ] {
            for text in texts.split('|') {
                assert!(
                    parse(text).is_err_and(|it| it.contains(cause)),
                    "{text}: {:?}",
                    parse(text)
                );
            }
        }
    }
}
