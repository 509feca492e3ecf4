//! Detects nested runs, in which the command of one `tenure run` calls `tenure` again. The outer `tenure run` lists its locks in an
//! environment variable, which the inner process inherits.

use std::env;
use std::time::UNIX_EPOCH;

use tenure::Inspection;
use tenure::blocking::Lock;

/// The environment variable that contains the list of locks. The list contains only hashes, so that it does not reveal names or tokens.
pub(crate) const LOCK_LIST_VARIABLE: &str = "TENURE_HELD";

/// Returns whether this process was started by a `tenure run`, directly or indirectly.
pub(crate) fn has_inherited_locks() -> bool {
    !inherited_list().is_empty()
}

/// Returns whether the lock is held by the `tenure run` that started this process, directly or indirectly.
///
/// Compares the lock name, the time of acquisition and the label. Does not compare the store, because one store can have many URLs. Returns
/// `false` if the lock was lost or released after this process had started.
pub(crate) fn is_inherited(name: &[u8], inspection: &Inspection) -> bool {
    let (Some(label), Some(since)) = (&inspection.label, inspection.since) else {
        return false;
    };
    let since = since.duration_since(UNIX_EPOCH).unwrap_or_default();
    let public_part = format!("{}:{label}", since.as_millis());
    !inspection.released_early
        && inherited_list()
            .split(' ')
            .any(|entry| entry == fingerprint(name, &public_part))
}

/// Returns the list that this process passes to its command: the inherited list, and the locks that this process has acquired.
pub(crate) fn list_for_command<'a>(locks: impl Iterator<Item = &'a Lock>) -> String {
    let entry = |lock: &Lock| {
        let token = lock.token()?;
        Some(fingerprint(lock.name(), public_part_of(token.as_str())?))
    };
    let new_entries = locks.filter_map(entry);
    let entries: Vec<String> = [inherited_list()].into_iter().chain(new_entries).collect();
    entries.join(" ").trim().to_owned()
}

fn inherited_list() -> String {
    env::var(LOCK_LIST_VARIABLE).unwrap_or_default()
}

/// Returns the public part of a token. The token is `tn1:LETTER:TIME:LABEL.SECRET.SECRET`, and its public part is `TIME:LABEL`.
fn public_part_of(token: &str) -> Option<&str> {
    let (_, from_letter) = token.split_once(':')?;
    let (_, from_time) = from_letter.split_once(':')?;
    let (without_last_secret, _) = from_time.rsplit_once('.')?;
    let (public_part, _) = without_last_secret.rsplit_once('.')?;
    Some(public_part)
}

/// Hashes the name of a lock and the public part of its token.
fn fingerprint(name: &[u8], public_part: &str) -> String {
    let bytes = public_part.bytes().chain([0]).chain(name.iter().copied());
    // Use FNV-1a instead of the hasher of the standard library, because all versions of `tenure` must compute the same hash.
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    format!("{hash:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_fingerprint_depends_on_name_and_token() {
        let public_part =
            public_part_of("tn1:m:1796000000123:a.b@web-1:17.00ff.0000000001").unwrap();
        assert_eq!(public_part, "1796000000123:a.b@web-1:17");
        assert_eq!(
            fingerprint(b"a", public_part),
            fingerprint(b"a", public_part)
        );
        assert_ne!(
            fingerprint(b"a", public_part),
            fingerprint(b"b", public_part)
        );
        assert_ne!(
            fingerprint(b"a", public_part),
            fingerprint(b"a", "1796000000124:a.b@web-1:17")
        );
    }
}
