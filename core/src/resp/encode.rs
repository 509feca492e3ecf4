//! Encodes commands as arrays of bulk strings, in one pass.

use core::fmt;

use super::BufferTooSmall;
use crate::decimal;

/// One argument of a command.
///
/// `into()` converts bytes, strings and numbers to this type. Numbers are written in decimal.
///
/// ```
/// use tenure_core::resp::{encode, Arg};
///
/// let key = [b"lock:".as_slice(), b"invoices"];
/// let mut out = [0; 64];
/// let len = encode(&["PEXPIRE".into(), Arg::Parts(&key), 1500.into()], &mut out)?;
/// assert_eq!(&out[..len], b"*3\r\n$7\r\nPEXPIRE\r\n$13\r\nlock:invoices\r\n$4\r\n1500\r\n");
/// # Ok::<(), tenure_core::resp::BufferTooSmall>(())
/// ```
///
/// For text, `Debug` shows only the length, because an argument may be the token of a lock:
///
/// ```
/// # use tenure_core::resp::Arg;
/// assert_eq!(format!("{:?}", Arg::from("secret")), "Bytes(6 bytes)");
/// ```
#[derive(Clone, Copy)]
pub enum Arg<'a> {
    /// A string.
    Bytes(&'a [u8]),
    /// A string in several parts, for example a prefix and a name. The caller does not have to join
    /// the parts.
    Parts(&'a [&'a [u8]]),
    /// A number, which is sent in decimal.
    Int(u64),
    /// A short, pre-encoded string such as `SET`. Create it from a `&str` with `into()`.
    ShortText(ShortText),
}

/// A string of at most nine bytes that is already encoded as RESP. Constant strings can be encoded
/// at compile time.
#[derive(Clone, Copy)]
pub struct ShortText {
    /// The encoded text, such as `$3\r\nSET\r\n`, padded with zeros. The last byte contains the
    /// encoded length. The bytes are stored as two integers, which helps the optimizer to compute
    /// them at compile time.
    encoded: [u64; 2],
}

/// The size of a [`ShortText`] in bytes, including its padding. The encoder copies these bytes as
/// one block.
const BLOCK_LEN: usize = 16;

impl ShortText {
    #[cfg_attr(not(target_os = "none"), inline(always))]
    fn new(text: &[u8]) -> Option<ShortText> {
        if text.len() > 9 {
            return None;
        }
        let end = 4 + text.len();
        let mut encoded = [0; BLOCK_LEN];
        encoded[..4].copy_from_slice(&[b'$', b'0' + text.len() as u8, b'\r', b'\n']);
        encoded[4..end].copy_from_slice(text);
        encoded[end..end + 2].copy_from_slice(b"\r\n");
        encoded[BLOCK_LEN - 1] = end as u8 + 2;
        let block = u128::from_le_bytes(encoded);
        Some(ShortText {
            encoded: [block as u64, (block >> 64) as u64],
        })
    }

    /// Returns the length of the encoded text.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    fn encoded_len(self) -> usize {
        (self.encoded[1] >> 56) as usize % BLOCK_LEN
    }

    fn to_bytes(self) -> [u8; BLOCK_LEN] {
        let [low, high] = self.encoded.map(u128::from);
        (low | high << 64).to_le_bytes()
    }
}

impl<'a> From<&'a [u8]> for Arg<'a> {
    fn from(bytes: &'a [u8]) -> Self {
        Self::Bytes(bytes)
    }
}

impl<'a> From<&'a str> for Arg<'a> {
    // With inlining, a constant string is encoded at compile time.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    fn from(text: &'a str) -> Self {
        ShortText::new(text.as_bytes()).map_or(Self::Bytes(text.as_bytes()), Self::ShortText)
    }
}

impl<'a, const N: usize> From<&'a [u8; N]> for Arg<'a> {
    fn from(bytes: &'a [u8; N]) -> Self {
        Self::Bytes(bytes)
    }
}

impl From<u64> for Arg<'_> {
    fn from(number: u64) -> Self {
        Self::Int(number)
    }
}

impl fmt::Debug for Arg<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bytes(_) | Self::ShortText(_) => write!(f, "Bytes({} bytes)", self.len()),
            Self::Parts(parts) => write!(f, "Parts({} bytes in {})", self.len(), parts.len()),
            Self::Int(number) => write!(f, "Int({number})"),
        }
    }
}

impl Arg<'_> {
    /// Returns the argument as bytes, for example to pass it to another client library.
    ///
    /// ```
    /// use tenure_core::resp::Arg;
    ///
    /// assert_eq!(Arg::from("SET").to_vec(), b"SET");
    /// assert_eq!(Arg::Int(1500).to_vec(), b"1500");
    /// ```
    #[cfg(feature = "alloc")]
    #[must_use]
    pub fn to_vec(&self) -> alloc::vec::Vec<u8> {
        match *self {
            Self::Bytes(bytes) => bytes.to_vec(),
            Self::Parts(parts) => parts.concat(),
            Self::Int(number) => alloc::format!("{number}").into_bytes(),
            // Skip the header, such as `$3\r\n`.
            Self::ShortText(short_text) => short_text.to_bytes()[4..4 + self.len()].to_vec(),
        }
    }

    fn len(&self) -> usize {
        match *self {
            Self::Bytes(bytes) => bytes.len(),
            // The same large slice can appear many times in `parts`, so a plain sum could overflow.
            Self::Parts(parts) => parts
                .iter()
                .fold(0, |sum, part| sum.saturating_add(part.len())),
            Self::Int(number) => digit_count(number),
            // The header has four bytes, and the final CR LF has two.
            Self::ShortText(short_text) => short_text.encoded_len().saturating_sub(6),
        }
    }
}

/// Returns the number of bytes that [`encode`] writes for this command.
///
/// ```
/// use tenure_core::resp::encoded_len;
///
/// assert_eq!(encoded_len(&["PING".into()]), b"*1\r\n$4\r\nPING\r\n".len());
/// ```
#[must_use]
pub fn encoded_len(args: &[Arg<'_>]) -> usize {
    let header_len = |count: usize| 3 + digit_count(count as u64);
    let arg_len = |arg: &Arg<'_>| arg.len().saturating_add(header_len(arg.len()) + 2);
    let arg_lens = args.iter().map(arg_len);
    arg_lens.fold(header_len(args.len()), usize::saturating_add)
}

/// Writes a command to the start of `out` and returns the number of bytes written. This function
/// does not allocate.
///
/// ```
/// use tenure_core::resp::encode;
///
/// let mut out = [0; 32];
/// let len = encode(&["GET".into(), "lock:a".into()], &mut out)?;
/// assert_eq!(&out[..len], b"*2\r\n$3\r\nGET\r\n$6\r\nlock:a\r\n");
/// # Ok::<(), tenure_core::resp::BufferTooSmall>(())
/// ```
///
/// # Errors
///
/// [`BufferTooSmall`] if the command does not fit into `out`. `out` is then unchanged.
pub fn encode(args: &[Arg<'_>], out: &mut [u8]) -> Result<usize, BufferTooSmall> {
    let needed = encoded_len(args);
    let out = out.get_mut(..needed).ok_or(BufferTooSmall { needed })?;
    write_command(args, out).ok_or(BufferTooSmall { needed })
}

/// Appends a command to `out`. The buffer grows at most once.
///
/// ```
/// use bytes::Buf;
/// use tenure_core::resp::{Buffer, encode_to};
///
/// let mut out = Buffer::new();
/// encode_to(&["PING".into()], &mut out);
/// encode_to(&["PING".into()], &mut out);
/// assert_eq!(out.chunk(), b"*1\r\n$4\r\nPING\r\n*1\r\n$4\r\nPING\r\n");
/// ```
#[cfg(feature = "alloc")]
#[cfg_attr(not(target_os = "none"), inline(always))]
pub fn encode_to(args: &[Arg<'_>], out: &mut super::Buffer) {
    match write_command(args, out.reserve_space(0)) {
        Some(len) => out.mark_as_written(len),
        None => grow_and_write(args, out),
    }
}

#[cfg(feature = "alloc")]
#[cold]
fn grow_and_write(args: &[Arg<'_>], out: &mut super::Buffer) {
    let len = encoded_len(args);
    // Short commands follow the text of a script. Without room for them, the buffer would double,
    // and a microcontroller would need three times the text while it is copied.
    let spare = BLOCK_LEN.max(len / 16);
    let written = write_command(args, out.reserve_space(len.saturating_add(spare)));
    debug_assert_eq!(written, Some(len));
    out.mark_as_written(len);
}

/// Writes a command to the start of `out` and returns its length, or `None` if it does not fit.
///
/// A few bytes past the end of the command may be overwritten too, because short arguments are
/// copied in fixed-size blocks.
fn write_command(args: &[Arg<'_>], out: &mut [u8]) -> Option<usize> {
    let available = out.len();
    let mut out = put_header(out, b'*', args.len())?;
    for arg in args {
        out = match *arg {
            Arg::ShortText(short_text) => put_short_text(out, short_text)?,
            Arg::Bytes(bytes) => put_string(out, bytes)?,
            Arg::Int(number) => put_number(out, number)?,
            Arg::Parts(parts) => {
                out = put_header(out, b'$', arg.len())?;
                for part in parts {
                    out = put_bytes(out, part)?;
                }
                put_bytes(out, b"\r\n")?
            }
        };
    }
    Some(available - out.len())
}

// Each of the following functions writes to the start of `out`. It returns the rest of `out`, or
// `None` if the bytes do not fit.

#[cfg_attr(not(target_os = "none"), inline(always))]
fn put_bytes<'a>(out: &'a mut [u8], bytes: &[u8]) -> Option<&'a mut [u8]> {
    let (target, rest) = out.split_at_mut_checked(bytes.len())?;
    target.copy_from_slice(bytes);
    Some(rest)
}

#[cfg_attr(not(target_os = "none"), inline(always))]
fn put_line<'a>(out: &'a mut [u8], bytes: &[u8]) -> Option<&'a mut [u8]> {
    put_bytes(put_bytes(out, bytes)?, b"\r\n")
}

#[cfg_attr(not(target_os = "none"), inline(always))]
fn put_short_text(out: &mut [u8], short_text: ShortText) -> Option<&mut [u8]> {
    let len = short_text.encoded_len();
    let Some(target) = out.first_chunk_mut::<BLOCK_LEN>() else {
        return put_bytes(out, short_text.to_bytes().get(..len)?);
    };
    target[..8].copy_from_slice(&short_text.encoded[0].to_le_bytes());
    target[8..].copy_from_slice(&short_text.encoded[1].to_le_bytes());
    out.get_mut(len..)
}

#[cfg_attr(not(target_os = "none"), inline(always))]
fn put_string<'a>(out: &'a mut [u8], bytes: &[u8]) -> Option<&'a mut [u8]> {
    let len = bytes.len();
    if !(10..100).contains(&len) {
        return put_line(put_header(out, b'$', len)?, bytes);
    }
    // The fast path for strings of 10 to 99 bytes, which covers nearly all keys and tokens. Their
    // header is always five bytes long, so one bounds check is enough.
    let (target, rest) = out.split_at_mut_checked(5 + len + 2)?;
    let [tens, ones] = DIGIT_PAIRS[len];
    target[..5].copy_from_slice(&[b'$', tens, ones, b'\r', b'\n']);
    target[5..5 + len].copy_from_slice(bytes);
    target[5 + len..].copy_from_slice(b"\r\n");
    Some(rest)
}

#[inline(never)] // With inlining, the constants of this function would slow down the loop over all arguments.
fn put_number(out: &mut [u8], number: u64) -> Option<&mut [u8]> {
    if number < 1_000_000
        && let Some(target) = out.first_chunk_mut::<12>()
    {
        let (digits, len) = decimal::digits_of_small_number(number as u32);
        target[..4].copy_from_slice(&[b'$', b'0' + len as u8, b'\r', b'\n']);
        // The number has at most six digits, so the digits and CR LF fit into one `u64`.
        let line_end = u64::from(u16::from_le_bytes(*b"\r\n")) << (8 * len);
        target[4..].copy_from_slice(&(digits | line_end).to_le_bytes());
        return out.get_mut(6 + len..);
    }
    put_long_number(out, number)
}

#[inline(never)] // Inlining would slow down short numbers.
fn put_long_number(out: &mut [u8], number: u64) -> Option<&mut [u8]> {
    let mut digits = [0; decimal::BUFFER_LEN];
    let len = decimal::write(number, &mut digits);
    put_line(put_header(out, b'$', len)?, digits.get(..len)?)
}

#[cfg_attr(not(target_os = "none"), inline(always))]
fn put_header(out: &mut [u8], type_byte: u8, count: usize) -> Option<&mut [u8]> {
    match count {
        0..10 => put_bytes(out, &[type_byte, b'0' + count as u8, b'\r', b'\n']),
        10..100 => {
            let [tens, ones] = DIGIT_PAIRS[count];
            put_bytes(out, &[type_byte, tens, ones, b'\r', b'\n'])
        }
        _ => put_long_header(out, type_byte, count),
    }
}

/// The two digits of each number below 100.
const DIGIT_PAIRS: [[u8; 2]; 100] = {
    let mut digits = [[b'0'; 2]; 100];
    let mut number = 0;
    while number < 100 {
        digits[number] = [b'0' + number as u8 / 10, b'0' + number as u8 % 10];
        number += 1;
    }
    digits
};

#[cold]
fn put_long_header(out: &mut [u8], type_byte: u8, count: usize) -> Option<&mut [u8]> {
    let mut digits = [0; decimal::BUFFER_LEN];
    let len = decimal::write(count as u64, &mut digits);
    put_line(put_bytes(out, &[type_byte])?, digits.get(..len)?)
}

/// Returns the number of decimal digits. It uses integer arithmetic, because a floating-point
/// logarithm is wrong for some numbers just below a power of ten.
fn digit_count(number: u64) -> usize {
    number.max(1).ilog10() as usize + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Off-by-one errors are most likely at powers of ten, where the number of digits changes.
    #[test]
    fn digits_are_counted_exactly_around_every_power_of_ten() {
        let mut power = 1_u64;
        for exponent in 0..20_usize {
            assert_eq!(digit_count(power), exponent + 1, "{power}");
            assert_eq!(digit_count(power - 1), exponent.max(1), "{power} - 1");
            assert_eq!(digit_count(power + 1), exponent + 1, "{power} + 1");
            power = power.wrapping_mul(10);
        }
        assert_eq!(digit_count(u64::MAX), 20);
    }
}
