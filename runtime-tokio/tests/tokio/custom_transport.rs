//! Tests of locks over a custom transport: one with a small buffer, one that buffers data until it
//! is flushed, and a simulated network.

use std::assert_matches;
use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tenure_client::runtime::{Driver, Endpoint, connect_with};
use tenure_client::{Cause, Config, Error, Locks};
use tenure_sim::{FakeServer, ServerModel};
use tenure_support::Attempted;
use tenure_tokio::{TokioRuntime, connect_over};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep, timeout};

const LEASE: Duration = Duration::from_secs(3);
const SHORT: Duration = Duration::from_millis(700);
const FIVE_SECONDS: Duration = Duration::from_secs(5);

/// The simulated server with tokio's clock. It treats all connections as one, so waiters must poll.
/// To simulate a service, use `tenure_sim::TokioSim` instead.
#[derive(Clone)]
struct Server(Rc<RefCell<(FakeServer, Instant)>>);

impl Server {
    fn new() -> Server {
        let server = FakeServer::new(ServerModel::Redis8);
        Server(Rc::new(RefCell::new((server, Instant::now()))))
    }

    fn execute(&self, words: &[Vec<u8>]) -> Vec<u8> {
        let (server, last_update) = &mut *self.0.borrow_mut();
        server.advance(last_update.elapsed());
        *last_update = Instant::now();
        server.execute(words)
    }

    fn has(&self, key: &str) -> bool {
        self.execute(&[b"EXISTS".to_vec(), key.into()]) == b":1\r\n"
    }

    async fn serve(self, mut connection: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
        let mut bytes = Vec::new();
        loop {
            while let Some((words, length)) = command(&bytes) {
                bytes.drain(..length);
                connection.write_all(&self.execute(&words)).await?;
            }
            if connection.read_buf(&mut bytes).await? == 0 {
                return Ok(());
            }
        }
    }
}

/// Returns the words and the length of the first command, if the command is complete.
fn command(bytes: &[u8]) -> Option<(Vec<Vec<u8>>, usize)> {
    let mut at = 0;
    let number = |at: &mut usize| -> Option<usize> {
        let end = bytes
            .get(*at..)?
            .windows(2)
            .position(|pair| pair == b"\r\n")?
            + *at;
        let number = std::str::from_utf8(&bytes[*at + 1..end]).ok()?.parse().ok();
        *at = end + 2;
        number
    };
    let mut words = Vec::new();
    for _ in 0..number(&mut at)? {
        let length = number(&mut at)?;
        words.push(bytes.get(at..at + length)?.to_vec());
        at += length + 2;
    }
    (at <= bytes.len()).then_some((words, at))
}

/// Buffers written data until it is flushed.
struct Buffered {
    inner: DuplexStream,
    buffered: Vec<u8>,
}

impl AsyncRead for Buffered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for Buffered {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.buffered.len() > 100 && self.as_mut().poll_flush(cx)?.is_pending() {
            return Poll::Pending;
        }
        self.buffered.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Buffered { inner, buffered } = &mut *self;
        while !buffered.is_empty() {
            match Pin::new(&mut *inner).poll_write(cx, buffered)? {
                Poll::Ready(n) => drop(buffered.drain(..n)),
                Poll::Pending => return Poll::Pending,
            }
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// Returns a function that connects to the server, and a future that accepts the connections. Each
/// connection buffers at most `capacity` bytes.
fn dial<T: Send + 'static>(
    server: &Server,
    capacity: usize,
    wrap: fn(DuplexStream) -> T,
) -> (
    impl Fn(Endpoint) -> std::future::Ready<io::Result<T>> + Send + Sync + use<T>,
    impl Future<Output = ()> + use<T>,
) {
    let (connections, mut accepted) = tokio::sync::mpsc::unbounded_channel();
    let server = server.clone();
    let accept = async move {
        while let Some(end) = accepted.recv().await {
            spawn_local(server.clone().serve(end));
        }
    };
    let dial = move |_| {
        let (client_end, server_end) = tokio::io::duplex(capacity);
        connections.send(server_end).unwrap();
        std::future::ready(Ok(wrap(client_end)))
    };
    (dial, accept)
}

async fn use_many_locks<T>(capacity: usize, wrap: fn(DuplexStream) -> T)
where
    T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let server = Server::new();
    let (dial, accept) = dial(&server, capacity, wrap);
    spawn_local(accept);
    let config = Config::from_url("redis://anywhere/").unwrap();
    let locks = connect_over(&config, dial).await.unwrap();
    let tasks: Vec<_> = (0..30)
        .map(|i| tokio::spawn(locks.lock(format!("{i}")).lease(LEASE).acquire()))
        .collect();
    let mut held = Vec::new();
    for task in tasks {
        held.push(task.await.unwrap().unwrap());
    }
    // The client renews each lock many times.
    sleep(2 * LEASE).await;
    assert!(held.iter().all(|lock| lock.is_held()));
    for lock in held {
        assert!(lock.release().await.unwrap().confirmed);
    }
    assert!(!server.has("lock:7"));
    // A dropped guard writes its release itself, without waking a task.
    let lock = locks.acquire("dropped").await.unwrap();
    assert!(server.has("lock:dropped"));
    drop(lock);
    locks.close().await;
    assert!(!server.has("lock:dropped"));
}

#[tokio::test(start_paused = true)]
async fn rule_s6_transport_with_a_small_buffer_receives_all_data() {
    for capacity in [1, 64, 4096] {
        LocalSet::new()
            .run_until(use_many_locks(capacity, |io| io))
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn buffering_transport_is_flushed() {
    for capacity in [1, 64, 4096] {
        let wrap = |inner| Buffered {
            inner,
            buffered: Vec::new(),
        };
        LocalSet::new()
            .run_until(use_many_locks(capacity, wrap))
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn failed_connection_attempt_is_reported_and_retried() {
    let server = Server::new();
    let (connect, accept) = dial(&server, 1024, |io| io);
    LocalSet::new()
        .run_until(async {
            spawn_local(accept);
            let attempts = Arc::new(AtomicUsize::new(0));
            let attempt_count = Arc::clone(&attempts);
            let dial = move |endpoint: Endpoint| {
                assert_eq!(endpoint.to_string(), "db.test:7000");
                match attempt_count.fetch_add(1, Ordering::Relaxed) {
                    0 => std::future::ready(Err(io::Error::other("the tunnel is shut"))),
                    _ => connect(endpoint),
                }
            };
            let config = Config::from_url("redis://db.test:7000").unwrap();
            let (locks, driver) = connect_with(TokioRuntime::new().over(dial), &config).unwrap();
            spawn_local(driver);
            let error = locks.ready().await.unwrap_err();
            assert!(error.to_string().contains("the tunnel is shut"), "{error}");
            assert!(error.is_retryable());
            let lock = locks.acquire("a").await.unwrap();
            assert_eq!(attempts.load(Ordering::Relaxed), 2);
            assert!(lock.release().await.unwrap().confirmed);
        })
        .await;
}

/// Creates a client on a host of the simulated network. The client ignores suspensions of the real
/// machine.
fn connect_simulated() -> (Locks, Driver) {
    let runtime = TokioRuntime::with_suspended(|| Duration::ZERO).over(|endpoint| async move {
        let Endpoint::Tcp { host, port } = endpoint else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        turmoil::net::TcpStream::connect((host, port)).await
    });
    connect_with(runtime, &Config::from_url("redis://db:6379/").unwrap()).unwrap()
}

fn network() -> turmoil::Sim<'static> {
    let mut sim = turmoil::Builder::new()
        .simulation_duration(Duration::from_mins(1))
        .tick_duration(Duration::from_millis(2))
        .min_message_latency(Duration::from_millis(1))
        .max_message_latency(Duration::from_millis(10))
        .rng_seed(1)
        .build();
    sim.host("db", || async {
        let server = Server::new();
        let listener = turmoil::net::TcpListener::bind("0.0.0.0:6379").await?;
        loop {
            let (connection, _) = listener.accept().await?;
            spawn_local(server.clone().serve(connection));
        }
    });
    sim
}

#[test]
fn short_partition_keeps_the_lock_and_long_partition_reports_its_loss() {
    let mut sim = network();
    sim.client("holder", async {
        let (locks, driver) = connect_simulated();
        spawn_local(driver);
        let lock = locks.lock("job").lease(LEASE).acquire().await?;
        sleep(2 * LEASE).await;
        assert!(lock.is_held());
        for _ in 0..3 {
            turmoil::partition("holder", "db");
            sleep(SHORT).await;
            turmoil::repair("holder", "db");
            sleep(LEASE).await;
            assert!(lock.is_held());
        }
        turmoil::partition("holder", "db");
        let started_at = Instant::now();
        let lost = lock.lost().await;
        assert_matches!(lost.cause, Cause::Expired { .. }, "{lost:?}");
        assert!(
            started_at.elapsed() < LEASE,
            "the loss was reported after the lease ended"
        );
        assert!(!lock.is_held());
        assert!(lock.stop_window(&lost) > Duration::ZERO);
        turmoil::repair("holder", "db");
        drop(lock);
        let lock = timeout(FIVE_SECONDS, locks.lock("job").lease(LEASE).acquire()).await??;
        assert!(lock.release().await?.confirmed);
        Ok(())
    });
    sim.run().unwrap();
}

#[test]
fn waiter_gets_the_lock_after_the_network_is_repaired() {
    let mut sim = network();
    sim.client("holder", async {
        let (locks, driver) = connect_simulated();
        spawn_local(driver);
        let lock = locks.lock("job").lease(LEASE).acquire().await?;
        // By now the waiter is in the queue. It is disconnected while the lock is released.
        sleep(LEASE).await;
        turmoil::partition("waiter", "db");
        sleep(LEASE).await;
        assert!(lock.release().await?.confirmed);
        sleep(LEASE).await;
        turmoil::repair("waiter", "db");
        sleep(FIVE_SECONDS).await;
        // By now the waiter holds the lock, and it is disconnected again.
        turmoil::partition("waiter", "db");
        let lock = timeout(FIVE_SECONDS, locks.lock("job").lease(LEASE).acquire()).await??;
        assert!(lock.is_held());
        Ok(())
    });
    sim.client("waiter", async {
        let (locks, driver) = connect_simulated();
        spawn_local(driver);
        sleep(Duration::from_millis(500)).await;
        let held = locks.try_acquire("job").await;
        assert!(held.holder().is_some());
        let started_at = Instant::now();
        let lock = locks.lock("job").lease(LEASE).acquire().await?;
        assert!(
            started_at.elapsed() > 2 * LEASE,
            "completed before the network was repaired"
        );
        let lost = lock.lost().await;
        assert_matches!(lost.cause, Cause::Expired { .. }, "{lost:?}");
        let wait = locks.lock("job").wait(FIVE_SECONDS).acquire().await;
        assert_matches!(wait, Err(Error::Unavailable(_) | Error::Taken { .. }));
        Ok(())
    });
    sim.run().unwrap();
}

#[test]
fn simulation_can_end_while_a_host_holds_a_lock() {
    let mut sim = network();
    sim.host("leader", || async {
        let (locks, driver) = connect_simulated();
        spawn_local(driver);
        let _lock = locks.acquire("job").await?;
        std::future::pending().await
    });
    sim.client("test", async {
        sleep(SHORT).await;
        Ok(())
    });
    sim.run().unwrap();
}
