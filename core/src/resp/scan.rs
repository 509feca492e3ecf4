//! Finds the end of the next frame. The scanner enforces limits and stores no bytes. It resumes an
//! incomplete frame when more bytes arrive.

#[cfg(test)]
mod tests;

use core::ops::Range;

use super::read::{LineContent, parse_line};
use super::{MAX_DEPTH, ProtocolError, Value};

/// The limits for a single frame. A frame that is exactly at a limit is still valid.
///
/// Replies to lock commands stay far below the default limits. The largest expected reply is the
/// reply to `HELLO` from a server with many modules. It has a few kilobytes and is nested four
/// levels deep.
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
    /// The maximum nesting depth of aggregates: `+OK` has depth 0, `*0` has 1, and an array in an
    /// array has 2. Default: 8. Maximum: [`MAX_DEPTH`].
    pub depth: u8,
    /// The maximum number of elements in a frame, summed over all aggregates. A key-value pair
    /// counts as two elements. Default: 1024.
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
/// The input must begin at the start of a frame. When more bytes have arrived, pass the old and the
/// new bytes together. The scanner continues where it stopped, so passing the old bytes again
/// causes no additional work. The result `Some(len)` means that the next frame starts at `len`, so
/// pass `bytes[len..]` in the next call.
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
/// If a frame announces a length above the limit, the scanner fails without waiting for the
/// payload:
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
    /// Whether this is the first frame of the connection. Used to detect a peer that speaks TLS or
    /// HTTP instead of RESP.
    is_first_frame: bool,
    /// The offset of the value that is being scanned.
    value_start: usize,
    /// The offset of that value's payload. `None` if the value has no payload, or if its first line
    /// is not complete yet.
    payload_start: Option<usize>,
    /// The offset at which scanning continues.
    position: usize,
    elements: u32,
    /// The number of aggregates that have started but are not complete yet.
    depth: u8,
    /// For each nesting level, the number of values that have not arrived yet. Level 0 is the frame
    /// itself, which is one value. Each deeper level is an aggregate that is not complete yet.
    remaining_values: [u32; MAX_DEPTH as usize + 1],
    /// The number of bytes that were searched for the end of a line. Tests use it to check that
    /// scanning takes linear time.
    #[cfg(test)]
    bytes_read: usize,
}

/// Why the scanner cannot continue: `Some(error)` if the bytes are not valid, or `None` if more
/// bytes have to arrive.
type StopReason = Option<ProtocolError>;

impl Scanner {
    /// Creates a scanner for a new connection.
    #[must_use]
    pub const fn new(limits: Limits) -> Self {
        Self {
            limits,
            error: None,
            is_first_frame: true,
            value_start: 0,
            payload_start: None,
            position: 0,
            elements: 0,
            depth: 0,
            remaining_values: [1; MAX_DEPTH as usize + 1],
            #[cfg(test)]
            bytes_read: 0,
        }
    }

    /// Finds the end of the first frame in `bytes`. Any bytes after that frame are ignored.
    ///
    /// - `Some(len)`: `bytes[..len]` is a complete frame for [`read`](super::read). In the next
    ///   call, pass the bytes after it.
    /// - `None`: the frame is incomplete. When more bytes have arrived, append them to `bytes` and
    ///   call this method again.
    ///
    /// # Errors
    ///
    /// [`ProtocolError`] if the bytes are not valid. All later calls return the same error, until
    /// [`reset`](Self::reset) is called.
    pub fn scan(&mut self, bytes: &[u8]) -> Result<Option<usize>, ProtocolError> {
        if self.error.is_none() {
            match self.scan_frame(bytes) {
                Ok(len) => return Ok(Some(len)),
                Err(reason) => self.error = reason,
            }
        }
        self.error.map_or(Ok(None), Err)
    }

    /// The fast path for the most common replies: null, `OK` and one-digit integers. Servers send
    /// these when a lock is granted, renewed or released. Returns the value and the length of the
    /// frame.
    ///
    /// This method and [`scan_short_string`](Self::scan_short_string) are faster than
    /// [`scan`](Self::scan), but recognize only a few kinds of frames. For all other frames, and
    /// for invalid bytes, they return `None`.
    #[inline]
    #[cfg_attr(not(feature = "alloc"), allow(dead_code))] // Only `Connection` uses the fast paths.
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

    /// Returns the position of the payload, if the next frame is a complete string of less than
    /// 1,000 bytes.
    #[cfg_attr(not(feature = "alloc"), allow(dead_code))] // Only `Connection` uses the fast paths.
    pub(crate) fn scan_short_string(&mut self, bytes: &[u8]) -> Option<Range<usize>> {
        let digit = |byte: u8| usize::from(byte - b'0');
        let (start, len) = match *bytes.strip_prefix(b"$")? {
            [a @ b'0'..=b'9', b'\r', b'\n', ..] => (4, digit(a)),
            [a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', b'\n', ..] => (5, 10 * digit(a) + digit(b)),
            [a @ b'1'..=b'9', b, c, b'\r', b'\n', ..] if [b, c].iter().all(u8::is_ascii_digit) => {
                (6, 100 * digit(a) + 10 * digit(b) + digit(c))
            }
            _ => return None,
        };
        let end = start + len;
        let is_complete = bytes.get(end..end + 2) == Some(b"\r\n");
        (is_complete && self.accept_fast_path_frame(end + 2)).then_some(start..end)
    }

    /// Accepts a frame of `len` bytes that a fast path has found. Returns `false` if the frame may
    /// exceed a limit. Also returns `false` if the scanner has already failed, or has already
    /// scanned a part of this frame.
    ///
    /// The fast paths only match lines with at most three bytes of content, such as the `999` in
    /// `$999`. So such a line cannot exceed `Limits::line` if that limit is 3 or more.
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

    /// Scans values until the frame is complete, and returns its length. Then prepares the scanner
    /// for the next frame.
    fn scan_frame(&mut self, bytes: &[u8]) -> Result<usize, StopReason> {
        while self.depth > 0 || self.remaining_values[0] > 0 {
            self.scan_value(bytes)?;
            self.value_start = self.position;
            self.payload_start = None;
            while self.depth > 0 && self.remaining_values[usize::from(self.depth)] == 0 {
                self.depth -= 1;
            }
        }
        self.is_first_frame = false;
        self.value_start = 0;
        self.elements = 0;
        self.remaining_values[0] = 1;
        Ok(core::mem::take(&mut self.position))
    }

    /// Scans one value. For an aggregate, scans only the header, because its elements follow as
    /// separate values.
    fn scan_value(&mut self, bytes: &[u8]) -> Result<(), StopReason> {
        let type_byte = *bytes.get(self.value_start).ok_or(None)?;
        let level = usize::from(self.depth);
        if self.payload_start.is_none() {
            self.check_type(type_byte)?;
            match parse_line(type_byte, self.scan_line(bytes)?)? {
                LineContent::Value(_) => {}
                LineContent::Payload(len) => self.skip_payload(len)?,
                LineContent::Aggregate(count) => self.open_aggregate(count)?,
            }
        }
        if let Some(payload_start) = self.payload_start {
            self.scan_line_end(bytes)?;
            if type_byte == b'=' && bytes.get(payload_start + 3) != Some(&b':') {
                return Err(Some(ProtocolError::BadVerbatim));
            }
        }
        // A RESP3 attribute (`|`) is metadata about the value that follows, so do not count it as a
        // value.
        if type_byte != b'|' {
            self.remaining_values[level] -= 1;
        }
        Ok(())
    }

    fn check_type(&self, type_byte: u8) -> Result<(), ProtocolError> {
        let is_first_byte = self.is_first_frame && self.value_start == 0;
        match type_byte {
            b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(' => Ok(()),
            b'$' | b'!' | b'=' | b'*' | b'~' | b'>' | b'%' | b'|' => Ok(()),
            b';' | b'.' => Err(ProtocolError::Streamed),
            // These bytes indicate a TLS or HTTP server, but only at the very start of a
            // connection. Later, they mean corrupt data.
            0x15 | 0x16 if is_first_byte => Err(ProtocolError::TlsPeer),
            b'H' if is_first_byte => Err(ProtocolError::HttpPeer),
            other => Err(ProtocolError::UnknownType(other)),
        }
    }

    /// Moves past the first line of the current value, and returns the text between its type byte
    /// and CR LF. The search for the end of the line continues where it stopped.
    ///
    /// The search never looks beyond the length limit, even if more bytes have arrived. Otherwise,
    /// the same invalid line could cause different errors, depending on how many bytes arrive at
    /// once.
    fn scan_line<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], StopReason> {
        let Limits { line, frame, .. } = self.limits;
        let start = self.value_start + 1;
        // Every line ends with CR LF, so the frame limit must leave room for these two bytes.
        let max_end = start.saturating_add(line).min(frame.saturating_sub(2));
        self.position = self.position.max(start);
        let search_end = bytes.len().min(max_end + 1);
        let unsearched = bytes.get(self.position..search_end).unwrap_or_default();
        let is_text = |byte: &&u8| !matches!(byte, b'\r' | b'\n');
        let searched_len = unsearched.iter().take_while(is_text).count();
        #[cfg(test)]
        {
            self.bytes_read += searched_len;
        }
        self.position += searched_len;
        if self.position > max_end {
            let error = if max_end == start.saturating_add(line) {
                ProtocolError::LineTooLong { limit: line }
            } else {
                ProtocolError::FrameTooLong { limit: frame }
            };
            return Err(Some(error));
        }
        let text = bytes.get(start..self.position).unwrap_or_default();
        self.scan_line_end(bytes)?;
        Ok(text)
    }

    /// Moves past the CR LF at the end of a line or payload.
    fn scan_line_end(&mut self, bytes: &[u8]) -> Result<(), StopReason> {
        match bytes.get(self.position..).unwrap_or_default() {
            [b'\r', b'\n', ..] => self.position += 2,
            [] | [b'\r'] => return Err(None),
            _ => return Err(Some(ProtocolError::BadTerminator)),
        }
        Ok(())
    }

    /// Moves past a payload of `len` bytes, even if it has not arrived yet.
    fn skip_payload(&mut self, len: usize) -> Result<(), ProtocolError> {
        let limit = self.limits.frame;
        let end = self.position.saturating_add(len);
        if end > limit.saturating_sub(2) {
            return Err(ProtocolError::FrameTooLong { limit });
        }
        self.payload_start = Some(self.position);
        self.position = end;
        Ok(())
    }

    fn open_aggregate(&mut self, count: u64) -> Result<(), ProtocolError> {
        let limit = self.limits.depth.min(MAX_DEPTH);
        if self.depth >= limit {
            return Err(ProtocolError::TooDeep { limit });
        }
        let limit = self.limits.elements;
        if count > u64::from(limit - self.elements) {
            return Err(ProtocolError::TooManyElements { limit });
        }
        self.elements += count as u32;
        self.depth += 1;
        self.remaining_values[usize::from(self.depth)] = count as u32;
        Ok(())
    }
}
