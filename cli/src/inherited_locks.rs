//! Detects nested runs, in which the command of one `tenure run` calls `tenure` again. The outer
//! `tenure run` lists its locks in an environment variable, which the inner process inherits.

use std::env;
use std::hash::Hasher as _;
use std::time::{SystemTime, UNIX_EPOCH};

use fnv::FnvHasher;
use tenure::Inspection;
use tenure::blocking::BlockingLock;

/// The environment variable in which `tenure run` lists its locks for nested runs. The list
/// contains only hashes, so that it does not reveal names or tokens.
///
/// The entry of a lock is `HASH/LIMIT`, where `LIMIT` is the maximum number of holders.
pub(crate) const LOCK_LIST_VARIABLE: &str = "TENURE_HELD";

/// Returns whether this process was started by a `tenure run`, directly or indirectly.
pub(crate) fn has_inherited_locks() -> bool {
    !inherited_lock_list().is_empty()
}

/// Returns whether any holder of the lock is a `tenure run` that started this process, directly or
/// indirectly.
pub(crate) fn is_held_by_enclosing_tenure_run(name: &[u8], inspection: &Inspection) -> bool {
    holder_limits_of_outer_runs(name, inspection)
        .iter()
        .any(Option::is_some)
}

/// Returns whether waiting for the lock would deadlock. This process may be nested in one or more
/// `tenure run` processes. They keep their locks until this process ends. If they alone reach the
/// lock's maximum number of holders, the wait can never succeed. The maximum is `limit`, unless one
/// of those processes has set a lower limit.
pub(crate) fn would_deadlock_with_outer_run(
    name: &[u8],
    inspection: &Inspection,
    limit: u32,
) -> bool {
    let limits = holder_limits_of_outer_runs(name, inspection)
        .into_iter()
        .flatten();
    let (count, lowest_limit) = limits.fold((0, limit), |(count, lowest), limit| {
        (count + 1, lowest.min(limit))
    });
    count >= lowest_limit
}

/// Returns one item for each holder in `inspection`, in the same order. A holder can be a
/// `tenure run` that is an ancestor of this process. For such a holder, the item is the holder
/// limit that it requested. For any other holder, the item is `None`.
///
/// To recognize a holder, this function compares the lock name, the holder's label and the time of
/// the holder's request. It ignores the URL of the store, because one store can have many URLs.
pub(crate) fn holder_limits_of_outer_runs(
    name: &[u8],
    inspection: &Inspection,
) -> Vec<Option<u32>> {
    let list = inherited_lock_list();
    let limit_of = |label: Option<&str>, since: Option<SystemTime>| {
        let since = since?.duration_since(UNIX_EPOCH).unwrap_or_default();
        let hash = fingerprint(name, &format!("{}:{}", since.as_millis(), label?));
        if inspection.released_early {
            return None;
        }
        let parse_limit = |entry: &str| entry.strip_prefix(&hash)?.strip_prefix('/')?.parse().ok();
        list.split(' ').find_map(parse_limit)
    };
    let mut limits = vec![limit_of(inspection.label.as_deref(), inspection.since)];
    for (label, since) in inspection.others.iter().zip(&inspection.others_since) {
        limits.push(limit_of(Some(label), *since));
    }
    limits
}

/// Returns the value of `TENURE_HELD` for the command: the inherited list of locks, followed by the
/// locks of this process.
pub(crate) fn held_locks_env_value<'a>(
    locks: impl Iterator<Item = &'a BlockingLock>,
    limit: u32,
) -> String {
    let entry = |lock: &BlockingLock| {
        let token = lock.token()?;
        let hash = fingerprint(lock.name(), token_without_secret(token.as_str())?);
        Some(format!("{hash}/{limit}"))
    };
    let new_entries = locks.filter_map(entry);
    let entries: Vec<String> = [inherited_lock_list()]
        .into_iter()
        .chain(new_entries)
        .collect();
    entries.join(" ").trim().to_owned()
}

/// Returns how many more locks fit into `TENURE_HELD`. Linux allows 128 KiB for one variable.
pub(crate) fn max_new_locks(limit: u32) -> usize {
    let entry = format!(" {}/{limit}", fingerprint(b"", ""));
    let used = format!("{LOCK_LIST_VARIABLE}={}\0", inherited_lock_list());
    (128 * 1024_usize).saturating_sub(used.len()) / entry.len()
}

fn inherited_lock_list() -> String {
    env::var(LOCK_LIST_VARIABLE).unwrap_or_default()
}

/// Returns the public part of a token. The token is `tn1:KIND:TIME:LABEL.SECRET.ATTEMPT`, and its
/// public part is `TIME:LABEL`.
fn token_without_secret(token: &str) -> Option<&str> {
    let (_, after_version) = token.split_once(':')?;
    let (_, after_kind) = after_version.split_once(':')?;
    let (without_attempt_number, _) = after_kind.rsplit_once('.')?;
    let (public_part, _) = without_attempt_number.rsplit_once('.')?;
    Some(public_part)
}

/// Hashes the name of a lock and the public part of its token.
fn fingerprint(name: &[u8], public_part: &str) -> String {
    // All versions of `tenure` must compute the same hash, which the standard library does not promise.
    let mut hasher = FnvHasher::default();
    hasher.write(&[public_part.as_bytes(), &[0], name].concat());
    format!("{:016x}", hasher.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_fingerprint_depends_on_name_and_token() {
        let public_part =
            token_without_secret("tn1:m:1796000000123:a.b@web-1:17.00ff.0000000001").unwrap();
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
