//! Tests for a wait that begins and ends between two attempts to connect.

use super::server::Server;
use super::world::{ConnectResult, World, ms, timing};
use crate::config::Wait;
use crate::connection::ConnectionConfig;
use crate::error::{ConnectionFault, Failure};
use crate::internal::{route_to_one_node, suggest_cluster_nodes};
use crate::leases::{EventKind, LeaseRequest, Options};
use crate::names::Names;
use crate::redis::{NodeAddress, NodeOutput, Output, RedisClient, RedisConfig, Routing};
use crate::time::Tick;

const REFUSED: Failure = Failure::Connection(ConnectionFault::ConnectFailed);

fn failure_of_short_wait(world: &mut World) -> Failure {
    let id = world.acquire("a", timing(ms(30_000)), Wait::For(ms(200)));
    world.run(ms(300));
    match world.last_event(id).1 {
        EventKind::Failed(report) => report.failure,
        other => panic!("{other:?}"),
    }
}

#[test]
fn short_wait_names_the_outage_until_it_is_over() {
    let mut world = World::new(Server::redis());
    world.run(ms(10));
    world.connect_result = ConnectResult::Refused;
    world.disconnect();
    for _ in 0..30 {
        assert_eq!(failure_of_short_wait(&mut world), REFUSED);
    }

    world.connect_result = ConnectResult::Succeeds;
    world.run(ms(5_000));
    world.loses_replies = true;
    assert_eq!(failure_of_short_wait(&mut world), Failure::NoReply);
}

#[test]
fn short_wait_names_a_read_only_server() {
    let mut world = World::new(Server::redis());
    world.run(ms(10));
    world.server.command_error = Some("READONLY You can't write against a read only replica.");
    for _ in 0..30 {
        assert_ne!(failure_of_short_wait(&mut world), Failure::NoReply);
    }
}

fn address() -> NodeAddress {
    NodeAddress::new("db", 6379)
}

/// A client whose attempts to connect are refused, or never end.
struct Unconnected {
    client: RedisClient,
    is_refused: bool,
    now: Tick,
}

impl Unconnected {
    fn new(routing: Routing) -> Unconnected {
        let config = RedisConfig::new(Names::new("lock:", "me").unwrap());
        Unconnected {
            client: RedisClient::new(config, 1).with_routing(routing),
            is_refused: true,
            now: Tick::from_micros(1),
        }
    }

    fn failure_of_short_wait(&mut self) -> Failure {
        let request = LeaseRequest {
            name: b"a",
            timing: timing(ms(30_000)),
            wait: Wait::For(ms(200)),
            secret: [5; 16],
            options: Options::NONE,
            requested_at_ms: 1,
        };
        self.client
            .leases_mut()
            .acquire(self.now, &request)
            .unwrap();
        loop {
            match self.client.poll_node_output(self.now) {
                NodeOutput::Client(Output::Lease(event)) => match event.kind {
                    EventKind::Failed(report) => return report.failure,
                    other => panic!("{other:?}"),
                },
                NodeOutput::Client(Output::Idle) => {
                    self.now = self.now + ms(10);
                    self.client.handle_timeout(self.now);
                }
                NodeOutput::Client(Output::Connect) if self.is_refused => {
                    self.client.handle_connect_failed(self.now, "refused");
                }
                NodeOutput::Connect(id, _) if self.is_refused => {
                    let node = self.client.node(id).unwrap();
                    node.handle_connect_failed(self.now, "refused");
                }
                _ => {}
            }
        }
    }
}

#[test]
fn short_wait_names_the_outage_of_seeds_and_sentinels() {
    for routing in [
        Routing::cluster([address()]),
        Routing::sentinel([address()], "main", ConnectionConfig::default()),
    ] {
        let mut outage = Unconnected::new(routing);
        for _ in 0..30 {
            assert_eq!(outage.failure_of_short_wait(), REFUSED);
        }
    }
}

#[test]
fn short_wait_names_the_outage_of_the_node_that_has_its_key() {
    let mut outage = Unconnected::new(route_to_one_node(address()));
    for _ in 0..30 {
        assert_eq!(outage.failure_of_short_wait(), REFUSED);
    }
}

#[test]
fn cause_is_forgotten_when_the_router_takes_over() {
    let mut outage = Unconnected::new(Routing::server_or_cluster(address()));
    for _ in 0..30 {
        assert_eq!(outage.failure_of_short_wait(), REFUSED);
    }
    outage.is_refused = false;
    suggest_cluster_nodes(&mut outage.client, &[NodeAddress::new("other", 6379)]);
    assert!(outage.client.is_routing());
    assert_eq!(outage.failure_of_short_wait(), Failure::NoReply);
}

#[test]
fn short_wait_inherits_only_a_retryable_failure() {
    for (fault, expected) in [
        (ConnectionFault::ConnectFailed, REFUSED),
        (ConnectionFault::UnexpectedReply, Failure::NoReply),
        (ConnectionFault::TlsRefused, Failure::NoReply),
    ] {
        let mut world = World::new(Server::redis());
        world.connect_result = ConnectResult::Hangs;
        let leases = world.client.leases_mut();
        leases.handle_connection_failed(world.now, Failure::Connection(fault), b"");
        assert_eq!(failure_of_short_wait(&mut world), expected);
    }
}
