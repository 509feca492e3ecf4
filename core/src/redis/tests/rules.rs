//! Tests for the safety rules. The name of each test begins with the number of its rule.

use core::assert_matches;
use core::time::Duration;
use std::string::ToString;
use std::vec;

use super::server::Server;
use super::world::{ConnectResult, World, ms, timing};
use crate::config::Wait;
use crate::error::{ConnectionFault, Failure, ServerError};
use crate::lease::Cause;
use crate::leases::{EventKind, Holder, Options};

#[test]
fn rule_s1_validity_starts_when_the_command_is_sent() {
    let mut world = World::new(Server::redis());
    world.latency = ms(50);
    world.run(ms(300));
    let requested_at = world.now;
    let id = world.acquire("a", timing(ms(10_000)), Wait::Forever);
    world.run(ms(100));
    assert_eq!(
        world.events_of(id),
        [&EventKind::Acquired {
            valid_until: requested_at + ms(9_000),
            fence: None,
        }]
    );
    // The key expires 1.05 s after `valid_until`: 1 s of safety margin, plus 50 ms for the command
    // to reach the server.
    assert_eq!(
        world.server.keys.values().next().unwrap().1,
        Some((requested_at + ms(10_050)).as_micros())
    );
}

#[test]
fn rule_s1_send_time_is_taken_just_before_the_first_byte_leaves() {
    let mut world = World::new(Server::redis());
    world.run(ms(30));
    world.max_bytes_per_write = 0;
    let id = world.acquire("a", timing(ms(10_000)), Wait::Forever);
    // The transport first accepts no bytes, then a single byte, and then all remaining bytes.
    world.run(ms(700));
    world.max_bytes_per_write = 1;
    let first_byte_at = world.now;
    world.drive();
    world.max_bytes_per_write = usize::MAX;
    world.run(ms(5));
    assert_eq!(
        world.events_of(id),
        [&EventKind::Acquired {
            valid_until: first_byte_at + ms(9_000),
            fence: None,
        }]
    );
}

#[test]
fn rule_s1_loss_is_reported_before_the_key_expires() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
    let sent_at = world
        .client
        .leases()
        .lease(id)
        .unwrap()
        .valid_until()
        .unwrap()
        - ms(2_700);
    world.loses_all_bytes = true;
    world.run(ms(5_000));
    let (lost_at, kind) = world.last_event(id);
    // The client reports the loss after two thirds of the lease. The holder then has until
    // `stop_by` to stop its work.
    assert_eq!(lost_at, sent_at + ms(2_000));
    let EventKind::Lost { lost, by: None } = kind else {
        panic!("{kind:?}")
    };
    assert_eq!(
        lost.cause,
        Cause::Expired {
            late_by: Duration::ZERO
        }
    );
    assert_eq!(lost.stop_by, sent_at + ms(2_700));
    assert!(!world.is_held(id));
}

#[test]
fn rule_s2_buffered_reply_does_not_revive_an_expired_lock() {
    let mut world = World::new(Server::valkey());
    let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
    // While the process is paused, the server executes a renewal. The pause is longer than the
    // lease.
    world.run(ms(560));
    let renewal_count = world.server.count_commands_containing("IFEQ");
    while world.server.count_commands_containing("IFEQ") == renewal_count {
        world.run(Duration::from_micros(100));
    }
    world.pause(ms(3_500));
    world.drive();
    let (_, kind) = world.last_event(id);
    assert_matches!(kind, EventKind::Lost { lost, .. } if matches!(lost.cause, Cause::Expired { .. }));
    assert!(!world.is_held(id));
}

#[test]
fn rule_s7_key_that_expired_during_a_pause_is_reported_as_expired() {
    let mut world = World::new(Server::valkey());
    let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
    // The process sends a renewal and is then paused. The lease expires before the renewal reaches
    // the server. The reply arrives while the process is still paused.
    world.latency = ms(4_000);
    world.run(ms(700));
    world.pause(ms(9_000));
    assert_eq!(world.stored_token("a"), None);
    world.drive();
    let (_, kind) = world.last_event(id);
    assert_matches!(kind, EventKind::Lost { lost, .. } if matches!(lost.cause, Cause::Expired { .. }));
}

#[test]
fn rule_s2_buffered_replies_are_read_before_a_lock_is_given_up() {
    let mut world = World::new(Server::valkey());
    let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
    world.run(ms(520));
    let renewal_count = world.server.count_commands_containing("IFEQ");
    while world.server.count_commands_containing("IFEQ") == renewal_count {
        world.run(Duration::from_micros(100));
    }
    // The reply to a renewal arrives while the client is paused. Without that reply, the client
    // would give up the lock at 2.0 s. The client resumes between 2.0 s and `valid_until` (2.7 s).
    // It must read the reply first, and keep the lock.
    world.pause(ms(1_700));
    world.drive();
    assert!(world.is_held(id), "{:?}", world.events_of(id));
    world.run(ms(10_000));
    assert!(world.is_held(id));
}

#[test]
fn rule_s3_client_does_not_write_a_key_that_was_deleted_or_replaced() {
    for server in [Server::redis(), Server::valkey(), Server::old_redis()] {
        let mut world = World::new(server);
        let (gone, changed) = (
            world.acquire_and_assert_held("gone", timing(ms(3_000))),
            world.acquire_and_assert_held("changed", timing(ms(3_000))),
        );
        world.server.keys.remove(&b"lock:gone"[..]);
        world.server.put("lock:changed", b"foreign", None);
        world.run(ms(1_000));
        let loss_cause = |id| match world.last_event(id).1 {
            EventKind::Lost { lost, .. } => lost.cause,
            other => panic!("{other:?}"),
        };
        assert_eq!(loss_cause(gone), Cause::Gone);
        assert_eq!(loss_cause(changed), Cause::Replaced);
        world.drop_guard(gone);
        world.drop_guard(changed);
        world.run(ms(5_000));
        assert_eq!(
            (world.stored_token("gone"), world.stored_token("changed")),
            (None, Some("foreign".to_string()))
        );
        assert!(world.client.leases().is_empty());
    }
}

#[test]
fn rule_s4_release_cancels_an_unsent_renewal() {
    let mut world = World::new(Server::valkey());
    let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
    world.max_bytes_per_write = 0;
    world.client.leases_mut().renew_now(world.now, id);
    world.drive();
    world.client.leases_mut().release(world.now, id);
    assert!(!world.is_held(id));
    world.max_bytes_per_write = usize::MAX;
    world.run(ms(100));
    assert_eq!(world.server.count_commands_containing(" IFEQ "), 0);
    assert_eq!(
        world.server.log.last().unwrap().1.split(' ').next(),
        Some("DELIFEQ")
    );
    assert_eq!(
        world.events_of(id).last(),
        Some(&&EventKind::Released { confirmed: true })
    );
}

#[test]
fn rule_s4_unsent_renewal_is_not_sent_after_release_drop_or_abandon() {
    // Each iteration ends the lock in a different way: release, drop or abandon. The test then
    // calls `poll_output` itself, to see which bytes the client would send next.
    for ending in 0..3 {
        let mut world = World::new(Server::valkey());
        let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
        world.max_bytes_per_write = 0;
        world.client.leases_mut().renew_now(world.now, id);
        world.drive();
        match ending {
            0 => world.client.leases_mut().release(world.now, id),
            1 => world.client.leases_mut().drop_guard(world.now, id),
            _ => world.client.leases_mut().abandon(world.now, id),
        }
        let output = loop {
            match world.client.poll_output(world.now) {
                crate::redis::Output::Lease(_) => {}
                crate::redis::Output::Transmit(bytes) => break bytes.to_vec(),
                _ => break vec![],
            }
        };
        let text = std::string::String::from_utf8_lossy(&output).into_owned();
        assert_eq!(
            text.starts_with("*3\r\n$7\r\nDELIFEQ"),
            ending < 2,
            "{text}"
        );
        assert!(!text.contains("SET"), "{text}");
    }
}

#[test]
fn rule_s4_renew_now_on_an_expired_lock_cancels_an_earlier_unsent_renewal() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
    world.max_bytes_per_write = 0;
    world.client.leases_mut().renew_now(world.now, id);
    world.drive();
    // Simulate a pause that lasts beyond `valid_until`. Then request a renewal before the driver
    // handles the timeout.
    world.now = world.now + ms(2_800);
    world.client.leases_mut().renew_now(world.now, id);
    let mut is_lost = false;
    loop {
        match world.client.poll_output(world.now) {
            crate::redis::Output::Lease(event) => {
                is_lost |= matches!(event.kind, EventKind::Lost { .. })
            }
            crate::redis::Output::Transmit(bytes) => {
                panic!("{} after the loss", bytes.escape_ascii())
            }
            _ => break,
        }
    }
    assert!(is_lost);
}

#[test]
fn rule_s4_partly_sent_renewal_is_completed_before_the_release() {
    let mut world = World::new(Server::valkey());
    let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
    world.max_bytes_per_write = 1;
    world.client.leases_mut().renew_now(world.now, id);
    // The transport accepts only one byte.
    let _ = world.client.poll_output(world.now);
    world.client.handle_transmitted(world.now, 1);
    world.max_bytes_per_write = usize::MAX;
    // The simulated server never received the first byte of the renewal, so it cannot parse the
    // renewal. Check the client's output directly instead.
    world.client.leases_mut().release(world.now, id);
    let crate::redis::Output::Transmit(bytes) = world.client.poll_output(world.now) else {
        panic!()
    };
    let text = std::string::String::from_utf8_lossy(bytes).into_owned();
    assert!(
        text.starts_with("8\r\n$3\r\nSET") && text.contains("*3\r\n$7\r\nDELIFEQ"),
        "{text}"
    );
}

#[test]
fn rule_s4_key_of_a_lost_lock_is_not_deleted_before_the_guard_is_dropped() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
    world.loses_replies = true;
    world.run(ms(2_050));
    assert_matches!(world.last_event(id).1, EventKind::Lost { .. });
    world.loses_replies = false;
    let log_len = world.server.log.len();
    world.run(ms(400));
    // The client has reconnected, but must not delete the key yet. The caller still has its guard,
    // so its work may still be running.
    assert!(
        world.server.log[log_len..]
            .iter()
            .all(|(_, line)| line.starts_with("HELLO")),
        "{:?}",
        &world.server.log[log_len..]
    );
    assert!(world.stored_token("a").is_some());
    world.drop_guard(id);
    world.run(ms(10));
    assert_eq!(world.stored_token("a"), None);
    assert!(world.client.leases().is_empty());
}

#[test]
fn rule_s5_validity_restarts_when_the_token_of_an_unanswered_attempt_is_replaced() {
    let mut world = World::new(Server::valkey());
    world.run(ms(30));
    world.loses_replies = true;
    let id = world.acquire("a", timing(ms(30_000)), Wait::Forever);
    world.run(ms(800));
    assert_eq!(
        world.stored_token("a").unwrap().rsplit('.').next(),
        Some("1")
    );
    world.loses_replies = false;
    world.disconnect();
    world.run(ms(100));
    assert!(world.is_held(id));
    // The server refused attempt 2, because the key had the token of attempt 1. Attempt 3 then
    // wrote its own token and restarted the TTL.
    assert_eq!(
        world.stored_token("a").unwrap().rsplit('.').next(),
        Some("3")
    );
    let (_, replaced_at) = *world
        .server
        .log
        .iter()
        .find(|(_, line)| line.contains("IFEQ"))
        .map(|(tick, line)| (line, tick))
        .as_ref()
        .unwrap();
    let valid_until = world
        .client
        .leases()
        .lease(id)
        .unwrap()
        .valid_until()
        .unwrap()
        .as_micros();
    assert!(valid_until <= replaced_at + 27_000_000 && valid_until > replaced_at + 26_900_000);
    assert_eq!(
        world.server.keys.values().next().unwrap().1,
        Some(replaced_at + 30_000_000)
    );
}

#[test]
fn rule_s5_request_does_not_mistake_the_token_of_another_request_for_its_own() {
    let mut world = World::new(Server::redis());
    world.acquire_and_assert_held("a", timing(ms(30_000)));
    // Copy the token of lock "a" to the key of lock "b". A request for "b" must not mistake this
    // token for its own.
    let token = world.stored_token("a").unwrap();
    world.server.put("lock:b", token.as_bytes(), None);
    let id = world.acquire("b", timing(ms(30_000)), Wait::Now);
    world.run(ms(10));
    assert_eq!(
        world.events_of(id),
        [&EventKind::HeldByOther(Holder::labelled("me", None))]
    );
    assert_eq!(world.stored_token("b"), Some(token));
}

#[test]
fn rule_s5_late_release_from_a_dead_connection_does_not_delete_a_new_lock() {
    let mut world = World::new(Server::redis());
    let first = world.acquire_and_assert_held("a", timing(ms(30_000)));
    // The client sends a release, and the connection closes. The release reaches the server four
    // seconds later.
    world.delivery_delay_after_disconnect = Some(ms(4_000));
    world.latency = ms(2);
    world.release(first);
    world.disconnect();
    world.run(ms(50));
    assert_eq!(
        world.events_of(first).last(),
        Some(&&EventKind::Released { confirmed: true })
    );
    world.delivery_delay_after_disconnect = None;
    let second = world.acquire_and_assert_held("a", timing(ms(30_000)));
    let token = world.stored_token("a");
    let deletion_count = world.server.count_commands_containing("DELEX");
    world.run(ms(5_000));
    assert_eq!(
        world.server.count_commands_containing("DELEX"),
        deletion_count + 1
    );
    assert_eq!(world.stored_token("a"), token);
    assert!(world.is_held(second));
}

#[test]
fn rule_s5_released_token_is_never_written_again() {
    let mut world = World::new(Server::redis());
    for _ in 0..5 {
        let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
        world.run(ms(2_000));
        world.release(id);
        world.run(ms(10));
    }
    let mut released_tokens = vec![];
    for (_, line) in &world.server.log {
        let token = line.split(' ').find(|word| word.starts_with("tn1:"));
        match token {
            Some(token) if line.starts_with("DELEX") => released_tokens.push(token),
            Some(token) => assert!(!released_tokens.contains(&token), "{line}"),
            None => {}
        }
    }
    assert_eq!(released_tokens.len(), 5);
}

#[test]
fn rule_s5_late_attempt_from_a_dead_connection_does_not_hide_a_loss() {
    let mut world = World::new(Server::redis());
    world.run(ms(30));
    // The connection closes while attempt 1 is on its way. The attempt reaches the server three
    // seconds later.
    world.delivery_delay_after_disconnect = Some(ms(3_000));
    world.latency = ms(2);
    let id = world.acquire("a", timing(ms(30_000)), Wait::Forever);
    world.disconnect();
    world.run(ms(50));
    world.delivery_delay_after_disconnect = None;
    assert!(world.is_held(id));
    assert_eq!(
        world.stored_token("a").unwrap().rsplit('.').next(),
        Some("2")
    );
    // The key is deleted. Then attempt 1 arrives and creates it again.
    world.server.keys.clear();
    world.run(ms(3_000));
    assert_eq!(
        world.stored_token("a").unwrap().rsplit('.').next(),
        Some("1")
    );
    world.run(ms(6_000));
    let (_, kind) = world.last_event(id);
    assert_matches!(kind, EventKind::Lost { lost, by: None } if lost.cause == Cause::Replaced);
    // Rule S6: attempt 2 acquired the lock, but the key has the token of attempt 1. Dropping the
    // guard must still delete the key.
    world.drop_guard(id);
    world.run(ms(10));
    assert_eq!(world.stored_token("a"), None);
}

#[test]
fn rule_s5_lease_length_stays_the_same_while_a_lock_is_held() {
    let mut world = World::new(Server::valkey());
    let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
    world.acquire_and_assert_held("b", timing(ms(7_000)));
    world.client.leases_mut().renew_now(world.now, id);
    world.run(ms(20_000));
    for (_, line) in world
        .server
        .log
        .iter()
        .filter(|(_, line)| line.contains(" PX "))
    {
        let expected = if line.contains("lock:a") {
            "3000"
        } else {
            "7000"
        };
        assert_eq!(line.rsplit(' ').next(), Some(expected), "{line}");
    }
}

#[test]
fn rule_s5_connection_with_an_overdue_reply_is_closed() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(30_000)));
    world.loses_replies = true;
    world.run(ms(9_500));
    assert!(
        world.connection_events.iter().any(|(_, event)| *event
            == crate::redis::ConnectionEvent::Down(ConnectionFault::ReplyOverdue))
    );
    world.loses_replies = false;
    world.run(ms(6_000));
    assert!(world.is_held(id));
}

#[test]
fn rule_s6_cancelling_a_request_at_any_moment_leaves_no_lock_behind() {
    // Each iteration drops the request a tenth of a round trip later than the previous one.
    for tenths in 0..40 {
        let mut world = World::new(Server::redis());
        let id = world.acquire("a", timing(ms(30_000)), Wait::Forever);
        world.run(Duration::from_micros(100 * tenths));
        world.drop_guard(id);
        world.run(ms(5));
        assert_eq!(world.stored_token("a"), None, "after {tenths}");
        assert!(world.client.leases().is_empty(), "after {tenths}");
        assert!(world.events_of(id).len() <= 1);
    }
}

#[test]
fn rule_s6_every_attempt_that_may_have_succeeded_is_cleaned_up() {
    let mut world = World::new(Server::redis());
    world.run(ms(30));
    world.loses_replies = true;
    let id = world.acquire("a", timing(ms(30_000)), Wait::Forever);
    for _ in 0..3 {
        world.run(ms(40));
        world.disconnect();
    }
    world.run(ms(40));
    world.loses_replies = false;
    world.disconnect();
    world.drop_guard(id);
    world.run(ms(100));
    let log = &world.server.log;
    for attempt in 1..=3 {
        let token_suffix = std::format!(".{attempt}");
        assert!(
            log.iter()
                .any(|(_, line)| line.starts_with("DELEX") && line.ends_with(&token_suffix)),
            "{attempt} {log:?}"
        );
    }
    assert_eq!(world.stored_token("a"), None);
    assert!(world.client.leases().is_empty());
}

#[test]
fn rule_s6_cleanup_is_retried_if_it_gets_no_reply() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(30_000)));
    world.loses_all_bytes = true;
    world.drop_guard(id);
    world.run(ms(10));
    assert!(world.stored_token("a").is_some());
    world.loses_all_bytes = false;
    world.disconnect();
    world.run(ms(100));
    assert_eq!(world.stored_token("a"), None);
    assert!(world.client.leases().is_empty());
}

#[test]
fn rule_s6_disconnected_client_gives_up_cleanup_after_the_key_expires() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
    world.connect_result = ConnectResult::Refused;
    world.disconnect();
    let disconnected_at = world.now;
    world.run(ms(200));
    world.release(id);
    assert!(!world.is_held(id));
    // After the connection fails, the client waits for one lease plus the safety margin, and then
    // assumes that the key has expired. The margin is needed because the server's clock can run
    // slower than the local clock.
    world.run_until(disconnected_at + ms(3_300));
    assert!(!world.client.leases().is_empty());
    world.run(ms(2));
    assert!(world.client.leases().is_empty());
    assert_eq!(
        world.events_of(id).last(),
        Some(&&EventKind::Released { confirmed: false })
    );
}

#[test]
fn rule_s6_cleanup_is_abandoned_after_a_permanent_error() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
    world.server.command_error = Some("NOPERM this user has no permissions");
    world.release(id);
    world.run(ms(3_500));
    assert!(world.client.leases().is_empty());
    assert_eq!(
        world.events_of(id).last(),
        Some(&&EventKind::Released { confirmed: false })
    );
}

#[test]
fn rule_s7_every_lock_is_renewed_immediately_after_a_reconnect() {
    let mut world = World::new(Server::valkey());
    for name in ["a", "b", "c"] {
        world.acquire_and_assert_held(name, timing(ms(30_000)));
    }
    world.run(ms(500));
    let renewal_count = world.server.count_commands_containing("IFEQ");
    world.disconnect();
    world.run(ms(20));
    assert_eq!(
        world.server.count_commands_containing("IFEQ"),
        renewal_count + 3
    );
}

#[test]
fn rule_s7_client_reconnects_with_backoff_if_the_server_is_a_replica() {
    let mut world = World::new(Server::redis());
    let id = world.acquire("a", timing(ms(30_000)), Wait::Forever);
    world.server.command_error = Some("READONLY You can't write against a read only replica.");
    world.run(ms(10_000));
    let replica_disconnects = world.connection_events.iter().filter(|(_, event)| {
        *event == crate::redis::ConnectionEvent::Down(ConnectionFault::BecameReplica)
    });
    assert!(replica_disconnects.count() >= 5);
    assert!(
        world.connect_attempts < 60,
        "{} dials in ten seconds",
        world.connect_attempts
    );
    world.server.command_error = None;
    world.run(ms(2_000));
    assert!(world.is_held(id));
}

/// With `replica-serve-stale-data no`, a script gets `MASTERDOWN` in place of `READONLY`.
#[test]
fn rule_s7_holder_leaves_a_replica_that_is_not_in_sync() {
    let mut world = World::new(Server::redis());
    world.run(ms(30));
    let id = world.acquire("a", timing(ms(30_000)), Wait::Now);
    world.run(ms(30));

    let attempts_before = world.connect_attempts;
    world.server.command_error = Some("MASTERDOWN Link with MASTER is down.");
    for _ in 0..60_000 {
        world.run(ms(1));
        // The same address now leads to the new primary.
        if world.connect_attempts > attempts_before {
            world.server.command_error = None;
        }
    }
    assert!(world.is_held(id), "{:?}", world.last_event(id));
}

/// With `cluster-allow-reads-when-down yes`, a script runs until its first write.
#[test]
fn rule_s10_waiter_outlasts_a_cluster_that_allows_only_reads() {
    for error in [
        "ERR Script attempted to execute a write command while the cluster is down and readonly",
        "ERR Script attempted to access keys while the cluster is down script: 2ba7",
    ] {
        let mut world = World::new(Server::redis());
        world.run(ms(30));
        world.server.command_error = Some(error);
        let options = Options {
            fence_above: Some(0),
            ..Options::NONE
        };
        let id = world.acquire_with(options, "a", timing(ms(30_000)), Wait::Forever);
        world.run(ms(10_000));
        world.server.command_error = None;
        world.run(ms(2_000));
        assert!(world.is_held(id), "{:?}", world.events_of(id));
    }
}

#[test]
fn rule_s7_locks_are_renewed_by_script_if_the_server_is_out_of_memory() {
    for server in [Server::redis(), Server::valkey()] {
        let mut world = World::new(server);
        let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
        world.server.is_out_of_memory = true;
        world.run(ms(20_000));
        assert!(world.is_held(id));
        let waiter = world.acquire("b", timing(ms(3_000)), Wait::Forever);
        let single_attempt = world.acquire("c", timing(ms(3_000)), Wait::Now);
        world.run(ms(1_000));
        assert!(world.events_of(waiter).is_empty());
        assert_matches!(world.last_event(single_attempt).1, EventKind::Failed(fault) if fault.failure == Failure::Server(ServerError::OutOfMemory));
        world.server.is_out_of_memory = false;
        world.run(ms(1_000));
        assert!(world.is_held(waiter));
    }
}

#[test]
fn rule_s7_failed_renewals_do_not_end_a_lock_before_its_give_up_time() {
    for error in [
        "ERR what",
        "NOPERM no",
        "LOADING wait",
        "MISCONF no",
        "CLUSTERDOWN down",
    ] {
        let mut world = World::new(Server::redis());
        let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
        world.server.command_error = Some(error);
        world.run(ms(1_900));
        assert!(world.is_held(id), "{error}");
        let failed = world
            .events
            .iter()
            .filter(|(.., kind)| matches!(kind, EventKind::RenewalFailed(_)));
        assert!((3..60).contains(&failed.count()));
        world.run(ms(300));
        assert_matches!(world.last_event(id).1, EventKind::Lost { .. }, "{error}");
    }
}
