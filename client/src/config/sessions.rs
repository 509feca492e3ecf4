//! The settings of session locks.

use std::time::Duration;

use super::Config;
use super::session_timing::SessionTiming;
use super::timeouts::MIN_TIMEOUT;

/// SQL Server ends the session of an unreachable client after about 35 s. The holders must know of
/// the loss before that.
const DEFAULT_MAX_SILENCE: Duration = Duration::from_secs(15);

/// The longest value of the settings for sessions. It keeps their deadlines from overflowing.
const MAX_SESSION_TIME: Duration = Duration::from_hours(24);

impl Config {
    /// Sets how long a request for a session lock keeps its place in the server's queue. It then
    /// joins the end of the queue. Default: 15 s, and at most 500 ms on PostgreSQL.
    ///
    /// Raise this if programs that block keep the queue full for longer. A waiter notices a silent
    /// connection only after this time and the reply timeout. On PostgreSQL, a longer wait holds
    /// back `vacuum`, and can make the holder's `create index concurrently` fail with a deadlock.
    ///
    /// The time counts as at least 1 ms and at most a day. It has no effect on leases.
    pub fn keep_place_for(mut self, time: Duration) -> Config {
        self.keep_place_for = Some(time);
        self
    }

    /// Sets how long SQL Server or Oracle may leave a statement unanswered. The client then gives
    /// up the session and reports its locks as lost, whatever their lease is. Default: 15 s.
    ///
    /// Keep this below the time after which the server ends the session of an unreachable client.
    /// Otherwise another client can get a lock before its holder knows of the loss.
    ///
    /// The time counts as at least 1 ms and at most a day. It has no effect on other stores.
    pub fn max_silence(mut self, time: Duration) -> Config {
        self.max_silence = Some(time);
        self
    }

    /// Sets how often a client with session locks asks whether its session is alive. Default: 50 ms
    /// on MySQL, MariaDB and SQL Server, 100 ms on Oracle, and 500 ms on PostgreSQL.
    ///
    /// A longer time saves statements. But another client can then have a lock for that long before
    /// its holder knows of the loss. Renewals check the session too. On PostgreSQL, the check sends
    /// no statement.
    ///
    /// The time counts as at least 25 ms and at most a day. It has no effect on leases.
    pub fn check_every(mut self, interval: Duration) -> Config {
        self.check_every = Some(interval);
        self
    }

    pub(crate) fn session_timing(&self) -> SessionTiming {
        let clamp = |time: Duration| time.clamp(MIN_TIMEOUT, MAX_SESSION_TIME);
        SessionTiming {
            connect_timeout: self.timeouts.connect,
            max_silence: self.max_silence.map_or(DEFAULT_MAX_SILENCE, clamp),
            reply_timeout: self.timeouts.reply,
            keep_place_for: self.keep_place_for.map(clamp),
            check_every: self.check_every.map(clamp),
        }
    }
}
