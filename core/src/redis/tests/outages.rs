//! Tests for the rules S7 and S12. A held lock survives an outage that lasts a third of its lease.
//! The lock is lost if the outage lasts more than two thirds of the lease. The tests for S12 check
//! what happens when the local clock jumps.

use core::assert_matches;
use core::time::Duration;

use super::server::Server;
use super::world::{ConnectResult, World, ms, timing};
use crate::leases::EventKind;

/// Acquires a lock, simulates an outage, and returns whether the lock was lost. `renewal_phase`
/// sets when the outage starts: from 0 (the start of a renewal interval) to 16 (its end).
fn outage_causes_lock_loss(
    lease: Duration,
    renewal_phase: u32,
    outage: Duration,
    connect_result: ConnectResult,
    seed: u64,
) -> bool {
    let mut world = World::with_seed(Server::redis(), seed);
    world.latency = (lease / 2_000).min(ms(1));
    let id = world.acquire("a", timing(lease), crate::config::Wait::Forever);
    world.run(ms(10));
    assert!(world.is_held(id));
    world.run(lease / 5 + lease / 5 * renewal_phase / 16);
    if connect_result == ConnectResult::Hangs {
        // All bytes are lost, and attempts to connect hang.
        world.loses_all_bytes = true;
    } else {
        world.connect_result = connect_result;
        world.disconnect();
    }
    world.run(outage);
    (world.loses_all_bytes, world.connect_result) = (false, ConnectResult::Succeeds);
    world.run(lease * 2);
    world
        .events
        .iter()
        .any(|(.., kind)| matches!(kind, EventKind::Lost { .. }))
}

#[test]
fn rule_s7_lock_survives_an_outage_that_lasts_a_third_of_the_lease() {
    for lease in [ms(500), ms(5_000), ms(30_000)] {
        for renewal_phase in 0..=16 {
            for seed in 0..12 {
                for connect_result in [ConnectResult::Hangs, ConnectResult::Refused] {
                    let is_lost = outage_causes_lock_loss(
                        lease,
                        renewal_phase,
                        lease / 3,
                        connect_result,
                        seed,
                    );
                    assert!(
                        !is_lost,
                        "{lease:?} phase {renewal_phase} seed {seed} {connect_result:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn rule_s7_lock_survives_a_reconnect_that_takes_a_fifth_of_the_lease() {
    for lease in [ms(500), ms(5_000), ms(30_000)] {
        for renewal_phase in 0..=16 {
            // Connecting takes longer than the reply timeout, but less than the connect timeout.
            // The connection closes at most 1/5 of a lease after the last renewal, and reconnecting
            // takes at most another 1/5. That is early enough, because the client gives up the lock
            // only after 2/3 of a lease.
            let slow_connect = ConnectResult::SucceedsAfter((lease / 5).min(ms(4_000)));
            let is_lost = outage_causes_lock_loss(
                lease,
                renewal_phase,
                lease * 2,
                slow_connect,
                u64::from(renewal_phase),
            );
            assert!(!is_lost, "{lease:?} phase {renewal_phase}");
        }
    }
}

#[test]
fn rule_s7_lock_is_lost_if_an_outage_exceeds_two_thirds_of_the_lease() {
    for lease in [ms(500), ms(5_000), ms(30_000)] {
        for renewal_phase in 0..=16 {
            for connect_result in [ConnectResult::Hangs, ConnectResult::Refused] {
                assert!(
                    outage_causes_lock_loss(
                        lease,
                        renewal_phase,
                        lease * 2 / 3 + ms(2),
                        connect_result,
                        3
                    ),
                    "{lease:?} phase {renewal_phase} {connect_result:?}"
                );
            }
        }
    }
}

#[test]
fn rule_s12_stale_time_of_a_caller_does_not_affect_held_locks() {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
    world.run(ms(1_000));
    let valid_until = world.client.leases().lease(id).unwrap().valid_until();
    let now = world.now;
    for step in [ms(1), ms(999), ms(100_000)] {
        world.client.handle_timeout(now);
        let _ = world.client.poll_output(now - step);
        world.client.leases_mut().renew_now(now - step, id);
    }
    assert!(world.is_held(id));
    world.run(ms(100));
    assert!(world.client.leases().lease(id).unwrap().valid_until() >= valid_until);
    world.run(ms(10_000));
    assert!(world.is_held(id));
}

#[test]
fn rule_s12_loss_is_reported_once_if_the_clock_jumps_past_expiry() {
    use crate::time::Tick;
    for jump in [Tick::from_micros(10_000_000_000_000), Tick::MAX] {
        let mut world = World::new(Server::redis());
        let id = world.acquire_and_assert_held("a", timing(ms(3_000)));
        world.now = jump;
        world.client.handle_timeout(jump);
        assert!(!world.is_held(id));
        let mut losses = 0;
        while let crate::redis::Output::Lease(event) = world.client.poll_output(jump) {
            assert_matches!(event.kind, EventKind::Lost { .. });
            losses += 1;
        }
        assert_eq!(losses, 1);
    }
}
