//! Tests with random bytes, times and calls, and with a driver that is sometimes late.

use core::time::Duration;
use std::vec::Vec;

use proptest::prelude::*;

use super::server::Server;
use super::world::{ConnectResult, DriverMode, World, ms, timing};
use crate::config::{LeaseConfig, Wait};
use crate::leases::{EventKind, LeaseId, LeaseRequest, Options};
use crate::names::Names;
use crate::queries::{Query, QueryId};
use crate::redis::{Output, RedisClient, RedisConfig};
use crate::rng::Rng;
use crate::time::Tick;

const REPLIES: &[&[u8]] = &[
    b"%3\r\n+server\r\n+redis\r\n+version\r\n+8.6.3\r\n+proto\r\n:3\r\n",
    b"_\r\n",
    b"+OK\r\n",
    b"$-1\r\n",
    b"$3\r\nfoo\r\n",
    b":1\r\n",
    b":0\r\n",
    b":-2\r\n",
    b"-ERR unknown command\r\n",
    b"-NOSCRIPT no\r\n",
    b"-READONLY no\r\n",
    b"-NOPERM no\r\n",
    b"-OOM no\r\n",
    b"-WRONGTYPE no\r\n",
    b">2\r\n+invalidate\r\n_\r\n",
    b"*2\r\n:1\r\n",
    b"*2\r\n$1\r\n7\r\n*2\r\n$1\r\na\r\n$1\r\nb\r\n",
    b"*2\r\n$1\r\n0\r\n*0\r\n",
    b"$37\r\nmaxmemory:1\r\nmaxmemory_policy:x-lru\r\n",
    b"HTTP/1.1 200\r\n",
];

/// Checks the events of a request: the request has at most one result, and its lock ends at most
/// once.
fn check_events(events: &[(LeaseId, EventKind)], id: LeaseId) {
    let request_events = events.iter().filter(|(event_id, _)| *event_id == id);
    let (mut request_ends, mut hold_ends) = (0, 0);
    for (_, kind) in request_events {
        match kind {
            EventKind::Acquired { .. } => request_ends += 1,
            EventKind::HeldByOther(_) | EventKind::TimedOut(_) | EventKind::Failed(_) => {
                assert_eq!(request_ends, 0);
                (request_ends, hold_ends) = (request_ends + 1, hold_ends + 1);
            }
            EventKind::Lost { .. } | EventKind::Released { .. } | EventKind::Abandoned => {
                hold_ends += 1
            }
            EventKind::Renewed { .. } | EventKind::RenewalFailed(_) | EventKind::NoLongerHeld => {
                assert_eq!((request_ends, hold_ends), (1, 0))
            }
        }
    }
    assert!(
        request_ends <= 1 && hold_ends <= 1 && hold_ends <= request_ends,
        "{events:?}"
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, ..ProptestConfig::default() })]

    /// The client never panics on random method calls, timestamps or replies. Each request has at
    /// most one result, and each lock ends at most once.
    #[test]
    fn random_calls_and_replies_cause_no_panic(steps in prop::collection::vec((0u8..22, any::<u32>()), 0..200), check: bool, refuse_server_that_may_evict_keys: bool) {
        let mut config = RedisConfig::new(Names::new("", "me").unwrap());
        (config.check_server_settings, config.refuse_server_that_may_evict_keys) = (check, refuse_server_that_may_evict_keys);
        let mut client = RedisClient::new(config, 1);
        let (mut queries, mut answered): (Vec<QueryId>, Vec<QueryId>) = (Vec::new(), Vec::new());
        let mut now = Tick::ZERO;
        let (mut ids, mut events): (Vec<LeaseId>, Vec<(LeaseId, EventKind)>) = (Vec::new(), Vec::new());
        for (kind, arg) in steps {
            let id = ids.get(arg as usize % ids.len().max(1)).copied();
            match kind {
                0 | 1 => {
                    let config = LeaseConfig::new(ms(20 + u64::from(arg % 7) * 500));
                    let timing = if arg % 5 == 0 { config.no_renew() } else { config }.build().unwrap();
                    let wait = [Wait::Now, Wait::Forever, Wait::For(ms(u64::from(arg % 300)))][(arg % 3) as usize];
                    let name = [b'a' + (arg % 4) as u8];
                    let request = LeaseRequest { name: &name, timing, wait, options: Options::default(), secret: [1; 16], requested_at_ms: 0 };
                    ids.push(client.leases_mut().acquire(now, &request).unwrap());
                }
                2 => if let Some(id) = id { client.leases_mut().release(now, id) },
                3 => if let Some(id) = id { client.leases_mut().drop_guard(now, id) },
                4 => if let Some(id) = id { client.leases_mut().renew_now(now, id) },
                5 if arg % 4 == 0 => if let Some(id) = id { client.leases_mut().abandon(now, id) },
                6 if arg % 30 == 0 => client.close(now),
                7 => client.handle_connected(now),
                8 if arg % 4 == 0 => client.handle_disconnected(now),
                9 if arg % 3 == 0 => client.handle_connect_failed(now, ""),
                10 | 11 => {
                    let bytes = REPLIES[arg as usize % REPLIES.len()];
                    let n = if arg % 50 == 0 { bytes.len() / 2 } else { bytes.len() };
                    client.receive_buffer()[..n].copy_from_slice(&bytes[..n]);
                    client.received(now, n);
                }
                12 if arg % 10 == 0 => {
                    let n = client.receive_buffer().len();
                    client.received(now, (arg as usize / 10) % (2 * n));
                }
                13 => now = now + Duration::from_micros(u64::from(arg % 400_000)),
                14 if arg % 20 == 0 => now = now + Duration::from_micros(u64::from(arg) * 1_000),
                15 if arg % 20 == 0 => now = now - Duration::from_micros(u64::from(arg % 1_000_000)),
                16 if arg % 300 == 0 => now = Tick::MAX,
                17 => client.handle_timeout(now),
                18 => client.handle_transmitted(now, arg as usize % 100),
                19 => {
                    let name = [b'a' + (arg % 4) as u8];
                    let query = match arg % 4 {
                        3 => Query::StoreInfo,
                        0 => Query::Inspect { name: name[..].into() },
                        1 => Query::ForceRelease { name: name[..].into() },
                        _ => Query::List { start: name[1..].into(), limit: arg as usize % 5 },
                    };
                    queries.push(client.start_query(now, &query).unwrap());
                }
                20 if arg % 4 == 0 => if let Some(id) = queries.get(arg as usize / 4 % queries.len().max(1)) {
                    client.cancel_query(*id);
                    answered.push(*id);
                },
                _ => for _ in 0..100 {
                    match client.poll_output(now) {
                        Output::Lease(event) => events.push((event.id, event.kind)),
                        Output::Query(answer) => {
                            assert!(!answered.contains(&answer.id));
                            answered.push(answer.id);
                        }
                        Output::Transmit(bytes) => {
                            let n = bytes.len().min(1 + arg as usize % 200);
                            client.handle_transmitted(now, n);
                        }
                        Output::Idle => break,
                        Output::Connect if arg % 2 == 0 => client.handle_connected(now),
                        _ => {}
                    }
                },
            }
        }
        for id in ids {
            check_events(&events, id);
        }
    }
}

/// Simulates a few locks on an unreliable network. Returns all events, and the final state of the
/// simulation.
fn simulate(seed: u64, driver_mode: DriverMode) -> (Vec<(Tick, LeaseId, EventKind)>, World) {
    let mut world = World::with_seed(Server::redis(), seed);
    world.driver_mode = driver_mode;
    let mut step_rng = Rng::new(seed * 31);
    let mut ids = Vec::new();
    for step in 0..60 {
        let name = ["a", "b", "c"][(step_rng.next_u64() % 3) as usize];
        match step_rng.next_u64() % 12 {
            0..=4 => {
                let wait = [Wait::Now, Wait::Forever, Wait::For(ms(400))]
                    [(step_rng.next_u64() % 3) as usize];
                ids.push(world.acquire(name, timing(ms(1_500)), wait));
            }
            5 | 6 if !ids.is_empty() => {
                let id = ids[step_rng.next_u64() as usize % ids.len()];
                world.release(id);
            }
            7 if !ids.is_empty() => {
                let id = ids[step_rng.next_u64() as usize % ids.len()];
                world.drop_guard(id);
            }
            8 => world.disconnect(),
            9 => world.loses_replies = !world.loses_replies,
            10 => {
                world.connect_result = if world.connect_result == ConnectResult::Succeeds {
                    ConnectResult::Refused
                } else {
                    ConnectResult::Succeeds
                }
            }
            _ if driver_mode == DriverMode::DelayedOutput => world.server.keys.clear(),
            _ => {}
        }
        world.run(ms(10 + step_rng.next_u64() % 250));
        // A lock can have two holders only if the server has lost its data. The test simulates data
        // loss only in `DelayedOutput` mode.
        for name in ["lock:a", "lock:b", "lock:c"] {
            let holders = ids.iter().filter(|id| {
                world.is_held(**id) && world.client.leases().key(**id) == name.as_bytes()
            });
            let max_holders = if driver_mode == DriverMode::DelayedOutput {
                2
            } else {
                1
            };
            assert!(holders.count() <= max_holders, "seed {seed} step {step}");
        }
    }
    (world.loses_replies, world.connect_result) = (false, ConnectResult::Succeeds);
    world.run(ms(4_000));
    for id in &ids {
        world.client.leases_mut().drop_guard(world.now, *id);
    }
    world.drive();
    world.run(ms(8_000));
    let events = world.events.clone();
    let events_without_times: Vec<_> = events
        .iter()
        .map(|(_, id, kind)| (*id, kind.clone()))
        .collect();
    for id in ids {
        check_events(&events_without_times, id);
    }
    assert!(
        world.client.leases().is_empty(),
        "seed {seed}: {:?}",
        world.client
    );
    assert!(
        world
            .server
            .keys
            .values()
            .all(|(_, until)| until.is_none_or(|until| until <= world.now.as_micros())),
        "seed {seed}"
    );
    (events, world)
}

#[test]
fn unnecessary_calls_by_the_driver_have_no_effect() {
    for seed in 1..30 {
        let (events, world) = simulate(seed, DriverMode::MakesOnlyNecessaryCalls);
        // Even if the driver makes unnecessary calls, the client must send the same commands and
        // report the same events at the same times.
        let (events_again, world_again) = simulate(seed, DriverMode::MakesUnnecessaryCalls);
        assert_eq!(events, events_again, "seed {seed}");
        assert_eq!(world.server.log, world_again.server.log, "seed {seed}");
    }
}

#[test]
fn locks_stay_safe_if_the_driver_handles_output_late() {
    // `simulate` itself checks the rules, so this test needs no assertion.
    for seed in 1..80 {
        simulate(seed, DriverMode::DelayedOutput);
    }
}
