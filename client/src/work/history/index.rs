//! The list of periodic jobs. It has several parts, so that each stays small and has few writers.

use std::collections::BTreeMap;
use std::time::Duration;

use tenure_core::store::Bytes;

use super::runs::hash;

pub(super) const PREFIX: &str = "tenure-jobs:";
const FORMAT: &[u8] = b"ti1\n";
const PARTS: u64 = 16;
/// A part of this size takes no more names.
const FULL_SIZE: usize = 32 * 1024;
/// An entry lasts this much longer than it must, so that most runs only read it.
const SPARE_MS: u64 = 7 * 86_400_000;

/// One part: names, and the Unix time in milliseconds at which each expires.
#[derive(Default)]
pub(super) struct Index(BTreeMap<Box<[u8]>, u64>);

pub(super) fn lock_names() -> impl Iterator<Item = Vec<u8>> {
    (0..PARTS).map(name_of_part)
}

/// Returns the lock whose result lists this job.
pub(super) fn lock_name(job: &[u8]) -> Vec<u8> {
    name_of_part(hash(job) % PARTS)
}

fn name_of_part(part: u64) -> Vec<u8> {
    format!("{PREFIX}{part}").into()
}

impl Index {
    /// Leaves out what has expired. Returns `None` for an unknown format.
    pub(super) fn parse(stored: Option<&[u8]>, now_ms: u64) -> Option<Index> {
        let mut rest = stored.unwrap_or(FORMAT).strip_prefix(FORMAT)?;
        let mut index = Index::default();
        while !rest.is_empty() {
            let mut fields = rest.splitn(3, |byte| *byte == b':');
            let mut number = || {
                std::str::from_utf8(fields.next()?)
                    .ok()?
                    .parse::<u64>()
                    .ok()
            };
            let until_ms = number()?;
            let length = number()?.try_into().ok()?;
            let (name, after) = fields.next()?.split_at_checked(length)?;
            rest = after.strip_prefix(b"\n")?;
            if until_ms > now_ms {
                index.0.insert(name.into(), until_ms);
            }
        }
        Some(index)
    }

    /// Lists the job for `keep`. Returns what to store and for how long, if anything has changed.
    pub(super) fn add(
        mut self,
        job: &[u8],
        keep: Duration,
        now_ms: u64,
    ) -> Option<(Bytes, Duration)> {
        let until_ms = now_ms + keep.as_millis() as u64;
        match self.0.get(job) {
            Some(listed_until_ms) if *listed_until_ms >= until_ms => return None,
            None if self.is_full() => return None,
            _ => self.0.insert(job.into(), until_ms + SPARE_MS),
        };
        let keep = Duration::from_millis(self.0.values().max()? - now_ms);
        Some((self.to_bytes().into(), keep))
    }

    pub(super) fn is_full(&self) -> bool {
        self.to_bytes().len() >= FULL_SIZE
    }

    pub(super) fn into_names(self) -> impl Iterator<Item = Box<[u8]>> {
        self.0.into_keys()
    }

    fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = FORMAT.to_vec();
        for (name, until_ms) in &self.0 {
            bytes.extend_from_slice(format!("{until_ms}:{}:", name.len()).as_bytes());
            bytes.extend_from_slice(name);
            bytes.push(b'\n');
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEEP: Duration = Duration::from_secs(1);

    #[test]
    fn entry_has_the_documented_format_and_is_rarely_written() {
        let (bytes, _) = Index::default().add(b"a:\n", KEEP, 0).unwrap();
        assert_eq!(&*bytes, b"ti1\n604801000:3:a:\n\n");
        let at = |now_ms| Index::parse(Some(&bytes), now_ms).unwrap();
        let writes = |now_ms| at(now_ms).add(b"a:\n", KEEP, now_ms).is_some();
        assert_eq!([SPARE_MS, SPARE_MS + 1].map(writes), [false, true]);
        assert_eq!(at(604_801_000).into_names().count(), 0);
        assert!(Index::parse(Some(b"ti1\n5:9:a\n"), 0).is_none());
        assert_eq!(lock_name(b"a"), b"tenure-jobs:12");
    }

    #[test]
    fn full_part_keeps_its_jobs_and_takes_no_others() {
        let full = || Index((0..32).map(|byte| ([byte; 1024].into(), 1)).collect());
        assert!(full().add(b"new", KEEP, 0).is_none());
        assert!(full().add(&[0; 1024], KEEP, 0).is_some());
    }
}
