//! The router must forget queries that have ended, even during an outage. These tests drive the
//! core, because the client hides its state.

use redis_protocol::resp2::decode::decode;
use redis_protocol::resp2::types::{OwnedFrame, Resp2Frame};
use tenure_core::names::Names;
use tenure_core::queries::Query;
use tenure_core::redis::{NodeAddress, NodeOutput, Output, RedisClient, RedisConfig, Routing};
use tenure_core::time::Tick;
use tenure_sim::{FakeServer, ServerModel};

use super::ms;

/// The node `dead` has the slot of the lock `a`, and the node `live` has that of `b`.
const MAP: &str = "*2\r\n\
    *3\r\n:0\r\n:7999\r\n*3\r\n$4\r\ndead\r\n:6379\r\n$1\r\nd\r\n\
    *3\r\n:8000\r\n:16383\r\n*3\r\n$4\r\nlive\r\n:6379\r\n$1\r\nl\r\n";

/// A client of a cluster in which only the node `live` accepts connections.
struct Driver {
    redis: RedisClient,
    server: FakeServer,
    now: Tick,
    answered: usize,
    failed: usize,
}

impl Driver {
    fn new(seed_host: &str) -> Driver {
        let mut config = RedisConfig::new(Names::new("lock:", "test").unwrap());
        config.notifications = false;
        let routing = Routing::cluster([NodeAddress::new(seed_host, 6379)]);
        Driver {
            redis: RedisClient::new(config, 1).with_routing(routing),
            server: FakeServer::new(ServerModel::Redis8),
            now: Tick::ZERO,
            answered: 0,
            failed: 0,
        }
    }

    /// Inspects each of these locks once per second. Returns the number of queries that the router
    /// mentions afterwards.
    fn inspect_for(&mut self, seconds: usize, names: &[&str]) -> usize {
        for _ in 0..seconds {
            for name in names {
                let name = name.as_bytes().into();
                let query = Query::Inspect { name };
                self.redis.start_query(self.now, &query).unwrap();
            }
            self.redis.handle_timeout(self.now);
            self.handle_output();
            self.now = self.now + ms(1_000);
        }
        format!("{:?}", self.redis).matches("QueryId").count()
    }

    fn handle_output(&mut self) {
        let now = self.now;
        loop {
            match self.redis.poll_node_output(now) {
                NodeOutput::Client(Output::Idle) => return,
                NodeOutput::Client(Output::Query(query)) => match query.result {
                    Ok(_) => self.answered += 1,
                    Err(_) => self.failed += 1,
                },
                NodeOutput::Connect(id, address) => match &*address.host {
                    "live" => self.redis.node(id).unwrap().handle_connected(now),
                    _ => self.redis.node(id).unwrap().handle_connect_failed(now, ""),
                },
                NodeOutput::Transmit(id, bytes) => {
                    let (sent, replies) = (bytes.len(), answer(&mut self.server, bytes));
                    self.redis.node(id).unwrap().handle_transmitted(now, sent);
                    let buffer = self.redis.node(id).unwrap().receive_buffer();
                    buffer[..replies.len()].copy_from_slice(&replies);
                    self.redis.node(id).unwrap().received(now, replies.len());
                }
                _ => {}
            }
        }
    }
}

/// Answers commands as the node `live`.
fn answer(server: &mut FakeServer, mut commands: &[u8]) -> Vec<u8> {
    let mut replies = Vec::new();
    while let Some((OwnedFrame::Array(words), len)) = decode(commands).unwrap() {
        let words = Vec::from_iter(words.iter().filter_map(OwnedFrame::as_bytes));
        replies.extend(match words[0] {
            b"HELLO" => b"%2\r\n+proto\r\n:3\r\n+mode\r\n+cluster\r\n".to_vec(),
            b"CLUSTER" => MAP.into(),
            _ => server.execute(&words),
        });
        commands = &commands[len..];
    }
    replies
}

#[test]
fn failed_queries_are_forgotten_while_the_client_has_no_map() {
    let mut driver = Driver::new("dead");
    let [early, late] = [20, 100].map(|seconds| driver.inspect_for(seconds, &["a"]));
    assert_eq!((driver.answered, driver.failed), (0, 110));
    assert!(0 < late && late <= early, "{early} and then {late}");
}

#[test]
fn answered_queries_are_forgotten_while_others_wait_for_a_dead_node() {
    let mut driver = Driver::new("live");
    let [early, late] = [20, 100].map(|seconds| driver.inspect_for(seconds, &["a", "b"]));
    assert_eq!((driver.answered, driver.failed), (120, 110));
    assert!(0 < late && late <= early, "{early} and then {late}");
}
