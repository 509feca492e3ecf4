//! Computes how much longer replies take because the server waits for replicas.

use core::time::Duration;

use super::RedisClient;
use crate::replicas::Replicas;

impl RedisClient {
    /// Returns the extra time to allow for the reply to the next command. The server executes the commands of a connection one after the
    /// other. So each unanswered command can add one wait for replicas.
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
