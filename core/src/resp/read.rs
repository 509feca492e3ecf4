//! Reads the values of a complete frame. The values borrow from the frame, and nothing is copied.

use super::{MAX_DEPTH, line};

/// A value of a reply. It borrows from the received bytes.
///
/// This type represents both RESP2 and RESP3 replies. For example, `$-1`, `*-1` and `_` all become [`Value::Null`].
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
/// The `Debug` output is always short. It shows only the length of a bulk string, because the content can be secret.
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
    /// `>`: a push message. Unless it is nested in another value, it is a notification from the server, not a reply to a command.
    Push(Items<'a>),
    /// `%`: a map, in which keys and values alternate. [`Items::pairs`] returns the pairs.
    Map(Items<'a>),
}

impl<'a> Value<'a> {
    /// Returns the bytes of any kind of string, or the digits of a big number. Returns `None` for all other values, including errors.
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

/// Reads a frame that a [`Scanner`](super::Scanner) has found. Skips all RESP3 attributes, including those of nested values.
///
/// ```
/// use tenure_core::resp::{read, Value};
///
/// let Value::Array(items) = read(b"*3\r\n:1\r\n_\r\n:3\r\n") else { panic!() };
/// assert!(items.iter().eq([Value::Int(1), Value::Null, Value::Int(3)]));
/// ```
///
/// This function never panics, even for bytes that no scanner has checked. A value becomes [`Value::Null`] if it is invalid, incomplete, or
/// nested deeper than [`MAX_DEPTH`]. The length of an aggregate is capped at the number of elements that could fit in the frame.
pub fn read(frame: &[u8]) -> Value<'_> {
    let mut values = ValueIter {
        rest: frame,
        remaining_values: 1,
        values_to_skip: 0,
        depth: 0,
    };
    values.next().unwrap_or(Value::Null)
}

/// The elements of an array, a set, a push message or a map. The elements of a map are its keys and values.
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
    /// The rest of the frame, starting at the first element. Only the first `count` values in these bytes belong to this aggregate.
    bytes: &'a [u8],
    count: usize,
    /// The nesting depth of the elements.
    depth: u8,
}

impl<'a> Items<'a> {
    /// Creates the list of elements. In a frame that no scanner has checked, `count` can be arbitrarily large. Each element has at least
    /// three bytes, so this function caps `count` at `bytes.len() / 3`.
    fn new(bytes: &'a [u8], count: u64, depth: u8) -> Self {
        let max_count = bytes.len() / 3;
        let count = usize::try_from(count).map_or(max_count, |count| count.min(max_count));
        Self {
            bytes,
            count,
            depth,
        }
    }

    /// Returns the number of elements. In a map, each key and each value is an element.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether there are no elements.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the element at `index`. This takes linear time, because all earlier elements have to be parsed.
    pub fn get(&self, index: usize) -> Option<Value<'a>> {
        self.iter().nth(index)
    }

    /// Returns an iterator over the elements.
    pub fn iter(self) -> impl Iterator<Item = Value<'a>> + Clone {
        ValueIter {
            rest: self.bytes,
            remaining_values: self.count,
            values_to_skip: 0,
            depth: self.depth,
        }
    }

    /// Returns an iterator over the pairs of a map, in the order in which they were sent. A key can appear twice.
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
}

impl PartialEq for Items<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.count == other.count && self.iter().eq(other.iter())
    }
}

/// The iterator over [`Items`].
#[derive(Clone)]
struct ValueIter<'a> {
    rest: &'a [u8],
    remaining_values: usize,
    /// The number of nested values to skip before the next element. When the iterator returns an aggregate, such as an array, it has read
    /// only the header. So the next call must first skip the aggregate's contents.
    values_to_skip: u64,
    depth: u8,
}

impl<'a> Iterator for ValueIter<'a> {
    type Item = Value<'a>;

    fn next(&mut self) -> Option<Value<'a>> {
        self.remaining_values = self.remaining_values.checked_sub(1)?;
        let value = self.read_value();
        if value.is_none() {
            (self.rest, self.values_to_skip) = (&[], 0);
        }
        Some(value.unwrap_or(Value::Null))
    }
}

impl<'a> ValueIter<'a> {
    /// Reads the next value. Skips any RESP3 attributes that precede it.
    #[inline(always)]
    fn read_value(&mut self) -> Option<Value<'a>> {
        let mut bytes = skip_values(self.rest, self.values_to_skip)?;
        loop {
            let ValueStart {
                type_byte,
                content,
                rest,
            } = read_value_start(bytes)?;
            (self.rest, self.values_to_skip) = (rest, 0);
            let count = match content {
                Content::Null => return Some(Value::Null),
                Content::Bytes(bytes) => return parse_scalar(type_byte, bytes),
                Content::Aggregate(count) => count,
            };
            if type_byte == b'|' {
                bytes = skip_values(rest, count)?;
                continue;
            }
            if self.depth >= MAX_DEPTH {
                return None;
            }
            self.values_to_skip = count;
            let items = Items::new(rest, count, self.depth + 1);
            return Some(match type_byte {
                b'*' => Value::Array(items),
                b'~' => Value::Set(items),
                b'>' => Value::Push(items),
                _ => Value::Map(items),
            });
        }
    }
}

/// The start of a value: its type, and either its whole content or the number of its elements.
struct ValueStart<'a> {
    type_byte: u8,
    content: Content<'a>,
    rest: &'a [u8],
}

enum Content<'a> {
    /// The text of a single-line value, or the payload of a value with a length prefix, such as a bulk string.
    Bytes(&'a [u8]),
    Null,
    Aggregate(u64),
}

#[inline(always)] // Inlining merges the `match` below with the caller's `match`, which avoids a temporary value.
fn read_value_start(bytes: &[u8]) -> Option<ValueStart<'_>> {
    let (&type_byte, after_type) = bytes.split_first()?;
    let end = after_type.iter().position(|&byte| byte == b'\r')?;
    let line = after_type.get(..end)?;
    let rest = after_type.get(end + 2..)?;
    let content = match type_byte {
        b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(' => Content::Bytes(line),
        b'$' | b'*' if line == b"-1" => Content::Null,
        b'$' | b'!' | b'=' => {
            let len = usize::try_from(line::parse_length(line)?).ok()?;
            let payload = rest.get(..len)?;
            let rest = rest.get(len.checked_add(2)?..)?;
            return Some(ValueStart {
                type_byte,
                content: Content::Bytes(payload),
                rest,
            });
        }
        b'*' | b'~' | b'>' => Content::Aggregate(line::parse_length(line)?),
        b'%' | b'|' => Content::Aggregate(line::parse_length(line)?.checked_mul(2)?),
        _ => return None,
    };
    Some(ValueStart {
        type_byte,
        content,
        rest,
    })
}

#[inline(always)]
fn parse_scalar(type_byte: u8, content: &[u8]) -> Option<Value<'_>> {
    Some(match type_byte {
        b'+' => Value::Simple(content),
        b'-' => Value::Error(content),
        b':' => Value::Int(line::parse_integer(content)?),
        b'$' => Value::Bulk(content),
        b'#' => Value::Bool(content == b"t"),
        b',' => Value::Double(line::parse_double(content)?),
        b'(' => Value::BigNumber(content),
        b'!' => Value::BulkError(content),
        b'=' => {
            let (&[a, b, c, _], text) = content.split_first_chunk::<4>()?;
            Value::Verbatim {
                format: [a, b, c],
                text,
            }
        }
        _ => Value::Null,
    })
}

/// Skips `count` values and returns the bytes after them. This function uses a counter instead of recursion, so it handles any nesting
/// depth.
fn skip_values(mut bytes: &[u8], count: u64) -> Option<&[u8]> {
    let mut remaining_values = count;
    while remaining_values > 0 {
        let value_start = read_value_start(bytes)?;
        if value_start.type_byte != b'|' {
            remaining_values -= 1;
        }
        if let Content::Aggregate(count) = value_start.content {
            remaining_values = remaining_values.checked_add(count)?;
        }
        bytes = value_start.rest;
    }
    Some(bytes)
}
