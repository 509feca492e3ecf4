//! The timing settings and options of a lock. They are checked before any command is sent.

use core::fmt;
use core::time::Duration;

use crate::fence::MAX_FENCE;
use crate::replicas::{self, Replicas};
use crate::time::micros;

/// The shortest lease: 20 ms.
pub const MIN_LEASE: Duration = Duration::from_millis(20);
/// The longest lease: 30 days.
pub const MAX_LEASE: Duration = Duration::from_hours(MAX_LEASE_DAYS * 24);
// `MAX_LEASE` in days. Error messages say `30d`, because `2592000s` is hard to read.
const MAX_LEASE_DAYS: u64 = 30;
/// The shortest safety margin: 1 ms.
pub const MIN_MARGIN: Duration = Duration::from_millis(1);
/// The maximum length of a lock name, in bytes.
pub const MAX_NAME_LENGTH: usize = 1024;
/// The maximum length of a key prefix, in bytes.
pub const MAX_PREFIX_LENGTH: usize = 256;
/// The maximum length of a label, in bytes after escaping.
pub const MAX_LABEL_LENGTH: usize = 128;
/// The default reply timeout: 5 s. Renewals can have a [shorter one](LeaseConfig::reply_timeout).
pub const DEFAULT_REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The default limit on how long a waiter pauses between attempts: 10 s. A waiter normally tries
/// again as soon as it is notified, so this limit matters only if a notification is lost.
pub const DEFAULT_MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The default waiter lease: a waiter of a fair lock keeps its place in the queue for 5 s after
/// each attempt.
pub const DEFAULT_WAITER_LEASE: Duration = Duration::from_secs(5);
/// The minimum waiter lease: 100 ms. The waiter lease is how long a waiter keeps its place in a
/// fair lock's queue after each attempt.
pub const MIN_WAITER_LEASE: Duration = Duration::from_millis(100);

/// The timing settings of a lease. The defaults depend on the length of the lease.
///
/// | setting | default |
/// |---|---|
/// | `margin` | a tenth of the lease, at least 2 ms |
/// | `renew_every` | a fifth of the lease |
/// | `give_up_after` | two thirds of the lease; without renewal, the lease minus two margins |
/// | `reply_timeout` | a fifth of the time between `renew_every` and `give_up_after`, at most 5 s |
///
/// With the default timing settings, a client keeps its locks during an outage of up to a third of
/// the lease.
///
/// For a lease of 30 s, the worst case looks like this:
///
/// - At 6 s, a renewal is due, and the outage begins.
/// - At 16 s, the outage ends. The client is still waiting for a connection attempt that it started
///   just before.
/// - By 18.8 s, that attempt has timed out. The client connects again and renews the lease.
/// - The client keeps the lock, because the renewal succeeds before `give_up_after` (20 s) has
///   passed.
///
/// ```
/// use core::time::Duration;
/// use tenure_core::config::LeaseConfig;
///
/// let timing = LeaseConfig::new(Duration::from_secs(30)).build()?;
/// assert_eq!(timing.validity(), Duration::from_secs(27));
/// assert_eq!(timing.give_up_after(), Duration::from_secs(20));
///
/// // `build` refuses settings that cannot work, before any command is sent.
/// assert!(
///     LeaseConfig::new(Duration::from_secs(30))
///         .renew_every(Duration::from_secs(25))
///         .build()
///         .is_err()
/// );
/// # Ok::<(), tenure_core::error::ConfigError>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct LeaseConfig {
    lease: Duration,
    margin: Option<Duration>,
    renew_every: Option<Duration>,
    give_up_after: Option<Duration>,
    reply_timeout: Option<Duration>,
    max_hold: Option<Duration>,
    min_hold: Duration,
    renew: bool,
}

impl LeaseConfig {
    /// Creates the default settings for a lease of the given length. By default, the lease is
    /// renewed automatically.
    pub const fn new(lease: Duration) -> LeaseConfig {
        LeaseConfig {
            lease,
            margin: None,
            renew_every: None,
            give_up_after: None,
            reply_timeout: None,
            max_hold: None,
            min_hold: Duration::ZERO,
            renew: true,
        }
    }

    /// Sets the length of the lease: how long the server keeps the lock without a renewal.
    pub const fn lease(mut self, lease: Duration) -> LeaseConfig {
        self.lease = lease;
        self
    }

    /// Sets the safety margin: how much earlier the lease ends for the client than for the server.
    /// The margin compensates for clocks that run at different speeds.
    pub const fn margin(mut self, margin: Duration) -> LeaseConfig {
        self.margin = Some(margin);
        self
    }

    /// Sets how often the lease is renewed: the time from sending one renewal to sending the next.
    pub const fn renew_every(mut self, every: Duration) -> LeaseConfig {
        self.renew_every = Some(every);
        self
    }

    /// Sets how long the client can go without a successful renewal before it reports the lock as
    /// lost. The time is counted from the moment the client sent the last successful renewal.
    ///
    /// When the client gives up, the lease is still valid for a while, so no other client can
    /// acquire the lock yet. This remaining time is called the stop window. The work must stop
    /// within this window.
    pub const fn give_up_after(mut self, after: Duration) -> LeaseConfig {
        self.give_up_after = Some(after);
        self
    }

    /// Sets how long the client waits for the reply to a renewal. If no reply arrives in this time,
    /// the client closes the connection and opens a new one. If the client's general reply timeout
    /// (5 s by default) is shorter, that timeout applies.
    pub const fn reply_timeout(mut self, reply_timeout: Duration) -> LeaseConfig {
        self.reply_timeout = Some(reply_timeout);
        self
    }

    /// Sets the maximum hold time, counted from the moment the lock is acquired. The client stops
    /// renewing when another renewal would exceed this limit. Default: no limit.
    pub const fn max_hold(mut self, max_hold: Duration) -> LeaseConfig {
        self.max_hold = Some(max_hold);
        self
    }

    /// Sets the minimum hold time, counted from the moment the lock is acquired. Other clients
    /// cannot acquire the lock during this time, even if the holder releases it. Default: zero.
    /// Maximum: [`MAX_LEASE`].
    pub const fn min_hold(mut self, min_hold: Duration) -> LeaseConfig {
        self.min_hold = min_hold;
        self
    }

    /// Turns renewal off, so the lock expires when its first lease ends.
    pub const fn no_renew(mut self) -> LeaseConfig {
        self.renew = false;
        self
    }

    /// Checks that the settings work together, and returns them as a [`Timing`].
    ///
    /// # Errors
    /// Returns a [`ConfigError`] that names the invalid setting and its allowed range.
    pub fn build(&self) -> Result<Timing, ConfigError> {
        let lease = self.lease;
        if lease < MIN_LEASE || lease > MAX_LEASE {
            return Err(ConfigError::Lease(lease));
        }

        let min_default_margin = Duration::from_millis(2);
        let margin = self.margin.unwrap_or((lease / 10).max(min_default_margin));
        if margin < MIN_MARGIN || margin >= lease {
            return Err(ConfigError::Margin { margin, lease });
        }
        let validity = lease - margin;

        // A renewal must start before the holder gives up, and the holder must give up while the
        // lock is still valid.
        let renew_every = match self.renew_every {
            _ if !self.renew => Duration::ZERO,
            Some(every) => every,
            None => lease / 5,
        };
        let default_give_up_after = if self.renew {
            lease * 2 / 3
        } else {
            validity.saturating_sub(margin)
        };
        let give_up_after = self.give_up_after.unwrap_or(default_give_up_after);
        let is_in_order = renew_every < give_up_after && give_up_after < validity;
        if !is_in_order || (self.renew && renew_every.is_zero()) {
            return Err(ConfigError::Intervals {
                renew_every,
                give_up_after,
                validity,
            });
        }

        // If a renewal gets no reply, time must remain to try again before the holder gives up.
        let time_to_renew = give_up_after - renew_every;
        let default_reply_timeout = (time_to_renew / 5).min(DEFAULT_REPLY_TIMEOUT);
        let reply_timeout = self.reply_timeout.unwrap_or(default_reply_timeout);
        let max_reply_timeout = time_to_renew / 3;
        if reply_timeout.is_zero() || reply_timeout > max_reply_timeout {
            return Err(ConfigError::ReplyTimeout {
                reply_timeout,
                max_reply_timeout,
            });
        }

        if let Some(max_hold) = self.max_hold.filter(|max_hold| *max_hold < lease) {
            return Err(ConfigError::MaxHold { max_hold, lease });
        }
        if self.min_hold > MAX_LEASE {
            return Err(ConfigError::MinHold(self.min_hold));
        }

        Ok(Timing {
            lease: micros(lease),
            validity: micros(validity),
            renew_every: self.renew.then_some(renew_every).map_or(u64::MAX, micros),
            give_up_after: micros(give_up_after),
            // The timeout is stored in microseconds as a `u32`, so it is capped at 71 minutes. The
            // cap rarely matters, because the client-wide reply timeout (5 s by default) also
            // applies to renewals.
            reply_timeout: u32::try_from(micros(reply_timeout).max(1)).unwrap_or(u32::MAX),
            min_hold_ms: micros(self.min_hold).div_ceil(1000) as u32,
            max_hold: self.max_hold.map_or(u64::MAX, micros),
        })
    }
}

impl Replicas {
    /// Checks that the number of replicas is in range, and that the confirmation timeout suits a
    /// lease of this length.
    ///
    /// # Errors
    /// Returns [`ConfigError::Replicas`] if the settings do not work with this lease.
    pub fn check(self, lease: Duration) -> Result<(), ConfigError> {
        let is_in_range = (1..=replicas::MAX_REPLICAS).contains(&self.count) && self.within_ms > 0;
        let replicas = self;
        if is_in_range && self.within() < lease / 4 {
            Ok(())
        } else {
            Err(ConfigError::Replicas { replicas, lease })
        }
    }
}

/// The validated timing settings of a lease, as [`LeaseConfig::build`] returns them. They do not
/// change while the lock is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    // The times are stored as integers, because a `u64` is half the size of a `Duration`. The unit
    // is microseconds, except for `min_hold_ms`. `u64::MAX` means "never".
    lease: u64,
    validity: u64,
    renew_every: u64,
    give_up_after: u64,
    max_hold: u64,
    reply_timeout: u32,
    min_hold_ms: u32,
}

impl Timing {
    /// Returns the length of the lease.
    pub const fn lease(&self) -> Duration {
        Duration::from_micros(self.lease)
    }

    /// Returns the lease length that is sent to the server: whole milliseconds, rounded up.
    pub const fn lease_ms(&self) -> u64 {
        self.lease.div_ceil(1000)
    }

    /// Returns how long the client can rely on the lock: the lease minus the margin. This time
    /// starts when the client sends the command that acquires or renews the lock.
    pub const fn validity(&self) -> Duration {
        Duration::from_micros(self.validity)
    }

    /// Returns the time between two renewals, or `None` if the lease is not renewed.
    pub const fn renew_every(&self) -> Option<Duration> {
        to_optional_duration(self.renew_every)
    }

    /// Returns the time between sending the last confirmed renewal and reporting the lock as lost.
    pub const fn give_up_after(&self) -> Duration {
        Duration::from_micros(self.give_up_after)
    }

    /// Returns how long the client waits for the reply to a renewal.
    pub const fn reply_timeout(&self) -> Duration {
        Duration::from_micros(self.reply_timeout as u64)
    }

    /// Returns the [minimum hold time](LeaseConfig::min_hold), or zero if there is none.
    pub const fn min_hold(&self) -> Duration {
        Duration::from_millis(self.min_hold_ms as u64)
    }

    /// Returns the [maximum hold time](LeaseConfig::max_hold), or `None` if there is no limit.
    pub const fn max_hold(&self) -> Option<Duration> {
        to_optional_duration(self.max_hold)
    }
}

const fn to_optional_duration(time: u64) -> Option<Duration> {
    match time {
        u64::MAX => None,
        micros => Some(Duration::from_micros(micros)),
    }
}

/// How many clients can hold a lock at the same time.
///
/// Clients can request the same lock with different limits. The lowest limit among the holders
/// applies. For example, while a client with a limit of 3 holds the lock, there are at most 3
/// holders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Sharing {
    /// Only one client. The lock is exclusive.
    #[default]
    Exclusive,
    /// At most this many clients. The number is 2 or higher.
    Limited(u32),
    /// Any number of clients.
    Unlimited,
}

impl Sharing {
    /// Allows at most `count` holders.
    pub const fn limited(count: u32) -> Sharing {
        match count {
            1 => Sharing::Exclusive,
            _ => Sharing::Limited(count),
        }
    }

    /// Returns how many clients can hold the lock at the same time.
    pub const fn max_holders(self) -> u32 {
        match self {
            Sharing::Exclusive => 1,
            Sharing::Limited(count) => count,
            Sharing::Unlimited => u32::MAX,
        }
    }

    /// Returns whether several clients can hold the lock at the same time.
    pub const fn is_shared(self) -> bool {
        !matches!(self, Sharing::Exclusive)
    }
}

/// How long a request waits for a lock that is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Wait {
    /// The request does not wait: it makes exactly one attempt.
    Now,
    /// The request waits for at most this long.
    For(Duration),
    /// The request waits until it acquires the lock.
    #[default]
    Forever,
}

impl From<Duration> for Wait {
    fn from(wait: Duration) -> Wait {
        Wait::For(wait)
    }
}

impl Wait {
    /// Returns whether the request makes only one attempt. A wait of less than a microsecond counts
    /// as zero.
    ///
    /// ```
    /// use core::time::Duration;
    /// use tenure_core::config::Wait;
    ///
    /// assert!(Wait::Now.is_single_attempt() && Wait::For(Duration::ZERO).is_single_attempt());
    /// assert!(
    ///     !Wait::For(Duration::from_millis(1)).is_single_attempt()
    ///         && !Wait::Forever.is_single_attempt()
    /// );
    /// ```
    pub const fn is_single_attempt(self) -> bool {
        match self {
            Wait::Now => true,
            Wait::For(wait) => micros(wait) == 0,
            Wait::Forever => false,
        }
    }
}

/// An invalid setting. No command was sent.
///
/// The error message shows the invalid value and the allowed range.
///
/// ```
/// use core::time::Duration;
/// use tenure_core::config::LeaseConfig;
///
/// let error = LeaseConfig::new(Duration::from_millis(5)).build().unwrap_err();
/// assert_eq!(error.to_string(), "a lease of 5ms is out of range; use 20ms to 30d");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConfigError {
    /// The lease is shorter than 20 ms or longer than 30 days.
    Lease(Duration),
    /// The safety margin is out of range. The client subtracts this margin from the lease, so it
    /// must be shorter than the lease. It must also be at least 1 ms.
    Margin {
        /// The requested margin.
        margin: Duration,
        /// The length of the lease.
        lease: Duration,
    },
    /// The settings break the rule 0 < `renew_every` < `give_up_after` < `validity`. `validity` is
    /// the lease minus the safety margin for clock drift.
    Intervals {
        /// The time between two renewals.
        renew_every: Duration,
        /// The time from sending the last confirmed renewal until the lock counts as lost.
        give_up_after: Duration,
        /// The length of the lease minus the safety margin for clock drift.
        validity: Duration,
    },
    /// The reply timeout is zero, or longer than a third of `give_up_after - renew_every`. The
    /// upper limit ensures that the client can try one renewal and two reconnects before it gives
    /// up the lock.
    ReplyTimeout {
        /// The requested reply timeout.
        reply_timeout: Duration,
        /// The longest allowed reply timeout.
        max_reply_timeout: Duration,
    },
    /// `max_hold` is shorter than one lease.
    MaxHold {
        /// The requested `max_hold`.
        max_hold: Duration,
        /// The length of the lease.
        lease: Duration,
    },
    /// `min_hold` is longer than 30 days.
    MinHold(Duration),
    /// The name is empty or longer than 1,024 bytes.
    Name {
        /// The length of the name in bytes.
        len: usize,
    },
    /// The key prefix contains a brace, or is longer than 256 bytes.
    Prefix {
        /// The length of the prefix in bytes.
        len: usize,
    },
    /// The number that was passed to `fence_above` is too large. The store cannot create a fencing
    /// token above that number.
    FenceAbove(u64),
    /// `waiter_lease` is shorter than 100 ms or longer than 30 days. This option sets how long a
    /// waiter keeps its place in the queue of a fair lock after each attempt.
    WaiterLease(Duration),
    /// `max_waiters` is zero, so the request could never wait. Use a single attempt instead.
    MaxWaiters,
    /// The settings for replicas are out of range. Use 1 to 15 replicas. The confirmation timeout
    /// must be at least 1 ms, and less than a quarter of the lease.
    Replicas {
        /// The settings for the replicas.
        replicas: Replicas,
        /// The length of the lease.
        lease: Duration,
    },
    /// The request asks replicas to confirm its writes, but the store has no replicas.
    NoReplicas,
    /// The limit of a shared lock is zero, so no client could hold it.
    ZeroLimit,
    /// A shared lock cannot have a minimum hold time.
    SharedMinHold,
    /// The request has an option that session locks do not support. A session lock is a lock that
    /// belongs to a database session.
    SessionLock {
        /// The name of the option.
        option: &'static str,
    },
    /// The label is longer than 128 bytes after escaping.
    Label {
        /// The length of the label in bytes after escaping.
        len: usize,
    },
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            ConfigError::Lease(lease) => write!(
                f,
                "a lease of {lease:?} is out of range; use {MIN_LEASE:?} to {MAX_LEASE_DAYS}d"
            ),
            ConfigError::Margin { margin, lease } => write!(
                f,
                "a margin of {margin:?} is out of range; use at least {MIN_MARGIN:?}, and less \
                 than the lease of {lease:?}"
            ),
            ConfigError::Intervals {
                renew_every,
                give_up_after,
                validity,
            } => write!(
                f,
                "these renewal intervals cannot work; use 0 < renew_every ({renew_every:?}) < \
                 give_up_after ({give_up_after:?}) < lease - margin ({validity:?})"
            ),
            ConfigError::ReplyTimeout {
                reply_timeout,
                max_reply_timeout,
            } => write!(
                f,
                "a reply timeout of {reply_timeout:?} is out of range; use more than 0 and at most \
                 {max_reply_timeout:?}, which is (give_up_after - renew_every) / 3"
            ),
            ConfigError::MaxHold { max_hold, lease } => write!(
                f,
                "a max_hold of {max_hold:?} is shorter than the lease of {lease:?}; shorten the \
                 lease, or use no_renew"
            ),
            ConfigError::MinHold(min_hold) => write!(
                f,
                "a min_hold of {min_hold:?} is out of range; use at most {MAX_LEASE_DAYS}d"
            ),
            ConfigError::Name { len } => write!(
                f,
                "a lock name of {len} bytes is out of range; use 1 to {MAX_NAME_LENGTH} bytes"
            ),
            ConfigError::Prefix { len } => write!(
                f,
                "the key prefix ({len} bytes) is not valid; use at most {MAX_PREFIX_LENGTH} bytes, \
                 and no braces"
            ),
            ConfigError::WaiterLease(lease) => write!(
                f,
                "a waiter_lease of {lease:?} is out of range; use {MIN_WAITER_LEASE:?} to \
                 {MAX_LEASE_DAYS}d"
            ),
            ConfigError::MaxWaiters => {
                f.write_str("max_waiters(0) lets no client wait; make a single attempt instead")
            }
            ConfigError::FenceAbove(floor) => write!(
                f,
                "fence_above({floor}) is out of range; use less than {MAX_FENCE}"
            ),
            ConfigError::Replicas { replicas, lease } => write!(
                f,
                "replicas({}, {:?}) is out of range; use 1 to 15 replicas, and from 1ms to less \
                 than a quarter of the lease of {lease:?}",
                replicas.count,
                replicas.within()
            ),
            ConfigError::NoReplicas => f.write_str(
                "replicas(..) needs a Redis or Valkey server; this store has no replicas that \
                 could confirm a write",
            ),
            ConfigError::ZeroLimit => {
                f.write_str("limit(0) lets no client acquire the lock; use at least 1")
            }
            ConfigError::SharedMinHold => f.write_str(
                "min_hold(..) works only with exclusive locks; remove it, or remove shared() and \
                 limit(..)",
            ),
            ConfigError::SessionLock { option } => {
                let other_use = match option {
                    "fair" => ", or waiting for several locks",
                    "fenced" => ", or electing a leader",
                    _ => "",
                };
                write!(
                    f,
                    "session locks do not support `{option}`{other_use}; to use leases (not on SQL \
                     Server or Oracle), see docs/stores.md#moving-locks"
                )
            }
            ConfigError::Label { len } => write!(
                f,
                "a label of {len} bytes (escaped) is too long; use at most {MAX_LABEL_LENGTH} bytes"
            ),
        }
    }
}

impl core::error::Error for ConfigError {}
