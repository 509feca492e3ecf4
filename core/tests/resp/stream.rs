//! Tests of the RESP scanner with streams. The result must not depend on how the stream is split
//! into pieces.

use proptest::collection::vec;
use proptest::prelude::*;
use tenure_core::resp::{Limits, ProtocolError, Scanner, Value, read};

use crate::tree::{self, Tree};

/// Passes `bytes` to a scanner in pieces. `piece_lens` contains the lengths of the pieces. After
/// the last length, the first one is used again. Returns the frames, and the error if the scanner
/// refused the bytes.
fn split_into_frames(
    bytes: &[u8],
    piece_lens: &[usize],
    limits: Limits,
) -> (Vec<Vec<u8>>, Option<ProtocolError>) {
    let mut scanner = Scanner::new(limits);
    let mut frames = Vec::new();
    let (mut frame_start, mut received_len) = (0, 0);
    for piece_len in piece_lens.iter().cycle() {
        loop {
            match scanner.scan(&bytes[frame_start..received_len]) {
                Ok(Some(len)) => {
                    frames.push(bytes[frame_start..frame_start + len].to_vec());
                    frame_start += len;
                }
                Ok(None) => break,
                Err(error) => return (frames, Some(error)),
            }
        }
        if received_len == bytes.len() {
            break;
        }
        received_len = bytes.len().min(received_len + piece_len);
    }
    (frames, None)
}

/// Calls every method of a value and of the values inside it. Returns the number of values.
fn call_all_methods(value: Value<'_>, depth: usize) -> usize {
    assert!(depth <= 32, "a walk is never deeper than the deepest limit");
    assert!(
        format!("{value:?}").len() < 8192,
        "what is printed stays short"
    );
    let _ = (
        value.as_bytes(),
        value.as_int(),
        value.error(),
        value.is_null(),
        value.as_items(),
    );
    match value {
        Value::Array(items) | Value::Set(items) | Value::Push(items) | Value::Map(items) => {
            assert_eq!(items.iter().count(), items.len());
            items
                .iter()
                .map(|item| call_all_methods(item, depth + 1))
                .sum::<usize>()
                + 1
        }
        _ => 1,
    }
}

/// Returns random bytes from the characters that RESP uses.
fn resp_like_bytes() -> impl Strategy<Value = Vec<u8>> {
    let bytes = b"\r\n\r\n\r\n0123456789-*$%~>|_,:#(!=;.?+tfH\x15\xff";
    vec(proptest::sample::select(bytes.as_slice()), 0..80)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    /// The scanner finds the end of each reply, and the parser returns the value that was encoded.
    #[test]
    fn any_split_gives_the_same_frames(trees in vec(tree::any_resp3_reply(), 1..5), piece_lens in vec(1..40_usize, 1..8)) {
        let expected: Vec<Vec<u8>> = trees.iter().map(Tree::bytes).collect();
        let (frames, error) = split_into_frames(&expected.concat(), &piece_lens, Limits::DEFAULT);
        prop_assert_eq!(error, None);
        prop_assert_eq!(&frames, &expected);
        for (frame, tree) in frames.iter().zip(trees) {
            prop_assert_eq!(Tree::of(read(frame)), tree.without_attributes());
        }
    }

    /// Every value equals itself, unless it contains a NaN. If two values are equal, their trees
    /// are equal too.
    #[test]
    fn equal_values_have_equal_trees(first_tree in tree::any_resp3_reply(), second_tree in tree::any_resp3_reply()) {
        let (first_bytes, second_bytes) = (first_tree.bytes(), second_tree.bytes());
        let has_nan = first_bytes.windows(4).any(|window| window == b",nan");
        prop_assert!(read(&first_bytes) == read(&first_bytes) || has_nan);
        if read(&first_bytes) == read(&second_bytes) {
            prop_assert_eq!(first_tree.without_attributes(), second_tree.without_attributes());
        }
    }

    /// A reply is not complete before its last byte.
    #[test]
    fn incomplete_reply_is_never_a_frame(tree in tree::any_resp3_reply()) {
        let bytes = tree.bytes();
        for len in 0..bytes.len() {
            prop_assert_eq!(Scanner::new(Limits::DEFAULT).scan(&bytes[..len]), Ok(None));
        }
    }

    /// For invalid bytes, the error and the frames before it must not depend on how the bytes are
    /// split.
    #[test]
    fn any_split_gives_the_same_error(bytes in resp_like_bytes(), piece_lens in vec(1..10_usize, 1..8), frame in 3..60_usize, line in 0..20_usize) {
        for limits in [Limits::DEFAULT, Limits { frame, depth: 2, elements: 9, line }] {
            let expected = split_into_frames(&bytes, &[bytes.len().max(1)], limits);
            prop_assert_eq!(&split_into_frames(&bytes, &[1], limits), &expected);
            prop_assert_eq!(&split_into_frames(&bytes, &piece_lens, limits), &expected);
        }
    }

    /// Random bytes and limits never cause a panic or an endless loop. The test also parses bytes
    /// that the scanner refuses.
    #[test]
    fn no_input_makes_the_parser_panic(
        bytes in prop_oneof![vec(any::<u8>(), 0..300), resp_like_bytes()],
        limits in prop_oneof![
            Just(Limits::DEFAULT),
            (any::<usize>(), any::<u8>(), any::<u32>(), any::<usize>())
                .prop_map(|(frame, depth, elements, line)| Limits { frame, depth, elements, line }),
            (0..9_usize, 0..3_u8, 0..4_u32, 0..4_usize)
                .prop_map(|(frame, depth, elements, line)| Limits { frame, depth, elements, line }),
        ],
    ) {
        for start in 0..bytes.len().min(40) {
            let remaining_bytes = &bytes[start..];
            let value_count = call_all_methods(read(remaining_bytes), 0);
            prop_assert!(value_count <= 1 + 32 * (remaining_bytes.len() / 3 + 1), "{} values in {} bytes", value_count, remaining_bytes.len());
        }
        for frame in split_into_frames(&bytes, &[1], limits).0 {
            prop_assert!(frame.len() <= limits.frame);
            call_all_methods(read(&frame), 0);
        }
    }

    /// If a caller passes the wrong bytes, for example fewer bytes than in the previous call, the
    /// scanner must not panic.
    #[test]
    fn scanner_does_not_panic_if_it_is_called_incorrectly(calls in vec(resp_like_bytes(), 1..12)) {
        let mut scanner = Scanner::new(Limits::DEFAULT);
        for bytes in &calls {
            if let Ok(Some(len)) = scanner.scan(bytes) {
                call_all_methods(read(bytes.get(..len).unwrap_or(bytes)), 0);
            }
        }
    }
}

/// The reply exceeds the default limits, so the test uses higher ones.
#[test]
fn one_megabyte_reply_can_arrive_byte_by_byte() {
    let mut reply = b"*60000\r\n".to_vec();
    for number in 0..60_000_u32 {
        reply.extend_from_slice(format!("$10\r\n{number:010}\r\n").as_bytes());
    }
    assert!(reply.len() > 1_000_000);
    let limits = Limits {
        frame: 2 << 20,
        elements: 60_000,
        ..Limits::DEFAULT
    };
    let (frames, error) = split_into_frames(&reply, &[1], limits);
    assert_eq!((frames.len(), error), (1, None));
    let items = read(&frames[0]).as_items().unwrap();
    assert_eq!(items.len(), 60_000);
    assert_eq!(items.get(59_999), Some(Value::Bulk(b"0000059999")));
}

/// The parser reads nested values only up to the maximum depth, so that deep nesting cannot
/// overflow the stack.
#[test]
fn ten_megabytes_of_nesting_do_not_overflow_the_stack() {
    let nested_arrays: Vec<u8> = b"*1\r\n".iter().copied().cycle().take(10 << 20).collect();
    assert_eq!(
        split_into_frames(&nested_arrays, &[1460], Limits::DEFAULT),
        (vec![], Some(ProtocolError::TooDeep { limit: 8 }))
    );
    assert_eq!(call_all_methods(read(&nested_arrays), 0), 33);
    let nested_attributes: Vec<u8> = b"|1\r\n".iter().copied().cycle().take(10 << 20).collect();
    assert_eq!(
        split_into_frames(&nested_attributes, &[1460], Limits::DEFAULT).1,
        Some(ProtocolError::TooDeep { limit: 8 })
    );
    assert_eq!(read(&nested_attributes), Value::Null);
}
