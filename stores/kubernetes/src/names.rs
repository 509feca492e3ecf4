//! The name of the Lease for a key.
//!
//! A key that is a valid name stays as it is, so that other programs find its Lease. Any other key
//! becomes `HINT.tn1-HASH`.

use data_encoding::BASE32_NOPAD;
use sha2::{Digest, Sha256};

const MAX_LENGTH: usize = 253;
const MAX_HINT_LENGTH: usize = 40;
/// The start of the last part of a hashed name.
const HASHED: &str = "tn1-";

/// The name of no lock. Reading it checks the connection, and tells the time.
pub(crate) const PROBE: &str = "tn1-probe";

/// Returns the name of the Lease for a key.
pub fn name_of(key: &[u8]) -> String {
    if let Some(name) = str::from_utf8(key).ok().filter(|name| is_plain(name)) {
        return name.to_owned();
    }
    let letters = key.iter().filter(|byte| byte.is_ascii_alphanumeric());
    let hint = String::from_iter(letters.take(MAX_HINT_LENGTH).map(|byte| char::from(*byte)));
    let hint = if hint.is_empty() { "x" } else { &hint };
    let hash = BASE32_NOPAD.encode(&Sha256::digest(key));
    format!("{hint}.{HASHED}{hash}").to_ascii_lowercase()
}

/// Returns whether the name is a subdomain as in RFC 1123, and does not look hashed.
fn is_plain(name: &str) -> bool {
    let is_part = |part: &str| {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
        !part.is_empty() && part.bytes().all(is_allowed) && part.trim_matches('-') == part
    };
    let last = name.rsplit('.').next().unwrap_or_default();
    name.len() <= MAX_LENGTH && name.split('.').all(is_part) && !last.starts_with(HASHED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_s13_valid_names_stay_and_others_are_hashed() {
        assert_eq!(name_of(b"nightly-report.eu"), "nightly-report.eu");
        let hashed = "abc.tn1-wxkaixb7izx2sh7czrvl46jdfinfptprat32e3trnyfb4j4j354a";
        assert_eq!(name_of(b"ABC"), hashed);
        let others = [
            "",
            "a..b",
            "a-.b",
            "-a",
            "a/b",
            PROBE,
            hashed,
            &"a".repeat(254),
        ];
        for key in others {
            let name = name_of(key.as_bytes());
            assert!(name != key && name.contains(".tn1-"), "{key}");
            assert!(is_plain(&name.replace(HASHED, "")), "{name}");
        }
    }
}
