//! Tests of memory use: a renewal allocates nothing, and a held lease needs little memory.

use std::alloc::System;
use std::time::Duration;

use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tenure_core::commands::ACQUIRE_FAIR;
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::lease::Lease;
use tenure_core::leases::{EventKind, LeaseId, LeaseRequest, Options};
use tenure_core::names::Names;
use tenure_core::redis::{Output, RedisClient, RedisConfig};
use tenure_core::time::Tick;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// A client, and a simulated server that grants every request.
struct World {
    client: RedisClient,
    now: Tick,
    grants: u64,
    renewals: u64,
    releases: u64,
    /// The last token that the client has written, as an encoded bulk string, and the length of
    /// this string.
    last_token: ([u8; 256], usize),
}

impl World {
    fn new() -> World {
        World {
            client: RedisClient::new(RedisConfig::new(Names::new("lock:", "me").unwrap()), 1),
            now: Tick::from_micros(1),
            grants: 0,
            renewals: 0,
            releases: 0,
            last_token: ([0; 256], 0),
        }
    }

    fn acquire(&mut self, number: u32, options: Options) -> LeaseId {
        let mut name = [b'n'; 16];
        name[..4].copy_from_slice(&number.to_be_bytes());
        let timing = LeaseConfig::new(Duration::from_secs(30)).build().unwrap();
        let request = LeaseRequest {
            name: &name,
            timing,
            wait: Wait::Forever,
            secret: [5; 16],
            options,
            requested_at_ms: 1_700_000_000_000,
        };
        self.client
            .leases_mut()
            .acquire(self.now, &request)
            .unwrap()
    }

    fn drive(&mut self) {
        loop {
            match self.client.poll_output(self.now) {
                Output::Lease(event) => match event.kind {
                    EventKind::Acquired { .. } => self.grants += 1,
                    EventKind::Renewed { .. } => self.renewals += 1,
                    EventKind::Released { confirmed: true } => self.releases += 1,
                    other => panic!("{other:?}"),
                },
                Output::Connect => self.client.handle_connected(self.now),
                Output::Transmit(bytes) => {
                    let mut replies = [0; 8 * 1024];
                    let (mut sent_len, mut replies_len) = (0, 0);
                    while sent_len < bytes.len() && replies_len + 256 < replies.len() {
                        let (command_len, reply) =
                            answer_command(&bytes[sent_len..], &mut self.last_token);
                        for part in reply {
                            replies[replies_len..replies_len + part.len()].copy_from_slice(part);
                            replies_len += part.len();
                        }
                        sent_len += command_len;
                    }
                    self.client.handle_transmitted(self.now, sent_len);
                    let mut unread = &replies[..replies_len];
                    while !unread.is_empty() {
                        let space = self.client.receive_buffer();
                        let read_len = space.len().min(unread.len());
                        space[..read_len].copy_from_slice(&unread[..read_len]);
                        self.client.received(self.now, read_len);
                        unread = &unread[read_len..];
                    }
                }
                Output::Connection(_) => {}
                Output::Query(_) => {}
                Output::Disconnect => panic!("no reason to"),
                Output::Idle => break,
            }
        }
    }

    fn run(&mut self, span: Duration) {
        let end = self.now + span;
        self.drive();
        while let Some(next) = self
            .client
            .deadline()
            .at(self.now)
            .filter(|next| *next <= end)
        {
            self.now = next.max(self.now);
            self.client.handle_timeout(self.now);
            self.drive();
        }
        self.now = end;
    }
}

/// Parses the first command. Returns the length of the command, and the reply in three parts.
fn answer_command<'a>(
    bytes: &'a [u8],
    last_token: &'a mut ([u8; 256], usize),
) -> (usize, [&'a [u8]; 3]) {
    let read_number = |position: usize| {
        let end = bytes[position..]
            .iter()
            .position(|byte| *byte == b'\r')
            .unwrap()
            + position;
        let digits = &bytes[position + 1..end];
        let n = digits
            .iter()
            .fold(0, |n, digit| n * 10 + usize::from(digit - b'0'));
        (n, end + 2)
    };
    let (count, mut position) = read_number(0);
    let mut token: &[u8] = b"";
    let (mut name, mut option): (&[u8], &[u8]) = (b"", b"");
    for arg in 0..count {
        let (len, start) = read_number(position);
        match arg {
            0 => name = &bytes[start..start + len],
            2 => token = &bytes[start - 2 - (start - position - 2)..start + len],
            3 => option = &bytes[start..start + len],
            _ => {}
        }
        position = start + len + 2;
    }
    if name == b"SET" {
        last_token.0[..token.len()].copy_from_slice(token);
        last_token.1 = token.len();
    }
    let reply: [&[u8]; 3] = match (name, option) {
        (b"CLIENT", _) => [b"+OK\r\n", b"", b""],
        // After a write, the client reads its own token.
        (b"GET", _) => [b"", &last_token.0[..last_token.1], b"\r\n"],
        (b"HELLO", _) => [b"%2\r\n+server\r\n+redis\r\n+proto\r\n:3\r\n", b"", b""],
        (b"SET", b"NX") => [b"_\r\n", b"", b""],
        // The reply is the token, in the same encoding as in the command.
        (b"SET", _) => [b"", token, b"\r\n"],
        _ => [b":1\r\n", b"", b""],
    };
    (position, reply)
}

/// All checks are in one test, so that no other test allocates memory at the same time.
#[test]
fn renewal_allocates_nothing_and_held_locks_use_little_memory() {
    renewals_allocate_nothing();
    ten_thousand_held_leases_are_small();
    fair_request_needs_little_more_memory_than_its_script();
}

fn allocation_count() -> usize {
    let stats = ALLOCATOR.stats();
    stats.allocations + stats.reallocations
}

/// Only the last round counts, because the buffers grow in the earlier ones.
fn renewals_allocate_nothing() {
    let mut world = World::new();
    let mut ids = Vec::with_capacity(100);
    let mut while_held = 0;
    let mut in_round = 0;
    for round in 0..4 {
        let before_round = allocation_count();
        for name in 0..100 {
            ids.push(world.acquire(name, Options::NONE));
        }
        world.drive();

        let before_renewals = allocation_count();
        world.run(Duration::from_mins(2));
        while_held = allocation_count() - before_renewals;

        for id in ids.drain(..) {
            world.client.leases_mut().release(world.now, id);
        }
        world.run(Duration::from_secs(1));
        assert!(world.client.leases().is_empty());
        in_round = allocation_count() - before_round;
        println!("round {round}: {in_round} allocations, {while_held} of them for renewals");
    }
    assert_eq!((world.grants, world.releases), (400, 400));
    assert!(world.renewals > 4 * 100 * 19);
    assert_eq!(while_held, 0, "allocations for renewals");
    assert!(in_round <= 2 * 100, "{in_round} allocations for 100 locks");
}

fn ten_thousand_held_leases_are_small() {
    let bytes_in_use = || {
        let stats = ALLOCATOR.stats();
        stats.bytes_allocated - stats.bytes_deallocated
    };
    let bytes_before = bytes_in_use();
    let mut world = World::new();
    for name in 0..10_000 {
        world.acquire(name, Options::NONE);
    }
    world.run(Duration::from_mins(1));
    assert_eq!(world.grants, 10_000);
    let bytes_per_lease = (bytes_in_use() - bytes_before) / 10_000;
    println!(
        "Lease: {} bytes; a held lease in the table: {bytes_per_lease} bytes",
        size_of::<Lease>()
    );
    // Up to half of a buffer can be empty, because a buffer doubles its size when it grows.
    assert!(bytes_per_lease < 555, "{bytes_per_lease} bytes for each");
}

/// The script is the largest block in the heap of a microcontroller.
fn fair_request_needs_little_more_memory_than_its_script() {
    let mut world = World::new();
    world.acquire(0, Options::NONE);
    world.drive();

    let bytes_before = ALLOCATOR.stats().bytes_allocated;
    let fair = Options {
        fair_waiter_lease: Some(Duration::from_secs(30)),
        ..Options::NONE
    };
    world.acquire(1, fair);
    let Output::Transmit(sent) = world.client.poll_output(world.now) else {
        panic!("the request is not sent");
    };
    let allocated = ALLOCATOR.stats().bytes_allocated - bytes_before;

    assert!(sent.len() > ACQUIRE_FAIR.text.len());
    assert!(allocated < sent.len() * 3 / 2, "{allocated} bytes");
}
