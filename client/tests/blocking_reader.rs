//! Tests of callers that read replies on their own threads, and of forked processes. Each test
//! controls the clock and the connection of the client.

use std::assert_matches;
use std::collections::{HashSet, VecDeque};
use std::future::{Future, ready};
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

#[cfg(unix)]
use tenure_client::Error;
use tenure_client::runtime::{
    BlockingReader, Driver, Endpoint, Runtime, SocketReadPermit, Stream, Tick, Timer, connect_with,
};
use tenure_client::{Acquire, Config, Lock, Locks};

const LEASE: Duration = Duration::from_secs(10);
/// How long a test waits for an event before the test fails.
const TIMEOUT: Duration = Duration::from_secs(20);
const HELLO_REPLY: &str = "%3\r\n+server\r\n+valkey\r\n+version\r\n+9.1.0\r\n+proto\r\n:3\r\n";
const GRANTED_REPLY: &str = "_\r\n";

#[test]
fn caller_with_the_read_permit_receives_its_reply() {
    let mut client = TestClient::start();
    let permit = client.acquire_read_permit();
    let mut acquiring = pin!(client.acquire("a"));
    assert!(poll(&mut acquiring).is_pending());
    // Only one thread at a time can have the permit.
    assert_eq!(client.blocking_reader.acquire_read_permit(), None);
    assert!(
        client.read_available_data(permit),
        "the reply is still missing"
    );
    client.deliver(GRANTED_REPLY);
    assert!(
        !client.read_available_data(permit),
        "the caller has its reply"
    );
    let result = poll(&mut acquiring);
    assert_matches!(result, Poll::Ready(Ok(_)));
    // The permit is available again.
    client.acquire_read_permit();
}

/// Requests that are sent in one write share a system call for their secrets. No unused secret is
/// kept for a later write.
#[test]
fn rule_s5_every_request_has_a_new_secret() {
    let mut client = TestClient::start();
    let (mut requests, mut secrets) = (Vec::new(), HashSet::new());
    for batch_len in 1..=20 {
        client.advance_clock(Duration::from_micros(1));
        let sent_before = client.sent().len();
        for _ in 0..batch_len {
            let mut request = Box::pin(client.acquire(&requests.len().to_string()));
            assert!(poll(&mut request.as_mut()).is_pending());
            requests.push(request);
        }
        // The driver yields once before it sends.
        client.poll_driver();
        client.poll_driver();
        let sent = String::from_utf8(client.sent().split_off(sent_before)).unwrap();
        let now = format!("{:016x}", client.now.load(Ordering::SeqCst));
        for token in sent.lines().filter(|line| line.starts_with("tn1:")) {
            let secret = token.rsplit('.').nth(1).unwrap();
            assert!(
                secret.starts_with(&now),
                "{secret} is from an earlier write"
            );
            secrets.insert(secret.to_owned());
        }
    }
    assert_eq!(secrets.len(), requests.len());
}

/// The request waits for a lock that this process already holds, so it has sent no command. The
/// next reply on the connection belongs to another request.
#[test]
fn rule_s17_a_request_that_sent_nothing_does_not_wait_on_the_connection() {
    let mut client = TestClient::start();
    let _lock = client.lock("a");
    let permit = client.acquire_read_permit();
    let mut waiting = pin!(client.acquire("a"));
    assert!(poll(&mut waiting).is_pending());
    assert!(!client.blocking_reader.may_keep_reading(permit));
    // This request has sent a command, so its caller waits on the connection.
    let permit = client.acquire_read_permit();
    let mut acquiring = pin!(client.acquire("b"));
    assert!(poll(&mut acquiring).is_pending());
    assert!(client.blocking_reader.may_keep_reading(permit));
}

/// The reply to a renewal arrives in time, but no thread reads it until the time at which the
/// client would report the lock as lost.
#[test]
fn rule_s2_received_renewal_is_processed_before_the_lock_is_declared_lost() {
    let mut client = TestClient::start();
    let lock = client.lock("a");
    let permit = client.acquire_read_permit();
    client.advance_clock(LEASE / 5);
    client.poll_driver();
    let renewal = client.last_command();
    assert_eq!(renewal[3], "IFEQ", "{renewal:?}");
    let token = &renewal[2];
    client.deliver(&format!("${}\r\n{token}\r\n", token.len()));
    client.advance_clock(LEASE / 2);
    client.read_available_data(permit);
    assert_eq!(lock.check(), Ok(()));
    assert!(lock.remaining() > LEASE / 10);
}

/// The driver has paused reading, because the only command in flight belongs to the caller with the
/// read permit. Then this caller returns the permit.
#[test]
fn rule_s17_driver_resumes_reading_at_once_when_a_permit_is_returned() {
    struct WakeFlag(AtomicBool);
    impl Wake for WakeFlag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    let mut client = TestClient::start();
    let permit = client.acquire_read_permit();
    let mut acquiring = pin!(client.acquire("a"));
    assert!(poll(&mut acquiring).is_pending());
    let wake_flag = Arc::new(WakeFlag(AtomicBool::new(false)));
    let waker = Waker::from(Arc::clone(&wake_flag));
    let mut cx = Context::from_waker(&waker);
    assert!(Pin::new(&mut client.driver).poll(&mut cx).is_pending());
    assert!(client.blocking_reader.pause_reading());
    assert!(!wake_flag.0.load(Ordering::SeqCst));
    client.blocking_reader.return_read_permit(permit);
    assert!(wake_flag.0.load(Ordering::SeqCst));
    assert!(!client.blocking_reader.pause_reading());
}

/// A waker is allowed to use the client immediately, even from another thread. So the client must
/// unlock its mutex before it calls wakers.
#[test]
fn rule_s17_reading_caller_wakes_no_task_while_the_client_mutex_is_locked() {
    struct ClientProbe {
        blocking_reader: BlockingReader,
        client_was_available: AtomicBool,
    }
    impl Wake for ClientProbe {
        fn wake(self: Arc<Self>) {
            let (sender, receiver) = channel();
            let blocking_reader = self.blocking_reader.clone();
            thread::spawn(move || {
                blocking_reader.pause_reading();
                sender.send(()).ok();
            });
            let client_was_available = receiver.recv_timeout(TIMEOUT).is_ok();
            self.client_was_available
                .store(client_was_available, Ordering::SeqCst);
        }
    }

    let mut client = TestClient::start();
    let client_probe = Arc::new(ClientProbe {
        blocking_reader: client.blocking_reader.clone(),
        client_was_available: AtomicBool::new(false),
    });
    let waker = Waker::from(Arc::clone(&client_probe));
    let permit = client.acquire_read_permit();
    let mut acquiring = pin!(client.acquire("a"));
    let mut cx = Context::from_waker(&waker);
    assert!(acquiring.as_mut().poll(&mut cx).is_pending());
    client.deliver(GRANTED_REPLY);
    client.read_available_data(permit);
    assert!(client_probe.client_was_available.load(Ordering::SeqCst));
    assert_matches!(poll(&mut acquiring), Poll::Ready(Ok(_)));
}

#[test]
#[cfg(unix)]
fn rule_s18_forked_process_sends_nothing_and_holds_no_lock() {
    // Without a pending request, a caller would write to the socket itself. With one, it would
    // leave the write to the driver.
    fork_and_check(false);
    fork_and_check(true);
}

#[cfg(unix)]
fn fork_and_check(has_pending_request: bool) {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use fork::{Fork, fork, waitpid};

    let mut client = TestClient::start();
    let locks = (client.lock("a"), client.lock("spare"));
    let mut acquiring = pin!(client.acquire("b"));
    if has_pending_request {
        assert!(poll(&mut acquiring).is_pending());
    }
    let parent_id = std::process::id();
    match fork().unwrap() {
        Fork::Child => {
            let check = AssertUnwindSafe(|| {
                let sent_before = client.sent();
                let result = poll(&mut acquiring);
                assert_matches!(result, Poll::Ready(Err(Error::Forked { .. })));
                assert_eq!(client.sent(), sent_before);
                check_forked_process(parent_id, client, locks);
            });
            // The forked process must exit without returning to the test runner.
            std::process::exit(i32::from(catch_unwind(check).is_err()));
        }
        Fork::Parent(child) => assert_eq!(waitpid(child).unwrap(), 0, "the forked process failed"),
    }
    assert!(locks.0.is_held());
}

#[cfg(unix)]
fn check_forked_process(parent_id: u32, mut client: TestClient, (lock, second_lock): (Lock, Lock)) {
    let sent_before = client.sent();
    let forked_error = Error::Forked { process: parent_id };
    assert!(!lock.is_held());
    assert_eq!(lock.check(), Err(forked_error.clone()));
    let result = poll(&mut pin!(client.acquire("c")));
    assert_matches!(result, Poll::Ready(Err(error)) if error == forked_error.clone());
    let renew_result = poll(&mut pin!(lock.renew_now()));
    assert_eq!(renew_result, Poll::Ready(Err(forked_error.clone())));
    assert_eq!(
        poll(&mut pin!(second_lock.release())),
        Poll::Ready(Err(tenure_client::ReleaseError::Other(forked_error)))
    );
    assert!(poll(&mut pin!(client.locks.close())).is_ready());
    drop(lock);
    // If the forked process polls the driver, the driver does nothing.
    client.deliver(GRANTED_REPLY);
    let mut cx = Context::from_waker(Waker::noop());
    let _ = Pin::new(&mut client.driver).poll(&mut cx);
    let wire = Arc::clone(&client.wire);
    drop(client);
    let wire = lock_wire(&wire);
    assert_eq!(wire.sent, sent_before, "the forked process has written");
    assert_eq!(
        wire.arrived.len(),
        GRANTED_REPLY.len(),
        "the forked process has read"
    );
    assert!(!wire.closed, "the forked process has closed the socket");
}

/// A forked process must not lock the client's mutex, so it cannot give the permit back.
#[cfg(unix)]
#[test]
fn rule_s18_returning_a_read_permit_does_nothing_in_a_forked_process() {
    use fork::{Fork, fork, waitpid};

    let client = TestClient::start();
    let permit = client.acquire_read_permit();
    let is_available_after_return = || {
        client.blocking_reader.return_read_permit(permit);
        client.blocking_reader.acquire_read_permit().is_some()
    };
    match fork().unwrap() {
        Fork::Child => std::process::exit(i32::from(is_available_after_return())),
        Fork::Parent(child) => assert_eq!(
            waitpid(child).unwrap(),
            0,
            "the forked process changed the client"
        ),
    }
    assert!(is_available_after_return());
}

/// A blocking method acquires the read permit before it checks whether its process was forked. So
/// acquiring the permit must not wait for the client's mutex, which could stay locked forever in a
/// forked process.
#[test]
fn rule_s18_request_for_a_read_permit_never_blocks() {
    let client = TestClient::start();
    // From now on, a thread that writes to the connection blocks, and keeps the client's mutex
    // locked.
    let wire = lock_wire(&client.wire);
    client.is_writing.store(false, Ordering::SeqCst);
    let (sender, receiver) = channel();
    thread::scope(|scope| {
        let mut acquiring = Box::pin(client.acquire("a"));
        scope.spawn(move || poll(&mut acquiring.as_mut()).is_pending());
        let (blocking_reader, is_writing) = (
            client.blocking_reader.clone(),
            Arc::clone(&client.is_writing),
        );
        thread::spawn(move || {
            while !is_writing.load(Ordering::SeqCst) {
                thread::yield_now();
            }
            sender
                .send(blocking_reader.acquire_read_permit().is_none())
                .ok();
        });
        let result = receiver.recv_timeout(TIMEOUT);
        drop(wire);
        assert_eq!(result, Ok(true), "the call waits for the client's mutex");
    });
}

/// A client with a simulated clock and a simulated connection.
struct TestClient {
    locks: Locks,
    driver: Driver,
    blocking_reader: BlockingReader,
    now: Arc<AtomicU64>,
    wire: Arc<Mutex<Wire>>,
    /// Whether a thread has begun to write.
    is_writing: Arc<AtomicBool>,
}

#[derive(Debug, Default)]
struct Wire {
    sent: Vec<u8>,
    arrived: VecDeque<u8>,
    closed: bool,
}

impl TestClient {
    /// Acquires the read permit, which must be available.
    fn acquire_read_permit(&self) -> SocketReadPermit {
        self.blocking_reader
            .acquire_read_permit()
            .expect("the read permit is available")
    }

    fn read_available_data(&mut self, permit: SocketReadPermit) -> bool {
        self.blocking_reader.read_available_data(permit)
    }

    /// Creates a client and connects it, without any request for a lock.
    fn start() -> TestClient {
        let now = Arc::default();
        let wire = Arc::<Mutex<Wire>>::default();
        let is_writing = Arc::<AtomicBool>::default();
        let runtime = ManualRuntime {
            now: Arc::clone(&now),
            wire: Arc::clone(&wire),
            is_writing: Arc::clone(&is_writing),
        };
        let config = Config::from_url("redis://server/").unwrap();
        let config = config.polling_only().no_server_checks();
        let (locks, driver) = connect_with(runtime, &config).unwrap();
        let blocking_reader = driver.blocking_reader();
        let mut client = TestClient {
            locks,
            driver,
            blocking_reader,
            now,
            wire,
            is_writing,
        };
        client.poll_driver();
        client.deliver(HELLO_REPLY);
        client.poll_driver();
        assert!(poll(&mut pin!(client.locks.ready())).is_ready());
        client
    }

    fn acquire(&self, name: &str) -> Acquire {
        self.locks.lock(name).lease(LEASE).acquire()
    }

    /// Acquires a lock. The driver reads the reply.
    fn lock(&mut self, name: &str) -> Lock {
        let mut acquiring = pin!(self.acquire(name));
        assert!(poll(&mut acquiring).is_pending());
        self.deliver(GRANTED_REPLY);
        self.poll_driver();
        match poll(&mut acquiring) {
            Poll::Ready(Ok(lock)) => lock,
            result => panic!("{result:?}"),
        }
    }

    /// Polls the driver once.
    fn poll_driver(&mut self) {
        let mut cx = Context::from_waker(Waker::noop());
        assert!(Pin::new(&mut self.driver).poll(&mut cx).is_pending());
    }

    /// Adds a text from the server to the data that the client can read.
    fn deliver(&self, text: &str) {
        lock_wire(&self.wire).arrived.extend(text.bytes());
    }

    fn sent(&self) -> Vec<u8> {
        lock_wire(&self.wire).sent.clone()
    }

    /// Returns the words of the last command that was sent.
    fn last_command(&self) -> Vec<String> {
        let text = String::from_utf8(self.sent()).unwrap();
        let command = text.rsplit_once('*').map_or("", |(_, command)| command);
        // The number of words comes first, followed by the length and the text of each word.
        let words = command.split("\r\n").skip(2).step_by(2);
        words.map(str::to_owned).collect()
    }

    fn advance_clock(&self, span: Duration) {
        let micros = u64::try_from(span.as_micros()).unwrap();
        self.now.fetch_add(micros, Ordering::SeqCst);
    }
}

fn poll<F: Future>(future: &mut Pin<&mut F>) -> Poll<F::Output> {
    future
        .as_mut()
        .poll(&mut Context::from_waker(Waker::noop()))
}

fn lock_wire(wire: &Mutex<Wire>) -> MutexGuard<'_, Wire> {
    wire.lock().unwrap()
}

struct ManualRuntime {
    now: Arc<AtomicU64>,
    wire: Arc<Mutex<Wire>>,
    /// Whether a thread has begun to write.
    is_writing: Arc<AtomicBool>,
}

impl Runtime for ManualRuntime {
    type Stream = WireStream;
    type Timer = ManualTimer;

    fn dial(&self, _: &Endpoint) -> impl Future<Output = io::Result<WireStream>> + Send + 'static {
        ready(Ok(WireStream(
            Arc::clone(&self.wire),
            Arc::clone(&self.is_writing),
        )))
    }

    fn timer(&self) -> ManualTimer {
        ManualTimer(Arc::clone(&self.now), None)
    }

    fn now(&self) -> Tick {
        Tick::from_micros(self.now.load(Ordering::SeqCst))
    }

    /// Each secret consists of the time at which it was created, and a serial number.
    fn entropy(&self, bytes: &mut [u8]) -> io::Result<()> {
        static SERIAL: AtomicU64 = AtomicU64::new(0);
        for secret in bytes.as_chunks_mut::<16>().0 {
            secret[..8].copy_from_slice(&self.now.load(Ordering::SeqCst).to_be_bytes());
            secret[8..].copy_from_slice(&SERIAL.fetch_add(1, Ordering::SeqCst).to_be_bytes());
        }
        Ok(())
    }
}

struct WireStream(Arc<Mutex<Wire>>, Arc<AtomicBool>);

impl Drop for WireStream {
    fn drop(&mut self) {
        lock_wire(&self.0).closed = true;
    }
}

impl Stream for WireStream {
    fn poll_read(&mut self, _: &mut Context<'_>, bytes: &mut [u8]) -> Poll<io::Result<usize>> {
        match self.try_read(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
            read => Poll::Ready(read),
        }
    }

    fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match io::Read::read(&mut lock_wire(&self.0).arrived, bytes)? {
            0 => Err(io::ErrorKind::WouldBlock.into()),
            n => Ok(n),
        }
    }

    fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1.store(true, Ordering::SeqCst);
        lock_wire(&self.0).sent.extend(bytes);
        Ok(bytes.len())
    }

    fn poll_write_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn abort(self) {}
}

/// A timer that never wakes the driver. A test has to poll the driver, which then checks the timer.
struct ManualTimer(Arc<AtomicU64>, Option<Tick>);

impl Timer for ManualTimer {
    fn set(mut self: Pin<&mut Self>, deadline: Tick) {
        self.1 = Some(deadline);
    }

    fn poll(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        let now = Tick::from_micros(self.0.load(Ordering::SeqCst));
        match self.1.take_if(|due| *due <= now) {
            Some(_) => Poll::Ready(()),
            None => Poll::Pending,
        }
    }
}
