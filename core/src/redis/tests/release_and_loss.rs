//! Tests of how a lock ends, and of how lock names are encoded (rules S8, S9, S13 and S15).

use core::assert_matches;
use std::vec;

use super::server::Server;
use super::world::{ConnectResult, World, ms, timing};
use crate::config::{LeaseConfig, Wait};

use crate::lease::Cause;
use crate::leases::{EventKind, Holder};

#[test]
fn rule_s8_cleanup_continues_if_a_release_times_out() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(30_000)));
    world.loses_all_bytes = true;
    let requested_at = world.now;
    world.release(id);
    world.run(ms(6_000));
    assert_eq!(
        world.last_event(id),
        (
            requested_at + ms(5_000),
            &EventKind::Released { confirmed: false }
        )
    );
    world.loses_all_bytes = false;
    world.run(ms(12_000));
    assert_eq!(world.stored_token("a"), None);
    assert!(world.client.leases().is_empty());
}

#[test]
fn rule_s8_release_is_confirmed_after_a_reconnect_if_its_reply_was_lost() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(30_000)));
    world.loses_replies = true;
    world.release(id);
    world.run(ms(5));
    assert_eq!(world.stored_token("a"), None);
    world.loses_replies = false;
    world.disconnect();
    world.run(ms(50));
    assert_eq!(
        world.events_of(id).last(),
        Some(&&EventKind::Released { confirmed: true })
    );
}

#[test]
fn rule_s8_release_that_finds_no_key_reports_a_loss() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(30_000)));
    world.server.keys.clear();
    world.release(id);
    world.run(ms(5));
    assert_matches!(world.last_event(id).1, EventKind::Lost { lost, .. } if lost.cause == Cause::Gone);
}

#[test]
fn rule_s8_release_reports_a_loss_if_a_delayed_attempt_recreated_the_key() {
    let mut world = World::new(Server::redis());
    world.run(ms(30));
    // The connection closes while attempt 1 is on its way. The attempt reaches the server three
    // seconds later.
    world.delivery_delay_after_disconnect = Some(ms(3_000));
    world.latency = ms(2);
    let id = world.acquire("a", timing(ms(30_000)), Wait::Forever);
    world.disconnect();
    world.run(ms(50));
    assert!(world.is_held(id));
    // Delete the key. The first attempt arrives late and recreates it. The lock was free in
    // between, so the release must report a loss.
    world.server.keys.clear();
    world.run(ms(3_000));
    assert_eq!(
        world.stored_token("a").unwrap().rsplit('.').next(),
        Some("1")
    );
    world.release(id);
    world.run(ms(10));
    assert_matches!(world.last_event(id).1, EventKind::Lost { lost, .. } if lost.cause == Cause::Gone);
    assert_eq!(world.stored_token("a"), None);
}

#[test]
fn rule_s8_loss_event_names_the_new_holder() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
    let other_token = world.stored_token("a").unwrap().replace(":me.", ":you.");
    world.server.put("lock:a", other_token.as_bytes(), None);
    world.run(ms(700));
    let EventKind::Lost { by, .. } = world.last_event(id).1 else {
        panic!()
    };
    assert_eq!(by.as_deref(), Some("you"));
}

#[test]
fn rule_s8_loss_event_does_not_name_the_previous_holder() {
    let mut world = World::new(Server::redis());
    let now = world.now.as_micros();
    let other_token = b"tn1:p:1:you.0123456789abcdef0123456789abcdef.1";
    world.server.put("lock:a", other_token, Some(now + 100_000));
    let id = world.acquire("a", timing(ms(3_000)), Wait::Forever);
    world.run(ms(300));
    assert!(world.is_held(id));
    world.server.put("lock:a", b"foreign", None);
    world.run(ms(700));
    assert_matches!(world.last_event(id).1, EventKind::Lost { by: None, .. });
}

#[test]
fn rule_s8_release_after_expiry_is_reported_as_a_loss_and_cleaned_up() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
    world.pause(ms(2_900));
    world.client.leases_mut().release(world.now, id);
    world.run(ms(50));
    assert_matches!(world.last_event(id).1, EventKind::Lost { .. });
    // Although the lock is lost, the release still removes the token from the server. This
    // completes the cleanup, so the lease table is empty.
    assert!(world.client.leases().is_empty());
}

#[test]
fn rule_s13_names_with_special_bytes_get_distinct_keys() {
    let mut world = World::new(Server::redis());
    let names = ["a", "{a}", "%7Ba%7D", "a\r\nDEL x", " ", "\u{0}", "lock:a"];
    let ids: vec::Vec<_> = names
        .iter()
        .map(|name| world.acquire(name, timing(ms(30_000)), Wait::Now))
        .collect();
    world.run(ms(10));
    assert!(ids.into_iter().all(|id| world.is_held(id)));
    assert_eq!(world.server.keys.len(), names.len());
    assert!(world.server.keys.contains_key(&b"lock:%7Ba%7D"[..]));
}

#[test]
fn rule_s8_lock_is_reported_as_expired_if_its_release_arrives_too_late() {
    let mut world = World::new(Server::redis());
    let config = LeaseConfig::new(ms(3_000)).no_renew();
    let id = world.acquire_and_assert_held("a", config.build().unwrap());
    world.run(ms(1_800));
    // Delay the release command by 1.5 s, so that it reaches the server after the lease has
    // expired. Do not delay the reply.
    world.latency = ms(1_500);
    world.release(id);
    world.latency = ms(1);
    world.run(ms(1_600));
    let event = world.last_event(id).1;
    assert_matches!(event, EventKind::Lost { lost, .. } if matches!(lost.cause, Cause::Expired { .. }));
}

#[test]
fn rule_s15_lock_held_by_the_same_process_is_refused_without_a_command() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(30_000)));
    let log_len = world.server.log.len();
    let second_request = world.acquire("a", timing(ms(30_000)), Wait::Now);
    let remaining = world
        .client
        .leases()
        .lease(id)
        .unwrap()
        .valid_until()
        .unwrap()
        .saturating_since(world.now);
    // The key expires 3 s (the safety margin) after `valid_until`.
    let remaining = remaining + ms(3_000);
    assert_eq!(
        world.events_of(second_request),
        [&EventKind::HeldByOther(Holder::labelled(
            "me",
            Some(remaining)
        ))]
    );
    world.run(ms(10));
    assert_eq!(world.server.log.len(), log_len);
}

#[test]
fn rule_s9_max_hold_applies_even_if_the_last_renewal_waited_for_a_connection() {
    let timing = LeaseConfig::new(ms(3_000))
        .max_hold(ms(10_000))
        .build()
        .unwrap();
    let mut world = World::new(Server::redis());
    let id = world.acquire("a", timing, Wait::Forever);
    world.run(ms(30));
    let granted_at = world.events[0].0;
    // A renewal is due at 7.2 s. `max_hold` allows renewals only until 7.3 s, but the client has no
    // connection until 7.5 s.
    world.run_until(granted_at + ms(6_900));
    world.connect_result = ConnectResult::Refused;
    world.disconnect();
    world.run_until(granted_at + ms(7_500));
    world.connect_result = ConnectResult::Succeeds;
    world.run_until(granted_at + ms(10_001));
    assert!(!world.is_held(id));
    let (_, kind) = world.last_event(id);
    assert_matches!(kind, EventKind::Lost { lost, .. } if lost.stop_by <= granted_at + ms(10_000));
}
