//! Tests for the rules S9 and S10: waiting for a lock, and the local queue of the process.

use core::assert_matches;
use core::time::Duration;
use std::vec::Vec;

use super::server::Server;
use super::world::{ConnectResult, World, ms, timing};
use crate::config::{LeaseConfig, Wait};
use crate::error::{ConnectionFault, Failure, ServerError};
use crate::lease::State;
use crate::leases::{ErrorReport, EventKind, Holder, Options};

const OTHER_TOKEN: &[u8] = b"tn1:p:1:you.0123456789abcdef0123456789abcdef.1";

/// Returns a simulation in which another client holds the lock forever.
fn world_with_other_holder(latency: Duration) -> World {
    let mut world = World::new(Server::redis());
    world.latency = latency;
    world.server.put("lock:a", OTHER_TOKEN, None);
    world.run(latency * 4);
    world
}

/// Returns the times at which the server received the attempts for the lock, in microseconds.
fn attempt_times(world: &World) -> Vec<u64> {
    let attempts = world
        .server
        .log
        .iter()
        .filter(|(_, line)| line.starts_with("SET lock:a"));
    attempts.map(|(tick, _)| *tick).collect()
}

#[test]
fn rule_s9_try_acquire_makes_exactly_one_attempt() {
    for wait in [
        Wait::Now,
        Wait::For(Duration::ZERO),
        Wait::For(Duration::from_nanos(1)),
    ] {
        let mut world = world_with_other_holder(ms(1));
        let id = world.acquire("a", timing(ms(3_000)), wait);
        world.run(ms(5_000));
        assert_eq!(
            world.events_of(id),
            [&EventKind::HeldByOther(Holder::labelled("you", None))]
        );
        assert_eq!(attempt_times(&world).len(), 1);
        assert!(world.client.leases().is_empty());
    }
}

#[test]
fn rule_s9_unanswered_try_acquire_fails_and_is_cleaned_up() {
    let mut world = World::new(Server::redis());
    world.run(ms(30));
    world.loses_replies = true;
    let id = world.acquire("a", timing(ms(30_000)), Wait::Now);
    world.run(ms(100));
    world.loses_replies = false;
    world.disconnect();
    assert_matches!(world.last_event(id).1, EventKind::Failed(fault) if fault.failure == Failure::Connection(ConnectionFault::Closed));
    world.run(ms(100));
    assert_eq!(world.stored_token("a"), None);
    assert_eq!(attempt_times(&world).len(), 1);
}

#[test]
fn rule_s9_try_acquire_fails_as_soon_as_a_connection_attempt_fails() {
    let mut world = World::new(Server::redis());
    world.connect_result = ConnectResult::Refused;
    world.run(ms(400));
    let id = world.acquire("a", timing(ms(3_000)), Wait::Now);
    let waiter = world.acquire("b", timing(ms(3_000)), Wait::Forever);
    let connect_attempts = world.connect_attempts;
    while world.events_of(id).is_empty() {
        world.run(ms(1));
    }
    assert!(world.connect_attempts <= connect_attempts + 1);
    let EventKind::Failed(fault) = world.last_event(id).1 else {
        panic!()
    };
    assert_eq!(
        (fault.failure, &fault.text),
        (Failure::Connection(ConnectionFault::ConnectFailed), &None)
    );
    // Only the `try_acquire` has failed. The other request continues to wait for a connection.
    assert!(world.events_of(waiter).is_empty());
    world.connect_result = ConnectResult::Succeeds;
    world.run(ms(2_000));
    assert!(world.is_held(waiter));
}

#[test]
fn rule_s9_try_acquire_fails_at_the_connect_timeout_if_connecting_hangs() {
    let mut world = World::new(Server::redis());
    world.connect_result = ConnectResult::Hangs;
    let id = world.acquire("a", timing(ms(3_000)), Wait::Now);
    world.run(ms(4_999));
    assert!(world.events_of(id).is_empty());
    world.run(ms(2));
    assert_matches!(world.last_event(id).1, EventKind::Failed(fault) if fault.failure == Failure::Connection(ConnectionFault::ConnectTimedOut));
}

#[test]
fn rule_s9_last_attempt_is_made_early_enough_to_get_a_reply() {
    for (latency, wait, time_before_end) in [
        (1, 1_000, 8),
        (10, 1_000, 80),
        (50, 1_000, 400),
        (50, 300, 150),
        (1, 8, 4),
    ] {
        let mut world = world_with_other_holder(ms(latency));
        let requested_at = world.now;
        let id = world.acquire("a", timing(ms(3_000)), Wait::For(ms(wait)));
        world.run(ms(wait + 100));
        assert_eq!(world.last_event(id).0, requested_at + ms(wait));
        let sent_at = Duration::from_micros(attempt_times(&world).pop().unwrap()) - ms(latency);
        let due_at = Duration::from_micros((requested_at + ms(wait - time_before_end)).as_micros());
        assert!(
            sent_at >= due_at && sent_at <= due_at + ms(2 * latency),
            "{latency} {wait}: {sent_at:?} {due_at:?}"
        );
    }
}

#[test]
fn rule_s9_waiter_times_out_at_its_deadline_and_reports_the_holder() {
    let mut world = world_with_other_holder(ms(1));
    let requested_at = world.now;
    let first = world.acquire("a", timing(ms(3_000)), Wait::Forever);
    let queued_request = world.acquire("a", timing(ms(3_000)), Wait::For(ms(250)));
    let free_lock = world.acquire("b", timing(ms(3_000)), Wait::Now);
    world.run(ms(1_000));
    let timed_out = EventKind::TimedOut(Holder::labelled("you", None));
    assert_eq!(
        world.last_event(queued_request),
        (requested_at + ms(250), &timed_out)
    );
    assert!(world.events_of(first).is_empty() && world.is_held(free_lock));
}

#[test]
fn rule_s9_timeout_reports_an_unknown_holder_if_the_token_became_unreadable() {
    let mut world = world_with_other_holder(ms(1));
    let id = world.acquire("a", timing(ms(3_000)), Wait::For(ms(250)));
    world.run(ms(100));
    // From now on, the client has no permission to read the token, so it does not know the holder.
    world.server.can_read_keys = false;
    world.run(ms(200));
    assert_eq!(world.events_of(id), [&EventKind::TimedOut(Holder::UNKNOWN)]);
}

#[test]
fn rule_s9_waiter_sends_no_command_while_its_own_process_holds_the_lock() {
    let mut world = World::new(Server::redis());
    let first = world.acquire_and_assert_held("a", timing(ms(30_000)));
    let requested_at = world.now;
    let queued_request = world.acquire("a", timing(ms(3_000)), Wait::For(ms(250)));
    let log_len = world.server.log.len();
    world.run(ms(250));
    let valid_until = world
        .client
        .leases()
        .lease(first)
        .unwrap()
        .valid_until()
        .unwrap();
    // The key expires 3 s (the safety margin) after `valid_until`.
    let remaining = valid_until.saturating_since(requested_at + ms(250)) + ms(3_000);
    let timed_out = EventKind::TimedOut(Holder::labelled("me", Some(remaining)));
    assert_eq!(
        world.last_event(queued_request),
        (requested_at + ms(250), &timed_out)
    );
    assert_eq!(world.server.log.len(), log_len);
}

#[test]
fn rule_s9_lock_is_released_if_it_is_granted_after_the_timeout() {
    // The timeout of the request is shorter than a round trip.
    let mut world = World::new(Server::redis());
    world.latency = ms(20);
    world.run(ms(200));
    let requested_at = world.now;
    let id = world.acquire("a", timing(ms(30_000)), Wait::For(ms(3)));
    world.run(ms(21));
    assert!(world.stored_token("a").is_some());
    world.run(ms(50));
    // No reply arrived before the timeout, so the client does not know whether the lock was taken.
    // It reports `Failed`, not `TimedOut`.
    let fault = ErrorReport {
        failure: Failure::NoReply,
        text: None,
    };
    assert_eq!(
        world.last_event(id),
        (requested_at + ms(3), &EventKind::Failed(fault))
    );
    assert_eq!(world.stored_token("a"), None);
    assert!(world.client.leases().is_empty());
}

#[test]
fn rule_s9_late_grant_is_renewed_before_the_caller_gets_it() {
    let mut world = World::new(Server::redis());
    world.run(ms(30));
    let id = world.acquire("a", timing(ms(1_000)), Wait::Forever);
    // The lock is valid for 900 ms, so only 300 ms remain when the client reads the reply after
    // this pause.
    world.pause(ms(600));
    world.drive();
    assert!(world.events_of(id).is_empty() && !world.is_held(id));
    let resumed_at = world.now;
    world.run(ms(10));
    assert_eq!(
        world.events_of(id),
        [&EventKind::Acquired {
            valid_until: resumed_at + ms(900),
            fence: None,
        }]
    );
}

#[test]
fn rule_s9_renewal_after_a_late_grant_has_a_longer_reply_timeout() {
    let mut world = World::new(Server::redis());
    world.run(ms(30));
    let timing = timing(ms(3_000));
    let id = world.acquire("a", timing, Wait::Forever);
    world.pause(ms(1_600));
    // The grant arrives late, so the client renews the lock before the caller gets it. At this
    // latency, a normal renewal would time out. This renewal has a longer timeout, because the
    // caller is not using the lock yet.
    world.latency = ms(200);
    assert!(world.latency * 2 > timing.reply_timeout());
    let resumed_at = world.now;
    world.run(ms(410));
    assert_eq!(
        world.events_of(id),
        [&EventKind::Acquired {
            valid_until: resumed_at + ms(2_700),
            fence: None,
        }]
    );
    assert_eq!(world.connect_attempts, 1);
}

#[test]
fn rule_s9_lock_is_released_if_the_acquire_and_renewal_replies_are_both_late() {
    let mut world = World::new(Server::redis());
    world.run(ms(30));
    let id = world.acquire("a", timing(ms(1_000)), Wait::Forever);
    world.pause(ms(600));
    world.drive();
    world.pause(ms(800));
    world.drive();
    assert_matches!(world.last_event(id).1, EventKind::Failed(fault) if fault.failure == Failure::SlowReplies);
    world.run(ms(10));
    assert_eq!(world.stored_token("a"), None);
}

#[test]
fn rule_s9_try_acquire_confirms_a_late_grant_after_a_reconnect() {
    let mut world = World::new(Server::valkey());
    world.run(ms(30));
    let id = world.acquire("a", timing(ms(1_000)), Wait::Now);
    world.pause(ms(600));
    world.max_bytes_per_write = 0;
    world.drive();
    assert_eq!(
        world.client.leases().lease(id).unwrap().state(),
        State::RenewingBeforeGrant
    );
    world.max_bytes_per_write = usize::MAX;
    world.disconnect();
    world.run(ms(100));
    assert!(world.is_held(id), "{:?}", world.events_of(id));
    assert_eq!(
        attempt_times(&world).len(),
        2,
        "the attempt and the renewal: {:?}",
        world.server.log
    );
    assert_eq!(
        world.stored_token("a").unwrap().rsplit('.').next(),
        Some("1")
    );
}

#[test]
fn rule_s9_polling_interval_stays_within_its_limits() {
    let mut world = world_with_other_holder(ms(1));
    world.acquire("a", timing(ms(3_000)), Wait::Forever);
    world.run(ms(60_000));
    let attempts = attempt_times(&world);
    assert!((150..1_000).contains(&attempts.len()), "{}", attempts.len());
    assert!(attempts.windows(2).all(|pair| pair[1] - pair[0] <= 410_000));
}

#[test]
fn rule_s9_waiters_in_different_processes_poll_at_different_times() {
    let attempt_times_with_seed = |seed| {
        let mut world = World::with_seed(Server::redis(), seed);
        world.server.put("lock:a", OTHER_TOKEN, None);
        world.acquire("a", timing(ms(3_000)), Wait::Forever);
        world.run(ms(20_000));
        attempt_times(&world)
    };
    let (first, second) = (attempt_times_with_seed(1), attempt_times_with_seed(2));
    let is_near_first = |time: &&u64| {
        first
            .iter()
            .any(|first_time| first_time.abs_diff(**time) < 2_000)
    };
    let common_times = second.iter().filter(is_near_first).count();
    assert!(
        common_times * 10 < second.len(),
        "{common_times} of {}",
        second.len()
    );
}

#[test]
fn rule_s9_waiter_gets_the_lock_as_soon_as_the_current_lease_expires() {
    let mut world = World::new(Server::redis());
    let expires_at = world.now + ms(700);
    world
        .server
        .put("lock:a", OTHER_TOKEN, Some(expires_at.as_micros()));
    let id = world.acquire("a", timing(ms(3_000)), Wait::Forever);
    world.run_until(expires_at + ms(10));
    assert!(world.is_held(id));
}

#[test]
fn next_local_waiter_tries_as_soon_as_the_lock_is_released() {
    let mut world = World::new(Server::redis());
    let first = world.acquire_and_assert_held("a", timing(ms(30_000)));
    let second = world.acquire("a", timing(ms(30_000)), Wait::Forever);
    let third = world.acquire("a", timing(ms(30_000)), Wait::Forever);
    world.run(ms(500));
    let log_len = world.server.log.len();
    world.release(first);
    world.run(ms(1));
    assert!(world.is_held(second) && !world.is_held(third));
    let lines: Vec<&str> = world.server.log[log_len..]
        .iter()
        .map(|(_, line)| &line[..5])
        .collect();
    assert_eq!(lines, ["DELEX", "SET l"]);
    world.drop_guard(second);
    world.run(ms(1));
    assert!(world.is_held(third));
}

#[test]
fn next_local_waiter_tries_as_soon_as_the_lock_is_lost() {
    let mut world = World::new(Server::redis());
    let first = world.acquire_and_assert_held("a", timing(ms(3_000)));
    let second = world.acquire("a", timing(ms(3_000)), Wait::Forever);
    world.server.keys.clear();
    world.run(ms(700));
    assert_matches!(world.last_event(first).1, EventKind::Lost { .. });
    assert!(world.is_held(second));
}

#[test]
fn lock_acquired_after_a_loss_is_renewed_on_schedule() {
    let mut world = World::new(Server::redis());
    for is_outage in [true, false] {
        let lost_lock = world.acquire_and_assert_held("a", timing(ms(3_000)));
        if is_outage {
            world.loses_replies = true;
            world.run(ms(2_500));
            world.loses_replies = false;
        } else {
            world.server.keys.clear();
            world.run(ms(1_000));
        }
        assert_matches!(world.last_event(lost_lock).1, EventKind::Lost { .. });
        world.drop_guard(lost_lock);
        world.run(ms(100));
        let next_lock = world.acquire_and_assert_held("a", timing(ms(3_000)));
        for _ in 0..100 {
            world.run(ms(100));
            let (_, expires_at) = &world.server.keys[&b"lock:a"[..]];
            // The client renews the lock at least every 600 ms, which is a fifth of the lease. A
            // renewal needs half a millisecond to reach the server.
            assert!(expires_at.unwrap() + 601_000 >= world.now.as_micros() + 3_000_000);
        }
        assert!(world.is_held(next_lock) && !world.is_held(lost_lock));
        world.release(next_lock);
        world.run(ms(10));
    }
}

#[test]
fn all_queued_waiters_time_out_at_their_deadline() {
    let mut world = world_with_other_holder(ms(1));
    let requested_at = world.now;
    let ids: Vec<_> = (0..20)
        .map(|_| world.acquire("a", timing(ms(3_000)), Wait::For(ms(500))))
        .collect();
    world.run(ms(1_000));
    for id in ids {
        let timed_out = EventKind::TimedOut(Holder::labelled("you", None));
        assert_eq!(world.last_event(id), (requested_at + ms(500), &timed_out));
    }
}

#[test]
fn cancelling_a_local_waiter_sends_no_command_and_keeps_the_queue_order() {
    let mut world = World::new(Server::redis());
    let first = world.acquire_and_assert_held("a", timing(ms(30_000)));
    let ids: Vec<_> = (0..6)
        .map(|_| world.acquire("a", timing(ms(30_000)), Wait::Forever))
        .collect();
    let log_len = world.server.log.len();
    // The test cancels two requests: one in the middle of the queue, and one at the end.
    world.drop_guard(ids[2]);
    world.drop_guard(ids[5]);
    world.run(ms(5));
    assert_eq!(world.server.log.len(), log_len);
    world.release(first);
    for id in [ids[0], ids[1], ids[3], ids[4]] {
        world.run(ms(2));
        assert!(world.is_held(id));
        world.release(id);
    }
    world.run(ms(5));
    assert!(world.client.leases().is_empty());
    assert!(world.events_of(ids[2]).is_empty() && world.events_of(ids[5]).is_empty());
}

#[test]
fn successful_try_acquire_overtakes_the_local_queue() {
    let mut world = world_with_other_holder(ms(1));
    let first = world.acquire("a", timing(ms(30_000)), Wait::Forever);
    let second = world.acquire("a", timing(ms(30_000)), Wait::Forever);
    world.run(ms(2_000));
    // The key is deleted while the first request waits for its next attempt. A `try_acquire` gets
    // the lock before the waiting request tries again.
    world.server.keys.clear();
    let single_attempt = world.acquire("a", timing(ms(30_000)), Wait::Now);
    world.run(ms(3));
    assert!(
        world.is_held(single_attempt),
        "{:?}",
        world.events_of(single_attempt)
    );
    let log_len = world.server.log.len();
    world.run(ms(3_000));
    // The other requests send nothing while this process holds the lock.
    assert_eq!(world.server.log.len(), log_len);
    let second_try = world.acquire("a", timing(ms(30_000)), Wait::Now);
    assert_matches!(world.last_event(second_try).1, EventKind::HeldByOther(_));
    world.release(single_attempt);
    world.run(ms(3));
    assert!(world.is_held(first) && !world.is_held(second));
}

#[test]
fn rule_s10_permanent_server_error_ends_the_wait_at_once() {
    for (error, expected) in [
        ("NOPERM no", ServerError::NoPerm),
        ("NOAUTH Authentication required.", ServerError::NoAuth),
        ("MOVED 1 10.0.0.1:6379", ServerError::Moved),
    ] {
        let mut world = World::new(Server::redis());
        world.server.command_error = Some(error);
        let id = world.acquire("a", timing(ms(3_000)), Wait::Forever);
        let queued_request = world.acquire("a", timing(ms(3_000)), Wait::Forever);
        world.run(ms(30));
        for id in [id, queued_request] {
            let EventKind::Failed(fault) = world.last_event(id).1 else {
                panic!("{error}")
            };
            assert_eq!(fault.failure, Failure::Server(expected));
            assert_eq!(fault.text.as_deref(), Some(error));
        }
    }
}

#[test]
fn rule_s10_temporary_error_is_reported_only_when_the_wait_times_out() {
    let mut world = World::new(Server::redis());
    world.server.command_error = Some("LOADING the dataset");
    let waiter = world.acquire("a", timing(ms(3_000)), Wait::Forever);
    let short_waiter = world.acquire("b", timing(ms(3_000)), Wait::For(ms(200)));
    world.run(ms(300));
    assert_matches!(world.last_event(short_waiter).1, EventKind::Failed(fault) if fault.failure == Failure::Server(ServerError::Loading));
    world.server.command_error = None;
    world.run(ms(500));
    assert!(world.is_held(waiter));
}

#[test]
fn failure_does_not_show_the_text_of_an_earlier_error() {
    let mut world = World::new(Server::redis());
    world.server.command_error = Some("LOADING the dataset");
    let id = world.acquire("a", timing(ms(3_000)), Wait::For(ms(500)));
    world.run(ms(100));
    world.connect_result = ConnectResult::Refused;
    world.disconnect();
    world.run(ms(500));
    let EventKind::Failed(fault) = world.last_event(id).1 else {
        panic!()
    };
    assert_eq!(
        (fault.failure, fault.text.as_deref()),
        (Failure::Connection(ConnectionFault::ConnectFailed), None)
    );
}

#[test]
fn timeout_does_not_report_an_earlier_connection_error() {
    let mut world = World::new(Server::redis());
    world.server.put("lock:a", OTHER_TOKEN, None);
    world.connect_result = ConnectResult::Refused;
    let _first_request = world.acquire("a", timing(ms(3_000)), Wait::Forever);
    let queued_request = world.acquire("a", timing(ms(3_000)), Wait::For(ms(3_000)));
    world.run(ms(100));
    world.connect_result = ConnectResult::Succeeds;
    world.run(ms(3_000));
    assert_eq!(
        world.last_event(queued_request).1,
        &EventKind::TimedOut(Holder::labelled("you", None))
    );
}

#[test]
fn dropped_request_receives_no_events() {
    let mut world = World::new(Server::redis());
    world.run(ms(30));
    let held_lock = world.acquire_and_assert_held("a", timing(ms(3_000)));
    let dropped_request = world.client.leases_mut().acquire(
        world.now,
        &crate::leases::LeaseRequest {
            name: b"a",
            timing: timing(ms(3_000)),
            wait: Wait::Now,
            secret: [9; 16],
            options: Options::default(),
            requested_at_ms: 0,
        },
    );
    // The request has already failed, but the caller has not received the result yet.
    let dropped_request = dropped_request.unwrap();
    world
        .client
        .leases_mut()
        .drop_guard(world.now, dropped_request);
    world.drive();
    assert!(world.events_of(dropped_request).is_empty());
    world.pause(ms(2_500));
    world.client.handle_timeout(world.now);
    world.drop_guard(held_lock);
    assert_eq!(world.events_of(held_lock).len(), 1);
}

#[test]
fn lock_without_automatic_renewal_ends_after_one_lease_unless_renewed_explicitly() {
    let timing = LeaseConfig::new(ms(3_000)).no_renew().build().unwrap();
    let mut world = World::new(Server::valkey());
    let id = world.acquire("a", timing, Wait::Forever);
    world.run(ms(1_000));
    world.disconnect();
    world.run(ms(500));
    assert_eq!(world.server.count_commands_containing("IFEQ"), 0);
    world.client.leases_mut().renew_now(world.now, id);
    let requested_at = world.now;
    world.run(ms(100));
    assert_eq!(
        world.client.leases().lease(id).unwrap().valid_until(),
        Some(requested_at + ms(2_700))
    );
    world.run(ms(4_000));
    assert_eq!(world.server.count_commands_containing("IFEQ"), 1);
    assert_eq!(world.last_event(id).0, requested_at + ms(2_400));
}

#[test]
fn lock_is_lost_shortly_before_reaching_its_maximum_hold_time() {
    let timing = LeaseConfig::new(ms(3_000))
        .max_hold(ms(10_000))
        .build()
        .unwrap();
    let mut world = World::new(Server::redis());
    let id = world.acquire("a", timing, Wait::Forever);
    world.run(ms(12_000));
    let granted_at = world.events[0].0;
    let (lost_at, kind) = world.last_event(id);
    let EventKind::Lost { lost, .. } = kind else {
        panic!()
    };
    assert_eq!(lost.cause, crate::lease::Cause::MaxHold);
    assert!(lost_at < lost.stop_by && lost.stop_by <= granted_at + ms(10_000));
    assert!(lost_at > granted_at + ms(8_000));
}

#[test]
fn close_ends_all_requests_and_locks_within_one_lease() {
    let mut world = World::new(Server::redis());
    let held_lock = world.acquire_and_assert_held("a", timing(ms(3_000)));
    let queued_request = world.acquire("a", timing(ms(3_000)), Wait::Forever);
    let releasing_lock = world.acquire_and_assert_held("b", timing(ms(3_000)));
    world.server.put("lock:c", OTHER_TOKEN, None);
    let waiter = world.acquire("c", timing(ms(3_000)), Wait::Forever);
    world.run(ms(50));
    world.client.leases_mut().release(world.now, releasing_lock);
    world.client.close(world.now);
    world.drive();
    let request_after_close = world.acquire("d", timing(ms(3_000)), Wait::Forever);
    let is_closed = |kind: &EventKind| matches!(kind, EventKind::Failed(fault) if fault.failure == Failure::Closed);
    assert!(
        is_closed(world.last_event(queued_request).1)
            && is_closed(world.last_event(waiter).1)
            && is_closed(world.last_event(request_after_close).1)
    );
    assert_matches!(world.last_event(held_lock).1, EventKind::Lost { lost, .. } if lost.cause == crate::lease::Cause::Closed);
    world.run(ms(10));
    assert_eq!(
        world.last_event(releasing_lock).1,
        &EventKind::Released { confirmed: true }
    );
    assert!(!world.client.is_finished());
    // The caller never drops the guard of the lost lock. The client still finishes closing when the
    // lease expires.
    world.run(ms(3_000));
    assert!(world.client.is_finished());
    world.disconnect();
    assert_eq!(world.client.deadline(), crate::time::Deadline::Never);
}
