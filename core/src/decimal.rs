//! Writes and reads decimal numbers.

use core::str::FromStr;

/// The size of the buffer that [`write`] needs. It is a multiple of eight, because digits are
/// written in groups of eight.
pub(crate) const BUFFER_LEN: usize = 24;
/// 10^8, the first number with more than eight digits.
const HUNDRED_MILLION: u64 = 100_000_000;

/// Writes the decimal digits of `number` to the start of `out` and returns the number of digits.
///
/// The rest of `out` may be overwritten too.
#[cfg_attr(not(target_os = "none"), inline(always))]
pub(crate) fn write(number: u64, out: &mut [u8; BUFFER_LEN]) -> usize {
    if number < 10 {
        out[0] = b'0' + number as u8;
        return 1;
    }
    if number < HUNDRED_MILLION {
        return write_leading_digits(number as u32, out);
    }
    let high = number / HUNDRED_MILLION;
    let low = (number % HUNDRED_MILLION) as u32;
    let len = if high < HUNDRED_MILLION {
        write_leading_digits(high as u32, out)
    } else {
        let len = write_leading_digits((high / HUNDRED_MILLION) as u32, out);
        append_eight_digits((high % HUNDRED_MILLION) as u32, out, len)
    };
    append_eight_digits(low, out, len)
}

/// Converts a number below 10^8 to ASCII digits, and returns the digits and their count. The digits
/// are packed into a `u64`, with the first digit in the lowest byte. Unused bytes are zero.
#[cfg_attr(not(target_os = "none"), inline(always))]
pub(crate) fn digits_of_small_number(number: u32) -> (u64, usize) {
    let digits = to_packed_digits(number);
    // Set a bit in the byte of the last digit, so that this digit is never removed as a leading
    // zero. Otherwise, the number 0 would have no digits.
    let leading_zeros = (digits | 1 << 56).trailing_zeros() / 8;
    let text = (digits | ASCII_ZEROS) >> (8 * leading_zeros);
    (text, 8 - leading_zeros as usize)
}

/// Writes the digits of a number below 10^8 to the start of `out`. Returns the number of digits.
#[cfg_attr(not(target_os = "none"), inline(always))]
fn write_leading_digits(number: u32, out: &mut [u8; BUFFER_LEN]) -> usize {
    let (digits, len) = digits_of_small_number(number);
    out[..8].copy_from_slice(&digits.to_le_bytes());
    len
}

/// Writes a number below 10^8 to `out[len..]` as exactly eight digits, with leading zeros. Returns
/// the new length.
#[cfg_attr(not(target_os = "none"), inline(always))]
fn append_eight_digits(number: u32, out: &mut [u8; BUFFER_LEN], len: usize) -> usize {
    if let Some(target) = out.get_mut(len..len + 8) {
        target.copy_from_slice(&(to_packed_digits(number) | ASCII_ZEROS).to_le_bytes());
    }
    len + 8
}

/// The ASCII character `0`, repeated eight times. Adding this constant converts each byte from a
/// value of 0 to 9 into its ASCII digit.
const ASCII_ZEROS: u64 = 0x3030_3030_3030_3030;

/// Returns the eight digits of a number below 10^8, one in each byte. The first digit is in the
/// lowest byte.
///
/// The function splits the number into two parts of four digits, then into four parts of two
/// digits, and then into single digits. The parts share one `u64`, so each step processes all of
/// them at once. To divide by 100 or by 10, the code multiplies and shifts, which is exact for such
/// small numbers.
#[cfg_attr(not(target_os = "none"), inline(always))]
fn to_packed_digits(number: u32) -> u64 {
    let four_digit_parts = u64::from(number / 10_000) | u64::from(number % 10_000) << 32;
    let hundreds = ((four_digit_parts * 10_486) >> 20) & 0x7f_0000_007f;
    let two_digit_parts = hundreds | (four_digit_parts - 100 * hundreds) << 16;
    let tens = ((two_digit_parts * 103) >> 10) & 0x000f_000f_000f_000f;
    tens | (two_digit_parts - 10 * tens) << 8
}

/// Parses a number that a server has sent.
pub(crate) fn parse<T: FromStr>(digits: &[u8]) -> Option<T> {
    core::str::from_utf8(digits).ok()?.parse().ok()
}

/// Whether a line is a decimal number of any length.
pub(crate) fn is_big_number(line: &[u8]) -> bool {
    let digits = without_sign(line);
    !digits.is_empty() && digits.iter().all(u8::is_ascii_digit)
}

pub(crate) fn without_sign(line: &[u8]) -> &[u8] {
    match line {
        [b'+' | b'-', rest @ ..] => rest,
        rest => rest,
    }
}

#[cfg(test)]
mod tests {
    use std::string::ToString;

    use super::*;

    fn write_to_buffer(number: u64) -> ([u8; BUFFER_LEN], usize) {
        let mut out = [0xaa; BUFFER_LEN];
        let len = write(number, &mut out);
        (out, len)
    }

    #[test]
    fn all_groups_of_four_digits_are_written_correctly() {
        for number in 0..10_000 {
            for number in [number, number * 10_000 + 9_999 - number] {
                let (out, len) = write_to_buffer(number);
                assert_eq!(&out[..len], number.to_string().as_bytes());
            }
        }
    }

    #[test]
    fn big_number_may_have_any_number_of_digits() {
        assert!(is_big_number(
            b"3492890328409238509324850943850943825024385"
        ));
        assert!(is_big_number(b"-1"));
        assert!(is_big_number(b"+1"));
        for invalid in ["", "-", "1.5", "1e5", "a", "--1"] {
            assert!(!is_big_number(invalid.as_bytes()), "{invalid}");
        }
    }

    /// The number of digits changes at each power of ten.
    #[test]
    fn numbers_around_powers_of_ten_are_written_correctly() {
        let mut power = 1_u64;
        for _ in 0..20 {
            for number in [
                power - 1,
                power,
                power + 1,
                power.wrapping_mul(9) + power / 7,
            ] {
                let (out, len) = write_to_buffer(number);
                assert_eq!(&out[..len], number.to_string().as_bytes());
            }
            power = power.wrapping_mul(10);
        }
        let (out, len) = write_to_buffer(u64::MAX);
        assert_eq!((&out[..len], len), (&b"18446744073709551615"[..], 20));
    }
}
