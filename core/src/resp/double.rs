//! Converts decimal text to an `f64` on microcontrollers. The result is that of Rust's parser,
//! which is much faster but takes 18 KB of flash. No reply to a lock's commands has such a number.

use crate::decimal::{is_big_number, without_sign};

/// A limb has nine decimal digits.
const BASE: u32 = 1_000_000_000;
/// The limbs after the point. They can hold every multiple of 2^-1075, and so every number at which
/// the rounding changes.
const FRACTION: usize = 120;
/// The limbs before the point. They can hold `f64::MAX`.
const WHOLE: usize = 35;

/// Parses `[+-]digits[.digits][(e|E)[+-]digits]`, `inf` or `nan`.
#[inline(never)] // Keeps the limbs off the stack while other values are parsed.
pub(super) fn parse(line: &[u8]) -> Option<f64> {
    let size = match without_sign(line) {
        b"inf" => f64::INFINITY,
        b"nan" => f64::NAN,
        text => parse_unsigned(text)?,
    };
    Some(if line.starts_with(b"-") { -size } else { size })
}

fn parse_unsigned(text: &[u8]) -> Option<f64> {
    let mut parts = text.splitn(2, |byte| matches!(byte, b'e' | b'E'));
    let number = parts.next()?;
    let exponent = parts.next().map_or(Some(0), parse_exponent)?;
    let mut parts = number.splitn(2, |byte| *byte == b'.');
    let whole = parts.next()?;
    let fraction = parts.next().unwrap_or_default();
    // The lowest limb is the first.
    let mut limbs = [0; FRACTION + WHOLE];
    let mut is_too_large = false;
    let mut is_cut = false;
    let mut place = exponent + (9 * FRACTION + whole.len()) as i64;
    for byte in whole.iter().chain(fraction) {
        let digit = char::from(*byte).to_digit(10)?;
        place -= 1;
        match usize::try_from(place) {
            Ok(at) if at / 9 < limbs.len() => limbs[at / 9] += digit * 10_u32.pow(at as u32 % 9),
            _ if place < 0 => is_cut |= digit > 0,
            _ => is_too_large |= digit > 0,
        }
    }
    if is_too_large {
        Some(f64::INFINITY)
    } else if is_zero(&limbs) {
        Some(0.0)
    } else {
        Some(round(&mut limbs, is_cut))
    }
}

fn parse_exponent(text: &[u8]) -> Option<i64> {
    let digits = is_big_number(text).then(|| without_sign(text))?;
    let append = |size: i64, byte: &u8| (10 * size + i64::from(byte - b'0')).min(1 << 40);
    let size = digits.iter().fold(0, append);
    Some(if text.starts_with(b"-") { -size } else { size })
}

/// Returns the nearest `f64`, or the even one of two. `is_cut` says that the number is a little
/// larger than its limbs.
fn round(limbs: &mut [u32; FRACTION + WHOLE], mut is_cut: bool) -> f64 {
    let whole = |limbs: &[u32]| {
        u64::from(limbs[FRACTION + 1]) * u64::from(BASE) + u64::from(limbs[FRACTION])
    };
    // Scale the number until it has 54 bits before the point: 53 to keep, and one to round by.
    let mut exponent: u64 = 1075;
    while whole(limbs) >= 1 << 54 || !is_zero(&limbs[FRACTION + 2..]) {
        let mut rest = 0;
        for limb in limbs.iter_mut().rev() {
            let halved = (rest * BASE + *limb) / 2;
            rest = *limb % 2;
            *limb = halved;
        }
        is_cut |= rest > 0;
        exponent += 1;
    }
    while whole(limbs) < 1 << 53 && exponent > 0 {
        let mut carry = 0;
        for limb in limbs.iter_mut() {
            let doubled = 2 * *limb + carry;
            *limb = doubled % BASE;
            carry = doubled / BASE;
        }
        exponent -= 1;
    }
    let kept = whole(limbs) / 2;
    let has_half = whole(limbs) % 2 == 1;
    let rounds_up = has_half && (is_cut || !is_zero(&limbs[..FRACTION]) || kept % 2 == 1);
    // The highest of the 53 bits is not stored. It adds one to the exponent instead.
    let bits = (exponent << 52) + kept + u64::from(rounds_up);
    f64::from_bits(bits.min(f64::INFINITY.to_bits()))
}

fn is_zero(limbs: &[u32]) -> bool {
    limbs.iter().all(|limb| *limb == 0)
}

#[cfg(test)]
mod tests {
    use std::format;

    use proptest::prelude::*;

    fn compare(text: &str) {
        let [own, expected] = [super::parse(text.as_bytes()), text.parse().ok()];
        assert_eq!(own.map(f64::to_bits), expected.map(f64::to_bits), "{text}");
    }

    #[test]
    fn limits_and_ties_are_rounded_as_rust_does() {
        let texts = "0 -0 inf -inf nan -nan 0e999 1e999 1e314 1e315 1e-999 1e-1081 \
            1e99999999999999999999 1e-99999999999999999999 9007199254740993 9007199254740995 \
            18014398509481983 1.7976931348623158e308 1.7976931348623159e308 \
            2.2250738585072011e-308 2.2250738585072012e-308 \
            2.4703282292062327e-324 2.4703282292062328e-324";
        texts.split(' ').for_each(compare);
        for tie in ["9007199254740993", "36028797018963972"] {
            for width in [1, 1079, 1080, 1081, 2000] {
                compare(&format!("{tie}.{:0width$}", 1));
            }
        }
    }

    proptest! {
        #[test]
        fn numbers_have_the_value_that_rust_gives_them(
            text in r"[+-]?[0-9]{1,25}(\.[0-9]{1,25})?([eE][+-]?[0-3]?[0-9]{1,2})?",
        ) {
            compare(&text);
        }

        #[test]
        fn text_between_two_digits_is_refused_as_rust_does(text in "[0-9][019.eEx+-]{0,5}[0-9]") {
            compare(&text);
        }
    }
}
