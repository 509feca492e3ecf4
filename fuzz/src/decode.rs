//! Fuzzes the RESP decoder.

use tenure_core::resp::{Limits, ProtocolError, Scanner, Value, read};

/// Scans and reads the input as RESP. Also reads bytes that the scanner has not accepted.
pub fn decode(data: &[u8]) {
    let (found, _) = frames(data, usize::MAX, Limits::DEFAULT);
    for frame in found {
        assert!(frame.len() <= Limits::DEFAULT.frame);
        walk(read(frame), frame);
        assert_within_limits(frame, Limits::DEFAULT);
        // No prefix of a frame is a complete frame.
        if frame.len() < 256 {
            for len in 0..frame.len() {
                assert_eq!(Scanner::new(Limits::DEFAULT).scan(&frame[..len]), Ok(None));
            }
        }
    }
    for start in 0..data.len().min(8) {
        let rest = &data[start..];
        let visited = walk(read(rest), rest);
        assert!(visited <= 1 + 32 * (rest.len() / 3 + 1), "{visited} values");
    }
}

/// Checks that splitting the input changes neither the frames nor the error. The first two bytes
/// select the chunk size and the limits.
pub fn chunks(data: &[u8]) {
    let [piece, small, bytes @ ..] = data else {
        return;
    };
    let piece = usize::from(*piece) % 64 + 1;
    let tight = Limits {
        frame: 3 + usize::from(*small),
        depth: small % 5,
        elements: u32::from(small % 17),
        line: usize::from(small % 31),
    };
    for limits in [Limits::DEFAULT, tight] {
        let whole = frames(bytes, usize::MAX, limits);
        for frame in &whole.0 {
            assert_within_limits(frame, limits);
        }
        assert_eq!(frames(bytes, piece, limits), whole);
        assert_eq!(frames(bytes, 1, limits), whole);
    }
}

/// Scans the bytes in pieces of this size. Returns the frames, and the error if there is one.
fn frames(bytes: &[u8], piece: usize, limits: Limits) -> (Vec<&[u8]>, Option<ProtocolError>) {
    let mut scanner = Scanner::new(limits);
    let mut found = Vec::new();
    let (mut start, mut arrived) = (0, 0);
    loop {
        match scanner.scan(&bytes[start..arrived]) {
            Ok(Some(len)) => {
                assert!(len > 0);
                found.push(&bytes[start..start + len]);
                start += len;
            }
            Ok(None) if arrived == bytes.len() => return (found, None),
            Ok(None) => arrived = bytes.len().min(arrived.saturating_add(piece)),
            Err(error) => {
                // After an error, the scanner keeps returning it.
                assert_eq!(scanner.scan(&bytes[start..]), Err(error));
                return (found, Some(error));
            }
        }
    }
}

fn assert_within_limits(frame: &[u8], limits: Limits) {
    assert!(frame.len() <= limits.frame);
    let (mut depth, mut elements) = (0, 0);
    count(read(frame), 0, &mut depth, &mut elements);
    assert!(depth <= usize::from(limits.depth), "{depth} deep");
    assert!(elements <= limits.elements as usize, "{elements} elements");
}

fn count(value: Value<'_>, level: usize, depth: &mut usize, elements: &mut usize) {
    let children: Vec<Value<'_>> = match value {
        Value::Array(items) | Value::Set(items) | Value::Push(items) | Value::Map(items) => {
            items.iter().collect()
        }
        _ => return,
    };
    *depth = (*depth).max(level + 1);
    *elements += children.len();
    for value in children {
        count(value, level + 1, depth, elements);
    }
}

/// Calls every accessor of a value and of its elements. Returns the number of values.
fn walk(value: Value<'_>, input: &[u8]) -> usize {
    assert!(format!("{value:?}").len() < 8192);
    let _ = (value.as_int(), value.is_null(), value.as_items());
    for bytes in [value.as_bytes(), value.error()].into_iter().flatten() {
        assert!(bytes.len() <= input.len());
    }
    match value {
        Value::Array(items) | Value::Set(items) | Value::Push(items) | Value::Map(items) => {
            assert_eq!(items.iter().count(), items.len());
            1 + items.iter().map(|item| walk(item, input)).sum::<usize>()
        }
        _ => 1,
    }
}
