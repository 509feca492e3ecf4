//! The grammar of the numbers in a line: lengths, integers and doubles.

#[cfg(target_os = "none")]
use super::double::parse as parse_f64;
#[cfg(not(target_os = "none"))]
use crate::decimal::parse as parse_f64;
use crate::decimal::{self, without_sign};

/// Parses a length or count, such as the number after `$` or `*`. Returns `None` if it is not a
/// decimal number, or has leading zeros.
///
/// If the number does not fit into 64 bits, this returns `u64::MAX`, which is above every limit.
pub(super) fn parse_length(digits: &[u8]) -> Option<u64> {
    if let [digit @ b'0'..=b'9'] = *digits {
        return Some(u64::from(digit - b'0'));
    }
    if digits.first().is_none_or(|&first| first == b'0') {
        return None;
    }
    digits.iter().try_fold(0_u64, |value, &byte| {
        let digit = char::from(byte).to_digit(10)?;
        Some(value.saturating_mul(10).saturating_add(digit.into()))
    })
}

/// Parses the content of a `:` line.
///
/// As in the specification, leading zeros and a plus sign are allowed.
pub(super) fn parse_integer(line: &[u8]) -> Option<i64> {
    decimal::parse(line)
}

/// Parses the content of a `,` line: `[+-]digits[.digits][(e|E)[+-]digits]`, `inf`, `-inf`, `nan`
/// or `-nan`.
///
/// Older servers can send `-nan`, depending on their C library.
pub(super) fn parse_double(line: &[u8]) -> Option<f64> {
    let is_inf_or_nan = matches!(line, b"inf" | b"-inf" | b"nan" | b"-nan");
    // Check the syntax here, because Rust's parser also accepts forms that RESP forbids, such as
    // `5.`, `.5` and `infinity`.
    let is_digit = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_digit);
    let has_point_before_exponent = line.windows(2).any(|pair| matches!(pair, b".e" | b".E"));
    let is_number =
        is_digit(without_sign(line).first()) && is_digit(line.last()) && !has_point_before_exponent;
    if is_inf_or_nan || is_number {
        parse_f64(line)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn length_is_accepted_only_without_sign_or_leading_zeros() {
        assert_eq!(parse_length(b"0"), Some(0));
        assert_eq!(parse_length(b"7"), Some(7));
        assert_eq!(parse_length(b"1024"), Some(1024));
        assert_eq!(parse_length(b"18446744073709551615"), Some(u64::MAX));
        assert_eq!(parse_length(b"99999999999999999999999999"), Some(u64::MAX));
        for invalid in [
            "", "00", "01", "+1", "-0", "-1", "-2", " 1", "1 ", "1a", "a", "0x1", "?", "1.0",
        ] {
            assert_eq!(parse_length(invalid.as_bytes()), None, "{invalid:?}");
        }
    }

    #[test]
    fn integers_cover_exactly_the_signed_64_bit_range() {
        assert_eq!(parse_integer(b"9223372036854775807"), Some(i64::MAX));
        assert_eq!(parse_integer(b"+9223372036854775807"), Some(i64::MAX));
        assert_eq!(parse_integer(b"-9223372036854775808"), Some(i64::MIN));
        assert_eq!(parse_integer(b"-0"), Some(0));
        assert_eq!(parse_integer(b"007"), Some(7));
        for invalid in [
            "",
            "+",
            "-",
            "+-1",
            "--1",
            "1 ",
            "9223372036854775808",
            "-9223372036854775809",
            "1_0",
            "1.0",
        ] {
            assert_eq!(parse_integer(invalid.as_bytes()), None, "{invalid:?}");
        }
    }

    #[test]
    fn double_is_a_decimal_number_or_inf_or_nan() {
        for valid in [
            "0", "3.5", "-3.5", "+1", "1e5", "1.25E-7", "-0", "1e+999", "inf", "-inf", "nan",
            "-nan",
        ] {
            assert!(parse_double(valid.as_bytes()).is_some(), "{valid}");
        }
        for invalid in [
            "", ".5", "5.", "1e", "e5", "1e+", "+inf", "infinity", "NaN", "Inf", "1,5", "0x10",
            "1 ", "--1", "1.e5", "1.E5",
        ] {
            assert_eq!(parse_double(invalid.as_bytes()), None, "{invalid}");
        }
    }
}
