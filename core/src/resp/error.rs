//! The errors of the module `resp`. Each error is a small `Copy` value.

use core::fmt;

/// The buffer for [`encode`](super::encode) is too small for the command. Nothing was written.
///
/// ```
/// use tenure_core::resp::{encode, BufferTooSmall};
///
/// let error = encode(&["PING".into()], &mut [0; 8]).unwrap_err();
/// assert_eq!(error, BufferTooSmall { needed: 14 });
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BufferTooSmall {
    /// The length of the whole command in bytes.
    pub needed: usize,
}

impl fmt::Display for BufferTooSmall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the command needs {} bytes", self.needed)
    }
}

impl core::error::Error for BufferTooSmall {}

/// The peer sent bytes that are not valid RESP, or that exceed the `Limits`.
///
/// After any of these errors, close the connection, because the start of the next frame is unknown.
///
/// ```
/// use tenure_core::resp::{Limits, ProtocolError, Scanner};
///
/// let mut scanner = Scanner::new(Limits::default());
/// let error = scanner.scan(b"HTTP/1.1 400 Bad Request\r\n").unwrap_err();
/// assert_eq!(error, ProtocolError::HttpPeer);
/// assert_eq!(error.to_string(), "the server uses HTTP, not RESP; check the port");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProtocolError {
    /// The actual or announced length of a frame exceeds `Limits::frame`.
    FrameTooLong {
        /// The limit in bytes.
        limit: usize,
    },
    /// A line is longer than `Limits::line`.
    LineTooLong {
        /// The limit in bytes.
        limit: usize,
    },
    /// Aggregates are nested deeper than `Limits::depth`.
    TooDeep {
        /// The maximum nesting depth.
        limit: u8,
    },
    /// A frame announces more elements than `Limits::elements`.
    TooManyElements {
        /// The maximum number of elements.
        limit: u32,
    },
    /// A length or count is not a decimal number, or has leading zeros. `-1` is allowed only in
    /// `$-1` and `*-1`, which mean null.
    BadLength,
    /// The content of a `:` line is not a decimal number, or does not fit into 64 bits.
    BadInteger,
    /// CR LF is missing at the end of a line or payload, or a line contains a lone CR or LF.
    BadTerminator,
    /// A value starts with a byte that is not a RESP type.
    UnknownType(u8),
    /// The frame contains a streamed RESP3 value: a string or aggregate of unknown length. These
    /// are not supported, because no server sends them.
    Streamed,
    /// The first byte looks like the start of a TLS record. The peer probably expects TLS.
    TlsPeer,
    /// The first byte is `H`, as in an HTTP response.
    HttpPeer,
    /// The content of a `#` line is neither `t` nor `f`.
    BadBool,
    /// The content of a `,` line is not a decimal number, `inf`, `-inf`, `nan` or `-nan`.
    BadDouble,
    /// The content of a `(` line is not a decimal number.
    BadBigNumber,
    /// A null (`_`) has extra bytes before its CR LF.
    BadNull,
    /// A verbatim string (`=`) does not start with a three-byte format and a colon, such as `txt:`.
    BadVerbatim,
}

impl fmt::Display for ProtocolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::FrameTooLong { limit } => {
                write!(f, "a reply is longer than the limit of {limit} bytes")
            }
            Self::LineTooLong { limit } => write!(
                f,
                "a line of a reply is longer than the limit of {limit} bytes"
            ),
            Self::TooDeep { limit } => write!(
                f,
                "a reply is nested deeper than the limit of {limit} levels"
            ),
            Self::TooManyElements { limit } => {
                write!(f, "a reply has more elements than the limit of {limit}")
            }
            Self::UnknownType(byte) => write!(
                f,
                "a reply starts with byte {byte:#04x}, which is no RESP type"
            ),
            Self::BadLength => f.write_str("a length in a reply is not a plain decimal number"),
            Self::BadInteger => f.write_str("an integer reply is not a 64-bit decimal number"),
            Self::BadTerminator => f.write_str("CR LF is missing or misplaced in a reply"),
            Self::Streamed => {
                f.write_str("the peer sends streamed RESP3 types, which are not supported")
            }
            Self::TlsPeer => {
                f.write_str("the server uses TLS, but this connection does not; check the port")
            }
            Self::HttpPeer => f.write_str("the server uses HTTP, not RESP; check the port"),
            Self::BadBool => f.write_str("a boolean reply is neither true nor false"),
            Self::BadDouble => f.write_str("a double in a reply is not a decimal number"),
            Self::BadBigNumber => f.write_str("a big number in a reply is not a decimal number"),
            Self::BadNull => f.write_str("a null in a reply has content"),
            Self::BadVerbatim => f.write_str("a verbatim string in a reply has no format"),
        }
    }
}

impl core::error::Error for ProtocolError {}
