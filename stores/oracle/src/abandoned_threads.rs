//! Limits the number of threads that still wait for a silent server after their connection's end.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tenure_client::engine::StoreError;

use crate::error;

/// With more abandoned threads than this, each further one delays the next connection by one more
/// second.
const FEW_THREADS: usize = 16;
const MAX_THREADS: usize = 128;

/// The threads of closed connections that were still waiting for the server, each with the time of
/// closing. A login or a call on a silent server ends only when the server replies or closes the
/// socket.
#[derive(Default)]
pub(crate) struct AbandonedThreads(Mutex<Vec<(JoinHandle<()>, Instant)>>);

impl AbandonedThreads {
    pub(crate) fn running(&self) -> MutexGuard<'_, Vec<(JoinHandle<()>, Instant)>> {
        let mut threads = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        threads.retain(|(thread, _)| !thread.is_finished());
        threads
    }

    /// Fails if no further thread may start now. The attempts become rarer before they stop,
    /// because the server may come back without closing the old sockets.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        let threads = self.running();
        let delay = Duration::from_secs(threads.len().saturating_sub(FEW_THREADS) as u64);
        let is_early = threads.last().is_some_and(|(_, at)| at.elapsed() < delay);
        if is_early || threads.len() >= MAX_THREADS {
            return Err(error::too_many_threads(threads.len()));
        }
        Ok(())
    }
}
