//! Finds the end of the next frame. The scanner enforces limits and stores no bytes. It resumes an incomplete frame when more bytes arrive.

#[cfg(test)]
mod tests;

use core::ops::Range;

use super::{ProtocolError, Value, line};

/// The maximum nesting depth of a [`Scanner`]. A higher [`Limits::depth`] is reduced to this value.
pub const MAX_DEPTH: u8 = 32;

/// The limits for a single frame. A frame that is exactly at a limit is still valid.
///
/// Replies to lock commands stay far below the default limits. The largest expected reply is the reply to `HELLO` from a server with many
/// modules. It has a few kilobytes and is nested four levels deep.
///
/// ```
/// use tenure_core::resp::Limits;
///
/// let limits = Limits { frame: 1024, ..Limits::DEFAULT };
/// assert_eq!(limits.depth, 8);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum length of a frame in bytes, including its attributes. Default: 64 KiB.
    pub frame: usize,
    /// The maximum nesting depth of aggregates: `+OK` has depth 0, `*0` has 1, and an array in an array has 2. Default: 8. Maximum:
    /// [`MAX_DEPTH`].
    pub depth: u8,
    /// The maximum number of elements in a frame, summed over all aggregates. A key-value pair counts as two elements. Default: 1024.
    pub elements: u32,
    /// The maximum length of a line in bytes, without the type byte and CR LF. Default: 4 KiB.
    pub line: usize,
}

impl Limits {
    /// The default limits, as a constant.
    pub const DEFAULT: Self = Self {
        frame: 64 * 1024,
        depth: 8,
        elements: 1024,
        line: 4 * 1024,
    };
}

impl Default for Limits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// Finds the end of each frame in a stream of bytes.
///
/// The input must begin at the start of a frame. When more bytes have arrived, pass the old and the new bytes together. The scanner
/// continues where it stopped, so passing the old bytes again causes no additional work. The result `Some(len)` means that the next frame
/// starts at `len`, so pass `bytes[len..]` in the next call.
///
/// ```
/// use tenure_core::resp::{Limits, Scanner};
///
/// let mut scanner = Scanner::new(Limits::default());
/// let mut buffer = Vec::new();
/// let mut frames = Vec::new();
/// for byte in *b"$5\r\nhello\r\n*2\r\n:1\r\n_\r\n" {
///     buffer.push(byte);
///     if let Some(len) = scanner.scan(&buffer)? {
///         frames.push(buffer.drain(..len).collect::<Vec<u8>>());
///     }
/// }
/// assert_eq!(frames, [b"$5\r\nhello\r\n".to_vec(), b"*2\r\n:1\r\n_\r\n".to_vec()]);
/// # Ok::<(), tenure_core::resp::ProtocolError>(())
/// ```
///
/// If a frame announces a length above the limit, the scanner fails without waiting for the payload:
///
/// ```
/// # use tenure_core::resp::{Limits, ProtocolError, Scanner};
/// let mut scanner = Scanner::new(Limits::default());
/// assert_eq!(scanner.scan(b"$1000000000\r\n"), Err(ProtocolError::FrameTooLong { limit: 65536 }));
/// ```
#[derive(Clone, Debug)]
pub struct Scanner {
    limits: Limits,
    error: Option<ProtocolError>,
    /// Whether this is the first frame of the connection. Used to detect a peer that speaks TLS or HTTP instead of RESP.
    is_first_frame: bool,
    expected: Expected,
    /// The type byte of the value that is being scanned.
    type_byte: u8,
    /// The offset at which the current line or payload starts.
    content_start: usize,
    /// The number of bytes that were already processed.
    position: usize,
    elements: u32,
    /// The number of aggregates that have started but are not complete yet.
    depth: u8,
    /// For each nesting level, the number of values that have not arrived yet. Level 0 is the frame itself. Each deeper level is an
    /// aggregate that is not complete yet.
    remaining_values: [u32; MAX_DEPTH as usize + 1],
    #[cfg(test)]
    bytes_read: usize,
}

/// The part of a frame that has to arrive next.
#[derive(Clone, Copy, Debug)]
enum Expected {
    Type,
    /// The rest of a line, up to and including its CR.
    Line,
    LineFeed,
    /// The CR after a payload.
    PayloadCarriageReturn,
    PayloadLineFeed,
}

/// What a complete line contains: a whole value, or the length of a payload or of an aggregate.
enum LineContent {
    Value,
    Payload(u64),
    Aggregate(u64),
}

impl Scanner {
    /// Creates a scanner for a new connection.
    #[must_use]
    pub const fn new(mut limits: Limits) -> Self {
        if limits.depth > MAX_DEPTH {
            limits.depth = MAX_DEPTH;
        }
        let mut remaining_values = [0; MAX_DEPTH as usize + 1];
        remaining_values[0] = 1;
        Self {
            limits,
            error: None,
            is_first_frame: true,
            expected: Expected::Type,
            type_byte: 0,
            content_start: 0,
            position: 0,
            elements: 0,
            depth: 0,
            remaining_values,
            #[cfg(test)]
            bytes_read: 0,
        }
    }

    /// Finds the end of the first frame in `bytes`. Any bytes after that frame are ignored.
    ///
    /// - `Some(len)`: `bytes[..len]` is a complete frame for [`read`](super::read). In the next call, pass the bytes after it.
    /// - `None`: the frame is incomplete. When more bytes have arrived, append them to `bytes` and call this method again.
    ///
    /// # Errors
    ///
    /// [`ProtocolError`] if the bytes are not valid. All later calls return the same error, until [`reset`](Self::reset) is called.
    pub fn scan(&mut self, bytes: &[u8]) -> Result<Option<usize>, ProtocolError> {
        if self.position == 0 {
            self.add_to_bytes_read(bytes.len().min(6));
            if let Some((_, len)) = self.scan_common_reply(bytes) {
                return Ok(Some(len));
            }
            if let Some(string) = self.scan_short_string(bytes) {
                return Ok(Some(string.end + 2));
            }
        }
        if let Some(error) = self.error {
            return Err(error);
        }
        let result = self.scan_parts(bytes);
        match result {
            Ok(None) => {}
            Ok(Some(_)) => self.start_next_frame(),
            Err(error) => self.error = Some(error),
        }
        result
    }

    /// The fast path for the most common replies: null, `OK` and one-digit integers. Servers send these when a lock is granted, renewed or
    /// released. Returns the value and the length of the frame.
    ///
    /// This method and [`scan_short_string`](Self::scan_short_string) are faster than [`scan`](Self::scan), but recognize only a few kinds
    /// of frames. For all other frames, and for invalid bytes, they return `None`.
    #[inline]
    pub(crate) fn scan_common_reply(&mut self, bytes: &[u8]) -> Option<(Value<'static>, usize)> {
        let (value, len) = match *bytes {
            [b'_', b'\r', b'\n', ..] => (Value::Null, 3),
            [b':', digit @ b'0'..=b'9', b'\r', b'\n', ..] => (Value::Int((digit - b'0').into()), 4),
            [b'+', b'O', b'K', b'\r', b'\n', ..] => (Value::Simple(b"OK"), 5),
            [b'$', b'-', b'1', b'\r', b'\n', ..] => (Value::Null, 5),
            _ => return None,
        };
        self.accept_fast_path_frame(len).then_some((value, len))
    }

    /// Returns the position of the payload, if the next frame is a complete string of less than 1,000 bytes.
    pub(crate) fn scan_short_string(&mut self, bytes: &[u8]) -> Option<Range<usize>> {
        let number = |digits: &[u8]| {
            let append_digit = |number, digit: &u8| 10 * number + usize::from(digit - b'0');
            digits.iter().fold(0, append_digit)
        };
        let (start, len) = match *bytes {
            [b'$', a @ b'0'..=b'9', b'\r', b'\n', ..] => (4, number(&[a])),
            [b'$', a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', b'\n', ..] => (5, number(&[a, b])),
            [
                b'$',
                a @ b'1'..=b'9',
                b @ b'0'..=b'9',
                c @ b'0'..=b'9',
                b'\r',
                b'\n',
                ..,
            ] => (6, number(&[a, b, c])),
            _ => return None,
        };
        let end = start + len;
        let is_complete = bytes.get(end..end + 2) == Some(b"\r\n");
        (is_complete && self.accept_fast_path_frame(end + 2)).then_some(start..end)
    }

    /// Accepts a frame of `len` bytes that a fast path has found. Returns `false` if the frame may exceed a limit. Also returns `false` if
    /// the scanner has already failed, or has already scanned a part of this frame.
    ///
    /// The fast paths only match lines with at most three bytes of content, such as the `999` in `$999`. So such a line cannot exceed
    /// `Limits::line` if that limit is 3 or more.
    fn accept_fast_path_frame(&mut self, len: usize) -> bool {
        let is_frame_start = self.position == 0 && self.error.is_none();
        if !is_frame_start || len > self.limits.frame || self.limits.line < 3 {
            return false;
        }
        self.is_first_frame = false;
        true
    }

    /// Resets everything except the limits, for a new connection.
    ///
    /// ```
    /// use tenure_core::resp::{Limits, ProtocolError, Scanner};
    ///
    /// let mut scanner = Scanner::new(Limits::default());
    /// assert_eq!(scanner.scan(b"?"), Err(ProtocolError::UnknownType(b'?')));
    /// assert_eq!(scanner.scan(b"+OK\r\n"), Err(ProtocolError::UnknownType(b'?')));
    /// scanner.reset();
    /// assert_eq!(scanner.scan(b"+OK\r\n"), Ok(Some(5)));
    /// ```
    pub fn reset(&mut self) {
        *self = Self::new(self.limits);
    }

    fn start_next_frame(&mut self) {
        self.is_first_frame = false;
        self.expected = Expected::Type;
        self.position = 0;
        self.elements = 0;
        self.remaining_values[0] = 1;
    }

    /// Processes the parts of the frame, one after the other. Returns `None` if the next part has not arrived yet.
    fn scan_parts(&mut self, bytes: &[u8]) -> Result<Option<usize>, ProtocolError> {
        loop {
            match self.expected {
                Expected::Type => {
                    let Some(type_byte) = self.next_byte(bytes) else {
                        return Ok(None);
                    };
                    self.check_type(type_byte)?;
                    // Every line ends with CR LF. Fail early if the frame limit leaves no room for these two bytes.
                    if self.limits.frame.saturating_sub(self.position) < 2 {
                        return Err(self.frame_too_long());
                    }
                    self.type_byte = type_byte;
                    self.content_start = self.position;
                    self.expected = Expected::Line;
                }
                Expected::Line => {
                    if !self.find_line_end(bytes)? {
                        return Ok(None);
                    }
                    self.expected = Expected::LineFeed;
                }
                Expected::LineFeed => {
                    let Some(byte) = self.next_byte(bytes) else {
                        return Ok(None);
                    };
                    if byte != b'\n' {
                        return Err(ProtocolError::BadTerminator);
                    }
                    let line = bytes
                        .get(self.content_start..self.position - 2)
                        .unwrap_or_default();
                    self.add_to_bytes_read(line.len());
                    match self.parse_line(line)? {
                        LineContent::Value => {
                            if self.finish_value() {
                                return Ok(Some(self.position));
                            }
                        }
                        LineContent::Payload(len) => self.expect_payload(len)?,
                        LineContent::Aggregate(count) => {
                            // A RESP3 attribute (`|`) is metadata about the value that follows, so do not count it as a value.
                            if self.type_byte != b'|' {
                                self.remaining_values[usize::from(self.depth)] -= 1;
                            }
                            self.open_aggregate(count)?;
                            if self.pop_finished_aggregates() {
                                return Ok(Some(self.position));
                            }
                        }
                    }
                }
                Expected::PayloadCarriageReturn => {
                    let Some(byte) = self.next_byte(bytes) else {
                        return Ok(None);
                    };
                    if byte != b'\r' {
                        return Err(ProtocolError::BadTerminator);
                    }
                    self.expected = Expected::PayloadLineFeed;
                }
                Expected::PayloadLineFeed => {
                    let Some(byte) = self.next_byte(bytes) else {
                        return Ok(None);
                    };
                    if byte != b'\n' {
                        return Err(ProtocolError::BadTerminator);
                    }
                    if self.type_byte == b'=' && bytes.get(self.content_start + 3) != Some(&b':') {
                        return Err(ProtocolError::BadVerbatim);
                    }
                    if self.finish_value() {
                        return Ok(Some(self.position));
                    }
                }
            }
        }
    }

    fn next_byte(&mut self, bytes: &[u8]) -> Option<u8> {
        let byte = *bytes.get(self.position)?;
        self.position += 1;
        self.add_to_bytes_read(1);
        Some(byte)
    }

    fn check_type(&self, type_byte: u8) -> Result<(), ProtocolError> {
        let error = match type_byte {
            b'+' | b'-' | b':' | b'$' | b'*' | b'_' | b'#' | b',' | b'(' | b'!' | b'=' | b'%'
            | b'~' | b'>' | b'|' => {
                return Ok(());
            }
            b';' | b'.' => ProtocolError::Streamed,
            // These bytes indicate a TLS or HTTP server, but only at the very start of a connection. Later, they mean corrupt data.
            0x15 | 0x16 if self.is_first_frame && self.position == 1 => ProtocolError::TlsPeer,
            b'H' if self.is_first_frame && self.position == 1 => ProtocolError::HttpPeer,
            other => ProtocolError::UnknownType(other),
        };
        Err(error)
    }

    /// Searches for the CR of the line and moves past it. Returns `false` if the CR has not arrived yet.
    ///
    /// The search never looks beyond the length limit, even if more bytes have arrived. Otherwise, the same invalid line could cause
    /// different errors, depending on how many bytes arrive at once.
    fn find_line_end(&mut self, bytes: &[u8]) -> Result<bool, ProtocolError> {
        let last_position = self
            .content_start
            .saturating_add(self.limits.line)
            .min(self.limits.frame - 2);
        let available_bytes = bytes.get(self.position..).unwrap_or_default();
        let searched_bytes = available_bytes
            .get(..last_position + 1 - self.position)
            .unwrap_or(available_bytes);
        match searched_bytes
            .iter()
            .position(|&byte| byte == b'\r' || byte == b'\n')
        {
            Some(line_end) if searched_bytes[line_end] == b'\r' => {
                self.add_to_bytes_read(line_end + 1);
                self.position += line_end + 1;
                Ok(true)
            }
            Some(_) => Err(ProtocolError::BadTerminator),
            None => {
                self.add_to_bytes_read(searched_bytes.len());
                self.position += searched_bytes.len();
                if self.position <= last_position {
                    Ok(false)
                } else if last_position - self.content_start == self.limits.line {
                    Err(ProtocolError::LineTooLong {
                        limit: self.limits.line,
                    })
                } else {
                    Err(self.frame_too_long())
                }
            }
        }
    }

    fn parse_line(&self, line: &[u8]) -> Result<LineContent, ProtocolError> {
        let value_if_valid = |valid: bool, error| {
            if valid {
                Ok(LineContent::Value)
            } else {
                Err(error)
            }
        };
        match self.type_byte {
            b'+' | b'-' => Ok(LineContent::Value),
            b':' => value_if_valid(
                line::parse_integer(line).is_some(),
                ProtocolError::BadInteger,
            ),
            b'_' => value_if_valid(line.is_empty(), ProtocolError::BadNull),
            b'#' => value_if_valid(matches!(line, b"t" | b"f"), ProtocolError::BadBool),
            b',' => value_if_valid(line::parse_double(line).is_some(), ProtocolError::BadDouble),
            b'(' => value_if_valid(line::is_big_number(line), ProtocolError::BadBigNumber),
            b'$' | b'*' if line == b"-1" => Ok(LineContent::Value),
            type_byte => {
                let Some(count) = line::parse_length(line) else {
                    return Err(if line == b"?" {
                        ProtocolError::Streamed
                    } else {
                        ProtocolError::BadLength
                    });
                };
                match type_byte {
                    b'=' if count < 4 => Err(ProtocolError::BadVerbatim),
                    b'$' | b'!' | b'=' => Ok(LineContent::Payload(count)),
                    b'%' | b'|' => Ok(LineContent::Aggregate(count.saturating_mul(2))),
                    _ => Ok(LineContent::Aggregate(count)),
                }
            }
        }
    }

    fn expect_payload(&mut self, len: u64) -> Result<(), ProtocolError> {
        let end = usize::try_from(len)
            .ok()
            .and_then(|len| self.position.checked_add(len))
            .filter(|&end| end <= self.limits.frame.saturating_sub(2));
        let Some(end) = end else {
            return Err(self.frame_too_long());
        };
        self.content_start = self.position;
        self.position = end;
        self.expected = Expected::PayloadCarriageReturn;
        Ok(())
    }

    fn open_aggregate(&mut self, count: u64) -> Result<(), ProtocolError> {
        if self.depth >= self.limits.depth {
            return Err(ProtocolError::TooDeep {
                limit: self.limits.depth,
            });
        }
        let elements_left = self.limits.elements - self.elements;
        let count = u32::try_from(count)
            .ok()
            .filter(|&count| count <= elements_left)
            .ok_or(ProtocolError::TooManyElements {
                limit: self.limits.elements,
            })?;
        self.elements += count;
        self.depth += 1;
        self.remaining_values[usize::from(self.depth)] = count;
        Ok(())
    }

    /// Marks the current value as complete. Returns `true` if it was the last value of the frame.
    fn finish_value(&mut self) -> bool {
        self.remaining_values[usize::from(self.depth)] -= 1;
        self.pop_finished_aggregates()
    }

    fn pop_finished_aggregates(&mut self) -> bool {
        self.expected = Expected::Type;
        while self.depth > 0 && self.remaining_values[usize::from(self.depth)] == 0 {
            self.depth -= 1;
        }
        self.depth == 0 && self.remaining_values[0] == 0
    }

    fn frame_too_long(&self) -> ProtocolError {
        ProtocolError::FrameTooLong {
            limit: self.limits.frame,
        }
    }

    #[cfg(test)]
    fn add_to_bytes_read(&mut self, bytes: usize) {
        self.bytes_read += bytes;
    }

    #[cfg(not(test))]
    #[inline(always)]
    #[allow(clippy::unused_self)]
    fn add_to_bytes_read(&mut self, _bytes: usize) {}
}
