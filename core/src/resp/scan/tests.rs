extern crate std;
use std::vec::Vec;

use proptest::prelude::*;

use super::*;
use crate::resp::read;

const HIGH_LIMITS: Limits = Limits {
    frame: 1 << 30,
    depth: 32,
    elements: u32::MAX,
    line: 1 << 30,
};

/// Scans `bytes` as if they arrived in pieces of `piece_len` bytes. Returns the result, and how
/// many bytes the scanner has searched.
fn scan_in_pieces(
    bytes: &[u8],
    piece_len: usize,
    limits: Limits,
) -> (Result<Option<usize>, ProtocolError>, usize) {
    let mut scanner = Scanner::new(limits);
    let mut received_len = 0;
    loop {
        received_len = bytes.len().min(received_len + piece_len);
        let result = scanner.scan(&bytes[..received_len]);
        if result != Ok(None) || received_len == bytes.len() {
            return (result, scanner.bytes_read);
        }
    }
}

/// The scanner searches each byte at most once for the end of a line.
#[test]
fn cost_of_scanning_a_reply_does_not_depend_on_how_it_is_split() {
    let mut reply = b"*90000\r\n".to_vec();
    for _ in 0..30_000 {
        reply.extend_from_slice(b"$16\r\n0123456789abcdef\r\n:12345\r\n+OK\r\n");
    }
    assert!(reply.len() > 1_000_000);
    let (result, bytes_read_at_once) = scan_in_pieces(&reply, reply.len(), HIGH_LIMITS);
    assert_eq!(result, Ok(Some(reply.len())));
    assert!(bytes_read_at_once < reply.len());
    for piece_len in [1, 2, 7, 1460] {
        let (result, bytes_read) = scan_in_pieces(&reply, piece_len, HIGH_LIMITS);
        assert_eq!(result, Ok(Some(reply.len())));
        assert!(
            bytes_read <= bytes_read_at_once,
            "{bytes_read} in pieces of {piece_len}, {bytes_read_at_once} in one"
        );
    }
}

const FRAGMENTS: &[&str] = &[
    "_",
    ":",
    "+",
    "$",
    "-",
    "1",
    "0",
    "7",
    "12",
    "OK",
    "\r\n",
    "\r\n",
    "\r",
    "\n",
    "x",
    "$1",
    "$12",
    "$120",
    "+OK\r\n",
    "$-1\r\n",
    "_\r\n",
    ":1\r\n",
    "0123456789",
    "*1\r\n",
];
const PREVIOUS_INPUTS: &[&[u8]] = &[b"", b"+A\r\n", b"+A", b"?"];

proptest! {
    /// The fast paths are `scan_common_reply` and `scan_short_string`. The slow path is `scan`.
    #[test]
    fn fast_paths_find_the_same_frames_as_the_slow_path(
        fragments in prop::collection::vec(prop::sample::select(FRAGMENTS), 0..16),
        frame in 0_usize..20,
        line in 0_usize..5,
        previous_input in prop::sample::select(PREVIOUS_INPUTS),
    ) {
        let bytes = fragments.concat().into_bytes();
        let limits = Limits { frame, line, ..Limits::DEFAULT };
        let mut scanner = Scanner::new(limits);
        let _ = scanner.scan(previous_input);
        let expected = scanner.clone().scan(&bytes);
        if let Some((value, len)) = scanner.clone().scan_common_reply(&bytes) {
            prop_assert_eq!(expected, Ok(Some(len)));
            prop_assert_eq!(read(&bytes[..len]), value);
        }
        if let Some(string) = scanner.clone().scan_short_string(&bytes) {
            prop_assert_eq!(expected, Ok(Some(string.end + 2)));
            prop_assert_eq!(read(&bytes[..string.end + 2]), Value::Bulk(&bytes[string]));
        }
    }
}

/// The scanner reads only the bytes before and after the payload.
#[test]
fn string_payloads_are_skipped_without_being_read() {
    let mut reply = b"$1000000\r\n".to_vec();
    reply.resize(reply.len() + 1_000_000, b'x');
    reply.extend_from_slice(b"\r\n");
    for piece_len in [1, 4096, reply.len()] {
        let (result, bytes_read) = scan_in_pieces(&reply, piece_len, HIGH_LIMITS);
        assert_eq!(result, Ok(Some(reply.len())));
        assert!(
            bytes_read < 60,
            "{bytes_read} bytes in pieces of {piece_len}"
        );
    }
}

#[test]
fn unterminated_line_is_scanned_only_once_and_only_up_to_the_limit() {
    let line = [b"+".as_slice(), &[b'x'; 1_000_000]].concat();
    for piece_len in [1, 1460, line.len()] {
        let (result, bytes_read) = scan_in_pieces(&line, piece_len, Limits::DEFAULT);
        assert_eq!(result, Err(ProtocolError::LineTooLong { limit: 4096 }));
        assert_eq!(bytes_read, 4097, "in pieces of {piece_len}");
    }
    let (result, bytes_read) = scan_in_pieces(&line, 1, HIGH_LIMITS);
    assert_eq!((result, bytes_read), (Ok(None), line.len() - 1));
}

/// The input is ten megabytes of nested arrays. The scanner stops at the depth limit, and does not
/// allocate memory for each level.
#[test]
fn deep_nesting_is_refused_after_a_few_bytes() {
    let nested: Vec<u8> = b"*1\r\n".iter().copied().cycle().take(10 << 20).collect();
    for piece_len in [1, nested.len()] {
        let (result, bytes_read) = scan_in_pieces(&nested, piece_len, Limits::DEFAULT);
        assert_eq!(result, Err(ProtocolError::TooDeep { limit: 8 }));
        assert!(bytes_read <= 9, "{bytes_read}");
        let (result, bytes_read) = scan_in_pieces(&nested, piece_len, HIGH_LIMITS);
        assert_eq!(result, Err(ProtocolError::TooDeep { limit: 32 }));
        assert!(bytes_read <= 33, "{bytes_read}");
    }
    assert!(size_of::<Scanner>() <= 256);
}
