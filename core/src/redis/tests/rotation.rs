//! Tests of token rotation (assumption A5). If a process is copied while it holds a lock, only one
//! of the copies keeps the lock.

use core::time::Duration;
use std::string::String;
use std::vec::Vec;

use super::server::Server;
use super::world::{World, ms, timing};
use crate::config::Wait;
use crate::lease::Cause;
use crate::leases::{EventKind, LeaseId, Options};
use crate::names::Token;

const WITH_TOKEN_ROTATION: Options = Options {
    fence_above: None,
    fair_waiter_lease: None,
    max_waiters: None,
    sharing: crate::config::Sharing::Exclusive,
    rotate_token: true,
    replicas: None,
};

fn acquire(world: &mut World) -> LeaseId {
    acquire_with_options(world, WITH_TOKEN_ROTATION)
}

fn acquire_with_options(world: &mut World, options: Options) -> LeaseId {
    let id = world.acquire_with(options, "a", timing(ms(3_000)), Wait::Forever);
    world.run(ms(30));
    assert!(world.is_held(id), "{:?}", world.events_of(id));
    id
}

fn stored_token(world: &mut World) -> String {
    world.stored_token("a").expect("a value")
}

/// Runs the simulation for `span` and drops all replies during that time. Then closes the
/// connection.
fn lose_replies_then_disconnect(world: &mut World, span: Duration) {
    world.loses_replies = true;
    world.run(span);
    world.loses_replies = false;
    world.disconnect();
}

fn renew(world: &mut World, id: LeaseId) {
    world.client.leases_mut().renew_now(world.now, id);
    world.run(ms(5));
}

/// Runs two clients against the same server until `span` has passed.
fn run_both_clients(first: &mut World, second: &mut World, span: Duration) {
    let end = first.now.max(second.now) + span;
    while first.now < end {
        first.run(ms(1));
        core::mem::swap(&mut first.server, &mut second.server);
        second.run_until(first.now);
        core::mem::swap(&mut first.server, &mut second.server);
    }
}

fn loss_cause(world: &World, id: LeaseId) -> Cause {
    match world.events_of(id).last() {
        Some(EventKind::Lost { lost, .. }) => lost.cause,
        other => panic!("{other:?}"),
    }
}

#[test]
fn assumption_a5_every_renewal_writes_a_new_token_on_every_server() {
    for server in [Server::redis(), Server::valkey(), Server::old_redis()] {
        let mut world = World::new(server);
        let id = acquire(&mut world);
        let mut seen_tokens = Vec::new();
        for _ in 0..10 {
            let token = stored_token(&mut world);
            assert!(!seen_tokens.contains(&token));
            seen_tokens.push(token);
            renew(&mut world, id);
        }
        // Each token must have a new random part, so that a copy of the process cannot predict the
        // next token.
        let secret = |token: &String| token.rsplit('.').nth(1).map(String::from);
        assert_ne!(secret(&seen_tokens[1]), secret(&seen_tokens[2]));
        let held_since = |token: &String| Token::parse(token.as_bytes()).unwrap().requested_at_ms;
        assert_eq!(held_since(&seen_tokens[0]), held_since(&seen_tokens[9]));
        assert!(world.is_held(id));
        world.release(id);
        world.run(ms(50));
        assert_eq!(world.stored_token("a"), None);
        let events = world.events_of(id);
        assert_eq!(
            events.last(),
            Some(&&EventKind::Released { confirmed: true })
        );
    }
}

#[test]
fn assumption_a5_token_stays_the_same_without_rotation() {
    let mut world = World::new(Server::redis());
    let id = acquire_with_options(&mut world, Options::default());
    let token_before = stored_token(&mut world);
    world.run(ms(10_000));
    assert!(world.is_held(id));
    assert_eq!(stored_token(&mut world), token_before);
}

#[test]
fn assumption_a5_if_a_process_is_cloned_only_one_copy_keeps_the_lock_after_a_renewal() {
    for server in [Server::redis(), Server::valkey(), Server::old_redis()] {
        let mut original = World::new(server);
        let id = acquire(&mut original);
        original.run(ms(2_000));
        let mut copy = original.clone_process();
        // Until the next renewal, both processes hold the lock.
        assert!(original.is_held(id) && copy.is_held(id));
        run_both_clients(&mut original, &mut copy, ms(700));
        assert_ne!(original.is_held(id), copy.is_held(id));
        let (winner, loser) = if original.is_held(id) {
            (&original, &copy)
        } else {
            (&copy, &original)
        };
        assert_eq!(loss_cause(loser, id), Cause::Replaced);
        let is_after_grant = |kind: &&EventKind| !matches!(kind, EventKind::Acquired { .. });
        assert_eq!(winner.events_of(id).into_iter().find(is_after_grant), None);
        // The process that has lost the lock drops its guard. This must not delete the key of the
        // other process.
        let copy_has_lost = original.is_held(id);
        match copy_has_lost {
            true => copy.client.leases_mut().drop_guard(copy.now, id),
            false => original.drop_guard(id),
        }
        run_both_clients(&mut original, &mut copy, ms(5_000));
        assert!(original.stored_token("a").is_some());
        assert!(if copy_has_lost {
            original.is_held(id)
        } else {
            copy.is_held(id)
        });
    }
}

#[test]
fn assumption_a5_cloned_processes_do_not_accept_each_others_tokens() {
    for server in [Server::redis(), Server::valkey(), Server::old_redis()] {
        let mut original = World::new(server);
        let id = acquire(&mut original);
        // The server executes a renewal that writes a new token, but the reply is lost. Then the
        // test clones the process. The next tokens of the two processes have the same attempt
        // number, and differ only in their random part.
        original.loses_replies = true;
        original.client.leases_mut().renew_now(original.now, id);
        original.run(ms(5));
        original.loses_replies = false;
        let mut copy = original.clone_process();
        original.disconnect();
        run_both_clients(&mut original, &mut copy, ms(900));
        assert_ne!(original.is_held(id), copy.is_held(id));
        let loser = if original.is_held(id) {
            &mut copy
        } else {
            &mut original
        };
        assert_eq!(loss_cause(loser, id), Cause::Replaced);
        loser.client.leases_mut().drop_guard(loser.now, id);
        run_both_clients(&mut original, &mut copy, ms(3_000));
        assert!(original.is_held(id) || copy.is_held(id));
        assert!(original.stored_token("a").is_some());
    }
}

#[test]
fn assumption_a5_lock_survives_if_the_reply_to_a_token_rotation_is_lost() {
    for server in [Server::redis(), Server::valkey(), Server::old_redis()] {
        let mut world = World::new(server);
        let id = acquire(&mut world);
        renew(&mut world, id);
        let token_before = stored_token(&mut world);
        world.loses_replies = true;
        renew(&mut world, id);
        let unanswered_token = stored_token(&mut world);
        assert_ne!(unanswered_token, token_before);
        let valid_until = world.client.leases().lease(id).unwrap().valid_until();
        world.loses_replies = false;
        world.disconnect();
        world.run(ms(50));
        assert!(world.is_held(id));
        assert_ne!(stored_token(&mut world), unanswered_token);
        assert!(world.client.leases().lease(id).unwrap().valid_until() > valid_until);
        world.run(ms(5_000));
        assert!(world.is_held(id));
    }
}

#[test]
fn assumption_a5_lock_survives_if_a_token_rotation_never_reaches_the_server() {
    let mut world = World::new(Server::redis());
    let id = acquire(&mut world);
    world.loses_all_bytes = true;
    world.client.leases_mut().renew_now(world.now, id);
    world.run(ms(5));
    world.loses_all_bytes = false;
    world.disconnect();
    world.run(ms(5_000));
    assert!(world.is_held(id));
}

#[test]
fn rule_s3_outdated_token_of_the_same_lock_counts_as_another_holder() {
    let mut world = World::new(Server::redis());
    let id = acquire(&mut world);
    renew(&mut world, id);
    // After a renewal, put the previous token back into the key. In production, only a copy of the
    // process, such as one in a cloned virtual machine, could write this token.
    let old_token = stored_token(&mut world);
    renew(&mut world, id);
    world
        .server
        .put("lock:a", old_token.as_bytes(), Some(1 << 40));
    renew(&mut world, id);
    assert_eq!(loss_cause(&world, id), Cause::Replaced);
    world.drop_guard(id);
    world.run(ms(50));
    assert_eq!(world.stored_token("a"), Some(old_token));
}

#[test]
fn rule_s6_release_deletes_the_key_at_any_stage_of_a_token_rotation() {
    for server in [Server::redis(), Server::valkey(), Server::old_redis()] {
        for case in 0..4 {
            let mut world = World::new(server.clone());
            let id = acquire(&mut world);
            match case {
                // A renewal that writes a new token is in flight, and the server will execute it.
                0 => world.client.leases_mut().renew_now(world.now, id),
                // The server executed the token rotation, but the reply was lost.
                1 => {
                    world.loses_replies = true;
                    renew(&mut world, id);
                    world.loses_replies = false;
                    world.client.handle_disconnected(world.now);
                }
                // The client sent several renewals that write a new token, and got no reply to any
                // of them.
                2 => {
                    lose_replies_then_disconnect(&mut world, ms(900));
                    world.loses_replies = true;
                    world.run(ms(100));
                    world.loses_replies = false;
                    world.client.handle_disconnected(world.now);
                }
                // The renewal that writes a new token has not been sent yet.
                _ => {
                    world.max_bytes_per_write = 0;
                    world.client.leases_mut().renew_now(world.now, id);
                }
            }
            world.drive();
            world.max_bytes_per_write = usize::MAX;
            world.release(id);
            world.run(ms(600));
            assert_eq!(world.stored_token("a"), None, "{case}");
            let events = world.events_of(id);
            let released = EventKind::Released { confirmed: true };
            assert_eq!(events.last(), Some(&&released), "{case}");
            assert!(world.client.leases().is_empty());
        }
    }
}

#[test]
fn rule_s7_lock_with_token_rotation_survives_if_the_server_is_out_of_memory() {
    for server in [Server::valkey(), Server::old_redis()] {
        let mut world = World::new(server);
        let id = acquire(&mut world);
        world.run(ms(1_000));
        world.server.is_out_of_memory = true;
        let token_before = stored_token(&mut world);
        world.run(ms(8_000));
        assert!(world.is_held(id));
        // A server that is out of memory refuses `SET`, so the client keeps the old token.
        assert_eq!(stored_token(&mut world), token_before);
        world.server.is_out_of_memory = false;
        world.run(ms(2_000));
        assert!(world.is_held(id));
        assert_ne!(stored_token(&mut world), token_before);
    }
}

#[test]
fn rule_s7_renewals_keep_the_old_token_if_random_bytes_are_unavailable() {
    let mut world = World::new(Server::redis());
    let id = acquire(&mut world);
    world.run(ms(1_000));
    let entropy = world.entropy.take();
    let token_before = stored_token(&mut world);
    world.run(ms(5_000));
    assert!(world.is_held(id));
    assert_eq!(stored_token(&mut world), token_before);
    world.entropy = entropy;
    world.run(ms(1_000));
    assert_ne!(stored_token(&mut world), token_before);
}

#[test]
fn rule_s7_unanswered_token_rotations_are_limited_during_a_long_outage() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_with(WITH_TOKEN_ROTATION, "a", timing(ms(300_000)), Wait::Forever);
    world.run(ms(30));
    for _ in 0..20 {
        world.loses_replies = true;
        renew(&mut world, id);
        world.loses_replies = false;
        world.client.handle_disconnected(world.now);
        world.loses_replies = true;
        world.run(ms(1_500));
        let attempts = world
            .client
            .leases()
            .lease(id)
            .unwrap()
            .attempts_to_clean_up()
            .as_slice();
        assert!(attempts.len() <= 6, "{attempts:?}");
        world.loses_replies = false;
        world.client.handle_disconnected(world.now);
    }
    world.run(ms(3_000));
    assert!(world.is_held(id));
    world.release(id);
    world.run(ms(50));
    assert_eq!(world.stored_token("a"), None);
}

#[test]
fn assumption_a5_lock_survives_an_unanswered_token_rotation_without_read_permission() {
    let mut world = World::new(Server::valkey());
    world.server.can_read_keys = false;
    let id = acquire(&mut world);
    renew(&mut world, id);
    for _ in 0..3 {
        world.loses_replies = true;
        renew(&mut world, id);
        world.loses_replies = false;
        world.disconnect();
        world.run(ms(100));
        assert!(world.is_held(id));
    }
    world.run(ms(3_000));
    assert!(world.is_held(id));
    world.server.remove("lock:a");
    renew(&mut world, id);
    assert_eq!(loss_cause(&world, id), Cause::Gone);
}

#[test]
fn assumption_a5_client_with_notifications_keeps_the_lock_after_an_unanswered_token_rotation() {
    let mut world = World::with_notifications(Server::redis(), 1);
    let id = acquire(&mut world);
    world.loses_replies = true;
    renew(&mut world, id);
    world.loses_replies = false;
    world.disconnect();
    world.run(ms(20));
    assert!(world.is_held(id));
    let now = world.now;
    world.client.leases_mut().renew_now(now, id);
    world.run(ms(20));
    assert!(world.is_held(id));
    assert_eq!(world.events_of(id).len(), 1);
}

#[test]
fn rule_s14_token_rotation_keeps_the_fence() {
    let mut world = World::new(Server::redis());
    let options = Options {
        fence_above: Some(0),
        ..WITH_TOKEN_ROTATION
    };
    let id = acquire_with_options(&mut world, options);
    let counter = "lock:{lock:a}:fence";
    let counter_before = world.server.get(world.now.as_micros(), counter);
    for _ in 0..3 {
        let token_before = stored_token(&mut world);
        renew(&mut world, id);
        let token = stored_token(&mut world);
        assert!(token.starts_with("tn1:f:") && token != token_before);
    }
    assert_eq!(
        world.server.get(world.now.as_micros(), counter),
        counter_before
    );
}

#[test]
fn rule_s8_force_release_is_recognized_after_a_token_rotation() {
    use crate::queries::Query;
    let mut world = World::new(Server::redis());
    let id = acquire(&mut world);
    renew(&mut world, id);
    world.query(&Query::ForceRelease { name: b"a".into() });
    world.run(ms(1_000));
    assert_eq!(loss_cause(&world, id), Cause::Forced);
}
