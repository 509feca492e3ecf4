//! Reads the values of a complete frame. The values borrow from the frame, and nothing is copied.

use super::ProtocolError;
use super::line::{parse_double, parse_integer, parse_length};
use crate::decimal::is_big_number;

/// The maximum nesting depth of a frame. A higher [`Limits::depth`](super::Limits::depth) is
/// reduced to this value.
pub const MAX_DEPTH: u8 = 32;

/// A value of a reply. It borrows from the received bytes.
///
/// This type represents both RESP2 and RESP3 replies. For example, `$-1`, `*-1` and `_` all become
/// [`Value::Null`].
///
/// ```
/// use tenure_core::resp::{read, Value};
///
/// assert!(read(b"$-1\r\n").is_null());
/// assert_eq!(read(b":42\r\n").as_int(), Some(42));
/// assert_eq!(read(b"$5\r\nhello\r\n").as_bytes(), Some(b"hello".as_slice()));
/// assert_eq!(read(b"-ERR no\r\n").error(), Some(b"ERR no".as_slice()));
/// ```
///
/// The `Debug` output is always short. It shows only the length of a bulk string, because the
/// content can be secret.
#[derive(Clone, Copy, PartialEq)]
pub enum Value<'a> {
    /// `+`: a status such as `OK`.
    Simple(&'a [u8]),
    /// `-`: an error. The text is not always UTF-8, and may quote arguments of the command.
    Error(&'a [u8]),
    /// `:`: an integer.
    Int(i64),
    /// `$`: a string of any bytes.
    Bulk(&'a [u8]),
    /// `_`: null. RESP2 uses `$-1` or `*-1` instead.
    Null,
    /// `#`: a boolean.
    Bool(bool),
    /// `,`: a floating-point number.
    Double(f64),
    /// `(`: an integer of any size, as decimal digits with an optional sign.
    BigNumber(&'a [u8]),
    /// `!`: an error whose text can contain any bytes.
    BulkError(&'a [u8]),
    /// `=`: a text with its format.
    Verbatim {
        /// The format, for example `txt` or `mkd`.
        format: [u8; 3],
        /// The text that follows the format prefix, such as `txt:`.
        text: &'a [u8],
    },
    /// `*`: an array.
    Array(Items<'a>),
    /// `~`: a set.
    Set(Items<'a>),
    /// `>`: a push message. Unless it is nested in another value, it is a notification from the
    /// server, not a reply to a command.
    Push(Items<'a>),
    /// `%`: a map, in which keys and values alternate. [`Items::pairs`] returns the pairs.
    Map(Items<'a>),
}

impl<'a> Value<'a> {
    /// Returns the bytes of any kind of string, or the digits of a big number. Returns `None` for
    /// all other values, including errors.
    pub fn as_bytes(&self) -> Option<&'a [u8]> {
        match *self {
            Self::Simple(bytes) | Self::Bulk(bytes) | Self::BigNumber(bytes) => Some(bytes),
            Self::Verbatim { text, .. } => Some(text),
            _ => None,
        }
    }

    /// Returns the number if this is a [`Value::Int`].
    pub fn as_int(&self) -> Option<i64> {
        match *self {
            Self::Int(number) => Some(number),
            _ => None,
        }
    }

    /// Returns the elements of an array, set or push.
    pub fn as_items(&self) -> Option<Items<'a>> {
        match *self {
            Self::Array(items) | Self::Set(items) | Self::Push(items) => Some(items),
            _ => None,
        }
    }

    /// Returns the text of a [`Value::Error`] or a [`Value::BulkError`].
    pub fn error(&self) -> Option<&'a [u8]> {
        match *self {
            Self::Error(text) | Self::BulkError(text) => Some(text),
            _ => None,
        }
    }

    /// Whether the value is null.
    pub fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }
}

/// Reads a frame that a [`Scanner`](super::Scanner) has found. Skips all RESP3 attributes,
/// including those of nested values.
///
/// ```
/// use tenure_core::resp::{read, Value};
///
/// let Value::Array(items) = read(b"*3\r\n:1\r\n_\r\n:3\r\n") else { panic!() };
/// assert!(items.iter().eq([Value::Int(1), Value::Null, Value::Int(3)]));
/// ```
///
/// This function never panics, even for bytes that no scanner has checked. A value becomes
/// [`Value::Null`] if it is invalid, incomplete, or nested deeper than [`MAX_DEPTH`]. The length of
/// an aggregate is capped at the number of elements that could fit in the frame.
pub fn read(frame: &[u8]) -> Value<'_> {
    let mut values = Items {
        bytes: frame,
        count: 1,
        depth: 0,
    };
    values.read_next(&mut 0).unwrap_or(Value::Null)
}

/// The elements of an array, a set, a push message or a map. The elements of a map are its keys and
/// values.
///
/// ```
/// use tenure_core::resp::{read, Value};
///
/// let items = read(b"*2\r\n:1\r\n*1\r\n:2\r\n").as_items().unwrap();
/// assert_eq!(items.len(), 2);
/// assert_eq!(items.get(0), Some(Value::Int(1)));
/// assert!(items.iter().all(|value| !value.is_null()));
/// ```
#[derive(Clone, Copy)]
pub struct Items<'a> {
    /// The rest of the frame, starting at the first element. Only the first `count` values in these
    /// bytes belong to this aggregate.
    bytes: &'a [u8],
    count: usize,
    /// The nesting depth of the elements.
    depth: u8,
}

impl<'a> Items<'a> {
    /// Returns the number of elements. In a map, each key and each value is an element.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether there are no elements.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the element at `index`. This takes linear time, because all earlier elements have to
    /// be parsed.
    pub fn get(&self, index: usize) -> Option<Value<'a>> {
        self.iter().nth(index)
    }

    /// Returns an iterator over the elements.
    pub fn iter(mut self) -> impl Iterator<Item = Value<'a>> + Clone {
        let mut values_to_skip = 0;
        core::iter::from_fn(move || {
            self.count = self.count.checked_sub(1)?;
            let value = self.read_next(&mut values_to_skip);
            if value.is_none() {
                self.bytes = &[];
            }
            value.or(Some(Value::Null))
        })
    }

    /// Returns an iterator over the pairs of a map, in the order in which they were sent. A key can
    /// appear twice.
    ///
    /// ```
    /// use tenure_core::resp::{read, Value};
    ///
    /// let Value::Map(items) = read(b"%2\r\n+a\r\n:1\r\n+b\r\n:2\r\n") else { panic!() };
    /// assert!(items.pairs().map(|(_, value)| value).eq([Value::Int(1), Value::Int(2)]));
    /// ```
    pub fn pairs(self) -> impl Iterator<Item = (Value<'a>, Value<'a>)> {
        let mut items = self.iter();
        core::iter::from_fn(move || Some((items.next()?, items.next()?)))
    }

    /// Skips `values_to_skip` values and any RESP3 attributes, then reads one value. Returns `None`
    /// if the bytes are not valid.
    ///
    /// For an aggregate, such as an array, this method reads only the header. It adds the elements
    /// to `values_to_skip`, so the next call skips them first. Because it counts instead of
    /// recursing, it can skip values of any nesting depth.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    fn read_next(&mut self, values_to_skip: &mut u64) -> Option<Value<'a>> {
        loop {
            let (&type_byte, rest) = self.bytes.split_first()?;
            let line_len = rest.iter().position(|&byte| byte == b'\r')?;
            self.bytes = rest.get(line_len + 2..)?;
            let is_attribute = type_byte == b'|';
            let is_skipped = is_attribute || *values_to_skip > 0;
            if !is_attribute {
                *values_to_skip = values_to_skip.saturating_sub(1);
            }
            let value = match parse_line(type_byte, &rest[..line_len]).ok()? {
                LineContent::Value(value) => Some(value),
                LineContent::Payload(len) => self.read_payload(type_byte, len),
                LineContent::Aggregate(count) => {
                    *values_to_skip = values_to_skip.checked_add(count)?;
                    self.nested_aggregate(type_byte, count)
                }
            };
            if !is_skipped {
                return value;
            }
        }
    }

    /// Reads the payload that follows the length of a string. If the payload is incomplete, no
    /// bytes are left to read afterwards.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    fn read_payload(&mut self, type_byte: u8, len: usize) -> Option<Value<'a>> {
        let (payload, rest) = core::mem::take(&mut self.bytes).split_at_checked(len)?;
        self.bytes = rest.get(2..)?;
        Some(match (type_byte, payload) {
            (b'=', &[a, b, c, _, ref text @ ..]) => Value::Verbatim {
                format: [a, b, c],
                text,
            },
            (b'!', _) => Value::BulkError(payload),
            _ => Value::Bulk(payload),
        })
    }

    /// Returns the aggregate whose header was just read, or `None` if it is nested too deeply.
    #[cfg_attr(not(target_os = "none"), inline(always))]
    fn nested_aggregate(&self, type_byte: u8, count: u64) -> Option<Value<'a>> {
        let items = Items {
            bytes: self.bytes,
            // In a frame that no scanner has checked, `count` can be arbitrarily large. Each
            // element has at least three bytes.
            count: count.min(self.bytes.len() as u64 / 3) as usize,
            depth: self.depth + 1,
        };
        (self.depth < MAX_DEPTH).then_some(match type_byte {
            b'*' => Value::Array(items),
            b'~' => Value::Set(items),
            b'>' => Value::Push(items),
            _ => Value::Map(items),
        })
    }
}

impl PartialEq for Items<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.count == other.count && self.iter().eq(other.iter())
    }
}

/// What the first line of a value contains: the whole value, the length of a payload, or the number
/// of elements of an aggregate.
pub(super) enum LineContent<'a> {
    Value(Value<'a>),
    Payload(usize),
    Aggregate(u64),
}

/// Parses the first line of a value. `line` is the text between the type byte and CR LF. The
/// scanner and the reader both use this function, so they agree on the grammar.
// Inlining merges the `match` below with the caller's `match`, which avoids a temporary value.
#[cfg_attr(not(target_os = "none"), inline(always))]
pub(super) fn parse_line(type_byte: u8, line: &[u8]) -> Result<LineContent<'_>, ProtocolError> {
    let length = || match line {
        b"?" => Err(ProtocolError::Streamed),
        _ => parse_length(line).ok_or(ProtocolError::BadLength),
    };
    Ok(LineContent::Value(match type_byte {
        b'+' => Value::Simple(line),
        b'-' => Value::Error(line),
        b':' => Value::Int(parse_integer(line).ok_or(ProtocolError::BadInteger)?),
        b',' => Value::Double(parse_double(line).ok_or(ProtocolError::BadDouble)?),
        b'(' if is_big_number(line) => Value::BigNumber(line),
        b'(' => return Err(ProtocolError::BadBigNumber),
        b'#' if matches!(line, b"t" | b"f") => Value::Bool(line == b"t"),
        b'#' => return Err(ProtocolError::BadBool),
        b'_' if line.is_empty() => Value::Null,
        b'_' => return Err(ProtocolError::BadNull),
        b'$' | b'*' if line == b"-1" => Value::Null,
        b'=' if length()? < 4 => return Err(ProtocolError::BadVerbatim),
        b'$' | b'!' | b'=' => {
            let len = usize::try_from(length()?).unwrap_or(usize::MAX);
            return Ok(LineContent::Payload(len));
        }
        b'*' | b'~' | b'>' => return Ok(LineContent::Aggregate(length()?)),
        b'%' | b'|' => return Ok(LineContent::Aggregate(length()?.saturating_mul(2))),
        _ => return Err(ProtocolError::UnknownType(type_byte)),
    }))
}
