//! A `RedisClient` that can be cloned with all its state.

use std::collections::VecDeque;

use tenure_core::config::{Timing, Wait};
use tenure_core::leases::{LeaseId, LeaseRequest, Options};
use tenure_core::names::Names;
use tenure_core::redis::{Output, RedisClient, RedisConfig};
use tenure_core::time::Tick;

/// Wraps a `RedisClient`. The client is deterministic, so replaying its calls creates a clone.
pub(super) struct ReplayableClient {
    redis: RedisClient,
    config: RedisConfig,
    seed: u64,
    /// All calls so far. `None` if this machine is never cloned.
    calls: Option<Vec<RecordedCall>>,
}

#[derive(Clone)]
enum RecordedCall {
    Acquire(Tick, OwnedRequest),
    RenewNow(Tick, LeaseId),
    Release(Tick, LeaseId),
    Abandon(Tick, LeaseId),
    DropGuard(Tick, LeaseId),
    Close(Tick),
    Connected(Tick),
    ConnectFailed(Tick),
    Disconnected(Tick),
    Received(Tick, Vec<u8>),
    Transmitted(Tick, usize),
    Timeout(Tick),
    ProvideRandomBytes(Option<[u8; 16]>),
    Poll(Tick),
}

/// A request that owns its name.
#[derive(Clone)]
struct OwnedRequest {
    name: Vec<u8>,
    timing: Timing,
    wait: Wait,
    options: Options,
    secret: [u8; 16],
}

impl ReplayableClient {
    pub(super) fn new(names: Names, seed: u64, is_clonable: bool) -> ReplayableClient {
        let config = RedisConfig::new(names);
        ReplayableClient {
            redis: RedisClient::new(config.clone(), seed),
            config,
            seed,
            calls: is_clonable.then(Vec::new),
        }
    }

    /// Returns a clone, or `None` if the calls were not recorded.
    pub(super) fn try_clone(&self) -> Option<ReplayableClient> {
        let calls = self.calls.as_ref()?;
        let mut redis = RedisClient::new(self.config.clone(), self.seed);
        for call in calls {
            call.apply(&mut redis);
        }
        Some(ReplayableClient {
            redis,
            config: self.config.clone(),
            seed: self.seed,
            calls: Some(calls.clone()),
        })
    }

    pub(super) fn redis(&self) -> &RedisClient {
        &self.redis
    }

    pub(super) fn acquire(&mut self, now: Tick, request: &LeaseRequest<'_>) -> Option<LeaseId> {
        self.record(|| {
            let owned = OwnedRequest {
                name: request.name.to_vec(),
                timing: request.timing,
                wait: request.wait,
                options: request.options,
                secret: request.secret,
            };
            RecordedCall::Acquire(now, owned)
        });
        self.redis.leases_mut().acquire(now, request).ok()
    }

    pub(super) fn renew_now(&mut self, now: Tick, id: LeaseId) {
        self.call(RecordedCall::RenewNow(now, id));
    }

    pub(super) fn release(&mut self, now: Tick, id: LeaseId) {
        self.call(RecordedCall::Release(now, id));
    }

    pub(super) fn abandon(&mut self, now: Tick, id: LeaseId) {
        self.call(RecordedCall::Abandon(now, id));
    }

    pub(super) fn drop_guard(&mut self, now: Tick, id: LeaseId) {
        self.call(RecordedCall::DropGuard(now, id));
    }

    pub(super) fn close(&mut self, now: Tick) {
        self.call(RecordedCall::Close(now));
    }

    pub(super) fn connected(&mut self, now: Tick) {
        self.call(RecordedCall::Connected(now));
    }

    pub(super) fn connect_failed(&mut self, now: Tick) {
        self.call(RecordedCall::ConnectFailed(now));
    }

    pub(super) fn disconnected(&mut self, now: Tick) {
        self.call(RecordedCall::Disconnected(now));
    }

    /// Passes up to `max` received bytes to the client, and returns their number.
    pub(super) fn receive(&mut self, now: Tick, from: &mut VecDeque<u8>, max: usize) -> usize {
        let space = self.redis.receive_buffer();
        let n = space.len().min(from.len()).min(max);
        for (to, from) in space.iter_mut().zip(from.drain(..n)) {
            *to = from;
        }
        if let Some(calls) = &mut self.calls {
            calls.push(RecordedCall::Received(now, space[..n].to_vec()));
        }
        self.redis.received(now, n);
        n
    }

    pub(super) fn handle_transmitted(&mut self, now: Tick, n: usize) {
        self.call(RecordedCall::Transmitted(now, n));
    }

    pub(super) fn timeout(&mut self, now: Tick) {
        self.call(RecordedCall::Timeout(now));
    }

    pub(super) fn provide_random_bytes(&mut self, fresh: Option<[u8; 16]>) {
        self.call(RecordedCall::ProvideRandomBytes(fresh));
    }

    pub(super) fn poll(&mut self, now: Tick) -> Output<'_> {
        self.record(|| RecordedCall::Poll(now));
        self.redis.poll_output(now)
    }

    fn call(&mut self, call: RecordedCall) {
        call.apply(&mut self.redis);
        self.record(|| call);
    }

    fn record(&mut self, call: impl FnOnce() -> RecordedCall) {
        if let Some(calls) = &mut self.calls {
            calls.push(call());
        }
    }
}

impl RecordedCall {
    fn apply(&self, redis: &mut RedisClient) {
        match self {
            RecordedCall::Acquire(now, owned) => {
                let request = LeaseRequest {
                    name: &owned.name,
                    timing: owned.timing,
                    wait: owned.wait,
                    secret: owned.secret,
                    options: owned.options,
                    requested_at_ms: 0,
                };
                let _ = redis.leases_mut().acquire(*now, &request);
            }
            RecordedCall::RenewNow(now, id) => redis.leases_mut().renew_now(*now, *id),
            RecordedCall::Release(now, id) => redis.leases_mut().release(*now, *id),
            RecordedCall::Abandon(now, id) => redis.leases_mut().abandon(*now, *id),
            RecordedCall::DropGuard(now, id) => redis.leases_mut().drop_guard(*now, *id),
            RecordedCall::Close(now) => redis.close(*now),
            RecordedCall::Connected(now) => redis.handle_connected(*now),
            RecordedCall::ConnectFailed(now) => redis.handle_connect_failed(*now, "refused"),
            RecordedCall::Disconnected(now) => redis.handle_disconnected(*now),
            RecordedCall::Received(now, bytes) => {
                redis.receive_buffer()[..bytes.len()].copy_from_slice(bytes);
                redis.received(*now, bytes.len());
            }
            RecordedCall::Transmitted(now, n) => redis.handle_transmitted(*now, *n),
            RecordedCall::Timeout(now) => redis.handle_timeout(*now),
            RecordedCall::ProvideRandomBytes(fresh) => {
                redis.leases_mut().provide_random_bytes(*fresh)
            }
            RecordedCall::Poll(now) => _ = redis.poll_output(*now),
        }
    }
}
