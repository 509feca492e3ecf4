//! The names and the results of `sp_getapplock`, which session locks and transaction locks share.
//!
//! The server identifies an application lock by its database, principal and resource name. It
//! compares names as binary, whatever the collation. The return codes 0 and 1 are grants.
//! <https://learn.microsoft.com/en-us/sql/relational-databases/system-stored-procedures/sp-getapplock-transact-sql>

use std::str;

use sha2::{Digest as _, Sha256};
use tiberius::Row;

/// The server cuts a name after this many UTF-16 units.
const MAX_NAME_LENGTH: usize = 255;
const HASH_LENGTH: usize = 64;

/// Returns the name that a lock has for `sp_getapplock`. Usually this is the name itself.
///
/// If the name has more than 255 UTF-16 units, looks like a hash or is not UTF-8, its SHA-256 is
/// used instead, in upper-case hexadecimal digits.
///
/// ```
/// assert_eq!(tenure::sqlserver::lock_name("order:42"), "order:42");
/// assert!(tenure::sqlserver::lock_name("z".repeat(300)).starts_with("7CF7DC7F99E7185A"));
/// ```
pub fn lock_name(name: impl AsRef<[u8]>) -> String {
    let bytes = name.as_ref();
    let is_hash = bytes.len() == HASH_LENGTH && bytes.iter().all(u8::is_ascii_hexdigit);
    match str::from_utf8(bytes) {
        Ok(text) if text.encode_utf16().count() <= MAX_NAME_LENGTH && !is_hash => text.to_owned(),
        _ => base16ct::upper::encode_string(&Sha256::digest(bytes)),
    }
}

/// What `sp_getapplock` returns.
#[derive(Clone, Copy)]
pub(crate) enum Status {
    Granted,
    Refused,
    Cancelled,
    Deadlock,
    /// The server rejects the call, for example because it needs a transaction.
    Invalid,
    Unknown,
}

impl Status {
    pub(crate) fn of(row: &Row) -> Status {
        match row.try_get::<i32, _>(0) {
            Ok(Some(0 | 1)) => Status::Granted,
            Ok(Some(-1)) => Status::Refused,
            Ok(Some(-2)) => Status::Cancelled,
            Ok(Some(-3)) => Status::Deadlock,
            Ok(Some(-999)) => Status::Invalid,
            _ => Status::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hashes were computed from the rule in the source of the .NET library.
    #[test]
    fn lock_names_match_the_dotnet_library() {
        let [long, wide] = [("z", 255), ("ü", 255)].map(|(text, count)| text.repeat(count));
        for name in ["order:42", "tenant:ü:日本", &long, &wide] {
            assert_eq!(lock_name(name), name);
        }
        let hashes = [
            "FCC0108770388F352679507FFCF73B79716E81FF5C20F9BF5257AF737D001514",
            "FFE054FE7AE0CB6DC65C3AF9B61D5209F439851DB43D0BA5997337DF154668EB",
            "FE398DAB7DB39BA250A21FF3E7F8099108B655511E183E3EDDE4FC55F0975D62",
        ];
        for ((text, count), hash) in [("z", 256), ("a", 64), ("😀", 128)].iter().zip(hashes) {
            assert_eq!(lock_name(text.repeat(*count)), hash);
        }
        assert_eq!(lock_name([0xff]).len(), HASH_LENGTH);
    }
}
