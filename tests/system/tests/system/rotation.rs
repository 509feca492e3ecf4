//! Tests of token rotation (assumption A5) on real servers, including two copies of one process.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use tenure_client::{Cause, Error};
use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::leases::{EventKind, LeaseId, LeaseRequest, Options};
use tenure_core::names::Names;
use tenure_core::redis::{Output, RedisClient, RedisConfig};
use tenure_core::time::Tick;
use tenure_support::{
    Client, Cut, Failure, Proxy, Server, ServerVersion, Side, TestClient, eventually, key_of,
};

type Outcome = Result<(), Failure>;

const MINUTE: Duration = Duration::from_mins(1);
/// A lock with this lease is not renewed within [`SOON`], unless the test asks for it.
const HOUR: Duration = Duration::from_hours(1);
const SOON: Duration = Duration::from_secs(20);

fn on_each_server(test: impl Fn(&mut Server, &mut Client) -> Outcome) -> Outcome {
    for kind in ServerVersion::selected() {
        let mut server = Server::start(kind, &[])?;
        let mut client = server.client()?;
        test(&mut server, &mut client).inspect_err(|_| println!("on {kind}"))?;
    }
    Ok(())
}

/// A `RedisClient` with its own socket.
struct Process {
    redis: RedisClient,
    socket: Option<TcpStream>,
    events: Vec<(LeaseId, EventKind)>,
    began: Instant,
    /// The source of its random bytes. A copy gets different bytes.
    entropy: u8,
}

impl Process {
    fn new() -> Result<Process, Failure> {
        let mut config = RedisConfig::new(Names::new("lock:", "me")?);
        config.notifications = false;
        Ok(Process {
            redis: RedisClient::new(config, 1),
            socket: None,
            events: Vec::new(),
            began: Instant::now(),
            entropy: 1,
        })
    }

    fn copy(&self) -> Process {
        let mut redis = self.redis.clone();
        redis.handle_disconnected(self.now());
        Process {
            redis,
            socket: None,
            events: Vec::new(),
            began: self.began,
            entropy: 101,
        }
    }

    fn now(&self) -> Tick {
        let passed = self.began.elapsed().as_micros();
        Tick::from_micros(1_000_000 + u64::try_from(passed).unwrap_or(u64::MAX))
    }

    /// Runs the client until `done` returns `true`.
    fn run_until(
        &mut self,
        server: &Server,
        mut done: impl FnMut(&Process) -> bool,
    ) -> Result<(), Failure> {
        let end = Instant::now() + SOON;
        while !done(self) {
            if Instant::now() > end {
                return Err(format!("timed out; events: {:?}", self.events).into());
            }
            self.step(server)?;
        }
        Ok(())
    }

    fn step(&mut self, server: &Server) -> Result<(), Failure> {
        let now = self.now();
        if let Some(socket) = &mut self.socket {
            match socket.read(self.redis.receive_buffer()) {
                Ok(0) => self.redis.handle_disconnected(now),
                Ok(n) => self.redis.received(now, n),
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.redis.handle_timeout(now);
        loop {
            if self.redis.is_up() && self.redis.leases().needs_random_bytes() {
                self.entropy += 1;
                self.redis
                    .leases_mut()
                    .provide_random_bytes(Some([self.entropy; 16]));
            }
            let now = self.now();
            match self.redis.poll_output(now) {
                Output::Lease(event) => self.events.push((event.id, event.kind)),
                Output::Connect => {
                    let socket = TcpStream::connect(server.addr())?;
                    socket.set_read_timeout(Some(Duration::from_millis(5)))?;
                    self.socket = Some(socket);
                    self.redis.handle_connected(now);
                }
                Output::Disconnect => self.socket = None,
                Output::Transmit(bytes) => {
                    let n = bytes.len();
                    let socket = self.socket.as_mut().ok_or("no socket")?;
                    socket.write_all(bytes)?;
                    self.redis.handle_transmitted(now, n);
                }
                Output::Idle => return Ok(()),
                Output::Query(_) | Output::Connection(_) => {}
            }
        }
    }

    fn renewed(&self) -> usize {
        let events = self.events.iter();
        events
            .filter(|(_, kind)| matches!(kind, EventKind::Renewed { .. }))
            .count()
    }

    fn lost(&self) -> Option<Cause> {
        self.events.iter().find_map(|(_, kind)| match kind {
            EventKind::Lost { lost, .. } => Some(lost.cause),
            _ => None,
        })
    }

    fn holds(&self, id: LeaseId) -> bool {
        self.redis.leases().is_held_at(id, self.now())
    }
}

#[test]
fn assumption_a5_copied_process_loses_the_lock_at_its_first_renewal() -> Outcome {
    on_each_server(|server, client| {
        for copied_after in 0..2 {
            let mut one = Process::new()?;
            let timing = LeaseConfig::new(HOUR).build()?;
            let request = LeaseRequest {
                name: b"a",
                timing,
                wait: Wait::Forever,
                options: Options {
                    rotate_token: true,
                    ..Options::default()
                },
                secret: [7; 16],
                requested_at_ms: 0,
            };
            let now = one.now();
            let id = one.redis.leases_mut().acquire(now, &request)?;
            one.run_until(server, |one| one.holds(id))?;
            for _ in 0..copied_after {
                let now = one.now();
                one.redis.leases_mut().renew_now(now, id);
                one.run_until(server, |one| one.renewed() == 1)?;
            }
            let renewed = one.renewed();
            let mut other = one.copy();
            assert!(one.holds(id) && other.holds(id));
            let now = one.now();
            one.redis.leases_mut().renew_now(now, id);
            one.run_until(server, |one| one.renewed() > renewed)?;
            // The copy renews the lock as soon as it has connected.
            other.run_until(server, |other| other.lost().is_some())?;
            assert_eq!(other.lost(), Some(Cause::Replaced));
            let token = client.get(&key_of("a"))?;
            let now = other.now();
            other.redis.leases_mut().drop_guard(now, id);
            other.run_until(server, |other| other.redis.leases().is_empty())?;
            assert_eq!(client.get(&key_of("a"))?, token);
            assert!(one.holds(id));
            let now = one.now();
            one.redis.leases_mut().release(now, id);
            one.run_until(server, |one| one.redis.leases().is_empty())?;
            assert!(!client.exists(&key_of("a"))?);
        }
        Ok(())
    })
}

#[test]
fn assumption_a5_every_renewal_writes_a_new_token_and_release_deletes_the_last() -> Outcome {
    on_each_server(|server, client| {
        let tenure = TestClient::connect(&server.url(), "me")?;
        for fenced in [false, true] {
            let request = tenure.locks().lock("a").lease(MINUTE).rotate_token();
            let request = if fenced { request.fenced() } else { request };
            let lock = tenure.wait(request.acquire())??;
            let mut seen = Vec::new();
            for _ in 0..5 {
                let token = client.get(&key_of("a"))?.ok_or("no key")?;
                assert!(token.starts_with(if fenced { b"tn1:f:" } else { b"tn1:p:" }));
                assert!(!seen.contains(&token));
                seen.push(token);
                tenure.wait(lock.renew_now())??;
            }
            tenure.release(lock)?;
            assert!(!client.exists(&key_of("a"))?);
        }
        Ok(())
    })
}

#[test]
fn assumption_a5_lock_survives_an_unanswered_token_rotation() -> Outcome {
    on_each_server(|server, client| {
        let proxy = Proxy::start(server.addr())?;
        let tenure = TestClient::connect(&proxy.url(), "me")?;
        let lock = tenure.wait(
            tenure
                .locks()
                .lock("a")
                .lease(HOUR)
                .rotate_token()
                .acquire(),
        )??;
        tenure.wait(lock.renew_now())??;
        let before = client.get(&key_of("a"))?;
        proxy.hold(Side::ToClient);
        let held = lock.held();
        let renewing = tenure.spawn(async move { held.renew_now().await });
        if !eventually(SOON, || {
            client
                .get(&key_of("a"))
                .is_ok_and(|token| token.is_some() && token != before)
        }) {
            return Err("nothing was written".into());
        }
        proxy.cut(Cut::Reset);
        proxy.release(Side::ToClient);
        tenure.wait(renewing)???;
        assert!(lock.is_held());
        tenure.wait(lock.renew_now())??;
        tenure.release(lock)?;
        assert!(!client.exists(&key_of("a"))?);
        Ok(())
    })
}

#[test]
fn rule_s7_server_out_of_memory_renews_without_a_new_token() -> Outcome {
    on_each_server(|server, client| {
        let tenure = TestClient::connect(&server.url(), "me")?;
        let lock = tenure.wait(
            tenure
                .locks()
                .lock("a")
                .lease(HOUR)
                .rotate_token()
                .acquire(),
        )??;
        tenure.wait(lock.renew_now())??;
        let before = client.get(&key_of("a"))?;
        client.ok(&["PEXPIRE", &key_of("a"), "600000"])?;
        client.config_set("maxmemory", "1")?;
        let began = Instant::now();
        let left = lock.remaining();
        tenure.wait(lock.renew_now())??;
        assert!(lock.remaining() + began.elapsed() >= left);
        assert!(client.pttl(&key_of("a"))? > Some(HOUR / 2), "not renewed");
        assert_eq!(client.get(&key_of("a"))?, before);
        client.config_set("maxmemory", "0")?;
        tenure.wait(lock.renew_now())??;
        assert_ne!(client.get(&key_of("a"))?, before);
        tenure.release(lock)
    })
}

#[test]
fn rule_s3_restored_old_token_counts_as_another_holder() -> Outcome {
    on_each_server(|server, client| {
        let tenure = TestClient::connect(&server.url(), "me")?;
        let lock = tenure.wait(
            tenure
                .locks()
                .lock("a")
                .lease(MINUTE)
                .rotate_token()
                .acquire(),
        )??;
        let old = String::from_utf8(client.get(&key_of("a"))?.ok_or("no key")?)?;
        tenure.wait(lock.renew_now())??;
        client.set(&key_of("a"), &old, Some(MINUTE))?;
        let Err(Error::Lost(lost)) = tenure.wait(lock.renew_now())? else {
            return Err("renewed".into());
        };
        assert_eq!(lost.cause, Cause::Replaced);
        drop(lock);
        assert_eq!(client.get(&key_of("a"))?, Some(old.into_bytes()));
        Ok(())
    })
}
