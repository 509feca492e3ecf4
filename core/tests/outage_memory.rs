//! Tests that requests and queries leave nothing behind while no server can be reached.
//!
//! This program has only one test, because it counts the memory of the whole process.

use std::alloc::System;
use std::time::Duration;

use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tenure_core::config::{LeaseConfig, Sharing, Wait};
use tenure_core::connection::ConnectionConfig;
use tenure_core::leases::{LeaseRequest, Options};
use tenure_core::names::Names;
use tenure_core::queries::Query;
use tenure_core::redis::{NodeAddress, NodeOutput, Output, RedisClient, RedisConfig, Routing};
use tenure_core::replicas::Replicas;
use tenure_core::time::Tick;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const SECOND: Duration = Duration::from_secs(1);

/// A client whose attempts to connect are refused, or never end.
struct Outage {
    client: RedisClient,
    is_refused: bool,
    now: Tick,
    names_used: u32,
}

impl Outage {
    /// Makes each kind of request and query once, and lets a second pass.
    fn run_one_second(&mut self) {
        let mut endless = Vec::new();
        for options in kinds_of_locks() {
            for wait in [Wait::Now, Wait::For(SECOND), Wait::Forever] {
                let request = LeaseRequest {
                    name: &self.new_name(),
                    timing: LeaseConfig::new(3_600 * SECOND).build().unwrap(),
                    wait,
                    secret: [5; 16],
                    options,
                    requested_at_ms: 1,
                };
                let id = self.client.leases_mut().acquire(self.now, &request);
                endless.extend((wait == Wait::Forever).then_some(id.unwrap()));
            }
        }

        let name = self.new_name();
        for query in kinds_of_queries(&name) {
            self.client.start_query(self.now, &query).unwrap();
        }
        let read = Query::StoredResult {
            name: name[..].into(),
            change: None,
        };
        let cancelled = self.client.start_query(self.now, &read);
        self.drive();

        self.now = self.now + SECOND;
        self.client.cancel_query(cancelled.unwrap());
        for id in endless {
            self.client.leases_mut().cancel(self.now, id);
        }
        self.client.handle_timeout(self.now);
        self.drive();
    }

    fn new_name(&mut self) -> Vec<u8> {
        self.names_used += 1;
        format!("{:08}", self.names_used).into_bytes()
    }

    fn drive(&mut self) {
        loop {
            match self.client.poll_node_output(self.now) {
                NodeOutput::Client(Output::Idle) => return,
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

fn kinds_of_locks() -> [Options; 6] {
    let mut kinds = [Options::NONE; 6];
    kinds[1].fence_above = Some(0);
    kinds[2].fair_waiter_lease = Some(5 * SECOND);
    kinds[3].sharing = Sharing::limited(2);
    kinds[4].rotate_token = true;
    kinds[5].replicas = Some(Replicas {
        count: 1,
        within_ms: 500,
        on_disk: false,
    });
    kinds
}

fn kinds_of_queries(name: &[u8]) -> [Query; 4] {
    [
        Query::Inspect { name: name.into() },
        Query::List {
            start: name.into(),
            limit: 10,
        },
        Query::ForceRelease { name: name.into() },
        Query::StoreInfo,
    ]
}

fn bytes_in_use() -> usize {
    let stats = ALLOCATOR.stats();
    stats.bytes_allocated - stats.bytes_deallocated
}

#[test]
fn memory_does_not_grow_during_an_outage() {
    let address = || NodeAddress::new("db", 6379);
    let sentinels = Routing::sentinel([address()], "main", ConnectionConfig::default());
    let mut leaks = Vec::new();
    for (name, routing) in [
        ("one server", None),
        ("cluster", Some(Routing::cluster([address()]))),
        ("sentinels", Some(sentinels)),
    ] {
        for is_refused in [true, false] {
            let config = RedisConfig::new(Names::new("lock:", "me").unwrap());
            let mut client = RedisClient::new(config, 1);
            if let Some(routing) = routing.clone() {
                client = client.with_routing(routing);
            }
            let mut outage = Outage {
                client,
                is_refused,
                now: Tick::from_micros(1),
                names_used: 0,
            };

            // The buffers reach their size in the first minute.
            (0..60).for_each(|_| outage.run_one_second());
            let before = bytes_in_use();
            (0..300).for_each(|_| outage.run_one_second());
            let growth = bytes_in_use().saturating_sub(before);
            // The nodes of a tree come and go. One id left behind each second would be more.
            if growth > 2_000 {
                leaks.push(format!("{name}, refused: {is_refused}: {growth} bytes"));
            }
        }
    }
    assert!(leaks.is_empty(), "{leaks:#?}");
}
