//! What tells a retry from another request with the same key.

use std::sync::Arc;

use http::header::CONTENT_TYPE;
use http::request::Parts;
use sha2::{Digest, Sha256};

pub(super) type NormalizeFn = Arc<dyn Fn(&Parts, &[u8]) -> Option<Vec<u8>> + Send + Sync>;

/// Hashes of the method, the path with the query, and the body.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fingerprint {
    /// With the normalized body. This one is stored.
    pub(super) normal: [u8; 32],
    /// With the body as it was sent. Records from before the route normalized bodies have this one.
    exact: [u8; 32],
}

impl Fingerprint {
    pub(super) fn new(parts: &Parts, body: &[u8], normalize: &NormalizeFn) -> Fingerprint {
        let exact = hash(parts, body);
        let normal = normalize(parts, body).or_else(|| without_boundary(parts, body));
        let normal = normal.map_or(exact, |body| hash(parts, &body));
        Fingerprint { normal, exact }
    }

    pub(super) fn matches(&self, stored: &[u8; 32]) -> bool {
        [self.normal, self.exact].contains(stored)
    }
}

fn hash(parts: &Parts, body: &[u8]) -> [u8; 32] {
    let uri = crate::router::whole_uri(parts);
    let path = uri.path_and_query().map_or("", |path| path.as_str());
    // Neither a method nor a path can contain a line feed.
    let head = Sha256::new_with_prefix(format!("{}\n{path}\n", parts.method));
    head.chain_update(body).finalize().into()
}

/// Returns the parts of a multipart body, without the boundary, which clients choose anew for each
/// attempt. Returns `None` for any other type of body.
fn without_boundary(request: &Parts, body: &[u8]) -> Option<Vec<u8>> {
    let delimiter = format!("\r\n--{}", boundary(request)?).into_bytes();
    // The first delimiter needs no line break before it.
    let mut rest = body.trim_prefix(&delimiter[2..]);
    let mut normal = Vec::with_capacity(body.len());
    loop {
        let end = rest.windows(delimiter.len()).position(|it| it == delimiter);
        let part = &rest[..end.unwrap_or(rest.len())];
        normal.extend((part.len() as u64).to_be_bytes());
        normal.extend(part);
        match end {
            Some(end) => rest = &rest[end + delimiter.len()..],
            None => return Some(normal),
        }
    }
}

fn boundary(request: &Parts) -> Option<&str> {
    let content_type = request.headers.get(CONTENT_TYPE)?.to_str().ok()?;
    let (kind, rest) = content_type.split_once('/')?;
    let mut parameters = rest.split(';').filter_map(|it| it.trim().split_once('='));
    let (_, value) = parameters.find(|(name, _)| name.eq_ignore_ascii_case("boundary"))?;
    let value = value.trim_matches('"');
    // The limit of RFC 2046 also limits the cost of the search.
    (kind.eq_ignore_ascii_case("multipart") && (1..=70).contains(&value.len())).then_some(value)
}
