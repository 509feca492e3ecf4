//! What all connections of the driver share: the host, the client and the time.

use super::Host;
use crate::redis::RedisClient;
use crate::time::Tick;

#[derive(Debug)]
pub(super) struct Machine<H> {
    pub(super) host: H,
    pub(super) redis: RedisClient,
    /// The last reading of the host's clock.
    uptime: Tick,
    /// The sum of all forward steps of the host's clock.
    now: Tick,
}

impl<H: Host> Machine<H> {
    pub(super) fn new(host: H, redis: RedisClient) -> Machine<H> {
        Machine {
            host,
            redis,
            uptime: Tick::ZERO,
            now: Tick::ZERO,
        }
    }

    /// Reads the clock. The result never goes back.
    pub(super) fn now(&mut self) -> Tick {
        let uptime = Tick::from_duration(self.host.uptime());
        if uptime < self.uptime {
            self.redis.handle_unmeasured_time(self.now);
            if H::ROUTES {
                self.redis.end_connections_of_nodes(self.now);
            }
        }
        self.now = self.now + uptime.saturating_since(self.uptime);
        self.uptime = uptime;
        self.now
    }
}
