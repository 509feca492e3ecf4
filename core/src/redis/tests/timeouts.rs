//! Tests of the configured timeouts, and of the cause that a failed connection reports.

use core::time::Duration;
use std::string::ToString as _;
use std::vec::Vec;

use super::server::Server;
use super::world::{ConnectResult, World, ms, timing};
use crate::config::Wait;
use crate::leases::{Holder, Options};
use crate::names::Names;
use crate::queries::Query;
use crate::redis::{ConnectionEvent, RedisConfig};
use crate::replicas::Replicas;

const MINUTE: Duration = Duration::from_mins(1);

fn config() -> RedisConfig {
    RedisConfig::new(Names::new("lock:", "me").unwrap())
}

fn config_with_timeouts(timeout: Duration) -> RedisConfig {
    let mut config = config();
    config.connect_timeout = timeout;
    config.reply_timeout = timeout;
    config
}

#[test]
fn long_reply_timeout_applies_to_the_start_of_notifications() {
    let mut world = World::with_config(config_with_timeouts(MINUTE), Server::redis(), 1);
    world.latency = ms(2_750);
    let id = world.acquire("a", timing(10 * MINUTE), Wait::Forever);
    // One round trip each: the connection, the handshake, and the attempt with `CLIENT TRACKING`.
    world.run(6 * world.latency);
    assert!(world.is_held(id), "{:?}", world.connection_events);
}

#[test]
fn check_of_the_server_may_wait_behind_a_write_that_waits_for_replicas() {
    let mut config = config();
    config.check_server_settings = true;
    let mut world = World::with_config(config, Server::redis(), 1);
    let replicas = Replicas {
        count: 1,
        within_ms: 20_000,
        on_disk: false,
    };
    let options = Options {
        replicas: Some(replicas),
        ..Options::NONE
    };
    world.acquire_with(options, "a", timing(10 * MINUTE), Wait::Forever);
    world.run(ms(24_000));
    assert_eq!(world.connect_attempts, 1, "{:?}", world.connection_events);
}

#[test]
fn longest_timeouts_work() {
    let mut config = config_with_timeouts(Duration::MAX);
    config.check_server_settings = true;
    let mut world = World::with_config(config, Server::redis(), 1);
    let id = world.acquire("a", timing(MINUTE), Wait::Now);
    let query = world.query(&Query::Inspect { name: "a".into() });
    world.run(MINUTE);
    assert!(world.query_result(query).1.is_ok());

    world.disconnect();
    world.run(MINUTE);
    assert!(world.is_held(id));
}

#[test]
fn holder_with_the_longest_lease_can_be_printed() {
    let text = Holder::labelled("you", Some(Duration::MAX)).to_string();
    assert!(text.contains(&u64::MAX.to_string()), "{text}");
}

#[test]
fn failed_connection_does_not_repeat_the_refusal_of_an_earlier_one() {
    let refusal = "ERR max number of clients reached";
    let mut world = World::new(Server::redis());
    world.server.next_reply_error = Some(refusal);
    world.run(ms(2));
    world.connect_result = ConnectResult::Refused;
    world.run(ms(1_000));

    let mut texts = Vec::new();
    for (_, event) in &world.connection_events {
        if let ConnectionEvent::ConnectFailed { text, .. } = event {
            texts.push(text.as_deref());
        }
    }
    // The simulated system gives no text for a refused connection.
    assert_eq!(texts[..2], [Some(refusal), None]);
}
