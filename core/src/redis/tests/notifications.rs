//! Tests of how the server notifies waiters and holders, and of how the client polls without
//! notifications.

use core::assert_matches;
use core::time::Duration;
use std::format;
use std::string::String;
use std::vec::Vec;

use super::server::{Server, StoredValue};
use super::world::{World, ms, timing};
use crate::config::{LeaseConfig, Timing, Wait};
use crate::lease::Cause;
use crate::leases::{EventKind, LeaseId, Options};
use crate::names::{Names, Token};
use crate::redis::{ConnectionEvent, NoNotifications, RedisConfig};
use crate::time::Tick;

const LEASE: Duration = ms(30_000);
const KEY: &str = "lock:a";

fn other_token() -> Vec<u8> {
    Token::new("them", 1, &[9; 16], 1).as_bytes().to_vec()
}

/// Stores the token of another client, which then holds the lock until `expires_at`.
fn give_lock_to_other_client(server: &mut Server, expires_at: Tick) {
    server.put(KEY, &other_token(), Some(expires_at.as_micros()));
}

/// Returns a simulation in which another client holds the lock. One request waits for a
/// notification and does not poll.
fn world_with_waiter() -> (World, LeaseId) {
    let mut config = RedisConfig::new(Names::new("lock:", "me").unwrap());
    config.max_poll_interval = Duration::MAX;
    let mut world = World::with_config(config, Server::redis(), 1);
    let expires_at = world.now + LEASE * 100;
    give_lock_to_other_client(&mut world.server, expires_at);
    let id = world.acquire("a", timing(LEASE), Wait::Forever);
    world.run(ms(1_000));
    assert!(world.events_of(id).is_empty());
    (world, id)
}

/// Acquires the lock, and waits until the client has subscribed to its key.
fn hold_and_subscribe(world: &mut World, timing: Timing) -> LeaseId {
    let id = world.acquire_and_assert_held("a", timing);
    world.run(ms(100));
    assert!(world.server.subscribed_keys.contains(KEY.as_bytes()));
    id
}

/// Returns the time at which the lock was acquired.
fn acquired_at(world: &World, id: LeaseId) -> Option<Tick> {
    let events = world
        .events
        .iter()
        .filter(|(_, event_id, _)| *event_id == id);
    let mut acquired = events.filter(|(.., kind)| matches!(kind, EventKind::Acquired { .. }));
    acquired.next().map(|(tick, ..)| *tick)
}

fn reasons_for_polling(world: &World) -> Vec<&NoNotifications> {
    let reasons = world
        .connection_events
        .iter()
        .filter_map(|(_, event)| match event {
            ConnectionEvent::NoNotifications(reason) => Some(reason),
            _ => None,
        });
    reasons.collect()
}

#[test]
fn rule_s9_notified_waiter_gets_a_freed_lock_within_one_and_a_half_round_trips() {
    let (mut world, id) = world_with_waiter();
    let freed_at = world.now;
    world.server.remove(KEY);
    world.run(ms(100));
    assert_eq!(acquired_at(&world, id), Some(freed_at + world.latency * 3));
}

#[test]
fn rule_s9_waiter_notices_a_release_made_just_before_it_subscribes() {
    for command in ["SET", "CLIENT", "PTTL"] {
        let mut config = RedisConfig::new(Names::new("lock:", "me").unwrap());
        config.max_poll_interval = Duration::MAX;
        let mut world = World::with_config(config, Server::redis(), 1);
        let expires_at = world.now + LEASE * 100;
        give_lock_to_other_client(&mut world.server, expires_at);
        world.run(ms(5));
        world.server.delete_key_after_command = Some((command, KEY));
        let id = world.acquire("a", timing(LEASE), Wait::Forever);
        world.run(ms(20));
        assert!(acquired_at(&world, id).is_some(), "freed after {command}");
    }
}

#[test]
fn rule_s9_waiter_on_an_old_server_notices_a_release_that_happens_just_before_it_subscribes() {
    for command in ["SET", "GET", "PTTL"] {
        let mut config = RedisConfig::new(Names::new("lock:", "me").unwrap());
        config.max_poll_interval = Duration::MAX;
        let server = Server {
            supports_nx_get: false,
            supports_ifeq: false,
            ..Server::redis()
        };
        let mut world = World::with_config(config, server, 1);
        let first = world.acquire_and_assert_held("b", timing(LEASE));
        world.release(first);
        world.run(ms(5));
        let expires_at = world.now + LEASE * 100;
        give_lock_to_other_client(&mut world.server, expires_at);
        world.server.delete_key_after_command = Some((command, KEY));
        let id = world.acquire("a", timing(LEASE), Wait::Forever);
        world.run(ms(20));
        assert!(acquired_at(&world, id).is_some(), "freed after {command}");
    }
}

#[test]
fn rule_s9_waiter_is_notified_again_after_another_client_takes_the_lock_first() {
    let (mut world, id) = world_with_waiter();
    for _ in 0..5 {
        // The key is deleted, and another client takes the lock before the waiter's attempt
        // arrives.
        world.server.remove(KEY);
        world.run(world.latency * 3 / 2);
        let expires_at = world.now + LEASE * 100;
        world
            .server
            .change_keys_and_notify(|server| give_lock_to_other_client(server, expires_at));
        world.run(ms(200));
        assert_eq!(acquired_at(&world, id), None);
    }
    let freed_at = world.now;
    world.server.remove(KEY);
    world.run(ms(100));
    assert_eq!(acquired_at(&world, id), Some(freed_at + world.latency * 3));
}

#[test]
fn rule_s9_waiter_sends_three_commands_each_time_the_holder_renews() {
    let (mut world, id) = world_with_waiter();
    // So many notifications in a row are no sign of a full tracking table.
    for _ in 0..200 {
        let log_len = world.server.log.len();
        let expires_at = world.now + LEASE * 200;
        world
            .server
            .change_keys_and_notify(|server| give_lock_to_other_client(server, expires_at));
        world.run(ms(100));
        assert_eq!(world.server.log.len() - log_len, 3);
    }
    assert!(reasons_for_polling(&world).is_empty());
    world.server.remove(KEY);
    world.run(ms(100));
    assert!(acquired_at(&world, id).is_some());
}

#[test]
fn rule_s9_waiter_gets_a_free_lock_right_after_reconnecting() {
    let (mut world, id) = world_with_waiter();
    world.disconnect();
    world.server.remove(KEY);
    let disconnected_at = world.now;
    world.run(ms(500));
    assert!(acquired_at(&world, id).unwrap() < disconnected_at + ms(50));
}

#[test]
fn rule_s9_waiter_subscribes_again_after_a_reconnect() {
    let (mut world, id) = world_with_waiter();
    for _ in 0..3 {
        world.disconnect();
        world.run(ms(500));
    }
    assert_eq!(acquired_at(&world, id), None);
    let freed_at = world.now;
    world.server.remove(KEY);
    world.run(ms(100));
    assert_eq!(acquired_at(&world, id), Some(freed_at + world.latency * 3));
}

#[test]
fn rule_s9_flushing_the_database_notifies_the_waiter() {
    let (mut world, id) = world_with_waiter();
    let flushed_at = world.now;
    world.server.flush();
    world.run(ms(100));
    assert_eq!(
        acquired_at(&world, id),
        Some(flushed_at + world.latency * 3)
    );
}

#[test]
fn rule_s9_waiter_retries_when_the_key_expires_even_without_a_notification() {
    for is_notified in [true, false] {
        let mut world = World::with_notifications(Server::redis(), 1);
        let expires_at = world.now + ms(900);
        give_lock_to_other_client(&mut world.server, expires_at);
        let id = world.acquire("a", timing(LEASE), Wait::Forever);
        world.run(ms(100));
        if !is_notified {
            world.server.subscribed_keys.clear();
        }
        world.run(ms(2_000));
        let delay = acquired_at(&world, id)
            .unwrap()
            .saturating_since(expires_at);
        assert!(delay <= ms(10), "{delay:?}");
        assert!(reasons_for_polling(&world).is_empty());
    }
}

#[test]
fn rule_s9_only_the_first_local_waiter_makes_an_attempt_when_the_lock_is_free() {
    let (mut world, first) = world_with_waiter();
    let others: Vec<_> = (0..50)
        .map(|_| world.acquire("a", timing(LEASE), Wait::Forever))
        .collect();
    world.run(ms(1_000));
    let log_len = world.server.log.len();
    world.server.remove(KEY);
    world.run(ms(100));
    assert_eq!(world.server.log.len() - log_len, 1);
    assert!(acquired_at(&world, first).is_some());
    assert!(others.iter().all(|id| world.events_of(*id).is_empty()));
}

#[test]
fn rule_s9_client_polls_more_often_after_a_missed_notification() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let expires_at = world.now + LEASE * 100;
    give_lock_to_other_client(&mut world.server, expires_at);
    let id = world.acquire("a", timing(LEASE), Wait::Forever);
    world.run(ms(1_000));
    // The server, or a proxy, forgets the subscription.
    world.server.subscribed_keys.clear();
    let freed_at = world.now;
    world.server.remove(KEY);
    world.run(ms(11_000));
    assert!(acquired_at(&world, id).unwrap() <= freed_at + ms(10_010));
    assert_eq!(
        reasons_for_polling(&world),
        [&NoNotifications::MissedNotification]
    );
    world.release(id);
    world.run(ms(10));
    let expires_at = world.now + LEASE * 100;
    give_lock_to_other_client(&mut world.server, expires_at);
    let id = world.acquire("a", timing(LEASE), Wait::Forever);
    world.run(ms(3_000));
    let freed_at = world.now;
    world.server.remove(KEY);
    world.run(ms(1_000));
    assert!(acquired_at(&world, id).unwrap() <= freed_at + ms(410));
    assert_eq!(
        reasons_for_polling(&world),
        [&NoNotifications::MissedNotification]
    );
}

#[test]
fn rule_s9_all_waiters_try_again_when_the_client_switches_to_polling() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let expires_at = (world.now + LEASE * 100).as_micros();
    let keys = Vec::from_iter((0..20).map(|number| format!("lock:{number}")));
    let mut ids = Vec::new();
    for key in &keys {
        world.server.put(key, &other_token(), Some(expires_at));
        ids.push(world.acquire(&key["lock:".len()..], timing(LEASE), Wait::Forever));
    }
    world.run(ms(1_000));
    // A server with a full tracking table drops subscriptions. With `NOLOOP`, it does not tell the
    // client whose command caused this.
    world.server.subscribed_keys.clear();
    for key in &keys {
        world.server.remove(key);
    }
    world.run(ms(11_000));
    let times = || ids.iter().map(|id| acquired_at(&world, *id).unwrap());
    assert!(times().max().unwrap() <= times().min().unwrap() + ms(10));
}

#[test]
fn rule_s9_notification_that_arrives_during_a_poll_does_not_count_as_missed() {
    for seed in 0..200 {
        let mut world = World::with_notifications(Server::redis(), seed);
        let expires_at = world.now + LEASE * 100;
        give_lock_to_other_client(&mut world.server, expires_at);
        let id = world.acquire("a", timing(LEASE), Wait::Forever);
        // The test deletes the key while the client waits for a reply.
        while world.server.count_commands_containing("SET") < 2 {
            let read_count = world.server.count_commands_containing("PTTL");
            world.run(world.latency / 4);
            if world.client.unanswered_count() > 0
                && read_count == 1
                && world.server.count_commands_containing("SET") == 1
            {
                world.server.remove(KEY);
                break;
            }
            assert!(world.now < expires_at);
        }
        world.run(ms(1_000));
        assert!(acquired_at(&world, id).is_some());
        assert!(reasons_for_polling(&world).is_empty(), "seed {seed}");
    }
}

#[test]
fn rule_s9_waiter_makes_a_last_attempt_even_without_a_notification() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let expires_at = world.now + LEASE * 100;
    give_lock_to_other_client(&mut world.server, expires_at);
    let requested_at = world.now;
    let id = world.acquire("a", timing(LEASE), Wait::For(ms(5_000)));
    world.run(ms(6_000));
    let (at, kind) = world.last_event(id);
    assert_eq!(at, requested_at + ms(5_000));
    assert_matches!(kind, EventKind::TimedOut(holder) if holder.label.as_deref() == Some("them"));
    let last_attempt = world
        .server
        .log
        .iter()
        .rev()
        .find(|(_, line)| line.starts_with("SET"));
    assert!(last_attempt.unwrap().0 > (requested_at + ms(4_900)).as_micros());
}

#[test]
fn client_reports_once_that_it_gets_no_notifications_and_then_polls() {
    for (server, reason) in [
        (
            Server {
                tracking_error: Some("ERR unknown subcommand 'TRACKING'"),
                ..Server::redis()
            },
            NoNotifications::Refused("ERR unknown subcommand 'TRACKING'".into()),
        ),
        (Server::old_redis(), NoNotifications::NoResp3),
        (
            Server {
                can_read_keys: false,
                ..Server::redis()
            },
            NoNotifications::NoPermission,
        ),
    ] {
        let mut world = World::with_notifications(server, 1);
        let expires_at = world.now + LEASE * 100;
        give_lock_to_other_client(&mut world.server, expires_at);
        let id = world.acquire("a", timing(LEASE), Wait::Forever);
        world.run(ms(3_000));
        world.disconnect();
        world.run(ms(3_000));
        assert_eq!(reasons_for_polling(&world), [&reason]);
        let freed_at = world.now;
        world.server.remove(KEY);
        world.run(ms(500));
        assert!(
            acquired_at(&world, id).unwrap() <= freed_at + ms(410),
            "{reason}"
        );
    }
}

#[test]
fn polling_only_client_does_not_subscribe_to_notifications() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(LEASE));
    world.run(ms(7_000));
    assert!(world.is_held(id) && reasons_for_polling(&world).is_empty());
    assert_eq!(
        world.server.count_commands_containing("CLIENT")
            + world.server.count_commands_containing("PTTL"),
        0
    );
}

// ---- holders ----

/// Returns when and why the lock was lost, and the label of the client that caused the loss.
fn reported_loss(world: &World, id: LeaseId) -> (Tick, Cause, Option<&str>) {
    match world.last_event(id) {
        (at, EventKind::Lost { lost, by }) => (at, lost.cause, by.as_deref()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn holder_learns_of_a_deleted_key_within_two_round_trips() {
    for renewal_count in 0..3 {
        for renews in [true, false] {
            let mut world = World::with_notifications(Server::redis(), 1);
            let mut config = LeaseConfig::new(LEASE);
            if !renews {
                config = config.no_renew();
            }
            let id = hold_and_subscribe(&mut world, config.build().unwrap());
            world.run(ms(6_000 * renewal_count));
            let deleted_at = world.now;
            world.server.remove(KEY);
            world.run(ms(100));
            assert_eq!(
                reported_loss(&world, id),
                (deleted_at + world.latency * 3, Cause::Gone, None)
            );
        }
    }
}

#[test]
fn holder_learns_who_replaced_its_key() {
    let mut world = World::with_notifications(Server::valkey(), 1);
    let id = hold_and_subscribe(&mut world, timing(LEASE));
    let replaced_at = world.now;
    world
        .server
        .change_keys_and_notify(|server| give_lock_to_other_client(server, replaced_at + LEASE));
    world.run(ms(100));
    let reported_at = replaced_at + world.latency * 3;
    assert_eq!(
        reported_loss(&world, id),
        (reported_at, Cause::Replaced, Some("them"))
    );
}

#[test]
fn holder_subscribes_again_shortly_after_its_last_renewal() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let id = world.acquire_and_assert_held("a", timing(LEASE));
    for _ in 0..5 {
        world.client.leases_mut().renew_now(world.now, id);
        world.run(ms(10));
    }
    // During a quick series of renewals, the client does not subscribe to the key. It subscribes
    // once, shortly after the last renewal.
    assert_eq!(world.server.count_commands_containing("CACHING"), 0);
    world.run(ms(100));
    assert_eq!(world.server.count_commands_containing("CACHING"), 1);
    assert!(world.server.subscribed_keys.contains(KEY.as_bytes()));
    // Only the client's own renewals changed the key, so the client has no reason to check for a
    // force release.
    assert_eq!(world.server.count_commands_containing("forced"), 0);
    world.server.remove(KEY);
    world.run(ms(10));
    assert_eq!(reported_loss(&world, id).1, Cause::Gone);
}

#[test]
fn renewals_and_the_reads_after_them_are_sent_in_batches() {
    let mut world = World::with_notifications(Server::redis(), 1);
    world.latency = Duration::from_micros(50);
    // Each lock is renewed about once a second, at another moment than the others.
    for number in 0..200 {
        world.acquire(&format!("{number}"), timing(ms(5_000)), Wait::Forever);
        world.run(ms(5));
    }
    world.run(ms(200));
    world.server.log.clear();
    world.run(ms(1_000));
    assert!(world.server.count_commands_containing("CACHING") >= 200);
    let mut arrival_times = Vec::from_iter(world.server.log.iter().map(|(at, _)| at));
    arrival_times.dedup();
    assert!(arrival_times.len() <= 70, "{}", arrival_times.len());
}

#[test]
fn notification_about_an_unchanged_token_does_not_end_the_lock() {
    let mut world = World::with_notifications(Server::valkey(), 1);
    let id = hold_and_subscribe(&mut world, timing(LEASE));
    for _ in 0..5 {
        // Another client extends the TTL of the key. The token stays the same.
        world.server.change_keys_and_notify(|server| {
            let entry = server.keys.get_mut(KEY.as_bytes()).unwrap();
            entry.1 = entry.1.map(|expires_at| expires_at + 1_000_000);
        });
        world.run(ms(10));
        assert!(world.is_held(id));
    }
    assert_eq!(world.server.count_commands_containing("SET"), 1);
    // The client continues to renew the lock, and stays subscribed to the key.
    world.run(ms(7_000));
    assert_eq!(world.server.count_commands_containing("SET"), 2);
    world.server.remove(KEY);
    world.run(ms(10));
    assert_eq!(reported_loss(&world, id).1, Cause::Gone);
}

#[test]
fn lock_is_lost_if_its_key_changes_type() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let id = hold_and_subscribe(&mut world, timing(LEASE));
    world.server.change_keys_and_notify(|server| {
        server.keys.insert(KEY.into(), (StoredValue::List, None));
    });
    world.run(ms(10));
    assert_eq!(reported_loss(&world, id).1, Cause::Replaced);
}

#[test]
fn lock_without_renewals_is_checked_after_a_reconnect() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let id =
        world.acquire_and_assert_held("a", LeaseConfig::new(LEASE).no_renew().build().unwrap());
    world.disconnect();
    world.run(ms(500));
    assert!(world.is_held(id));
    world.server.remove(KEY);
    world.run(ms(10));
    assert_eq!(reported_loss(&world, id).1, Cause::Gone);
}

#[test]
fn renew_now_works_while_the_key_is_being_checked() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let id = hold_and_subscribe(&mut world, timing(LEASE));
    world.server.change_keys_and_notify(|server| {
        let entry = server.keys.get_mut(KEY.as_bytes()).unwrap();
        entry.1 = entry.1.map(|expires_at| expires_at + 1_000_000);
    });
    world.run(world.latency * 3 / 2);
    world.client.leases_mut().renew_now(world.now, id);
    let event_count_before = world.events.len();
    world.run(ms(10));
    assert!(world.is_held(id));
    let events = &world.events[event_count_before..];
    assert_matches!(events, [(.., EventKind::Renewed { .. })]);
}

// ---- force release ----

/// Does what a force release does: deletes the key, and records who released the lock.
fn force_release(server: &mut Server, released_by: &str) {
    let (StoredValue::Text(token), expires_at) = server.keys[KEY.as_bytes()].clone() else {
        panic!("no text");
    };
    let marker = [released_by.as_bytes(), b".", &token].concat();
    server.put(&format!("lock:{{{KEY}}}:forced"), &marker, expires_at);
    server.remove(KEY);
}

#[test]
fn holder_learns_who_force_released_its_lock() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let id = hold_and_subscribe(&mut world, timing(LEASE));
    force_release(&mut world.server, "admin");
    let released_at = world.now;
    world.run(ms(10));
    let reported_at = released_at + world.latency * 3;
    assert_eq!(
        reported_loss(&world, id),
        (reported_at, Cause::Forced, Some("admin"))
    );
}

#[test]
fn renewals_and_releases_also_detect_a_force_release() {
    for is_release in [false, true] {
        for server in [Server::redis(), Server::old_redis()] {
            let mut world = World::new(server);
            let id = world.acquire_and_assert_held("a", timing(LEASE));
            force_release(&mut world.server, "admin");
            let deadline = world.now + ms(7_000);
            if is_release {
                world.release(id);
            }
            let mut not_held_since = None;
            while world.now < deadline && world.events_of(id).len() < 2 {
                world.run(world.latency / 2);
                if !world.is_held(id) {
                    not_held_since.get_or_insert(world.now);
                }
            }
            let (at, cause, by) = reported_loss(&world, id);
            assert_eq!((cause, by), (Cause::Forced, Some("admin")));
            // As soon as the client learns that the key is gone, the lock no longer counts as held.
            // The client reports the loss later, when it knows the cause.
            assert!(not_held_since.unwrap() < at);
        }
    }
}

#[test]
fn earlier_force_release_is_not_blamed_for_a_later_loss() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let first = hold_and_subscribe(&mut world, timing(LEASE));
    force_release(&mut world.server, "admin");
    world.run(ms(10));
    world.drop_guard(first);
    let second = hold_and_subscribe(&mut world, timing(LEASE));
    world.server.remove(KEY);
    world.run(ms(10));
    assert_eq!(reported_loss(&world, second).1, Cause::Gone);
}

#[test]
fn loss_is_reported_even_if_its_cause_cannot_be_read() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(LEASE));
    world.server.remove(KEY);
    world.client.leases_mut().renew_now(world.now, id);
    // Close the connection after the client has seen that the key is gone, but before it has found
    // out why.
    world.run(world.latency * 5 / 2);
    assert!(!world.is_held(id) && world.events_of(id).len() == 1);
    world.disconnect();
    assert_eq!(reported_loss(&world, id).1, Cause::Gone);
}

#[test]
fn rule_s7_no_lock_is_lost_while_the_server_is_briefly_a_replica() {
    let mut world = World::with_notifications(Server::redis(), 1);
    world.sends_replies_separately = true;
    let ids: Vec<_> = ["a", "b", "c"]
        .map(|name| world.acquire_and_assert_held(name, timing(LEASE)))
        .into();
    world.server.command_error = Some("READONLY You can't write against a read only replica.");
    world.client.leases_mut().renew_now(world.now, ids[0]);
    for _ in 0..10 {
        world.run(ms(1_000));
    }
    let has_failed_renewal = world
        .events
        .iter()
        .any(|(.., kind)| matches!(kind, EventKind::RenewalFailed(_)));
    assert!(has_failed_renewal);
    world.server.command_error = None;
    world.run(ms(3_000));
    for id in ids {
        let lease = world.client.leases().lease(id).unwrap();
        assert!(world.is_held(id), "{lease:?} {:?}", world.client.deadline());
        let valid_until = lease.valid_until().unwrap();
        assert!(valid_until > world.now + LEASE * 8 / 10);
    }
}

#[test]
fn reply_to_an_unsent_command_does_not_extend_the_lease() {
    let mut world = World::with_notifications(Server::valkey(), 1);
    let id = world.acquire_and_assert_held("a", timing(LEASE));
    let valid_until = world.client.leases().lease(id).unwrap().valid_until();
    // Block the transport. The client queues two commands to read the key, but cannot send them.
    world.max_bytes_per_write = 0;
    world.run(ms(200));
    // A reply arrives although no command was sent. The client must not mistake it for the reply to
    // a queued command.
    let reply = b"+OK\r\n";
    world.client.receive_buffer()[..reply.len()].copy_from_slice(reply);
    world.client.received(world.now, reply.len());
    world.drive();
    assert!(!world.client.is_up());
    assert_eq!(
        world.client.leases().lease(id).unwrap().valid_until(),
        valid_until
    );
}

#[test]
fn renew_now_respects_max_hold_while_the_key_is_being_checked() {
    let mut world = World::with_notifications(Server::valkey(), 1);
    let config = LeaseConfig::new(LEASE).max_hold(ms(40_000));
    let id = world.acquire_and_assert_held("a", config.build().unwrap());
    world.run(ms(24_000));
    let renewal_count = world.server.count_commands_containing("SET");
    world.server.change_keys_and_notify(|server| {
        let entry = server.keys.get_mut(KEY.as_bytes()).unwrap();
        entry.1 = entry.1.map(|expires_at| expires_at + 1_000);
    });
    world.run(world.latency * 3 / 2);
    world.client.leases_mut().renew_now(world.now, id);
    world.run(ms(10));
    assert_eq!(world.server.count_commands_containing("SET"), renewal_count);
    let last_event = &world.events.last().unwrap().2;
    assert_matches!(last_event, EventKind::RenewalFailed(_));
}

#[test]
fn rule_s7_reconnect_delay_grows_even_if_the_replica_answers_reads() {
    for (notifications, check) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut config = RedisConfig::new(Names::new("lock:", "me").unwrap());
        (config.notifications, config.check_server_settings) = (notifications, check);
        let mut world = World::with_config(config, Server::valkey(), 1);
        // Below, the client requests "c" as a fair lock. Each attempt to acquire it sends both a
        // write and a read. The server acts as a replica, so it refuses the write but answers the
        // read.
        world.acquire_and_assert_held("a", timing(LEASE));
        world.acquire("b", timing(LEASE), Wait::Forever);
        let fair_options = Options {
            fair_waiter_lease: Some(LEASE),
            ..Options::default()
        };
        world.server.is_read_only = true;
        world.acquire_with(fair_options, "c", timing(LEASE), Wait::Forever);
        world.disconnect();
        world.run(LEASE * 2);
        assert!(
            world.connect_attempts < 200,
            "{} dials",
            world.connect_attempts
        );
    }
}

#[test]
fn rule_s9_client_falls_back_to_polling_if_pttl_is_denied() {
    for seed in 0..50 {
        let server = Server {
            denies_pttl_command: true,
            ..Server::redis()
        };
        let mut world = World::with_notifications(server, seed);
        let expires_at = world.now + LEASE * 100;
        give_lock_to_other_client(&mut world.server, expires_at);
        world.run(ms(5));
        let id = world.acquire("a", timing(LEASE), Wait::Forever);
        while world.server.count_commands_containing("PTTL lock") < 1 {
            world.run(world.latency / 4);
        }
        world.run(world.latency);
        let freed_at = world.now;
        world.server.remove(KEY);
        world.run(ms(15_000));
        assert!(acquired_at(&world, id).unwrap() <= freed_at + ms(410));
        assert_eq!(
            reasons_for_polling(&world),
            [&NoNotifications::NoPermission]
        );
    }
}

#[test]
fn missing_read_permission_for_one_lock_does_not_affect_other_requests() {
    let mut world = World::new(Server {
        denies_get_command: true,
        ..Server::redis()
    });
    let id =
        world.acquire_and_assert_held("a", LeaseConfig::new(LEASE).no_renew().build().unwrap());
    world.disconnect();
    world.run(ms(500));
    assert!(world.is_held(id));
    let expires_at = world.now + LEASE;
    world
        .server
        .put("lock:b", &other_token(), Some(expires_at.as_micros()));
    let single_attempt = world.acquire("b", timing(LEASE), Wait::Now);
    world.run(ms(100));
    let (_, kind) = world.last_event(single_attempt);
    assert_matches!(kind, EventKind::HeldByOther(holder) if holder.label.as_deref() == Some("them"));
}

#[test]
fn client_deletes_its_key_on_the_primary_even_if_a_replica_did_not_have_it() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let id =
        world.acquire_and_assert_held("a", LeaseConfig::new(LEASE).no_renew().build().unwrap());
    world.disconnect();
    // The client reconnects to a replica that does not have the key yet.
    let keys = core::mem::take(&mut world.server.keys);
    world.server.is_read_only = true;
    world.run(ms(500));
    assert_eq!(reported_loss(&world, id).1, Cause::Gone);
    world.disconnect();
    world.server.keys = keys;
    world.server.is_read_only = false;
    world.run(ms(500));
    world.drop_guard(id);
    world.run(ms(500));
    assert_eq!(world.stored_token("a"), None);
}

#[test]
fn force_release_is_recognized_for_any_label() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let id = hold_and_subscribe(&mut world, timing(LEASE));
    force_release(&mut world.server, "ops.tn1:x");
    world.run(ms(10));
    assert_eq!(reported_loss(&world, id).1, Cause::Forced);
    assert_eq!(reported_loss(&world, id).2, Some("ops.tn1:x"));
}

#[test]
fn rule_s9_zero_max_poll_interval_does_not_cause_a_busy_loop() {
    let mut config = RedisConfig::new(Names::new("lock:", "me").unwrap());
    config.max_poll_interval = Duration::ZERO;
    let mut world = World::with_config(config, Server::redis(), 1);
    let expires_at = world.now + LEASE * 100;
    give_lock_to_other_client(&mut world.server, expires_at);
    world.acquire("a", timing(LEASE), Wait::Forever);
    world.run(ms(10_000));
    assert!(world.server.log.len() < 300, "{}", world.server.log.len());
}

#[test]
fn rule_s9_client_polls_if_the_tracking_table_of_the_server_is_full() {
    // The server can track only one key. When the client subscribes to a second key, the server
    // drops the first subscription and reports the first key as changed.
    for is_holder in [false, true] {
        let mut world = World::with_notifications(Server::redis(), 1);
        world.latency = Duration::from_micros(50);
        world.server.max_subscriptions = 1;
        let log_len = world.server.log.len();
        if is_holder {
            world.acquire_and_assert_held("a", timing(LEASE));
            world.acquire_and_assert_held("b", timing(LEASE));
        } else {
            let expires_at = (world.now + LEASE * 100).as_micros();
            world.server.put("lock:a", &other_token(), Some(expires_at));
            world.server.put("lock:b", &other_token(), Some(expires_at));
            world.acquire("a", timing(LEASE), Wait::Forever);
            world.acquire("b", timing(LEASE), Wait::Forever);
        }
        world.run(ms(5_000));
        assert_eq!(
            reasons_for_polling(&world),
            [&NoNotifications::TrackingTableFull]
        );
        let early_command_count = world.server.log.len() - log_len;
        assert!(early_command_count < 1_000, "{early_command_count}");
        let log_len = world.server.log.len();
        world.run(ms(5_000));
        let later_command_count = world.server.log.len() - log_len;
        // Holders send only their renewals. Waiters poll about every 200 ms.
        assert!(
            later_command_count <= if is_holder { 10 } else { 200 },
            "{later_command_count}"
        );
        assert_eq!(
            reasons_for_polling(&world),
            [&NoNotifications::TrackingTableFull]
        );
    }
}

#[test]
fn rule_s9_notifications_resume_after_the_server_was_busy() {
    for reconnects in [false, true] {
        let (mut world, id) = world_with_waiter();
        let held_lock = world.acquire("b", timing(ms(9_000)), Wait::Forever);
        world.run(ms(200));
        world.server.command_error = Some("BUSY Redis is busy running a script.");
        if reconnects {
            world.disconnect();
        }
        world.run(ms(5_000));
        world.server.command_error = None;
        // The holder subscribes again at its next renewal, and the waiter at its next attempt.
        world.run(ms(3_000));
        assert!(world.is_held(held_lock) && world.events_of(id).is_empty());
        assert!(reasons_for_polling(&world).is_empty());
        let freed_at = world.now;
        world.server.remove(KEY);
        world.server.remove("lock:b");
        world.run(ms(10));
        let expected_at = freed_at + world.latency * 3;
        assert_eq!(acquired_at(&world, id), Some(expected_at), "{reconnects}");
        assert_eq!(reported_loss(&world, held_lock).1, Cause::Gone);
    }
}

#[test]
fn rule_s9_expected_notifications_are_not_mistaken_for_a_full_tracking_table() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let names: Vec<String> = (0..200).map(|number| format!("n{number}")).collect();
    let ids: Vec<LeaseId> = names
        .iter()
        .map(|name| world.acquire(name, timing(LEASE), Wait::Forever))
        .collect();
    world.run(ms(5));
    // Redis sometimes keeps an expired key until a command accesses it. An attempt to acquire a
    // lock can therefore delete the previous holder's key, which causes a notification. Simulate
    // this notification for every lock.
    for name in &names {
        let notification = format!(">2\r\n$10\r\ninvalidate\r\n*1\r\n+lock:{name}\r\n");
        world
            .server
            .unsent_notifications
            .extend(notification.into_bytes());
    }
    world.release(ids[0]);
    world.run(ms(2_000));
    // Somebody flushes a database that contains none of the locks. The server still notifies all
    // clients.
    world
        .server
        .unsent_notifications
        .extend(b">2\r\n$10\r\ninvalidate\r\n_\r\n");
    world.release(ids[1]);
    world.run(ms(2_000));
    assert!(ids[2..].iter().all(|id| world.is_held(*id)));
    assert!(reasons_for_polling(&world).is_empty());
    // Now change only the TTLs of the keys. The client gets notifications, but finds the same
    // tokens. No key has expired and there was no flush, so the client concludes that the server
    // has no room to track more keys. It starts to poll.
    world.server.change_keys_and_notify(|server| {
        for (_, expires_at) in server.keys.values_mut() {
            *expires_at = expires_at.map(|expires_at| expires_at + 1);
        }
    });
    world.run(ms(2_000));
    assert_eq!(
        reasons_for_polling(&world),
        [&NoNotifications::TrackingTableFull]
    );
}

#[test]
fn rule_s9_flush_of_another_database_keeps_notifications_on_despite_late_replies() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let ids: Vec<LeaseId> = (0..200)
        .map(|number| world.acquire(&format!("n{number}"), timing(LEASE), Wait::Forever))
        .collect();
    world.run(ms(2_000));

    // Each holder reads its key after the flush, and gets the reply 1.2 s later.
    world.latency = ms(600);
    world
        .server
        .unsent_notifications
        .extend(b">2\r\n$10\r\ninvalidate\r\n_\r\n");
    world.release(ids[0]);
    world.run(ms(4_000));

    assert!(ids[1..].iter().all(|id| world.is_held(*id)));
    assert_eq!(reasons_for_polling(&world), [] as [&NoNotifications; 0]);
}

#[test]
fn lock_is_lost_if_its_key_becomes_a_list_right_after_the_grant() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let id =
        world.acquire_and_assert_held("a", LeaseConfig::new(LEASE).no_renew().build().unwrap());
    world
        .server
        .keys
        .insert(KEY.into(), (StoredValue::List, None));
    world.run(ms(110));
    assert_eq!(reported_loss(&world, id).1, Cause::Replaced);
}

#[test]
fn is_held_is_false_as_soon_as_the_client_sees_that_the_key_is_gone() {
    let mut world = World::with_notifications(Server::redis(), 1);
    world.sends_replies_separately = true;
    let id = world.acquire_and_assert_held("a", timing(LEASE));
    world.server.subscribed_keys.clear();
    world.server.remove(KEY);
    world.client.leases_mut().renew_now(world.now, id);
    world.run(world.latency * 2);
    // The client knows that the key is gone, but does not know the cause yet.
    let is_no_longer_held = |kind: &EventKind| matches!(kind, EventKind::NoLongerHeld);
    assert_eq!(
        world
            .events
            .iter()
            .filter(|(.., kind)| is_no_longer_held(kind))
            .count(),
        1
    );
    assert!(!world.is_held(id) && world.events_of(id).len() == 1);
    world.run(ms(10));
    assert_eq!(reported_loss(&world, id).1, Cause::Gone);
}

#[test]
fn foreign_value_of_any_size_counts_as_another_holder() {
    for server in [Server::redis(), Server::old_redis()] {
        let mut world = World::with_notifications(server, 1);
        let held_lock = world.acquire_and_assert_held("a", timing(ms(6_000)));
        world.server.put(KEY_C, &other_token(), None);
        world
            .server
            .put("lock:b", &std::vec![b'x'; 3_000_000], None);
        let waiter = world.acquire("c", timing(LEASE), Wait::Forever);
        let single_attempt = world.acquire("b", timing(LEASE), Wait::Now);
        world.run(ms(20_000));
        let (_, kind) = world.last_event(single_attempt);
        assert_matches!(kind, EventKind::HeldByOther(holder) if holder.label.is_none());
        assert!(world.is_held(held_lock) && world.events_of(waiter).is_empty());
        assert_eq!(world.connect_attempts, 1);
        // Another client replaces the token of a held lock with a long value.
        let lost_lock = world.acquire_and_assert_held("d", timing(LEASE));
        world
            .server
            .change_keys_and_notify(|server| server.put("lock:d", &std::vec![b'x'; 300_000], None));
        world.client.leases_mut().renew_now(world.now, lost_lock);
        world.run(ms(100));
        assert_eq!(reported_loss(&world, lost_lock).1, Cause::Replaced);
    }
}

const KEY_C: &str = "lock:c";

/// The key of a shared lock is a sorted set. The client cannot read this key as a string, so it
/// does not know the holder.
#[test]
fn exclusive_request_treats_a_shared_lock_as_held() {
    for is_fenced in [false, true] {
        for server in [Server::redis(), Server::valkey(), Server::old_redis()] {
            let mut world = World::with_notifications(server, 1);
            let expires_at = (world.now + LEASE).as_micros();
            let shared_lock_value = (StoredValue::SortedSet, Some(expires_at));
            world.server.keys.insert(KEY.into(), shared_lock_value);
            let fence = is_fenced.then_some(0);
            let single_attempt = world.acquire_with_fence(fence, "a", timing(LEASE), Wait::Now);
            world.run(ms(100));
            let EventKind::HeldByOther(holder) = world.last_event(single_attempt).1 else {
                panic!("{:?}", world.last_event(single_attempt))
            };
            assert_eq!(holder.label, None);
            assert!(
                holder
                    .remaining
                    .is_some_and(|remaining| remaining > LEASE / 2)
            );
        }
    }
}
