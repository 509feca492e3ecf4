//! Decides how long the waits and the statements of sessions may take. Performs no I/O.

use std::time::Duration;

/// After a wait has failed, the client polls for this long.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(2);

/// The settings from which the timeouts of sessions follow. `Config` describes them.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct SessionTiming {
    /// How long a login may take.
    pub connect_timeout: Duration,
    /// After this long without a reply, a session without an idle timeout counts as ended.
    pub max_silence: Duration,
    pub(crate) reply_timeout: Duration,
    pub(crate) keep_place_for: Option<Duration>,
    pub(crate) check_every: Option<Duration>,
}

/// How a wait in the server's queue has ended.
#[derive(Clone, Copy)]
pub(crate) enum WaitEnd {
    /// It was granted or cancelled, or it has only opened its session.
    AsRequested,
    /// The server has ended it without the lock, this long before its limit.
    Refused {
        early_by: Duration,
    },
    Failed,
}

impl WaitEnd {
    /// Returns how long the client polls before it starts another wait.
    pub(crate) fn pause(self) -> Duration {
        match self {
            WaitEnd::AsRequested => Duration::ZERO,
            // Some servers count only whole seconds, so the client polls for the rest.
            WaitEnd::Refused { early_by } => early_by.min(PAUSE_AFTER_FAILURE),
            // If the server has gone, the request finds out with its next attempt.
            WaitEnd::Failed => PAUSE_AFTER_FAILURE,
        }
    }
}

impl SessionTiming {
    /// Returns how often the engine looks at its sessions. This is at least as often as the store's
    /// `default`, because the engine also releases expired locks then.
    pub(crate) fn check_interval(&self, default: Duration) -> Duration {
        self.check_every.unwrap_or(default).min(default)
    }

    /// Returns for how long after a successful check the following ones ask the server nothing.
    pub(crate) fn pause_after_check(&self, default: Duration) -> Duration {
        let longer = self.check_every.filter(|interval| *interval > default);
        longer.unwrap_or_default()
    }

    /// Returns the limit of the next wait. `default` is the limit that the store prefers.
    pub(crate) fn wait_limit(&self, default: Duration, time_left: Duration) -> Duration {
        self.keep_place_for.unwrap_or(default).min(time_left)
    }

    /// Returns how long a session may take to reply, in a call for which the client has passed
    /// `timeout`. `own_lease` is the longest lease in this session, and `other_lease` is the
    /// shortest one in all others.
    pub(crate) fn statement_timeout(
        &self,
        timeout: Duration,
        own_lease: Option<Duration>,
        other_lease: Option<Duration>,
    ) -> Duration {
        // The client gives up early, in order to try another connection. A session lock cannot
        // move, so only this reply can keep it.
        let patience = self.reply_timeout.min(own_lease.unwrap_or_default() / 4);
        // A silent session can delay a renewal in another one by three calls. By default, a renewal
        // may be late by 7/15 of its lease.
        let limit = other_lease.map_or(Duration::MAX, |lease| lease / 8);
        timeout.max(patience).min(limit)
    }
}
