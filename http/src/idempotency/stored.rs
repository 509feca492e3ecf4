//! What the store keeps of a request.
//!
//! It begins with the version `th1:` and the 32 bytes of the fingerprint. If the response was kept,
//! there follow a line with the status, a line `name:value` for each header, an empty line, and the
//! body. Each line ends with a line feed. If the request did not reach its end, only the word
//! `interrupted` follows.

use bytes::Bytes;
use http::header::CONNECTION;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, response};
use tenure_client::once::MAX_RESULT_SIZE;

use super::fingerprint::Fingerprint;
use crate::rejection::RejectionReason;

const VERSION: &[u8] = b"th1:";
const INTERRUPTED: &[u8] = b"interrupted";
/// Credentials, the time of the first response, and what belongs to its connection.
const NOT_REPLAYED: [&str; 13] = [
    "set-cookie",
    "authorization",
    "date",
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authentication-info",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Returns the result for a request that is done, without its response.
pub(super) fn done(fingerprint: &Fingerprint) -> Vec<u8> {
    [VERSION, &fingerprint.normal].concat()
}

/// Returns the result for a request that has stopped halfway, and must not run again.
pub(super) fn interrupted(fingerprint: &Fingerprint) -> Vec<u8> {
    [VERSION, &fingerprint.normal, INTERRUPTED].concat()
}

/// Returns the result with the response, or `None` if that is too large.
pub(super) fn response(
    fingerprint: &Fingerprint,
    head: &response::Parts,
    more_headers: &[HeaderName],
    body: &[u8],
) -> Option<Vec<u8>> {
    let mut stored = done(fingerprint);
    stored.extend(head.status.as_str().bytes().chain(*b"\n"));
    for (name, value) in &head.headers {
        if is_replayed(name, value, &head.headers) || more_headers.contains(name) {
            stored.extend([name.as_ref(), &b":"[..], value.as_bytes(), b"\n"].concat());
        }
    }
    stored.push(b'\n');
    stored.extend(body);
    (stored.len() <= MAX_RESULT_SIZE).then_some(stored)
}

fn is_replayed(name: &HeaderName, value: &HeaderValue, headers: &HeaderMap) -> bool {
    let listed = headers.get_all(CONNECTION).into_iter();
    let mut listed = listed.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    !value.is_sensitive()
        && !NOT_REPLAYED.contains(&name.as_str())
        && !listed.any(|it| it.trim_ascii().eq_ignore_ascii_case(name.as_ref()))
}

/// Returns the response for a retry with this fingerprint.
pub(super) fn replay(
    stored: &[u8],
    fingerprint: &Fingerprint,
) -> Result<Response<Bytes>, RejectionReason> {
    let known = stored
        .strip_prefix(VERSION)
        .and_then(<[u8]>::split_first_chunk);
    match known.ok_or(RejectionReason::ResponseNotKept)? {
        (first, _) if !fingerprint.matches(first) => Err(RejectionReason::KeyReused),
        (_, INTERRUPTED) => Err(RejectionReason::Interrupted),
        (_, response) => parse(response).ok_or(RejectionReason::ResponseNotKept),
    }
}

fn parse(stored: &[u8]) -> Option<Response<Bytes>> {
    let end = stored.windows(2).position(|pair| pair == b"\n\n")?;
    let mut response = Response::new(Bytes::copy_from_slice(&stored[end + 2..]));
    let mut lines = stored[..end].split(|byte| *byte == b'\n');
    *response.status_mut() = StatusCode::from_bytes(lines.next()?).ok()?;
    let headers = response.headers_mut();
    for line in lines {
        let mut halves = line.splitn(2, |byte| *byte == b':');
        let name = HeaderName::from_bytes(halves.next()?).ok()?;
        headers.append(name, HeaderValue::from_bytes(halves.next()?).ok()?);
    }
    mark_as_replay(headers);
    Some(response)
}

pub(super) fn mark_as_replay(headers: &mut HeaderMap) {
    headers.insert("idempotent-replayed", HeaderValue::from_static("true"));
}
