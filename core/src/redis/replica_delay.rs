//! Extends reply timeouts by the time that the server can spend waiting for replicas.

use core::time::Duration;

use super::RedisClient;
use crate::replicas::Replicas;

impl RedisClient {
    /// Returns the time to add to the reply timeout of the next command. The server executes commands in order, so a command is delayed
    /// whenever an earlier command waits for replicas. The result assumes the worst case: the next command and all unanswered commands
    /// each wait as long as possible.
    pub(super) fn replica_delay(&mut self, replicas: Option<Replicas>) -> Duration {
        let unanswered_count = self.connection.unanswered_count();
        if unanswered_count == 0 {
            self.longest_replica_wait = Duration::ZERO;
        }
        if let Some(replicas) = replicas {
            self.longest_replica_wait = self.longest_replica_wait.max(replicas.within());
        }
        if self.longest_replica_wait.is_zero() {
            return Duration::ZERO;
        }
        let pending_command_count = u32::try_from(unanswered_count + 1).unwrap_or(u32::MAX);
        self.longest_replica_wait
            .saturating_mul(pending_command_count)
    }
}
