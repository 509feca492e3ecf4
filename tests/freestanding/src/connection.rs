//! Many leases on one connection, with an allocator that never gives anything back.

use core::time::Duration;

use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::leases::{EventKind, LeaseRequest, Options};
use tenure_core::names::Names;
use tenure_core::redis::{ConnectionEvent, Output, RedisClient, RedisConfig};
use tenure_core::time::Tick;

/// Greeted, acquired, released. `Err` has the step.
pub(crate) fn life() -> Result<(), u8> {
    let now = Tick::from_micros(0);
    let names = Names::new("lock:", "freestanding").map_err(|_| 1)?;
    let mut config = RedisConfig::new(names);
    // Its server of a few answers tells nothing.
    config.notifications = false;
    let mut redis = RedisClient::new(config, 1);
    let timing = LeaseConfig::new(Duration::from_secs(30))
        .build()
        .map_err(|_| 2)?;
    let request = LeaseRequest {
        name: b"a",
        timing,
        wait: Wait::Forever,
        secret: [1; 16],
        options: Options::default(),
        requested_at_ms: 0,
    };
    let id = redis.leases_mut().acquire(now, &request).map_err(|_| 3)?;
    let (mut greeted, mut acquired, mut released) = (false, false, false);
    for _ in 0..50 {
        let reply: &[u8] = match redis.poll_output(now) {
            Output::Connect => {
                redis.handle_connected(now);
                continue;
            }
            Output::Connection(ConnectionEvent::Up(_)) => {
                greeted = true;
                continue;
            }
            Output::Lease(event) => {
                match event.kind {
                    EventKind::Acquired { .. } => {
                        acquired = true;
                        redis.leases_mut().release(now, id);
                    }
                    EventKind::Released { confirmed: true } => released = true,
                    _ => return Err(4),
                }
                continue;
            }
            Output::Transmit(bytes) => {
                let reply: &[u8] = match bytes {
                    bytes if bytes.windows(5).any(|word| word == b"HELLO") => {
                        b"%2\r\n+proto\r\n:3\r\n+server\r\n+redis\r\n"
                    }
                    bytes if bytes.windows(5).any(|word| word == b"DELEX") => b":1\r\n",
                    _ => b"_\r\n",
                };
                let n = bytes.len();
                redis.handle_transmitted(now, n);
                reply
            }
            Output::Idle => break,
            _ => return Err(5),
        };
        let space = redis.receive_buffer().get_mut(..reply.len()).ok_or(6)?;
        space.copy_from_slice(reply);
        redis.received(now, reply.len());
    }
    if greeted && acquired && released && redis.leases().is_empty() {
        Ok(())
    } else {
        Err(7)
    }
}
