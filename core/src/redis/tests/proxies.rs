//! Tests of the errors with which a proxy says that it has trouble with its server.

use core::assert_matches;

use super::server::Server;
use super::world::{World, ms, timing};
use crate::config::Wait;
use crate::error::Failure;
use crate::leases::EventKind;
use crate::queries::Query;

const UPSTREAM_FAILURE: &str = "upstream failure";

fn connected(server: Server) -> World {
    let mut world = World::new(server);
    world.run(ms(10));
    world
}

#[test]
fn waiter_and_holder_outlast_the_temporary_errors_of_a_proxy() {
    for error in [
        "no upstream host",
        UPSTREAM_FAILURE,
        "upstream protocol error",
        "ERR max concurrent connections exceeded",
    ] {
        let mut world = connected(Server::redis());
        let holder = world.acquire_and_assert_held("a", timing(ms(30_000)));
        world.server.command_error = Some(error);
        let waiter = world.acquire("b", timing(ms(30_000)), Wait::For(ms(20_000)));
        world.run(ms(10_000));
        world.server.command_error = None;
        world.run(ms(30_000));
        assert!(world.is_held(holder) && world.is_held(waiter), "{error}");
    }
}

#[test]
fn rule_s6_attempt_whose_reply_a_proxy_has_lost_leaves_no_key() {
    let mut world = connected(Server::redis());
    world.server.next_reply_error = Some(UPSTREAM_FAILURE);
    let id = world.acquire("a", timing(ms(30_000)), Wait::Now);
    world.run(ms(100));
    let event = world.last_event(id).1;
    assert_matches!(event, EventKind::Failed(it) if it.failure.is_temporary());
    assert_eq!(world.stored_token("a"), None);
}

#[test]
fn release_whose_reply_a_proxy_has_lost_is_no_loss() {
    for server in [Server::redis(), Server::valkey(), Server::old_redis()] {
        let mut world = connected(server);
        let id = world.acquire_and_assert_held("a", timing(ms(30_000)));
        world.server.next_reply_error = Some(UPSTREAM_FAILURE);
        world.release(id);
        world.run(ms(5_000));
        let event = world.last_event(id).1;
        assert_matches!(event, EventKind::Released { confirmed: true });
    }
}

#[test]
fn forced_release_whose_reply_a_proxy_has_lost_has_an_unknown_outcome() {
    let mut world = connected(Server::redis());
    world.server.next_reply_error = Some(UPSTREAM_FAILURE);
    let id = world.query(&Query::ForceRelease { name: "a".into() });
    world.run(ms(100));
    let error = world.query_result(id).1.as_ref().unwrap_err();
    assert_eq!(error.failure, Failure::OutcomeUnknown);
}
