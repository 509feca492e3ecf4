//! Replaces credentials before they expire, while the requests go on with the old ones.

use std::time::Duration;

use jiff::Timestamp;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::api::Api;

/// How long before their expiry credentials are replaced at the earliest.
const MAX_LEAD: Duration = Duration::from_mins(2);
const MIN_PAUSE: Duration = Duration::from_secs(1);

/// The task of a connection. Dropping this value ends the task.
pub(crate) struct Refresh(JoinHandle<()>);

impl Refresh {
    pub(crate) fn start(api: Api) -> Refresh {
        Refresh(tokio::spawn(run(api)))
    }
}

impl Drop for Refresh {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn run(api: Api) {
    loop {
        let transport = api.transport();
        let Some(expires_at) = transport.expires_at else {
            return;
        };
        sleep(pause(expires_at, Timestamp::now())).await;
        // An error matters only once the old credentials are refused. Then a request reports it.
        let _ = api.log_in_again(&transport).await;
        // This opens the new connection before a renewal needs it.
        let _ = timeout(MIN_PAUSE, api.readiness()).await;
    }
}

/// A plugin can fail, or return the old credentials from its cache. So the pauses shrink until the
/// expiry, and then grow again.
fn pause(expires_at: Timestamp, now: Timestamp) -> Duration {
    let distance = expires_at.duration_since(now).unsigned_abs();
    let pause = if now < expires_at {
        distance - MAX_LEAD.min(distance / 2)
    } else {
        distance.min(MAX_LEAD)
    };
    MIN_PAUSE.max(pause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugin_runs_ahead_of_the_expiry_and_never_without_a_pause() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let pauses = [0, 780, 900, 910, 9_000].map(|now| pause(at(900), at(now)).as_secs());
        assert_eq!(pauses, [780, 60, 1, 10, 120]);
    }
}
