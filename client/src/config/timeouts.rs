//! The timeouts of all stores.

use std::time::Duration;

use tenure_core::redis::RedisConfig;

use super::Config;

/// The shortest value that a timeout can have.
pub(super) const MIN_TIMEOUT: Duration = Duration::from_millis(1);

impl Config {
    /// Sets the timeout for connecting, including the handshake. Default: 5 s.
    ///
    /// While the client holds locks, it may use a shorter timeout, so that it can try to connect again before the locks expire.
    pub fn connect_timeout(mut self, timeout: Duration) -> Config {
        self.redis.connect_timeout = timeout;
        self
    }

    /// Sets the timeout for each reply. Default: 5 s.
    ///
    /// [`LockOptions::reply_timeout`] can set a shorter timeout for renewals.
    pub fn reply_timeout(mut self, timeout: Duration) -> Config {
        self.redis.reply_timeout = timeout;
        self
    }

    /// Sets the maximum delay between two attempts to connect. Default: 1 s.
    ///
    /// While the client holds locks, it may try to reconnect sooner, so that it can renew the locks before they expire.
    pub fn max_reconnect_delay(mut self, delay: Duration) -> Config {
        self.redis.max_reconnect_delay = delay;
        self
    }

    /// Sets how long a request waits for a notification before it tries again to acquire the lock. These retries are needed because
    /// notifications can get lost. Default: 10 s.
    ///
    /// [`Duration::MAX`] disables polling. A waiting request still tries again when the holder's lease ends.
    pub fn max_poll_interval(mut self, interval: Duration) -> Config {
        self.redis.max_poll_interval = interval;
        self
    }
}

pub(super) fn timeouts(redis: &mut RedisConfig) -> [(&'static str, &mut Duration); 3] {
    [
        ("connect_timeout", &mut redis.connect_timeout),
        ("reply_timeout", &mut redis.reply_timeout),
        ("max_reconnect_delay", &mut redis.max_reconnect_delay),
    ]
}
