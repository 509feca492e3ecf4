//! Encodes replies and pushes with `redis-protocol`.

use std::fmt::Write as _;

use redis_protocol::resp2::types::{OwnedFrame, Resp2Frame as _};
use redis_protocol::{resp2, resp3};

use super::keys::ServerReply;
use super::tracking::Push;

/// Encodes a reply as RESP3 or RESP2.
pub fn encode(reply: &ServerReply, resp3: bool) -> Vec<u8> {
    if resp3 {
        encode_resp3(reply)
    } else {
        encode_resp2(reply)
    }
}

fn encode_resp2(reply: &ServerReply) -> Vec<u8> {
    let frame = resp2_frame(reply);
    let mut out = vec![0; frame.encode_len(false)];
    let len = resp2::encode::encode(&mut out, &frame, false).unwrap_or(0);
    out.truncate(len);
    out
}

fn resp2_frame(reply: &ServerReply) -> OwnedFrame {
    let bulk = |text: &str| OwnedFrame::BulkString(text.as_bytes().to_vec());
    match reply {
        ServerReply::Ok => OwnedFrame::SimpleString(b"OK".to_vec()),
        ServerReply::Simple(text) => OwnedFrame::SimpleString(text.as_bytes().to_vec()),
        ServerReply::Null => OwnedFrame::Null,
        ServerReply::Int(n) => OwnedFrame::Integer(*n),
        ServerReply::Bulk(bytes) => OwnedFrame::BulkString(bytes.clone()),
        ServerReply::Error(text) => OwnedFrame::Error(text.clone()),
        ServerReply::Hello(pairs) => OwnedFrame::Array(
            pairs
                .iter()
                .flat_map(|(key, value)| [bulk(key), hello_value(value)])
                .collect(),
        ),
        ServerReply::Array(items) | ServerReply::Push(items) => {
            OwnedFrame::Array(items.iter().map(resp2_frame).collect())
        }
        ServerReply::Map(pairs) => {
            let words = pairs.iter().flat_map(|(key, value)| [key, value]);
            OwnedFrame::Array(words.map(|word| bulk(word)).collect())
        }
        ServerReply::Text(text) => bulk(text),
    }
}

/// Encodes a value of the `HELLO` reply as an integer if possible, otherwise as a string.
fn hello_value(value: &str) -> OwnedFrame {
    match value.parse() {
        Ok(number) => OwnedFrame::Integer(number),
        Err(_) => OwnedFrame::BulkString(value.as_bytes().to_vec()),
    }
}

fn encode_resp3(reply: &ServerReply) -> Vec<u8> {
    use resp3::types::{OwnedFrame as Frame, Resp3Frame as _};

    let bulk = |data: &[u8]| Frame::BlobString {
        data: data.to_vec(),
        attributes: None,
    };
    let simple = |text: &str| Frame::SimpleString {
        data: text.as_bytes().to_vec(),
        attributes: None,
    };
    let frame = match reply {
        // A fast path: these replies are very common, and have only one encoding.
        ServerReply::Ok => return b"+OK\r\n".to_vec(),
        ServerReply::Null => return b"_\r\n".to_vec(),
        ServerReply::Simple(text) => simple(text),
        ServerReply::Int(n) => Frame::Number {
            data: *n,
            attributes: None,
        },
        ServerReply::Bulk(bytes) => bulk(bytes),
        ServerReply::Error(text) => Frame::SimpleError {
            data: text.clone(),
            attributes: None,
        },
        ServerReply::Hello(pairs) => {
            // Encoded by hand, because the maps of `redis-protocol` are unordered and a seed must
            // always produce the same bytes.
            let mut out = String::with_capacity(128);
            let _ = write!(out, "%{}\r\n", pairs.len());
            for (key, value) in pairs.iter() {
                let _ = write!(out, "${}\r\n{key}\r\n", key.len());
                let _ = match value.parse::<i64>() {
                    Ok(number) => write!(out, ":{number}\r\n"),
                    Err(_) => write!(out, "${}\r\n{value}\r\n", value.len()),
                };
            }
            return out.into_bytes();
        }
        ServerReply::Array(items) | ServerReply::Push(items) => {
            let kind = if matches!(reply, ServerReply::Push(_)) {
                '>'
            } else {
                '*'
            };
            let mut out = format!("{kind}{}\r\n", items.len()).into_bytes();
            items
                .iter()
                .for_each(|reply| out.extend(encode_resp3(reply)));
            return out;
        }
        ServerReply::Map(pairs) => {
            let mut out = format!("%{}\r\n", pairs.len());
            for (key, value) in pairs {
                let _ = write!(out, "${}\r\n{key}\r\n", key.len());
                let _ = write!(out, "${}\r\n{value}\r\n", value.len());
            }
            return out.into_bytes();
        }
        ServerReply::Text(text) => Frame::VerbatimString {
            data: text.as_bytes().to_vec(),
            format: resp3::types::VerbatimStringFormat::Text,
            attributes: None,
        },
    };
    let mut out = vec![0; frame.encode_len(false)];
    let len = resp3::encode::complete::encode(&mut out, &frame, false).unwrap_or(0);
    out.truncate(len);
    out
}

/// Encodes a notification. Only RESP3 has pushes.
pub fn encode_push(push: &Push) -> Vec<u8> {
    use resp3::types::{OwnedFrame as Frame, Resp3Frame as _};

    let bulk = |data: &[u8]| Frame::BlobString {
        data: data.to_vec(),
        attributes: None,
    };
    let keys = match &push.key {
        Some(key) => Frame::Array {
            data: vec![bulk(key)],
            attributes: None,
        },
        None => Frame::Null,
    };
    let frame = Frame::Push {
        data: vec![bulk(b"invalidate"), keys],
        attributes: None,
    };
    let mut out = vec![0; frame.encode_len(false)];
    let len = resp3::encode::complete::encode(&mut out, &frame, false).unwrap_or(0);
    out.truncate(len);
    out
}
