//! Tests for rule S14: every new holder gets a larger fencing token.

use core::time::Duration;
use std::string::String;
use std::vec::Vec;

use super::server::{Server, StoredValue};
use super::world::{World, ms, timing};
use crate::commands::scripts::EXTEND_FENCE_COUNTER;
use crate::config::Wait;
use crate::error::{ConfigError, Failure, ServerError};
use crate::fence::{DAY_US, FenceFault, MAX_FENCE};
use crate::leases::{EventKind, LeaseId};
use crate::names::Names;
use crate::redis::RedisConfig;

const FENCE_COUNTER_KEY: &str = "lock:{lock:a}:fence";
const HOUR_US: u64 = 3_600_000_000;

/// Requests the lock with a fence above `fence_above`, and waits for the result.
fn acquire(world: &mut World, fence_above: u64) -> LeaseId {
    let id = world.acquire_with_fence(Some(fence_above), "a", timing(ms(30_000)), Wait::Forever);
    world.run(ms(300));
    id
}

fn fence_of(world: &World, id: LeaseId) -> u64 {
    match world.events_of(id).first() {
        Some(EventKind::Acquired {
            fence: Some(fence), ..
        }) => *fence,
        other => panic!("{other:?}"),
    }
}

/// Acquires and releases the lock. Returns its fence.
fn acquire_and_release(world: &mut World, fence_above: u64) -> u64 {
    let id = acquire(world, fence_above);
    let fence = fence_of(world, id);
    world.release(id);
    world.run(ms(50));
    fence
}

fn failure(world: &World, id: LeaseId) -> Failure {
    match world.events_of(id).last() {
        Some(EventKind::Failed(report)) => report.failure,
        other => panic!("{other:?}"),
    }
}

/// Returns the names of the logged commands, starting at `first_index`.
fn command_names(world: &World, first_index: usize) -> Vec<String> {
    let command_name =
        |(_, line): &(u64, String)| line.split(' ').next().unwrap_or_default().into();
    world.server.log[first_index..]
        .iter()
        .map(command_name)
        .collect()
}

#[test]
fn rule_s14_each_new_holder_gets_a_higher_fence_on_every_kind_of_server() {
    for server in [Server::redis(), Server::valkey(), Server::old_redis()] {
        let mut world = World::new(server);
        let mut previous_fence = 0;
        for _ in 0..5 {
            let fence = acquire_and_release(&mut world, 0);
            assert!(fence > previous_fence && fence > world.server.start_time_us);
            previous_fence = fence;
        }
    }
}

#[test]
fn rule_s14_fence_is_granted_with_the_lock_and_survives_renewals() {
    let mut world = World::with_notifications(Server::redis(), 1);
    world.run(ms(30));
    let log_len = world.server.log.len();
    let id = acquire(&mut world, 0);
    assert_eq!(command_names(&world, log_len)[0], "EVAL");
    assert!(world.stored_token("a").unwrap().starts_with("tn1:f:"));
    let stored_fence = world.server.get(world.now.as_micros(), FENCE_COUNTER_KEY);
    world.run(ms(60_000));
    assert!(world.is_held(id));
    assert_eq!(
        stored_fence,
        world.server.get(world.now.as_micros(), FENCE_COUNTER_KEY)
    );
    let digits = String::from_utf8(stored_fence.unwrap()).unwrap();
    assert_eq!(digits.parse(), Ok(fence_of(&world, id)));
    world.release(id);
    world.run(ms(50));
    // From now on, the client sends only the SHA of the script.
    let log_len = world.server.log.len();
    acquire(&mut world, 0);
    assert_eq!(command_names(&world, log_len)[0], "EVALSHA");
}

#[test]
fn rule_s14_fenced_and_unfenced_holders_exclude_each_other() {
    let mut world = World::new(Server::redis());
    for first in [None, Some(0)] {
        for second in [None, Some(0)] {
            let held_lock = world.acquire_with_fence(first, "a", timing(ms(3_000)), Wait::Forever);
            world.run(ms(50));
            // Copy the token of lock "a" to the key of lock "b", so that "b" appears to be held by
            // another process.
            let token = world.stored_token("a").unwrap();
            world.server.put("lock:b", token.as_bytes(), Some(1 << 40));
            let single_attempt =
                world.acquire_with_fence(second, "b", timing(ms(3_000)), Wait::Now);
            world.run(ms(50));
            let Some(EventKind::HeldByOther(holder)) =
                world.events_of(single_attempt).first().copied()
            else {
                panic!("{:?}", world.events_of(single_attempt))
            };
            assert_eq!(holder.label.as_deref(), Some("me"));
            assert!(holder.remaining.is_some());
            assert_eq!(world.stored_token("b"), Some(token));
            world.release(held_lock);
            world.run(ms(50));
        }
    }
}

#[test]
fn rule_s14_fence_still_grows_after_the_server_clock_steps_back() {
    let mut world = World::new(Server::redis());
    let fence_before = acquire_and_release(&mut world, 0);
    world.server.set_clock_back(HOUR_US);
    let fence_after = acquire_and_release(&mut world, 0);
    assert!(fence_after > fence_before && world.server.start_time_us < fence_before);
    // The fence counter has a TTL of more than a day. Even after the counter has expired, the next
    // fence is larger than the last one.
    let now = world.now.as_micros();
    let counter_lifetime_us = world.server.keys[FENCE_COUNTER_KEY.as_bytes()].1.unwrap() - now;
    assert!(counter_lifetime_us > DAY_US + HOUR_US - 60_000_000);
    world.server.keys.remove(FENCE_COUNTER_KEY.as_bytes());
    world.server.start_time_us += counter_lifetime_us;
    assert!(acquire_and_release(&mut world, 0) > fence_after);
}

#[test]
fn rule_s14_fence_continues_from_the_server_clock_after_data_loss() {
    let mut world = World::new(Server::redis());
    let fence_before = acquire_and_release(&mut world, 0);
    world.server.flush();
    world.run(ms(50));
    let fence_after = acquire_and_release(&mut world, 0);
    assert!(fence_after > fence_before);
    // If the server loses its data and its clock is set back, the next fence can be smaller. To
    // prevent this, the caller can request a fence above the last one.
    world.server.set_clock_back(HOUR_US);
    world.server.flush();
    assert!(acquire_and_release(&mut world, 0) < fence_after);
    assert!(acquire_and_release(&mut world, fence_after) > fence_after);
}

#[test]
fn rule_s14_nothing_is_written_if_the_fence_counter_or_the_lower_bound_is_invalid() {
    for (fence_above, counter, expected) in [
        (DAY_US * 2, None, FenceFault::FenceAboveTooHigh),
        (
            0,
            Some(StoredValue::Text(b"9007199254740991".to_vec())),
            FenceFault::CounterTooHigh,
        ),
        (
            0,
            Some(StoredValue::Text(b"12x".to_vec())),
            FenceFault::InvalidCounter,
        ),
        (0, Some(StoredValue::List), FenceFault::InvalidCounter),
    ] {
        let mut world = World::new(Server::redis());
        if let Some(counter) = counter {
            world
                .server
                .keys
                .insert(FENCE_COUNTER_KEY.into(), (counter, None));
        }
        let keys = world.server.keys.clone();
        let fence_above = match fence_above {
            0 => 0,
            distance => world.server.start_time_us + distance,
        };
        let id = acquire(&mut world, fence_above);
        assert_eq!(failure(&world, id), Failure::Fence(expected));
        // The request fails at once, after one attempt, and there is nothing to clean up.
        assert_eq!(world.server.count_commands_containing("EVAL"), 1);
        assert_eq!(world.server.keys, keys);
        assert!(world.client.leases().is_empty());
    }
}

#[test]
fn rule_s14_too_high_lower_bound_for_the_fence_is_refused_without_sending_a_command() {
    let mut world = World::new(Server::redis());
    let request = crate::leases::LeaseRequest {
        name: b"a",
        timing: timing(ms(3_000)),
        wait: Wait::Now,
        options: crate::leases::Options {
            fence_above: Some(MAX_FENCE),
            ..crate::leases::Options::default()
        },
        secret: [1; 16],
        requested_at_ms: 0,
    };
    let refused = world.client.leases_mut().acquire(world.now, &request);
    assert_eq!(refused, Err(ConfigError::FenceAbove(MAX_FENCE)));
    assert!(world.client.leases().is_empty());
}

#[test]
fn rule_s14_request_gets_a_new_fence_when_it_replaces_its_old_token() {
    let mut world = World::new(Server::redis());
    world.run(ms(30));
    world.loses_replies = true;
    let id = world.acquire_with_fence(Some(0), "a", timing(ms(30_000)), Wait::Forever);
    world.run(ms(800));
    let now = world.now.as_micros();
    let unused_fence =
        String::from_utf8(world.server.get(now, FENCE_COUNTER_KEY).unwrap()).unwrap();
    assert_eq!(
        world.stored_token("a").unwrap().rsplit('.').next(),
        Some("1")
    );
    world.loses_replies = false;
    world.disconnect();
    world.run(ms(100));
    assert!(world.is_held(id));
    // The server refused attempt 2, because the key had the token of attempt 1. Attempt 3 then
    // replaced this token.
    assert_eq!(
        world.stored_token("a").unwrap().rsplit('.').next(),
        Some("3")
    );
    let fence = fence_of(&world, id);
    assert!(fence > unused_fence.parse().unwrap());
    let now = world.now.as_micros();
    let counter = String::from_utf8(world.server.get(now, FENCE_COUNTER_KEY).unwrap());
    assert_eq!(counter.unwrap().parse(), Ok(fence));
}

#[test]
fn rule_s14_fence_stays_the_same_when_a_late_grant_is_renewed() {
    let mut world = World::new(Server::valkey());
    world.run(ms(30));
    let id = world.acquire_with_fence(Some(0), "a", timing(ms(1_000)), Wait::Forever);
    // The lock is valid for 900 ms (the lease minus the margin). After this pause, only 300 ms
    // remain.
    world.pause(ms(600));
    world.drive();
    assert!(world.events_of(id).is_empty());
    let now = world.now.as_micros();
    let counter = world.server.get(now, FENCE_COUNTER_KEY).unwrap();
    world.run(ms(10));
    let counter = String::from_utf8(counter).unwrap();
    assert_eq!(counter.parse(), Ok(fence_of(&world, id)));
    assert_eq!(world.server.count_commands_containing("IFEQ"), 1);
}

#[test]
fn rule_s14_token_and_fence_are_discarded_after_a_script_error() {
    let mut world = World::new(Server::redis());
    world.server.next_script_error = Some("ERR a fault after the write");
    let id = acquire(&mut world, 0);
    assert_eq!(failure(&world, id), Failure::Server(ServerError::Other));
    assert_eq!(world.stored_token("a"), None);
    let now = world.now.as_micros();
    let unused_fence =
        String::from_utf8(world.server.get(now, FENCE_COUNTER_KEY).unwrap()).unwrap();
    assert!(acquire_and_release(&mut world, 0) > unused_fence.parse().unwrap());
    // Now the server refuses the acquire script without executing it. The error does not tell the
    // client whether its token was written, so the client tries to delete the token anyway.
    let mut world = World::new(Server::redis());
    world.server.can_read_keys = false;
    let id = acquire(&mut world, 0);
    assert_eq!(failure(&world, id), Failure::Server(ServerError::NoPerm));
    assert_eq!(world.server.count_commands_containing("DELEX"), 1);
}

#[test]
fn rule_s14_script_is_sent_in_full_if_it_is_not_cached() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let first_fence = acquire_and_release(&mut world, 0);
    world.server.cached_scripts.clear();
    let log_len = world.server.log.len();
    let id = acquire(&mut world, 0);
    assert_eq!(command_names(&world, log_len)[..2], ["EVALSHA", "EVAL"]);
    assert!(fence_of(&world, id) > first_fence);
}

#[test]
fn rule_s14_fenced_waiter_is_notified_when_the_lock_is_free() {
    // The client does not poll, so only a notification can cause another attempt.
    let mut config = RedisConfig::new(Names::new("lock:", "me").unwrap());
    config.max_poll_interval = Duration::MAX;
    let mut world = World::with_config(config, Server::redis(), 1);
    let other_token = String::from("tn1:p:1:them.09090909090909090909090909090909.1");
    world
        .server
        .put("lock:a", other_token.as_bytes(), Some(1 << 40));
    let id = world.acquire_with_fence(Some(0), "a", timing(ms(30_000)), Wait::Forever);
    world.run(ms(50));
    let attempts = world.server.count_commands_containing("EVAL");
    world.server.remove("lock:a");
    world.run(ms(5));
    assert!(world.is_held(id));
    assert_eq!(world.server.count_commands_containing("EVAL"), attempts + 1);
}

#[test]
fn refused_extension_of_the_counter_costs_no_lock() {
    for error in ["NOPERM no", "OOM no memory", "WRONGTYPE no", "ERR no"] {
        let mut world = World::new(Server::redis());
        world.server.extension_error = error;
        let id = world.acquire_with_fence(Some(0), "a", timing(ms(1_800_000)), Wait::Forever);
        world.run(Duration::from_micros(10 * HOUR_US));
        let server = &world.server;
        assert_eq!(server.count_commands_containing(EXTEND_FENCE_COUNTER), 3);
        assert_eq!(server.count_commands_containing("HELLO"), 1, "{error}");
        assert!(world.is_held(id), "{error}: {:?}", world.events_of(id));
    }
}
