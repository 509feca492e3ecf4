//! The runtime of locks in memory.

use std::io;
use std::time::{Duration, Instant, UNIX_EPOCH};

use tenure_client::runtime::{Endpoint, Runtime, Tick};

use crate::{TokioRuntime, TokioStream, TokioTimer};

/// A [`TokioRuntime`] whose wall clock also follows paused time.
///
/// Records in memory expire by tokio's clock, so the periods of `once` must move with it. Other
/// stores have a clock that tokio cannot pause.
pub(crate) struct MemoryRuntime(pub(crate) TokioRuntime);

impl Runtime for MemoryRuntime {
    type Stream = TokioStream;
    type Timer = TokioTimer;

    fn dial(
        &self,
        endpoint: &Endpoint,
    ) -> impl Future<Output = io::Result<TokioStream>> + Send + 'static {
        self.0.dial(endpoint)
    }

    fn timer(&self) -> TokioTimer {
        self.0.timer()
    }

    fn now(&self) -> Tick {
        self.0.now()
    }

    fn now_for_sending(&self) -> Tick {
        self.0.now_for_sending()
    }

    fn entropy(&self, bytes: &mut [u8]) -> io::Result<()> {
        self.0.entropy(bytes)
    }

    fn allows_stand_in(&self) -> bool {
        self.0.allows_stand_in()
    }

    fn unix_ms(&self) -> u64 {
        in_tokio_time(UNIX_EPOCH.elapsed().unwrap_or_default()).as_millis() as u64
    }
}

/// Shifts a reading of the wall clock by the distance between tokio's clock and the real one.
fn in_tokio_time(wall: Duration) -> Duration {
    // Unless time was paused, tokio's reading lies between the other two, and the shift is zero.
    let before = Instant::now();
    let now = tokio::time::Instant::now().into_std();
    let ahead = now.saturating_duration_since(Instant::now());
    (wall + ahead).saturating_sub(before.saturating_duration_since(now))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn without_paused_time_every_step_of_the_wall_clock_is_followed_exactly() {
        for wall in [1_800_000_000, 1_900_000_000, 5].map(Duration::from_secs) {
            assert_eq!(in_tokio_time(wall), wall);
        }
    }
}
