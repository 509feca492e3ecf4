//! Tests for the end of a wait. If somebody else still holds the lock when the wait ends, the
//! result is `TimedOut`. If the server has a problem, the result is `Failed`, and all local waiters
//! for the lock report the same failure.

use core::assert_matches;
use core::time::Duration;

use super::server::Server;
use super::world::{ConnectResult, World, ms, timing};
use crate::config::{LeaseConfig, Wait};
use crate::error::{ConnectionFault, Failure, ServerError};
use crate::leases::{EventKind, Holder, LeaseId, Options};

const OTHER_TOKEN: &[u8] = b"tn1:p:1:you.0123456789abcdef0123456789abcdef.1";

fn world_with_other_holder(seed: u64) -> World {
    let mut world = World::with_seed(Server::redis(), seed);
    world.server.put("lock:a", OTHER_TOKEN, None);
    world.run(ms(10));
    world
}

fn acquire(world: &mut World, fence: Option<u64>, wait: Duration) -> LeaseId {
    world.acquire_with_fence(fence, "a", timing(ms(30_000)), Wait::For(wait))
}

#[test]
fn rule_s10_simultaneous_timeouts_all_report_the_holder() {
    let timed_out = EventKind::TimedOut(Holder::labelled("you", None));
    for seed in 0..50 {
        let mut world = world_with_other_holder(seed);
        // The second and the third request reach the front of the queue shortly before their
        // timeouts. The remaining time is too short for another attempt.
        let ids = [0, 300, 600].map(|delay_us| {
            let id = acquire(&mut world, None, ms(1_000));
            world.run(Duration::from_micros(delay_us));
            id
        });
        world.run(ms(2_000));
        for id in ids {
            assert_eq!(world.last_event(id).1, &timed_out, "seed {seed}");
        }
    }
}

#[test]
fn rule_s10_timeout_right_after_a_local_release_still_names_the_local_holder() {
    let mut world = World::new(Server::redis());
    let held_lock = world.acquire_and_assert_held("a", timing(ms(30_000)));
    let queued_request = acquire(&mut world, None, ms(100));
    world.run(Duration::from_micros(99_900));
    world.release(held_lock);
    world.run(ms(10));
    let holder = Holder::labelled("me", None);
    assert_eq!(
        world.last_event(queued_request).1,
        &EventKind::TimedOut(holder)
    );
}

#[test]
fn rule_s10_timeout_right_after_the_limit_of_a_local_holder_still_names_it() {
    let lease = ms(30_000);
    let with_max_hold = LeaseConfig::new(lease).max_hold(lease).build().unwrap();
    let without_renewals = LeaseConfig::new(lease).no_renew().build().unwrap();
    // The last two report the loss early, to leave time to stop.
    for (timing, time_limit, lost_after) in [
        (timing(lease), Some(ms(100)), ms(100)),
        (with_max_hold, None, ms(20_000)),
        (without_renewals, None, ms(24_000)),
    ] {
        let mut world = World::new(Server::redis());
        world.run(ms(10));
        let began = world.now;
        let held_lock = world.acquire_and_assert_held("a", timing);
        if let Some(limit) = time_limit {
            let leases = world.client.leases_mut();
            leases.set_time_limit(world.now, held_lock, began + limit);
        }
        let wait_end = began + lost_after + Duration::from_micros(100);
        let wait = wait_end.saturating_since(world.now);
        let queued_request = acquire(&mut world, None, wait);

        world.run_until(began + lost_after);
        assert_matches!(world.last_event(held_lock).1, EventKind::Lost { .. });
        world.drop_guard(held_lock);
        world.run(ms(10));
        let holder = Holder::labelled("me", None);
        assert_eq!(
            world.last_event(queued_request).1,
            &EventKind::TimedOut(holder)
        );
    }
}

#[test]
fn rule_s10_waiter_gets_an_error_if_the_server_does_not_reply() {
    let mut world = World::new(Server::redis());
    let held_lock = world.acquire_and_assert_held("a", timing(ms(30_000)));
    let queued_request = acquire(&mut world, None, ms(1_000));
    world.run(ms(500));
    world.loses_replies = true;
    world.release(held_lock);
    world.run(ms(1_000));
    let event = world.last_event(queued_request).1;
    assert_matches!(event, EventKind::Failed(fault) if fault.failure == Failure::NoReply);
}

#[test]
fn rule_s10_all_waiters_for_a_lock_report_the_same_outage() {
    type FaultInjector = fn(&mut World);
    let faults: [(FaultInjector, Failure); 4] = [
        (
            |world| world.server.command_error = Some("OOM command not allowed"),
            Failure::Server(ServerError::OutOfMemory),
        ),
        (
            |world| {
                world.server.command_error = Some("NOREPLICAS Not enough good replicas to write.")
            },
            Failure::Server(ServerError::NoReplicas),
        ),
        (
            |world| {
                world.connect_result = ConnectResult::Refused;
                world.disconnect();
            },
            Failure::Connection(ConnectionFault::ConnectFailed),
        ),
        (|world| world.loses_replies = true, Failure::NoReply),
    ];
    for (inject_fault, expected) in faults {
        for fence in [None, Some(0)] {
            let mut world = World::new(Server::redis());
            world.run(ms(10));
            inject_fault(&mut world);
            let ids = [(); 3].map(|()| {
                let id = acquire(&mut world, fence, ms(1_000));
                world.run(Duration::from_micros(300));
                id
            });
            world.run(ms(2_000));
            let events = ids.map(|id| world.last_event(id).1.clone());
            for event in &events {
                assert_matches!(event, EventKind::Failed(fault) if fault.failure == expected,
                    "{expected:?}: {events:?}");
            }
            assert!(events.iter().all(|event| *event == events[0]), "{events:?}");
        }
    }
}

#[test]
fn rule_s10_fenced_waiter_keeps_waiting_while_the_server_refuses_writes() {
    for error in [
        "OOM command not allowed when used memory > 'maxmemory'. script: on @user_script:1.",
        "NOREPLICAS Not enough good replicas to write. script: on @user_script:1.",
        "MISCONF Redis is configured to save RDB snapshots. script: on @user_script:1.",
        "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.",
        "READONLY You can't write against a read only replica. script: on @user_script:1.",
    ] {
        let mut world = World::new(Server::redis());
        world.run(ms(10));
        world.server.command_error = Some(error);
        let options = Options {
            fence_above: Some(0),
            ..Options::default()
        };
        let wait = Wait::For(ms(60_000));
        let id = world.acquire_with(options, "a", timing(ms(30_000)), wait);
        world.run(ms(30_000));
        assert!(
            world.events_of(id).is_empty(),
            "{error}: {:?}",
            world.events_of(id)
        );
        world.server.command_error = None;
        world.run(ms(2_000));
        assert!(world.is_held(id), "{error}");
    }
}
