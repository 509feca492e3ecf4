//! Reads and writes RESP with redis-protocol 6.0.0. The inputs must be short, because its parser
//! has no depth limit, so deep nesting would overflow the stack.

use redis_protocol::resp2;
use redis_protocol::resp3::{self, types::Resp3Frame as _};

use crate::tree::Tree;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    Resp2,
    Resp3,
}

/// Parses the bytes with two functions of redis-protocol, `decode` and `decode_range`. Returns an
/// error if one of them returns an error.
pub(crate) fn decode(version: Version, bytes: &[u8]) -> Result<Option<(usize, Tree)>, String> {
    assert!(
        bytes.len() < 100 * 4,
        "deeper nesting than a hundred is too much for its stack"
    );
    match version {
        Version::Resp2 => {
            let frame = resp2::decode::decode_range(bytes).map_err(|error| error.to_string())?;
            resp2::decode::decode(bytes).map_err(|error| error.to_string())?;
            Ok(frame.map(|(frame, len)| (len, tree_from_resp2(&frame, bytes))))
        }
        Version::Resp3 => {
            let frame =
                resp3::decode::complete::decode_range(bytes).map_err(|error| error.to_string())?;
            resp3::decode::complete::decode(bytes).map_err(|error| error.to_string())?;
            Ok(frame.map(|(frame, len)| (len, tree_from_resp3(&frame, bytes).sorted())))
        }
    }
}

/// Encodes a command in RESP2, with integers as bulk strings.
pub(crate) fn encode_command(args: Vec<resp2::types::OwnedFrame>) -> Vec<u8> {
    let frame = resp2::types::OwnedFrame::Array(args);
    let mut out = vec![0; 1 << 16];
    let len = resp2::encode::encode(&mut out, &frame, true).expect("large enough");
    out.truncate(len);
    out
}

/// Encodes a tree in RESP2.
pub(crate) fn encode_resp2(tree: &Tree) -> Vec<u8> {
    let mut out = vec![0; 1 << 16];
    let len = resp2::encode::encode(&mut out, &to_resp2(tree), false).expect("large enough");
    out.truncate(len);
    out
}

/// Encodes a tree in RESP3. Also returns the tree without duplicates in maps and sets, because
/// redis-protocol removes them.
pub(crate) fn encode_resp3(tree: &Tree) -> (Vec<u8>, Tree) {
    let frame = to_resp3(tree);
    let mut out = vec![0; frame.encode_len(false) + 64];
    let len = resp3::encode::complete::encode(&mut out, &frame, false).expect("large enough");
    out.truncate(len);
    (out, tree_from_owned(&frame))
}

/// Converts a tree into the RESP2 frame that the Tokio codec of redis-protocol returns.
#[cfg(feature = "redis-protocol")]
pub(crate) fn resp2_frame(tree: &Tree) -> resp2::types::BytesFrame {
    to_resp2(tree).into_bytes_frame()
}

/// Converts a tree into the RESP3 frame that the Tokio codec of redis-protocol returns. Also
/// returns the tree without duplicates in maps and sets.
#[cfg(feature = "redis-protocol")]
pub(crate) fn resp3_frame(tree: &Tree) -> (resp3::types::BytesFrame, Tree) {
    let frame = to_resp3(tree);
    let deduplicated = tree_from_owned(&frame);
    (frame.into_bytes_frame(), deduplicated)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("made as text")
}

fn to_resp2(tree: &Tree) -> resp2::types::OwnedFrame {
    use resp2::types::OwnedFrame as Frame;
    match tree {
        Tree::Simple(text) => Frame::SimpleString(text.clone()),
        Tree::Error(error) => Frame::Error(text(error)),
        Tree::Int(number) => Frame::Integer(*number),
        Tree::Bulk(bytes) => Frame::BulkString(bytes.clone()),
        Tree::Null => Frame::Null,
        Tree::Array(items) => Frame::Array(items.iter().map(to_resp2).collect()),
        other => unreachable!("not RESP2: {other:?}"),
    }
}

fn to_resp3(tree: &Tree) -> resp3::types::OwnedFrame {
    use resp3::types::{OwnedFrame as Frame, VerbatimStringFormat};
    let attributes = None;
    match tree {
        Tree::Simple(text) => Frame::SimpleString {
            data: text.clone(),
            attributes,
        },
        Tree::Error(error) => Frame::SimpleError {
            data: text(error),
            attributes,
        },
        Tree::Int(number) => Frame::Number {
            data: *number,
            attributes,
        },
        Tree::Bulk(bytes) => Frame::BlobString {
            data: bytes.clone(),
            attributes,
        },
        Tree::Null => Frame::Null,
        Tree::Bool(boolean) => Frame::Boolean {
            data: *boolean,
            attributes,
        },
        Tree::Double(bits) => Frame::Double {
            data: f64::from_bits(*bits),
            attributes,
        },
        Tree::BigNumber(digits) => Frame::BigNumber {
            data: digits.clone(),
            attributes,
        },
        Tree::BulkError(text) => Frame::BlobError {
            data: text.clone(),
            attributes,
        },
        Tree::Verbatim(format, text) => Frame::VerbatimString {
            data: text.clone(),
            format: if format == b"txt" {
                VerbatimStringFormat::Text
            } else {
                VerbatimStringFormat::Markdown
            },
            attributes,
        },
        Tree::Array(items) => Frame::Array {
            data: items.iter().map(to_resp3).collect(),
            attributes,
        },
        Tree::Push(items) => Frame::Push {
            data: items.iter().map(to_resp3).collect(),
            attributes,
        },
        Tree::Set(items) => Frame::Set {
            data: items.iter().map(to_resp3).collect(),
            attributes,
        },
        Tree::Map(pairs) => Frame::Map {
            data: to_resp3_map(pairs),
            attributes,
        },
        Tree::WithAttributes(pairs, value) => {
            let mut frame = to_resp3(value);
            frame
                .add_attributes(to_resp3_map(pairs))
                .expect("made only where allowed");
            frame
        }
        Tree::Unsupported => unreachable!("only read, never made up"),
    }
}

fn to_resp3_map(pairs: &[(Tree, Tree)]) -> resp3::types::OwnedAttributes {
    pairs
        .iter()
        .map(|(key, value)| (to_resp3(key), to_resp3(value)))
        .collect()
}

fn tree_from_owned(frame: &resp3::types::OwnedFrame) -> Tree {
    use resp3::types::OwnedFrame as Frame;
    match frame {
        Frame::BlobString { data, .. } => Tree::Bulk(data.clone()),
        Frame::BlobError { data, .. } => Tree::BulkError(data.clone()),
        Frame::SimpleString { data, .. } => Tree::Simple(data.clone()),
        Frame::SimpleError { data, .. } => Tree::Error(data.clone().into_bytes()),
        Frame::Boolean { data, .. } => Tree::Bool(*data),
        Frame::Null => Tree::Null,
        Frame::Number { data, .. } => Tree::Int(*data),
        Frame::Double { data, .. } => Tree::double(*data),
        Frame::BigNumber { data, .. } => Tree::BigNumber(data.clone()),
        Frame::VerbatimString { data, format, .. } => {
            Tree::Verbatim(format_name(format), data.clone())
        }
        Frame::Array { data, .. } => Tree::Array(data.iter().map(tree_from_owned).collect()),
        Frame::Push { data, .. } => Tree::Push(data.iter().map(tree_from_owned).collect()),
        Frame::Set { data, .. } => Tree::Set(data.iter().map(tree_from_owned).collect()),
        Frame::Map { data, .. } => Tree::Map(
            data.iter()
                .map(|(key, value)| (tree_from_owned(key), tree_from_owned(value)))
                .collect(),
        ),
        Frame::Hello { .. } | Frame::ChunkedString(_) => Tree::Unsupported,
    }
}

fn format_name(format: &resp3::types::VerbatimStringFormat) -> [u8; 3] {
    match format {
        resp3::types::VerbatimStringFormat::Text => *b"txt",
        resp3::types::VerbatimStringFormat::Markdown => *b"mkd",
    }
}

fn tree_from_resp2(frame: &resp2::types::RangeFrame, bytes: &[u8]) -> Tree {
    use resp2::types::RangeFrame as Frame;
    let slice = |&(start, end): &(usize, usize)| bytes[start..end].to_vec();
    match frame {
        Frame::SimpleString(range) => Tree::Simple(slice(range)),
        Frame::Error(range) => Tree::Error(slice(range)),
        Frame::Integer(number) => Tree::Int(*number),
        Frame::BulkString(range) => Tree::Bulk(slice(range)),
        Frame::Array(items) => Tree::Array(
            items
                .iter()
                .map(|item| tree_from_resp2(item, bytes))
                .collect(),
        ),
        Frame::Null => Tree::Null,
    }
}

fn tree_from_resp3(frame: &resp3::types::RangeFrame, bytes: &[u8]) -> Tree {
    use resp3::types::RangeFrame as Frame;
    let slice = |&(start, end): &(usize, usize)| bytes[start..end].to_vec();
    let convert = |item| tree_from_resp3(item, bytes);
    match frame {
        Frame::BlobString { data, .. } => Tree::Bulk(slice(data)),
        Frame::BlobError { data, .. } => Tree::BulkError(slice(data)),
        Frame::SimpleString { data, .. } => Tree::Simple(slice(data)),
        Frame::SimpleError { data, .. } => Tree::Error(slice(data)),
        Frame::Boolean { data, .. } => Tree::Bool(*data),
        Frame::Null => Tree::Null,
        Frame::Number { data, .. } => Tree::Int(*data),
        Frame::Double { data, .. } => Tree::double(*data),
        Frame::BigNumber { data, .. } => Tree::BigNumber(slice(data)),
        Frame::VerbatimString { data, format, .. } => {
            Tree::Verbatim(format_name(format), slice(data))
        }
        Frame::Array { data, .. } => Tree::Array(data.iter().map(convert).collect()),
        Frame::Push { data, .. } => Tree::Push(data.iter().map(convert).collect()),
        Frame::Set { data, .. } => Tree::Set(data.iter().map(convert).collect()),
        Frame::Map { data, .. } => Tree::Map(
            data.iter()
                .map(|(key, value)| (convert(key), convert(value)))
                .collect(),
        ),
        Frame::Hello { .. } | Frame::ChunkedString(_) => Tree::Unsupported,
    }
}
