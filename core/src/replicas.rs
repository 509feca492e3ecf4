//! Support for waiting until replicas have confirmed a write.
//!
//! If a lease requires replicas, the client sends `WAIT n ms` on the same connection after its
//! writes. The server then waits until `n` replicas have received the write, but at most `ms`
//! milliseconds. If the write must also be on disk, the client sends `WAITAOF 1 n ms` instead.
//!
//! The client treats the write as failed if fewer than `n` replicas confirm it, or if the server
//! returns an error or does not reply. However, the server does not roll the write back. If the
//! write was an attempt to acquire a lock, the client therefore has to delete the token that it
//! wrote. If the write was a renewal, the client retries it.
//!
//! `WAIT` gives no strong consistency: a failover can still promote a replica that lacks the write.
//! <https://valkey.io/commands/wait/>
//!
//! ```
//! use core::time::Duration;
//! use tenure_core::replicas::Replicas;
//!
//! let replicas = Replicas { count: 2, within_ms: 500, on_disk: false };
//! assert!(replicas.check(Duration::from_secs(30)).is_ok());
//! // The wait for replicas must be shorter than a quarter of the lease.
//! assert!(replicas.check(Duration::from_secs(2)).is_err());
//! ```

use core::fmt;
use core::time::Duration;

/// The highest number of replicas that a lease can require.
pub(crate) const MAX_REPLICAS: u8 = 15;

/// An idle server looks at its timeouts ten times a second, so a wait can end this much too late.
#[cfg(feature = "alloc")]
pub(crate) const LATENESS_MS: u64 = 100;

/// How many replicas must confirm each write, and how long to wait for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replicas {
    /// The number of replicas, from 1 to 15.
    pub count: u8,
    /// How long the server waits for the replicas, in milliseconds: at least 1, and less than a
    /// quarter of the lease.
    pub within_ms: u32,
    /// Whether the write must be on the disks of the replicas and of the server itself.
    pub on_disk: bool,
}

/// The replicas that a write needs. `None` stands for the default rule.
#[cfg(feature = "alloc")]
pub(crate) type Demand = Option<Replicas>;

/// How many replicas have confirmed a write, and how many were required. To save memory, both
/// numbers share one byte.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Confirmed(u8);

/// The reason why a server cannot report whether its replicas have received a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplicasFault {
    /// The user has no permission for `WAIT` or `WAITAOF`.
    NotPermitted,
    /// The server does not know the command.
    UnknownCommand,
    /// The server has no append-only file, so it cannot confirm that a write is on its disk.
    NoAppendOnlyFile,
}

impl Confirmed {
    /// Packs both counts into one byte. A count above 15 is stored as 15.
    pub const fn new(confirmed: u8, required: u8) -> Confirmed {
        const fn capped(count: u8) -> u8 {
            match count {
                ..MAX_REPLICAS => count,
                _ => MAX_REPLICAS,
            }
        }
        Confirmed(capped(confirmed) << 4 | capped(required))
    }

    /// Returns how many replicas have confirmed the write.
    pub const fn confirmed(self) -> u8 {
        self.0 >> 4
    }

    /// Returns how many replicas had to confirm the write.
    pub const fn required(self) -> u8 {
        self.0 & MAX_REPLICAS
    }
}

impl fmt::Display for Confirmed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.confirmed(), self.required())
    }
}

impl fmt::Debug for Confirmed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Replicas {
    /// Returns how long the server waits for the replicas.
    pub const fn within(self) -> Duration {
        Duration::from_millis(self.within_ms as u64)
    }

    /// Returns what a request needs if its URL asks for `count` replicas. A count of zero stays
    /// invalid.
    #[cfg(feature = "alloc")]
    pub(crate) fn at_least(count: u8, own: Demand, lease: Duration, timeout: Duration) -> Replicas {
        match own {
            Some(own) if own.count == 0 => own,
            Some(own) => Replicas {
                count: count.max(own.count),
                ..own
            },
            None => Replicas {
                count,
                within_ms: timeout
                    .min(lease / 10)
                    .as_millis()
                    .clamp(1, u32::MAX.into()) as u32,
                on_disk: false,
            },
        }
    }
}

impl ReplicasFault {
    /// Parses an error reply to `WAIT` or `WAITAOF`. Returns `None` if the error may be temporary,
    /// for example if the server has just become a replica.
    #[cfg(feature = "alloc")]
    pub(crate) fn of(text: &[u8]) -> Option<ReplicasFault> {
        if text.starts_with(b"NOPERM") {
            Some(ReplicasFault::NotPermitted)
        } else if text.starts_with(b"ERR unknown command") {
            Some(ReplicasFault::UnknownCommand)
        } else if text.starts_with(b"ERR WAITAOF cannot be used when") {
            Some(ReplicasFault::NoAppendOnlyFile)
        } else {
            None
        }
    }
}

impl fmt::Display for ReplicasFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ReplicasFault::NotPermitted => {
                "this user has no permission to check whether replicas confirmed a write; allow \
                 the command WAIT, and WAITAOF for on_disk()"
            }
            ReplicasFault::UnknownCommand => {
                "the server does not know the command WAIT or WAITAOF; on_disk() needs Redis 7.2 \
                 or newer, or Valkey, and a proxy may support neither command"
            }
            ReplicasFault::NoAppendOnlyFile => {
                "on_disk() needs a server with an append-only file; follow \
                 docs/redis.md#persistence"
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_s11_invalid_replica_settings_are_refused() {
        let lease = Duration::from_secs(2);
        let check = |count, within_ms| {
            let replicas = Replicas {
                count,
                within_ms,
                on_disk: false,
            };
            replicas.check(lease).is_ok()
        };
        assert!(check(1, 1) && check(15, 499));
        assert!(
            !check(0, 1) && !check(16, 1) && !check(1, 0) && !check(1, 500) && !check(1, u32::MAX)
        );
    }

    #[test]
    fn rule_s16_only_permanent_errors_are_parsed_as_replica_faults() {
        for (text, fault) in [
            (
                &b"NOPERM User default has no permissions to run the 'wait' command"[..],
                Some(ReplicasFault::NotPermitted),
            ),
            (
                b"ERR unknown command 'WAITAOF', with args beginning with: '1' '1' '100' ",
                Some(ReplicasFault::UnknownCommand),
            ),
            (
                b"ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.",
                Some(ReplicasFault::NoAppendOnlyFile),
            ),
            (
                b"UNBLOCKED force unblock from blocking operation, instance state changed (master \
                    -> replica?)",
                None,
            ),
            (b"ERR WAIT cannot be used with replica instances.", None),
            (b"ERR WAITAOF cannot be used with replica instances.", None),
        ] {
            assert_eq!(ReplicasFault::of(text), fault);
        }
    }
}
