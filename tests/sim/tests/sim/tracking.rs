//! Tests of client tracking on the simulated server. Like replies, pushes can be delayed, split or
//! lost. The server notices an expired key only after a delay.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use tenure_client::runtime::{Endpoint, Runtime as _, Stream as _};
use tenure_sim::{Client, ServerHandle, ServerModel, Sim, SimStream, World};

const MS: Duration = Duration::from_millis(1);
/// The longest round trip on the default link.
const TRIP: Duration = Duration::from_micros(1_600);

const PUSH: &str = ">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n";
const PUSH_ALL: &str = ">2\r\n$10\r\ninvalidate\r\n_\r\n";

/// A connection that the test uses directly, without the library.
struct RawConnection {
    world: World,
    stream: SimStream,
}

impl RawConnection {
    async fn open(world: &World, client: &Client, server: &ServerHandle) -> RawConnection {
        let host = server.host();
        let stream = client.runtime().dial(&Endpoint::Tcp { host, port: 1 });
        RawConnection {
            world: world.clone(),
            stream: stream.await.expect("a server"),
        }
    }

    /// Opens a connection with RESP3 and tracking.
    async fn tracked(world: &World, client: &Client, server: &ServerHandle) -> RawConnection {
        let mut connection = RawConnection::open(world, client, server).await;
        assert!(connection.request("HELLO 3").await.starts_with('%'));
        assert_eq!(connection.request("CLIENT TRACKING ON").await, "+OK\r\n");
        connection
    }

    fn send(&mut self, command: &str) {
        let words: Vec<&str> = command.split(' ').collect();
        let mut bytes = format!("*{}\r\n", words.len());
        for word in words {
            bytes.push_str(&format!("${}\r\n{word}\r\n", word.len()));
        }
        let written = self.stream.try_write(bytes.as_bytes()).expect("room");
        assert_eq!(written, bytes.len());
    }

    /// Sends a command. Returns the bytes that arrive within a round trip.
    async fn request(&mut self, command: &str) -> String {
        self.send(command);
        self.read_for(TRIP).await
    }

    /// Returns the bytes that arrive within `span`.
    async fn read_for(&mut self, span: Duration) -> String {
        self.world.sleep(span).await;
        let (mut all, mut buffer) = (Vec::new(), [0; 256]);
        while let Ok(n @ 1..) = self.stream.try_read(&mut buffer) {
            all.extend_from_slice(&buffer[..n]);
        }
        String::from_utf8(all).expect("text")
    }

    /// Returns the next bytes that arrive, or an empty string on timeout.
    async fn next(&mut self, timeout: Duration) -> String {
        let mut buffer = [0; 256];
        let mut limit = pin!(self.world.sleep(timeout));
        let read = poll_fn(|cx| match self.stream.poll_read(cx, &mut buffer) {
            Poll::Pending => limit.as_mut().poll(cx).map(|()| Ok(0)),
            ready => ready,
        });
        let n = read.await.expect("a connection");
        String::from_utf8_lossy(&buffer[..n]).into_owned()
    }
}

/// Runs a test with two clients, for several seeds and every server model.
fn simulate<F: Future<Output = ()> + Send + 'static>(
    test: impl Fn(World, ServerHandle, [Client; 2]) -> F,
) {
    for seed in 0..12 {
        for server_model in ServerModel::ALL {
            let mut sim = Sim::new(seed);
            let world = sim.world();
            let server = world.server("db", server_model);
            let clients = [world.client(), world.client()];
            sim.block_on(test(world, server, clients));
        }
    }
}

#[test]
fn write_by_another_client_is_pushed_once() {
    simulate(|world, server, [one, two]| async move {
        let mut reader = RawConnection::tracked(&world, &one, &server).await;
        let mut writer = RawConnection::open(&world, &two, &server).await;
        assert_eq!(reader.request("GET k").await, "_\r\n");
        one.link(&server, |link| link.latency = (20 * MS, 30 * MS));
        let began = world.now();
        writer.send("SET k v");
        writer.send("DEL k");
        assert_eq!(reader.next(100 * MS).await, PUSH);
        let took = world.now() - began;
        assert!(took >= 20 * MS && took <= 30 * MS + TRIP, "{took:?}");
        // After a push, the key is not tracked until it is read again.
        assert_eq!(reader.read_for(100 * MS).await, "");
        writer.request("SET k v").await;
        assert_eq!(reader.read_for(100 * MS).await, "");
    });
}

#[test]
fn pushes_stay_in_order_with_replies_and_can_be_split() {
    simulate(|world, server, [one, _]| async move {
        let mut reader = RawConnection::tracked(&world, &one, &server).await;
        reader.request("GET k").await;
        one.link(&server, |link| link.max_chunk = 1);
        reader.send("EXISTS k");
        server.set("k", "by nobody", None);
        world.sleep(TRIP).await;
        server.delete("k");
        reader.send("GET other");
        let (mut all, mut pieces) = (String::new(), 0);
        while !all.ends_with("_\r\n") {
            let piece = reader.next(10 * MS).await;
            assert!(!piece.is_empty(), "{all:?}");
            all.push_str(&piece);
            pieces += 1;
        }
        // The key was read, written, read again and deleted. Splitting the bytes does not change
        // this order.
        assert_eq!(all, format!("{PUSH}:1\r\n{PUSH}_\r\n"));
        assert!(pieces > 10);
    });
}

#[test]
fn push_is_delayed_by_an_outage_and_lost_with_its_connection() {
    simulate(|world, server, [one, two]| async move {
        let mut reader = RawConnection::tracked(&world, &one, &server).await;
        let mut writer = RawConnection::open(&world, &two, &server).await;
        reader.request("GET k").await;
        one.link(&server, |link| link.holds_replies = true);
        writer.request("SET k v").await;
        assert_eq!(reader.read_for(100 * MS).await, "");
        one.link(&server, |link| link.holds_replies = false);
        assert_eq!(reader.read_for(TRIP).await, PUSH);
        // A cut connection gets no more pushes, and a new connection tracks no keys yet.
        reader.request("GET k").await;
        one.cut(&server);
        world.sleep(TRIP).await;
        let mut next = RawConnection::tracked(&world, &one, &server).await;
        writer.request("DEL k").await;
        assert_eq!(reader.read_for(10 * MS).await, "");
        assert_eq!(next.read_for(10 * MS).await, "");
    });
}

#[test]
fn frozen_server_pushes_after_it_resumes_and_a_restarted_one_does_not() {
    simulate(|world, server, [one, two]| async move {
        let mut reader = RawConnection::tracked(&world, &one, &server).await;
        let mut writer = RawConnection::open(&world, &two, &server).await;
        writer.request("SET k v PX 50").await;
        reader.request("GET k").await;
        server.freeze();
        writer.send("DEL k");
        assert_eq!(reader.read_for(1_000 * MS).await, "");
        server.thaw();
        assert_eq!(reader.read_for(200 * MS).await, PUSH);
        reader.request("GET k").await;
        server.stop();
        server.start(true);
        server.set("k", "v", None);
        assert_eq!(reader.read_for(1_000 * MS).await, "");
    });
}

#[test]
fn server_pushes_an_expired_key_after_a_delay() {
    let mut delays = Vec::new();
    for seed in 0..200 {
        let mut sim = Sim::new(seed);
        let world = sim.world();
        let server = world.server("db", ServerModel::Redis8);
        let client = world.client();
        delays.push(sim.block_on(async move {
            let mut reader = RawConnection::tracked(&world, &client, &server).await;
            server.set("k", "v", Some(100 * MS));
            server.set("long", "v", Some(100_000 * MS));
            let expires = world.now() + 100 * MS;
            reader.request("GET long").await;
            reader.request("GET k").await;
            assert_eq!(reader.next(1_000 * MS).await, PUSH);
            let at = world.now();
            assert!(at >= expires, "the push arrived before the key expired");
            assert_eq!(reader.read_for(1_000 * MS).await, "");
            at - expires
        }));
    }
    delays.sort();
    assert!(delays[0] < 10 * MS && delays[199] > 100 * MS, "{delays:?}");
    assert!(delays[199] < 135 * MS, "{delays:?}");
}

#[test]
fn reading_an_expired_key_makes_the_server_push_it_immediately() {
    simulate(|world, server, [one, two]| async move {
        let mut reader = RawConnection::tracked(&world, &one, &server).await;
        let mut other = RawConnection::open(&world, &two, &server).await;
        server.set("k", "v", Some(100 * MS));
        server.set("m", "v", Some(100 * MS));
        reader.request("EXISTS k m").await;
        // Read the key just after it has expired, before the server would notice by itself.
        world.sleep(100 * MS - TRIP).await;
        other.send("GET k");
        let pushed = reader.read_for(TRIP).await;
        let all = pushed + &reader.read_for(200 * MS).await;
        assert_eq!(all.matches("invalidate").count(), 2, "{all:?}");
        assert_eq!(all.matches(PUSH).count(), 1, "{all:?}");
    });
}

#[test]
fn server_clock_set_forward_expires_keys_and_pushes_them() {
    simulate(|world, server, [one, _]| async move {
        let mut reader = RawConnection::tracked(&world, &one, &server).await;
        server.set("k", "v", Some(60_000 * MS));
        reader.request("GET k").await;
        server.step_clock(70_000);
        assert_eq!(reader.read_for(200 * MS).await, PUSH);
    });
}

#[test]
fn own_write_is_pushed_after_its_reply_and_before_the_next_reply() {
    simulate(|world, server, [one, _]| async move {
        let mut reader = RawConnection::tracked(&world, &one, &server).await;
        reader.send("GET k");
        reader.send("SET k v");
        reader.send("EXISTS k");
        assert_eq!(
            reader.read_for(TRIP).await,
            format!("_\r\n+OK\r\n{PUSH}:1\r\n")
        );
        // A repeated command takes effect twice, but gets only one reply.
        reader.send("DEL k");
        reader.read_for(TRIP).await;
        server.repeat_commands(2);
        reader.send("GET k");
        reader.send("SET k v");
        assert_eq!(reader.read_for(TRIP).await, format!("_\r\n{PUSH}+OK\r\n"));
    });
}

#[test]
fn flush_is_pushed_to_every_client_and_a_refused_write_to_none() {
    simulate(|world, server, [one, two]| async move {
        let mut reader = RawConnection::tracked(&world, &one, &server).await;
        let mut other = RawConnection::open(&world, &two, &server).await;
        server.set("k", "v", None);
        reader.request("GET k").await;
        other.request("SET k w NX").await;
        other.request("SET k w PX 0").await;
        server.server_mode(tenure_sim::ServerMode::ReadOnly);
        other.request("DEL k").await;
        server.server_mode(tenure_sim::ServerMode::Normal);
        assert_eq!(reader.read_for(10 * MS).await, "");
        server.flush();
        assert_eq!(reader.read_for(10 * MS).await, PUSH_ALL);
        other.request("FLUSHALL").await;
        assert_eq!(reader.read_for(10 * MS).await, PUSH_ALL);
    });
}

#[test]
fn tracking_can_be_lost_refused_or_evicted() {
    simulate(|world, server, [one, _]| async move {
        let mut reader = RawConnection::tracked(&world, &one, &server).await;
        reader.request("GET k").await;
        server.overflow_tracking();
        assert_eq!(reader.read_for(TRIP).await, PUSH);
        reader.request("GET k").await;
        server.lose_tracking();
        reader.request("GET k").await;
        server.set("k", "v", None);
        assert_eq!(reader.read_for(10 * MS).await, "");
        server.refuse_tracking(true);
        let refused = reader.request("CLIENT TRACKING ON").await;
        assert!(refused.starts_with("-NOPERM "), "{refused}");
        server.refuse_tracking(false);
        assert_eq!(reader.request("CLIENT TRACKING ON").await, "+OK\r\n");
        reader.request("GET k").await;
        server.delete("k");
        assert_eq!(reader.read_for(10 * MS).await, PUSH);
    });
}

#[test]
fn same_seed_gives_identical_pushes() {
    let trace = |seed| {
        let mut sim = Sim::new(seed);
        sim.record();
        let world = sim.world();
        let server = world.server("db", ServerModel::Valkey9);
        let clients = [world.client(), world.client()];
        sim.block_on(async move {
            let mut connections = Vec::new();
            for client in &clients {
                connections.push(RawConnection::tracked(&world, client, &server).await);
            }
            for _ in 0..200 {
                let connection = &mut connections[world.below(2) as usize];
                let key = ["a", "b"][world.below(2) as usize];
                match world.below(4) {
                    0 => connection.send(&format!("SET {key} v PX {}", 1 + world.below(200))),
                    1 => connection.send(&format!("DEL {key}")),
                    _ => connection.send(&format!("GET {key}")),
                }
                world.sleep(world.up_to(20 * MS)).await;
            }
        });
        sim.trace()
    };
    assert_eq!(trace(3), trace(3));
    assert!(trace(3).matches("push to").count() > 20);
}
