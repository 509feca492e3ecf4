//! Clocks that go back, and readings that are only stale.

use super::server::Server;
use super::world::{World, ms, timing};
use crate::config::Wait;
use crate::lease::{Cause, Loss};
use crate::leases::{EventKind, LeaseId};

/// Returns a client that has held a lock with a margin of 100 ms for a minute.
fn holder() -> (World, LeaseId) {
    let mut world = World::new(Server::redis());
    let id = world.acquire_and_assert_held("a", timing(ms(1_000)));
    world.run(ms(60_000));
    world.client.handle_timeout(world.now);
    (world, id)
}

#[test]
fn rule_s12_clock_that_goes_far_back_loses_the_lock() {
    for step in [51, 3_000, 61_000] {
        let (mut world, id) = holder();
        world.now = world.now - ms(step);
        assert!(!world.is_held(id));
        world.client.handle_timeout(world.now);
        world.drive();
        let (cause, stop_by) = (Cause::ClockWentBack, world.now);
        let lost = Loss { cause, stop_by };
        assert_eq!(world.last_event(id).1, &EventKind::Lost { lost, by: None });
    }
}

#[test]
fn no_lock_is_held_while_the_clock_is_far_behind() {
    let (mut world, _) = holder();
    world.now = world.now - ms(30_000);
    let id = world.acquire("b", timing(ms(150_000)), Wait::Now);
    for _ in 0..100 {
        world.run(ms(1));
        assert!(!world.is_held(id));
    }
}

#[test]
fn step_within_half_of_the_margin_keeps_the_lock() {
    let (mut world, id) = holder();
    world.client.handle_timeout(world.now - ms(50));
    world.run(ms(5_000));
    assert!(world.is_held(id));
}

#[test]
fn stale_reading_of_a_paused_thread_keeps_the_lock() {
    let (mut world, id) = holder();
    let (stale, read_by_loop) = (world.now - ms(50_000), world.now);
    world.client.leases_mut().renew_now(stale, id);
    world.drive();
    // The loop is paused too, while another thread makes a call.
    world.pause(ms(80));
    world.client.leases_mut().renew_now(world.now, id);
    world.client.handle_timeout(read_by_loop);
    world.drive();
    world.run(ms(5_000));
    assert!(world.is_held(id));
}
