//! Tests of the minimum hold time (rule S6). During this time, nobody else can acquire the lock,
//! even if its holder has already released it.

use core::assert_matches;
use core::time::Duration;

use super::server::Server;
use super::world::{World, ms, timing};
use crate::config::{LeaseConfig, MAX_LEASE, Timing, Wait};
use crate::error::ConfigError;
use crate::leases::{EventKind, LeaseId, Options};
use crate::queries::{Answer, Query};

const MIN_HOLD: Duration = ms(60_000);

fn with_min_hold(lease: Duration) -> Timing {
    LeaseConfig::new(lease).min_hold(MIN_HOLD).build().unwrap()
}

fn on_each_server(test: impl Fn(World)) {
    for server in [Server::redis(), Server::valkey(), Server::old_redis()] {
        test(World::new(server));
    }
}

/// Returns the time until the key expires.
fn remaining_ttl(world: &World) -> Duration {
    let expires_at = world.server.keys[&b"lock:a"[..]].1.expect("a TTL");
    Duration::from_micros(expires_at - world.now.as_micros())
}

fn has_min_hold_placeholder(world: &mut World) -> bool {
    world
        .stored_token("a")
        .is_some_and(|token| token.starts_with("tn1:c:"))
}

fn last_event_kind(world: &World, id: LeaseId) -> EventKind {
    world
        .events_of(id)
        .last()
        .copied()
        .expect("an event")
        .clone()
}

#[test]
fn rule_s6_released_lock_stays_taken_until_minimum_hold_time_ends() {
    on_each_server(|mut world| {
        let id = world.acquire_and_assert_held("a", with_min_hold(ms(3_000)));
        world.run(ms(9_970));
        world.release(id);
        world.run(ms(50));
        assert_eq!(
            last_event_kind(&world, id),
            EventKind::Released { confirmed: true }
        );
        assert!(has_min_hold_placeholder(&mut world) && world.client.leases().is_empty());
        // The minimum hold time is 60 s, counted from the grant. Just over 10 s have passed, so
        // just under 50 s remain.
        let remaining_ttl = remaining_ttl(&world);
        assert!(
            remaining_ttl > ms(49_900) && remaining_ttl < ms(50_000),
            "{remaining_ttl:?}"
        );
        world.run(ms(50_000));
        assert_eq!(world.stored_token("a"), None);
    });
}

#[test]
fn rule_s6_lock_stays_taken_for_the_minimum_hold_time_after_its_guard_is_dropped() {
    on_each_server(|mut world| {
        let id = world.acquire_and_assert_held("a", with_min_hold(ms(3_000)));
        world.drop_guard(id);
        world.run(ms(50));
        assert!(has_min_hold_placeholder(&mut world));
        world.server.keys.clear();
        let id = world.acquire_and_assert_held("a", with_min_hold(ms(3_000)));
        world.run(MIN_HOLD);
        world.drop_guard(id);
        world.run(ms(50));
        assert_eq!(world.stored_token("a"), None);
    });
}

#[test]
fn rule_s6_released_lock_blocks_waiters_during_its_minimum_hold_time() {
    on_each_server(|mut world| {
        let id = world.acquire_and_assert_held("a", with_min_hold(ms(3_000)));
        world.release(id);
        world.run(ms(50));
        let single_attempt = world.acquire("a", with_min_hold(ms(3_000)), Wait::Now);
        world.run(ms(50));
        let EventKind::HeldByOther(holder) = last_event_kind(&world, single_attempt) else {
            panic!("{:?}", world.events_of(single_attempt))
        };
        assert!(holder.released_early && holder.label.as_deref() == Some("me"));
        assert!(holder.remaining > Some(ms(59_000)));
        assert!(std::format!("{holder}").ends_with("(already released, free in 60 s)"));
        let inspection = world.query(&Query::Inspect { name: b"a".into() });
        let waiter = world.acquire("a", with_min_hold(ms(3_000)), Wait::Forever);
        world.run(ms(50_000));
        let Ok(Answer::Inspected(Some(found))) = world.query_result(inspection).1 else {
            panic!("nothing")
        };
        assert!(found.released_early && found.label.as_deref() == Some("me"));
        assert!(!world.is_held(waiter));
        world.run(ms(10_000));
        assert!(world.is_held(waiter));
    });
}

#[test]
fn rule_s6_dropping_the_guard_of_a_lost_lock_respects_the_minimum_hold_time() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", with_min_hold(ms(3_000)));
    world.loses_all_bytes = true;
    world.run(ms(2_300));
    assert_matches!(last_event_kind(&world, id), EventKind::Lost { .. });
    world.loses_all_bytes = false;
    world.disconnect();
    world.run(ms(100));
    world.drop_guard(id);
    world.run(ms(50));
    assert!(has_min_hold_placeholder(&mut world));
}

#[test]
fn rule_s6_minimum_hold_time_does_not_apply_to_a_cancelled_request() {
    let mut world = World::new(Server::redis());
    world.run(ms(30));
    let id = world.acquire("a", with_min_hold(ms(3_000)), Wait::Forever);
    world.drop_guard(id);
    world.run(ms(50));
    assert_eq!(world.stored_token("a"), None);
}

#[test]
fn rule_s6_minimum_hold_does_not_apply_if_the_caller_never_received_the_lock() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", with_min_hold(ms(3_000)));
    world.client.leases_mut().cancel(world.now, id);
    world.run(ms(50));
    assert_eq!(world.stored_token("a"), None);
}

#[test]
fn rule_s3_early_release_does_not_overwrite_the_key_of_another_holder() {
    on_each_server(|mut world| {
        let id = world.acquire_and_assert_held("a", with_min_hold(ms(3_000)));
        world.server.put("lock:a", b"theirs", Some(1 << 40));
        world.release(id);
        world.run(ms(50));
        assert_matches!(last_event_kind(&world, id), EventKind::Lost { .. });
        assert_eq!(world.stored_token("a").as_deref(), Some("theirs"));
    });
}

#[test]
fn rule_s6_minimum_hold_keeps_the_old_token_if_the_server_is_out_of_memory() {
    on_each_server(|mut world| {
        let id = world.acquire_and_assert_held("a", with_min_hold(ms(3_000)));
        world.server.is_out_of_memory = true;
        world.release(id);
        world.run(ms(50));
        assert_eq!(
            last_event_kind(&world, id),
            EventKind::Released { confirmed: true }
        );
        assert!(!has_min_hold_placeholder(&mut world) && remaining_ttl(&world) > ms(59_000));
    });
}

#[test]
fn rule_s5_release_with_minimum_hold_is_retried_after_a_lost_reply() {
    on_each_server(|mut world| {
        let id = world.acquire_and_assert_held("a", with_min_hold(ms(3_000)));
        world.loses_replies = true;
        world.release(id);
        world.run(ms(5));
        assert!(has_min_hold_placeholder(&mut world));
        world.loses_replies = false;
        world.disconnect();
        world.run(ms(100));
        assert_eq!(
            last_event_kind(&world, id),
            EventKind::Released { confirmed: true }
        );
        assert!(has_min_hold_placeholder(&mut world) && remaining_ttl(&world) > ms(59_000));
    });
}

#[test]
fn rule_s5_minimum_hold_time_applies_after_an_unanswered_token_rotation() {
    on_each_server(|mut world| {
        let options = Options {
            rotate_token: true,
            ..Options::default()
        };
        let id = world.acquire_with(options, "a", with_min_hold(ms(3_000)), Wait::Forever);
        world.run(ms(30));
        for _ in 0..2 {
            world.client.leases_mut().renew_now(world.now, id);
            world.run(ms(5));
            world.loses_replies = true;
        }
        world.loses_replies = false;
        world.client.handle_disconnected(world.now);
        world.release(id);
        world.run(ms(300));
        assert_eq!(
            last_event_kind(&world, id),
            EventKind::Released { confirmed: true }
        );
        assert!(has_min_hold_placeholder(&mut world));
    });
}

#[test]
fn rule_s6_minimum_hold_script_is_sent_in_full_if_it_is_not_cached() {
    on_each_server(|mut world| {
        for _ in 0..2 {
            let id = world.acquire_and_assert_held("a", with_min_hold(ms(3_000)));
            world.server.cached_scripts.clear();
            world.release(id);
            world.run(ms(50));
            assert!(has_min_hold_placeholder(&mut world));
            world.server.keys.clear();
        }
    });
}

#[test]
fn rule_s11_minimum_hold_time_above_the_longest_lease_is_refused() {
    let too_long = LeaseConfig::new(ms(3_000)).min_hold(MAX_LEASE + ms(1));
    assert_eq!(
        too_long.build(),
        Err(ConfigError::MinHold(MAX_LEASE + ms(1)))
    );
    let longest = LeaseConfig::new(ms(3_000)).min_hold(MAX_LEASE).build();
    assert_eq!(longest.map(|timing| timing.min_hold()), Ok(MAX_LEASE));
    assert_eq!(timing(ms(3_000)).min_hold(), Duration::ZERO);
}

#[test]
fn rule_s6_abandoned_lock_expires_with_its_lease_despite_a_minimum_hold_time() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", with_min_hold(ms(3_000)));
    world.client.leases_mut().abandon(world.now, id);
    world.run(ms(50));
    assert!(!has_min_hold_placeholder(&mut world) && remaining_ttl(&world) <= ms(3_000));
}
