//! The keys in etcd.
//!
//! | key | contents |
//! |---|---|
//! | `KEY%record` | the record of the lock |
//! | `KEY/tenure` | nothing. This *mark* exists while Tenure holds the lock. `etcdctl lock KEY` waits for all older keys below `KEY/` |
//! | `PREFIX%timer:ID` | nothing. It exists while a timer runs |
//! | `PREFIX%timer:overdue` | the seconds on the stopwatch |
//! | `PREFIX%timer:overdue-lap` | nothing. It exists while a lap of the stopwatch runs |
//! | `PREFIX%timer:overdue-timed:SECONDS:ID` | the revision from which a lease is timed |
//! | `PREFIX%timer:overdue:TIME:ID` | nothing. It says when a long lease should be gone |
//!
//! A *timer* is a lease of etcd with one key (see `timers`). Each election restarts all leases, so
//! a *sweep* ends the overdue ones (see `sweep`). It times them with the *stopwatch*, a count of
//! seconds that all clients share. A *lap* is the lease that measures the time since that count was
//! stored.
//!
//! In a name, `%` is always followed by two hexadecimal digits, so these keys cannot collide.

use tenure_client::{Config, Error};

#[derive(Clone)]
pub(crate) struct Keys {
    prefix: Vec<u8>,
    /// Whether names are not escaped. A lock `a/b` then also blocks the lock `a`, as it does for
    /// `etcdctl`.
    are_plain: bool,
}

impl Keys {
    pub(crate) fn new(config: &Config) -> Result<Keys, Error> {
        let mut prefix = config.key(b"x")?;
        let are_plain = config.key(b"%")?.len() == prefix.len();
        prefix.pop();
        Ok(Keys { prefix, are_plain })
    }

    pub(crate) fn record(&self, key: &[u8]) -> Vec<u8> {
        [&self.escape(key)[..], b"%record"].concat()
    }

    /// Returns the start of the keys of all programs that hold the lock, or wait for it.
    pub(crate) fn contenders(&self, key: &[u8]) -> Vec<u8> {
        [&self.start(key)[..], b"/"].concat()
    }

    pub(crate) fn mark(&self, key: &[u8]) -> Vec<u8> {
        [&self.contenders(key)[..], b"tenure"].concat()
    }

    pub(crate) fn timer(&self, id: u64) -> Vec<u8> {
        [&self.prefix, format!("%timer:{id:x}").as_bytes()].concat()
    }

    /// These keys are in the order of their times.
    pub(crate) fn overdue(&self, at_us: u64, id: u64) -> Vec<u8> {
        let name = format!("%timer:overdue:{at_us:016x}:{id:x}");
        [&self.prefix, name.as_bytes()].concat()
    }

    /// The first of the keys for sweeps. Those of [`overdue`](Keys::overdue) are the last.
    pub(crate) fn stopwatch(&self) -> Vec<u8> {
        [&self.prefix[..], b"%timer:overdue"].concat()
    }

    pub(crate) fn lap(&self) -> Vec<u8> {
        [&self.prefix[..], b"%timer:overdue-lap"].concat()
    }

    pub(crate) fn all_timed(&self) -> Vec<u8> {
        [&self.prefix[..], b"%timer:overdue-timed:"].concat()
    }

    /// These keys are in the order of their ends on the stopwatch.
    pub(crate) fn timed(&self, seconds: u64, id: u64) -> Vec<u8> {
        [self.all_timed(), format!("{seconds:016x}:{id:x}").into()].concat()
    }

    /// Clients with different prefixes can name the same lock, but keep their timers under
    /// different keys. The prefix's length tells them apart, so none takes another's timer for
    /// ended.
    pub(crate) fn scope(&self) -> u64 {
        self.prefix.len() as u64
    }

    /// Returns the start of the contenders for all locks whose keys begin like this.
    pub(crate) fn start(&self, key: &[u8]) -> Vec<u8> {
        if self.are_plain {
            key.to_vec()
        } else {
            self.escape(key)
        }
    }

    /// Returns the key of the lock, if this is the key of a contender.
    pub(crate) fn lock_of(&self, contender: &[u8]) -> Option<Vec<u8>> {
        let rest = contender.strip_prefix(&self.prefix[..])?;
        let mut name = &rest[..rest.iter().rposition(|byte| *byte == b'/')?];
        let mut key = self.prefix.clone();
        while let Some((byte, rest)) = name.split_first() {
            if !self.are_plain
                && let Some(after_slash) = name.strip_prefix(b"%2F")
            {
                key.push(b'/');
                name = after_slash;
            } else {
                key.push(*byte);
                name = rest;
            }
        }
        Some(key)
    }

    fn escape(&self, key: &[u8]) -> Vec<u8> {
        let (prefix, name) = key.split_at(self.prefix.len().min(key.len()));
        let mut escaped = prefix.to_vec();
        for byte in name {
            match byte {
                b'/' => escaped.extend(b"%2F"),
                // Otherwise, the client has escaped it.
                b'%' if self.are_plain => escaped.extend(b"%25"),
                byte => escaped.push(*byte),
            }
        }
        escaped
    }
}

/// Returns the end of the range of all keys that begin with `start`.
pub(crate) fn range_end(start: &[u8]) -> Vec<u8> {
    match start.iter().rposition(|byte| *byte < u8::MAX) {
        Some(last) => [&start[..last], &[start[last] + 1]].concat(),
        // For etcd, this means "no end".
        None => vec![0],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_s13_slashes_are_escaped_in_names_but_not_in_the_prefix() {
        for (query, mark) in [
            ("", "/app/a%2Fb%252F/tenure"),
            ("&plain_keys=true", "/app/a/b%2F/tenure"),
        ] {
            let config = Config::from_url(&format!("etcd://a?prefix=/app/{query}")).unwrap();
            let (keys, key) = (Keys::new(&config).unwrap(), config.key(b"a/b%2F").unwrap());
            assert_eq!(keys.mark(&key), mark.as_bytes());
            assert_eq!(keys.record(&key), b"/app/a%2Fb%252F%record");
            assert_eq!(keys.lock_of(&keys.record(&key)), None);
            assert_eq!(keys.lock_of(mark.as_bytes()), Some(key));
        }
    }
}
