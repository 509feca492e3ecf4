//! The timeouts of all stores.

use std::time::Duration;

use tenure_core::redis::RedisConfig;

use super::Config;

/// The shortest value that a timeout can have.
pub(super) const MIN_TIMEOUT: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    pub(crate) connect: Duration,
    pub(crate) reply: Duration,
    pub(crate) max_reconnect_delay: Duration,
    pub(crate) max_poll_interval: Duration,
}

impl Timeouts {
    /// The core has the defaults.
    pub(super) fn of(defaults: &RedisConfig) -> Timeouts {
        Timeouts {
            connect: defaults.connect_timeout,
            reply: defaults.reply_timeout,
            max_reconnect_delay: defaults.max_reconnect_delay,
            max_poll_interval: defaults.max_poll_interval,
        }
    }

    /// Returns those that a URL can set, with the names of their parameters.
    pub(super) fn by_name(&mut self) -> [(&'static str, &mut Duration); 3] {
        [
            ("connect_timeout", &mut self.connect),
            ("reply_timeout", &mut self.reply),
            ("max_reconnect_delay", &mut self.max_reconnect_delay),
        ]
    }
}

impl Config {
    /// Sets the timeout for connecting, including the handshake. Default: 5 s.
    ///
    /// While the client holds locks, it may use a shorter timeout, so that it can try to connect
    /// again before the locks expire.
    pub fn connect_timeout(mut self, timeout: Duration) -> Config {
        self.timeouts.connect = timeout;
        self
    }

    /// Sets the timeout for each reply. Default: 5 s.
    ///
    /// [`LockOptions::reply_timeout`](crate::LockOptions::reply_timeout) can set a shorter timeout
    /// for renewals.
    pub fn reply_timeout(mut self, timeout: Duration) -> Config {
        self.timeouts.reply = timeout;
        self
    }

    /// Sets the maximum delay between two attempts to connect. Default: 1 s.
    ///
    /// While the client holds locks, it may try to reconnect sooner, so that it can renew the locks
    /// before they expire. On Redis and Valkey, the delay never exceeds 1.28 s.
    pub fn max_reconnect_delay(mut self, delay: Duration) -> Config {
        self.timeouts.max_reconnect_delay = delay;
        self
    }

    /// Sets how long a request waits for a notification before it tries again to acquire the lock.
    /// These retries are needed because notifications can get lost. Default: 10 s.
    ///
    /// [`Duration::MAX`] disables polling. A waiting request still tries again when the holder's
    /// lease ends.
    pub fn max_poll_interval(mut self, interval: Duration) -> Config {
        self.timeouts.max_poll_interval = interval;
        self
    }
}
