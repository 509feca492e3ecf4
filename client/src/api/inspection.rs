//! The results of the queries `inspect`, `list`, `force_release` and `store_info`.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use tenure_core::queries::{self, Warning};

/// Who holds a lock. Returned by [`Locks::inspect`](crate::Locks::inspect).
///
/// This is a snapshot: the lock may already have another holder. The `Display` output is meant for
/// people, so do not parse it.
///
/// ```
/// # use tenure_client as tenure;
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
/// # let locks = tenure_tokio::memory();
/// let lock = locks.acquire("report").await?;
/// let inspection = locks.inspect("report").await?.expect("it is held");
/// assert!(inspection.label.is_some() && inspection.warnings.is_empty());
/// assert!(inspection.remaining <= Some(std::time::Duration::from_secs(30)));
/// assert!(inspection.to_string().starts_with("held by "));
/// # drop(lock);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Inspection {
    /// The holder's [label](crate::Config::label), with special characters escaped. By default, the
    /// label consists of the host name and the process ID. `None` if another program wrote the key,
    /// because Tenure never shows the content of such a key.
    pub label: Option<Box<str>>,
    /// When the holder got the lock, according to the holder's own clock. Use this time only for
    /// display, because that clock can differ from yours.
    pub since: Option<SystemTime>,
    /// The remaining lease time. The next renewal extends it. `None` if the key does not expire.
    ///
    /// Zero if the lease is overdue: it has run out, but Kubernetes cannot prove that yet. This
    /// client can take the lock one lease after it first saw it, even with a single attempt.
    pub remaining: Option<Duration>,
    /// The fencing token of the holder. `None` if the holder requested no fencing token. Also
    /// `None` if the lock has been held for more than a day and the store has deleted its fence
    /// counter. Redis, Valkey and SQLite keep the counter of a held lock.
    pub fence: Option<u64>,
    /// Whether the lock was already released, but stays taken until its
    /// [minimum hold time](crate::LockOptions::min_hold) ends.
    pub released_early: bool,
    /// If the lock is [shared](crate::LockOptions::shared): the labels of all holders except the
    /// one in `label`.
    pub others: Vec<Box<str>>,
    /// The time at which each holder in [`others`](Inspection::others) got the lock, by that
    /// holder's own clock. Both vectors have the same order.
    pub others_since: Vec<Option<SystemTime>>,
    /// The labels of the clients in the lock's queue, the next one first. Only requests for a
    /// [fair](crate::LockOptions::fair) or shared lease join the queue: the store does not know
    /// other waiters. Always empty in a [`Listed`].
    pub waiters: Vec<Box<str>>,
    /// The time at which each client in [`waiters`](Inspection::waiters) requested the lock, by
    /// that client's own clock.
    pub waiters_since: Vec<Option<SystemTime>>,
    /// Whether the lock has more holders than are listed. Redis and Valkey report at most 100.
    pub has_more_holders: bool,
    /// The same for the waiters.
    pub has_more_waiters: bool,
    /// How many clients may hold the lock: the lowest [limit](crate::LockOptions::limit) among its
    /// holders. `None` if the lock is exclusive or has no limit, and always in a [`Listed`].
    pub limit: Option<u32>,
    /// Problems with the key, for example that another program wrote it.
    pub warnings: Vec<Warning>,
}

/// The locks that are held. Returned by [`Locks::list`](crate::Locks::list).
///
/// ```
/// # use tenure_client as tenure;
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
/// # let locks = tenure_tokio::memory();
/// let (_b, _a) = (locks.acquire("b").await?, locks.acquire("a").await?);
/// let listed = locks.list("").await?;
/// let names: Vec<&[u8]> = listed.names.iter().map(|(name, _)| &**name).collect();
/// assert_eq!((names, listed.more), (vec![&b"a"[..], b"b"], false));
/// # Ok(()) }
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listed {
    /// The name and the holder of each lock, sorted by the bytes of the name. A name can contain
    /// any bytes, so escape it before you print it.
    pub names: Vec<(Box<[u8]>, Inspection)>,
    /// Whether the list was cut off at the maximum number of names.
    pub more: bool,
}

/// The former holder of a lock that was released by force. Returned by
/// [`Locks::force_release`](crate::Locks::force_release) and
/// [`Locks::release_by_token`](crate::Locks::release_by_token).
///
/// The `Display` output is meant for people, so do not parse it.
///
/// ```
/// # use tenure_client as tenure;
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
/// # let locks = tenure_tokio::memory();
/// let _lock = locks.acquire("report").await?;
/// let removed = locks.force_release("report").await?.expect("it was held");
/// assert!(removed.label.is_some() && removed.warning.is_none());
/// assert!(removed.to_string().starts_with("released the lock of "));
/// assert_eq!(locks.force_release("free").await?, None);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Removed {
    /// The label of the holder. See [`Inspection::label`].
    pub label: Option<Box<str>>,
    /// The time at which the holder got the lock. See [`Inspection::since`].
    pub since: Option<SystemTime>,
    /// Contains a warning if the key was written by a program that does not use Tenure. That
    /// program is not told that it has lost the lock.
    pub warning: Option<Warning>,
}

/// What the server reports about itself. Returned by
/// [`Locks::store_info`](crate::Locks::store_info).
///
/// Use this information to check whether a server is suitable for locks.
///
/// ```
/// # use tenure_client as tenure;
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
/// # let locks = tenure_tokio::memory();
/// let store_info = locks.store_info().await?;
/// if store_info.fact("role") == Some("slave") {
///     println!("that is a replica");
/// }
/// // The store in memory reports nothing.
/// assert!(store_info.facts.is_empty() && store_info.refused.is_empty());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreInfo {
    /// The facts that the server reports about itself. Each entry is a name and a value. Special
    /// characters are escaped in both strings. The available facts depend on the server and its
    /// version:
    ///
    /// - Redis and Valkey: the lines of `INFO` for the sections `server`, `memory`, `persistence`
    ///   and `replication`
    /// - an SQLite file: `sqlite_version`, `journal_mode`, `free_bytes` and others
    pub facts: Vec<(Box<str>, Box<str>)>,
    /// The time on the server's clock.
    pub clock: Option<SystemTime>,
    /// The facts that the server refused to report. Each entry is a name, such as `memory` or
    /// `TIME`, and the server's error message. Special characters are escaped in both strings.
    pub refused: Vec<(Box<str>, Box<str>)>,
}

impl StoreInfo {
    /// Returns the value of the fact with this name. See [`facts`](StoreInfo::facts).
    pub fn fact(&self, name: &str) -> Option<&str> {
        let mut facts = self.facts.iter();
        facts.find_map(|(fact_name, value)| (**fact_name == *name).then_some(&**value))
    }
}

impl From<queries::StoreFacts> for StoreInfo {
    fn from(reported: queries::StoreFacts) -> StoreInfo {
        let since_epoch = reported.clock_us.map(Duration::from_micros);
        StoreInfo {
            facts: reported.facts,
            clock: since_epoch.and_then(|span| UNIX_EPOCH.checked_add(span)),
            refused: reported.refused,
        }
    }
}

impl From<queries::LockInfo> for Inspection {
    fn from(info: queries::LockInfo) -> Inspection {
        let others = info.other_holders.into_iter();
        let (others, others_since) = others.map(|(label, ms)| (label, time_from_ms(ms))).unzip();
        let waiters = info.waiters.into_iter();
        let (waiters, waiters_since) = waiters.map(|(label, ms)| (label, time_from_ms(ms))).unzip();
        Inspection {
            label: info.label,
            since: time_from_ms(info.requested_at_ms),
            remaining: info.remaining,
            fence: info.fence,
            released_early: info.released_early,
            others,
            others_since,
            waiters,
            waiters_since,
            has_more_holders: info.has_more_holders,
            has_more_waiters: info.has_more_waiters,
            limit: info.limit,
            warnings: info.warnings,
        }
    }
}

impl From<queries::LockList> for Listed {
    fn from(listed: queries::LockList) -> Listed {
        let names = listed.names.into_iter();
        Listed {
            names: names.map(|(name, info)| (name, info.into())).collect(),
            more: listed.has_more,
        }
    }
}

impl From<queries::LockInfo> for Removed {
    fn from(info: queries::LockInfo) -> Removed {
        Removed {
            label: info.label,
            since: time_from_ms(info.requested_at_ms),
            warning: info.warnings.first().copied(),
        }
    }
}

fn time_from_ms(ms: Option<u64>) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::from_millis(ms?))
}

impl fmt::Debug for Listed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Escape each name, so that it is readable and contains no control characters that a
        // terminal would interpret.
        let names = self.names.iter();
        let names = names.map(|(name, inspection)| (QuotedName(name), inspection));
        f.debug_struct("Listed")
            .field("names", &names.collect::<Vec<_>>())
            .field("more", &self.more)
            .finish()
    }
}

/// Shows an escaped name in quotation marks.
struct QuotedName<'a>(&'a [u8]);

impl fmt::Debug for QuotedName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.escape_ascii())
    }
}

impl fmt::Display for Inspection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.label, self.released_early) {
            (Some(label), true) => write!(f, "last held by {label}")?,
            (Some(label), false) => write!(f, "held by {label}")?,
            (None, _) => f.write_str("held by an unknown holder")?,
        }
        match self.others.len() {
            0 => {}
            1 => write!(f, " and {}", self.others[0])?,
            count => write!(f, " and {count} others")?,
        }
        if let Some(since) = self.since {
            write!(f, " since {}", rfc3339(since))?;
        }
        if let Some(remaining) = self.remaining {
            // Round up, so that the text never shows 0 s for a lock that is held.
            let seconds = remaining.as_secs() + u64::from(remaining.subsec_nanos() > 0);
            if self.released_early {
                write!(f, ", released, free in {seconds} s")?;
            } else {
                write!(f, ", lease expires in {seconds} s")?;
            }
        }
        if let Some(fence) = self.fence {
            write!(f, ", with fence {fence}")?;
        }
        let mut warnings = self.warnings.iter();
        warnings.try_for_each(|warning| write!(f, "; {warning}"))
    }
}

impl fmt::Display for Removed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.label {
            Some(label) => write!(f, "released the lock of {label}")?,
            None => f.write_str("released the lock of an unknown holder")?,
        }
        if let Some(since) = self.since {
            write!(f, ", held since {}", rfc3339(since))?;
        }
        self.warning
            .map_or(Ok(()), |warning| write!(f, "; {warning}"))
    }
}

/// A stored token can have any time, so this saturates.
pub fn timestamp(time: SystemTime) -> Timestamp {
    Timestamp::try_from(time.max(UNIX_EPOCH)).unwrap_or(Timestamp::MAX)
}

fn rfc3339(time: SystemTime) -> String {
    format!("{:.0}", timestamp(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_displayed_as_rfc3339_with_seconds() {
        for (secs, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (951_868_799, "2000-02-29T23:59:59Z"),
            (951_868_800, "2000-03-01T00:00:00Z"),
            (1_796_000_000, "2026-11-30T00:53:20Z"),
            (4_102_444_799, "2099-12-31T23:59:59Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
        ] {
            let time = UNIX_EPOCH + Duration::from_secs(secs);
            assert_eq!(rfc3339(time).to_string(), text);
        }
        // The timestamp comes from a key that any program can write, so even a huge value must not
        // cause a panic.
        let far_future = time_from_ms(Some(u64::MAX)).map(|time| rfc3339(time).to_string());
        assert!(far_future.is_none_or(|text| text.ends_with('Z')));
    }

    #[test]
    fn debug_output_of_a_list_shows_readable_names() {
        let inspection = Inspection {
            has_more_holders: false,
            has_more_waiters: false,
            label: None,
            since: None,
            remaining: None,
            fence: None,
            released_early: false,
            others: Vec::new(),
            others_since: Vec::new(),
            waiters: Vec::new(),
            waiters_since: Vec::new(),
            limit: None,
            warnings: Vec::new(),
        };
        let listed = Listed {
            names: vec![(b"a\n\xff".as_slice().into(), inspection)],
            more: true,
        };
        let text = format!("{listed:?}");
        assert!(
            text.starts_with(r#"Listed { names: [("a\n\xff", Inspection {"#),
            "{text}"
        );
        assert!(text.ends_with("more: true }"), "{text}");
    }

    #[test]
    fn inspection_text_shows_the_holder_and_all_warnings() {
        let inspection = Inspection {
            has_more_holders: false,
            has_more_waiters: false,
            label: None,
            since: None,
            remaining: None,
            fence: None,
            released_early: false,
            others: Vec::new(),
            others_since: Vec::new(),
            waiters: Vec::new(),
            waiters_since: Vec::new(),
            limit: None,
            warnings: vec![Warning::ForeignValue, Warning::NeverExpires],
        };
        let text = inspection.to_string();
        assert!(text.starts_with("held by an unknown holder; "), "{text}");
        assert!(text.contains("does not expire"), "{text}");
        let removed = Removed {
            label: Some("web-1:4711".into()),
            since: time_from_ms(Some(1_796_000_000_000)),
            warning: None,
        };
        assert_eq!(
            removed.to_string(),
            "released the lock of web-1:4711, held since 2026-11-30T00:53:20Z"
        );
    }
}
