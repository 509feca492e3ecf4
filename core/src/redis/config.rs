//! The settings of the client.

use core::time::Duration;

use crate::config::{DEFAULT_MAX_POLL_INTERVAL, DEFAULT_REPLY_TIMEOUT};
use crate::connection::ConnectionConfig;
use crate::names::Names;
use crate::resp::Limits;

/// The limits for a message from the server. A page of a scan can have thousands of foreign keys, and
/// the reply to `CLUSTER SLOTS` a range for each slot.
pub(super) const WIDE_LIMITS: Limits = Limits {
    frame: 32 << 20,
    elements: 2 << 20,
    ..Limits::DEFAULT
};
/// The same on a microcontroller. This is enough for the usual page with the longest lock names.
const NARROW_LIMITS: Limits = Limits {
    frame: 256 << 10,
    ..Limits::DEFAULT
};
/// The default of [`RedisConfig::max_reconnect_delay`].
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// The default of [`RedisConfig::connect_timeout`].
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of a [`RedisClient`](super::RedisClient).
#[derive(Clone, Debug)]
pub struct RedisConfig {
    /// The key prefix, and the label that identifies this client in its tokens.
    pub names: Names,
    /// The settings of the handshake.
    pub connection: ConnectionConfig,
    /// The timeout for connecting, including the handshake. Default: 5 s. While the client holds a
    /// lock, it may use a shorter timeout, to leave time for a second attempt before the lock is
    /// lost.
    pub connect_timeout: Duration,
    /// The reply timeout. Default: 5 s. Renewals can have a
    /// [shorter one](crate::config::LeaseConfig::reply_timeout).
    pub reply_timeout: Duration,
    /// The longest delay between two attempts to connect. Default: 1 s.
    pub max_reconnect_delay: Duration,
    /// Whether to subscribe to notifications of released and lost locks. Default: `true`. Without
    /// notifications, waiters poll, and a holder notices a loss only at its next renewal.
    pub notifications: bool,
    /// The longest delay before a waiter tries again to acquire its lock. This setting applies when
    /// the server sends notifications. Default: [`DEFAULT_MAX_POLL_INTERVAL`].
    pub max_poll_interval: Duration,
    /// Whether to check the server for settings that endanger locks, and to report them as
    /// [`ConnectionEvent::Risk`](super::ConnectionEvent::Risk). Default: `false`.
    pub check_server_settings: bool,
    /// Whether to refuse a server that can evict locks when its memory is full. A server with an
    /// unreadable eviction policy is refused too. Requests then fail with
    /// [`ConnectionFault::UnsuitableServer`](crate::error::ConnectionFault::UnsuitableServer).
    /// Default: `false`.
    pub refuse_server_that_may_evict_keys: bool,
    /// Whether to delay connecting until a lease or a query needs the server. Once open, the
    /// connection stays open. Default: `false`.
    pub connects_on_demand: bool,
}

impl RedisConfig {
    /// Returns the default settings, for a server without a password.
    pub fn new(names: Names) -> RedisConfig {
        let limits = if cfg!(target_os = "none") {
            NARROW_LIMITS
        } else {
            WIDE_LIMITS
        };
        let connection = ConnectionConfig {
            limits,
            ..ConnectionConfig::default()
        };
        RedisConfig {
            names,
            connection,
            connect_timeout: CONNECT_TIMEOUT,
            reply_timeout: DEFAULT_REPLY_TIMEOUT,
            max_reconnect_delay: MAX_RECONNECT_DELAY,
            notifications: true,
            max_poll_interval: DEFAULT_MAX_POLL_INTERVAL,
            check_server_settings: false,
            refuse_server_that_may_evict_keys: false,
            connects_on_demand: false,
        }
    }
}
