//! The step driver, on a host with a virtual clock and an awkward socket.

use core::assert_matches;
use core::task::Poll;
use std::collections::VecDeque;
use std::vec::Vec;

use super::HAS_SENTINEL;
use super::sentinel::Sentinel;
use super::server::{Server, take_command};
use super::world::ms;
use crate as tenure_core;
use crate::lease::Cause;
use crate::leases::LeaseId;
use crate::queries::{Answer, Query};
use crate::redis::{ConnectionEvent, NodeAddress, NodeId};
use crate::replicas::Replicas;

include!("../../driver/example.rs");

/// Its socket moves a few bytes at a time, is ready only at every second call, and sends nothing
/// before a flush. Its clock counts microseconds in 32 bits.
struct Board {
    micros: u64,
    server: Server,
    sentinel: Sentinel,
    unflushed: Vec<u8>,
    /// How many bytes `write` takes before it needs a flush.
    room: usize,
    /// Whether `write` returns zero instead of `Pending`, as smoltcp does.
    refuses_with_zero: bool,
    /// How long a modem refuses bytes after a silence of `MODEM_SLEEPS_AFTER`.
    waking_micros: u64,
    /// Until then, `write` takes nothing.
    refuses_until: u64,
    last_write_at: u64,
    /// The bytes that have reached the server, and that it has not executed yet.
    commands: Vec<u8>,
    pending_reply: Vec<u8>,
    /// Until then, the server waits for replicas, and keeps `pending_reply`.
    blocked_until: u64,
    /// Whether a flush sends nothing, as in a TLS handshake. A read after half a second ends this.
    is_in_handshake: bool,
    read_error: Option<&'static str>,
    micros_per_reading: u64,
    replies: VecDeque<u8>,
    is_ready: bool,
    is_open: bool,
    is_refusing: bool,
    holds_replies: bool,
    is_flooded: bool,
    aborts: u32,
    draws: u128,
}

const WRAP: u64 = 1 << 32;
const MODEM_SLEEPS_AFTER: u64 = 1_000_000;

impl Board {
    fn new() -> Board {
        Board {
            micros: WRAP - 600_000_000,
            server: Server::redis(),
            sentinel: Sentinel::default(),
            unflushed: Vec::new(),
            room: usize::MAX,
            refuses_with_zero: false,
            waking_micros: 0,
            refuses_until: 0,
            last_write_at: 0,
            commands: Vec::new(),
            pending_reply: Vec::new(),
            blocked_until: 0,
            is_in_handshake: false,
            read_error: None,
            micros_per_reading: 0,
            replies: VecDeque::new(),
            is_ready: false,
            is_open: false,
            is_refusing: false,
            holds_replies: false,
            is_flooded: false,
            aborts: 0,
            draws: 0,
        }
    }

    fn when_ready<T>(&mut self, act: impl FnOnce(&mut Board) -> T) -> Poll<T> {
        self.is_ready = !self.is_ready;
        match self.is_ready {
            true => Poll::Ready(act(self)),
            false => Poll::Pending,
        }
    }

    fn sleep(&mut self, sleep: Sleep) {
        let refusal = Duration::from_micros(self.refuses_until.saturating_sub(self.micros));
        let span = match self.blocked_until.saturating_sub(self.micros) {
            _ if !self.sentinel.replies.is_empty() => ms(0),
            _ if sleep.wants_write && !refusal.is_zero() => sleep.at_most.min(refusal),
            _ if sleep.wants_write || !(self.replies.is_empty() || self.holds_replies) => ms(0),
            _ if self.pending_reply.is_empty() => sleep.at_most,
            left => sleep.at_most.min(Duration::from_micros(left)),
        };
        self.micros += 100 + span.as_micros() as u64;
    }

    fn execute(&mut self) {
        while self.micros >= self.blocked_until {
            self.replies.extend(self.pending_reply.drain(..));
            let Some(command) = take_command(&mut self.commands) else {
                return;
            };
            let reply = self.server.execute_and_notify(self.micros, &command);
            self.pending_reply = reply;
            // A real server ends a wait at its next tick.
            let block = core::mem::take(&mut self.server.block_duration_us);
            self.blocked_until = self.micros + block.next_multiple_of(100_000);
        }
    }

    fn token(&mut self) -> Option<Vec<u8>> {
        self.server.get(self.micros, "lock:a")
    }
}

impl Host for Board {
    type Error = &'static str;

    const ROUTES: bool = HAS_SENTINEL;

    fn select(&mut self, node: Option<(NodeId, &NodeAddress)>) {
        self.sentinel.is_selected = node.is_some_and(|(_, it)| &*it.host == "sentinel");
    }

    fn uptime(&mut self) -> Duration {
        self.micros += self.micros_per_reading;
        Duration::from_micros(self.micros % WRAP)
    }

    fn random(&mut self) -> [u8; 16] {
        self.draws += 1;
        self.draws.to_le_bytes()
    }

    fn connect(&mut self) -> Poll<Result<(), Self::Error>> {
        if self.sentinel.is_selected {
            return Poll::Ready(Ok(()));
        }
        assert!(!self.is_open);
        self.when_ready(|board| {
            board.is_open = !board.is_refusing;
            board.is_open.ok_or("no cable")
        })
    }

    fn read(&mut self, buffer: &mut [u8]) -> Poll<Result<usize, Self::Error>> {
        if self.sentinel.is_selected {
            return self.sentinel.read(buffer).map(Ok);
        }
        assert!(self.is_open);
        if self.is_refusing {
            return Poll::Ready(Ok(0));
        }
        if let Some(error) = self.read_error {
            return Poll::Ready(Err(error));
        }
        self.is_in_handshake &= self.micros < WRAP - 599_500_000;
        if self.is_flooded {
            self.replies.extend(b">1\r\n+some noise\r\n");
        }
        self.execute();
        if self.replies.is_empty() || self.holds_replies {
            return Poll::Pending;
        }
        let count = self.replies.len().min(buffer.len()).min(17);
        buffer[..count].fill_with(|| self.replies.pop_front().unwrap());
        Poll::Ready(Ok(count))
    }

    fn write(&mut self, bytes: &[u8]) -> Poll<Result<usize, Self::Error>> {
        if self.sentinel.is_selected {
            return Poll::Ready(Ok(self.sentinel.write(bytes)));
        }
        assert!(self.is_open);
        if self.waking_micros > 0 && self.micros > self.last_write_at + MODEM_SLEEPS_AFTER {
            self.refuses_until = self.micros + self.waking_micros;
            self.last_write_at = self.refuses_until;
        }
        if self.unflushed.len() >= self.room || self.micros < self.refuses_until {
            return match self.refuses_with_zero {
                true => Poll::Ready(Ok(0)),
                false => Poll::Pending,
            };
        }
        self.last_write_at = self.micros;
        self.when_ready(|board| {
            board.unflushed.push(bytes[0]);
            Ok(1)
        })
    }

    fn flush(&mut self) -> Poll<Result<(), Self::Error>> {
        if self.sentinel.is_selected {
            return Poll::Ready(Ok(()));
        }
        if self.unflushed.is_empty() || self.is_in_handshake {
            return Poll::Ready(Ok(()));
        }
        self.when_ready(|board| {
            board.commands.append(&mut board.unflushed);
            board.execute();
            Ok(())
        })
    }

    fn abort(&mut self) {
        if self.sentinel.is_selected {
            return self.sentinel.replies.clear();
        }
        self.unflushed.clear();
        self.commands.clear();
        self.pending_reply.clear();
        self.blocked_until = 0;
        self.refuses_until = 0;
        self.replies.clear();
        self.is_open = false;
        self.aborts += 1;
    }
}

fn driver() -> Driver<Board> {
    let names = Names::new("lock:", "me").unwrap();
    let driver = Driver::new(Board::new(), RedisConfig::new(names));
    match HAS_SENTINEL {
        true => driver.with_routing(Sentinel::routing()),
        false => driver,
    }
}

fn request(driver: &mut Driver<Board>, wait: Wait, options: Options) -> LeaseId {
    let lease = LeaseConfig::new(ms(30_000));
    driver.acquire("a", lease, wait, options).unwrap()
}

/// Runs the loop for this many milliseconds, and returns all steps other than sleeps.
fn steps(driver: &mut Driver<Board>, millis: u64) -> Vec<Step> {
    let (end, mut steps) = (driver.host().micros + millis * 1_000, Vec::new());
    while let Some(left) = end.checked_sub(driver.host().micros) {
        match driver.step() {
            Step::Sleep(mut sleep) => {
                sleep.at_most = sleep.at_most.min(Duration::from_micros(left));
                driver.host_mut().sleep(sleep);
            }
            step => steps.push(step),
        }
    }
    steps
}

fn events(driver: &mut Driver<Board>, millis: u64) -> Vec<EventKind> {
    let kind = |step| match step {
        Step::Lock(event) => Some(event.kind),
        _ => None,
    };
    steps(driver, millis).into_iter().filter_map(kind).collect()
}

fn holder(options: Options) -> (Driver<Board>, LeaseId) {
    let mut driver = driver();
    let id = request(&mut driver, Wait::Now, options);
    steps(&mut driver, 1_000);
    assert!(driver.is_held(id));
    (driver, id)
}

#[test]
fn loop_of_the_first_page_ends_after_its_work_or_a_loss() {
    let board = || Board {
        micros: WRAP - 10_000_000,
        micros_per_reading: 100,
        ..Board::new()
    };
    // The work would not end before the clock wraps if the loop slept between its rounds.
    let mut rounds = 0..1_000;
    assert!(lead(board(), || rounds.next().is_some(), Board::sleep).unwrap());
    assert!(rounds.is_empty());
    // This work never ends, but the clock wraps.
    assert!(!lead(board(), || true, Board::sleep).unwrap());
}

#[test]
fn lock_survives_an_outage_and_is_released() {
    let (mut driver, id) = holder(Options::NONE);
    driver.host_mut().is_refusing = true;
    steps(&mut driver, 8_000);
    driver.host_mut().is_refusing = false;
    steps(&mut driver, 100_000);
    assert!(driver.is_held(id) && driver.host().aborts > 1);
    driver.release(id);
    let last = events(&mut driver, 1_000).pop();
    assert_eq!(last, Some(EventKind::Released { confirmed: true }));
    assert!(driver.is_idle() && driver.host_mut().token().is_none());
}

#[test]
fn rule_s3_boards_with_the_same_random_bytes_do_not_take_each_others_lock() {
    for is_connected in [false, true] {
        let [mut first, mut second] = [7, 8].map(|connection_id| {
            let mut driver = driver();
            driver.host_mut().server.connection_id = connection_id;
            if is_connected {
                steps(&mut driver, 1_000);
            }
            request(&mut driver, Wait::Now, Options::NONE);
            driver
        });
        let granted = events(&mut first, 1_000);
        assert_matches!(granted[..], [EventKind::Acquired { .. }]);

        second.host_mut().server.keys = first.host().server.keys.clone();
        let refused = events(&mut second, 1_000);
        assert_matches!(refused[..], [EventKind::HeldByOther(_)], "{refused:?}");
    }
}

fn logins(driver: &Driver<Board>) -> Vec<&str> {
    let commands = driver.host().server.log.iter().map(|(_, it)| it.as_str());
    commands.filter(|it| it.contains("AUTH")).collect()
}

#[test]
fn new_credentials_go_to_the_open_connection_and_to_the_next_one() {
    let (mut driver, id) = holder(Options::NONE);
    driver.set_credentials(None, "wrong");
    assert_matches!(
        steps(&mut driver, 1_000)[..],
        [Step::Connection(ConnectionEvent::ConnectFailed {
            fault: crate::error::ConnectionFault::LoginRefused,
            ..
        })]
    );
    driver.set_credentials(Some("app"), "new");
    steps(&mut driver, 60_000);
    assert!(driver.is_held(id) && driver.host().aborts == 0);
    for is_refusing in [true, false] {
        driver.host_mut().is_refusing = is_refusing;
        steps(&mut driver, 2_000);
    }
    assert_eq!(
        logins(&driver),
        ["AUTH wrong", "AUTH app new", "HELLO 3 AUTH app new"]
    );
}

#[test]
fn new_credentials_are_used_at_any_point_of_the_handshake() {
    for step_count in 0..100 {
        let mut driver = driver();
        let id = request(&mut driver, Wait::Now, Options::NONE);
        (0..step_count).for_each(|_| drop(driver.step()));
        driver.set_credentials(Some("app"), "new");
        steps(&mut driver, 1_000);
        assert!(
            driver.is_held(id) && logins(&driver).len() == 1,
            "{step_count}"
        );
    }
}

#[test]
fn clock_that_wraps_loses_the_lock_and_it_can_be_acquired_again() {
    let (mut driver, id) = holder(Options::NONE);
    steps(&mut driver, 598_000);
    assert!(driver.is_held(id));
    driver.host_mut().micros = WRAP;
    assert!(!driver.is_held(id));
    let events = events(&mut driver, 0);
    assert_matches!(events[..], [EventKind::Lost { lost, .. }] if lost.cause == Cause::ClockWentBack);
    driver.release(id);
    let id = request(&mut driver, Wait::Forever, Options::NONE);
    steps(&mut driver, 100_000);
    assert!(driver.is_held(id));
}

#[test]
fn rule_s12_grant_from_before_a_wrap_is_not_believed() {
    let mut driver = driver();
    steps(&mut driver, 1_000);
    driver.host_mut().holds_replies = true;
    let id = request(&mut driver, Wait::Forever, Options::NONE);
    steps(&mut driver, 1_000);
    let board = driver.host_mut();
    assert!(board.token().is_some());
    (board.micros, board.holds_replies) = (WRAP, false);
    board.server.put("lock:a", b"other", None);
    assert_eq!(events(&mut driver, 1_000), []);
    assert!(!driver.is_held(id));
}

#[test]
fn reply_that_arrived_during_a_pause_is_read_before_its_timeout() {
    let (mut driver, id) = holder(Options::NONE);
    driver.host_mut().holds_replies = true;
    driver.renew_now(id);
    steps(&mut driver, 1_000);
    driver.host_mut().holds_replies = false;
    driver.host_mut().micros += 10_000_000;
    assert_matches!(events(&mut driver, 0)[..], [EventKind::Renewed { .. }]);
    assert_eq!(driver.host().aborts, 0);
}

#[test]
fn peer_that_never_stops_sending_does_not_hide_a_loss() {
    let (mut driver, _) = holder(Options::NONE);
    driver.host_mut().is_flooded = true;
    assert_matches!(driver.step(), Step::Sleep(sleep) if sleep.at_most.is_zero());
    driver.host_mut().micros += 25_000_000;
    assert_matches!(events(&mut driver, 0)[..], [EventKind::Lost { .. }]);
}

#[test]
fn release_ends_a_request_that_has_no_lock_yet() {
    // The release meets each phase: connecting, writing the attempt, and waiting.
    for millis in 0..60 {
        let mut driver = driver();
        driver.host_mut().server.put("lock:a", b"other", None);
        let id = request(&mut driver, Wait::Forever, Options::NONE);
        steps(&mut driver, millis);
        driver.release(id);
        driver.host_mut().server.remove("lock:a");
        let events = events(&mut driver, 20_000);
        assert_eq!(events, []);
        assert!(driver.is_idle() && driver.host_mut().token().is_none());
    }
}

/// Returns the text for an attempt to connect that has failed with this error of the host.
fn of_host(error: &str) -> std::string::String {
    match HAS_SENTINEL {
        true => std::format!("{error}; the sentinels announce db:6379, which cannot be reached"),
        false => error.into(),
    }
}

#[test]
fn failure_has_the_text_of_the_connect_error() {
    let mut driver = driver();
    driver.host_mut().is_refusing = true;
    request(&mut driver, Wait::Now, Options::NONE);
    let events = events(&mut driver, 1_000);
    assert_matches!(&events[..], [EventKind::Failed(it)] if it.text.as_deref() == Some(&of_host("no cable")));
}

#[test]
fn rotation_draws_new_random_bytes() {
    let (mut driver, id) = holder(Options {
        rotate_token: true,
        ..Options::NONE
    });
    let (token, draws) = (driver.host_mut().token(), driver.host().draws);
    steps(&mut driver, 7_000);
    assert!(driver.is_held(id) && driver.host().draws > draws);
    assert_ne!(driver.host_mut().token(), token);
}

#[test]
fn query_finds_an_abandoned_lock() {
    let (mut driver, id) = holder(Options::NONE);
    driver.abandon(id);
    let query = driver.query(&Query::Inspect { name: "a".into() }).unwrap();
    let Some(Step::Query(answer)) = steps(&mut driver, 1_000).pop() else {
        panic!("no answer")
    };
    assert_eq!(answer.id, query);
    assert_matches!(answer.result, Ok(Answer::Inspected(Some(_))));
}

#[test]
fn driver_is_not_idle_before_the_results_of_its_queries() {
    let mut driver = driver();
    for name in ["a", "b"] {
        driver.query(&Query::Inspect { name: name.into() }).unwrap();
    }
    let mut results = 0;
    while !driver.is_idle() {
        match driver.step() {
            Step::Sleep(sleep) => driver.host_mut().sleep(sleep),
            step => results += u32::from(matches!(step, Step::Query(_))),
        }
    }
    assert_eq!(results, 2);
}

#[test]
fn output_of_a_read_is_flushed() {
    let mut driver = driver();
    driver.host_mut().is_in_handshake = true;
    let id = request(&mut driver, Wait::Now, Options::NONE);
    steps(&mut driver, 600);
    steps(&mut driver, 600);
    assert!(driver.is_held(id));
}

#[test]
fn full_buffer_of_the_host_is_flushed() {
    let mut driver = driver();
    driver.host_mut().room = 10;
    let id = request(&mut driver, Wait::Now, Options::NONE);
    steps(&mut driver, 1_000);
    assert!(driver.is_held(id));
}

#[test]
fn write_of_zero_bytes_means_a_full_buffer() {
    let mut driver = driver();
    driver.host_mut().room = 1;
    driver.host_mut().refuses_with_zero = true;
    let id = request(&mut driver, Wait::Now, Options::NONE);
    steps(&mut driver, 1_000);
    assert!(driver.is_held(id) && driver.host().aborts == 0);
}

/// Returns a connected driver whose socket takes no more bytes until it is aborted.
fn driver_with_dead_socket() -> Driver<Board> {
    let (mut driver, id) = holder(Options::NONE);
    driver.release(id);
    steps(&mut driver, 1_000);
    driver.host_mut().refuses_until = u64::MAX;
    driver
}

#[test]
fn socket_that_takes_nothing_for_30_seconds_is_replaced() {
    for refuses_with_zero in [false, true] {
        let mut driver = driver_with_dead_socket();
        driver.host_mut().refuses_with_zero = refuses_with_zero;
        let id = request(&mut driver, Wait::Forever, Options::NONE);
        steps(&mut driver, 29_900);
        assert_eq!(driver.host().aborts, 0);
        assert_matches!(&steps(&mut driver, 5_000)[..],
            [
                Step::Connection(ConnectionEvent::HostFailed(text)),
                Step::Connection(ConnectionEvent::Down(_)),
                ..
            ] if text.contains("no bytes for 30 s"));
        assert!(driver.is_held(id) && driver.host().aborts == 1);
    }
}

#[test]
fn socket_that_takes_nothing_is_replaced_although_each_request_waits_for_less() {
    let mut driver = driver_with_dead_socket();
    request(&mut driver, Wait::Now, Options::NONE);
    let failed = events(&mut driver, 29_900);
    assert_matches!(failed[..], [EventKind::Failed(_)]);
    assert_eq!(driver.host().aborts, 0);
    steps(&mut driver, 200);
    assert_eq!(driver.host().aborts, 1);
    let id = request(&mut driver, Wait::Now, Options::NONE);
    steps(&mut driver, 1_000);
    assert!(driver.is_held(id));
}

#[test]
fn modem_that_needs_seconds_to_wake_up_keeps_its_lock() {
    for (lease_ms, waking_ms) in [(10_000, 1_500), (30_000, 4_000), (30_000, 8_000)] {
        let mut driver = driver();
        let lease = LeaseConfig::new(ms(lease_ms));
        let request = driver.acquire("a", lease, Wait::Now, Options::NONE);
        steps(&mut driver, 1_000);
        driver.host_mut().waking_micros = waking_ms * 1_000;
        steps(&mut driver, 300_000);
        assert!(driver.is_held(request.unwrap()), "{lease_ms} {waking_ms}");
        assert_eq!(driver.host().aborts, 0);
    }
}

#[test]
fn validity_counts_from_the_first_byte_that_the_socket_takes() {
    let mut driver = driver_with_dead_socket();
    request(&mut driver, Wait::Forever, Options::NONE);
    steps(&mut driver, 8_000);
    driver.host_mut().refuses_until = 0;
    driver.host_mut().is_ready = false;
    // Behind a sentinel, the 32 bytes of `INFO replication` go first.
    let first_byte_at = driver.now() + Duration::from_micros(3_200) * HAS_SENTINEL.into();
    let [EventKind::Acquired { valid_until, .. }] = events(&mut driver, 1_000)[..] else {
        panic!("not acquired")
    };
    let timing = LeaseConfig::new(ms(30_000)).build().unwrap();
    assert_eq!(valid_until, first_byte_at + timing.validity());
}

#[test]
fn refusal_of_a_cancelled_request_does_not_end_a_healthy_connection() {
    let (mut driver, id) = holder(Options::NONE);
    driver.release(id);
    steps(&mut driver, 5_000);
    driver.host_mut().waking_micros = 8_000_000;
    for _ in 0..5 {
        let id = request(&mut driver, Wait::Forever, Options::NONE);
        steps(&mut driver, 7_000);
        driver.cancel(id);
        steps(&mut driver, 60_000);
    }
    assert!(driver.is_idle() && driver.host().aborts == 0);
}

#[test]
fn socket_that_became_writable_during_a_pause_is_tried_before_its_timeout() {
    let mut driver = driver_with_dead_socket();
    let id = request(&mut driver, Wait::Forever, Options::NONE);
    steps(&mut driver, 1_000);
    driver.host_mut().refuses_until = 0;
    driver.host_mut().micros += 60_000_000;
    driver.host_mut().is_ready = false;
    steps(&mut driver, 1_000);
    assert!(driver.is_held(id) && driver.host().aborts == 0);
}

#[test]
fn reply_timeout_applies_after_a_refusal_and_during_one() {
    let mut driver = driver_with_dead_socket();
    driver.host_mut().holds_replies = true;
    request(&mut driver, Wait::Forever, Options::NONE);
    steps(&mut driver, 1_000);
    // The socket takes the first bytes of the request, and then refuses the rest.
    driver.host_mut().refuses_until = 0;
    steps(&mut driver, 1);
    driver.host_mut().refuses_until = u64::MAX;
    steps(&mut driver, 4_900);
    assert_eq!(driver.host().aborts, 0);
    steps(&mut driver, 200);
    assert_eq!(driver.host().aborts, 1);
}

#[test]
fn events_have_the_text_of_a_read_error() {
    let (mut driver, _) = holder(Options::NONE);
    driver.host_mut().read_error = Some("bad record");
    assert_matches!(&steps(&mut driver, 1_000)[..3],
        [
            Step::Connection(ConnectionEvent::HostFailed(first)),
            Step::Connection(ConnectionEvent::Down(_)),
            Step::Connection(ConnectionEvent::ConnectFailed { text: Some(second), .. }),
        ] if **first == *"bad record" && **second == *of_host(first));
}

/// Requests a lock of `lease_ms`, which `count` replicas must confirm. Zero means no replicas.
fn replicated(
    driver: &mut Driver<Board>,
    name: u8,
    lease_ms: u64,
    (count, within_ms): (u8, u32),
) -> LeaseId {
    let options = Options {
        replicas: (count > 0).then_some(Replicas {
            count,
            within_ms,
            on_disk: false,
        }),
        ..Options::NONE
    };
    let lease = LeaseConfig::new(ms(lease_ms));
    let request = driver.acquire([b'a' + name], lease, Wait::Forever, options);
    request.unwrap()
}

#[test]
fn requests_that_wait_for_a_missing_replica_cost_no_other_lock() {
    // The lease and the replicas of the other lock, and the number and the wait of the requests.
    for (lease_ms, own, count, within_ms) in [
        (10_000, (0, 0), 4, 2_000),
        (1_000, (0, 0), 1, 7_000),
        (3_000, (0, 0), 20, 1),
        (3_000, (1, 100), 4, 2_000),
    ] {
        let mut driver = driver();
        driver.host_mut().server.replicas = 1;
        let other = replicated(&mut driver, 0, lease_ms, own);
        let request = |name| replicated(&mut driver, name, 30_000, (2, within_ms));
        let requests: Vec<_> = (1..=count).map(request).collect();
        steps(&mut driver, lease_ms * 2);
        assert!(driver.is_held(other), "{lease_ms} {count} {within_ms}");
        assert!(!requests.iter().any(|id| driver.is_held(*id)));
        driver.host_mut().server.replicas = 2;
        steps(&mut driver, 5_000);
        assert!(requests.iter().all(|id| driver.is_held(*id)));
        assert!(driver.is_held(other) && driver.host().aborts == 0);
    }
}

#[test]
fn renewals_that_wait_for_a_missing_replica_cost_no_plain_lock() {
    let mut driver = driver();
    driver.host_mut().server.replicas = 1;
    let plain = replicated(&mut driver, 0, 3_000, (0, 0));
    let others = [1, 2, 3, 4].map(|name| replicated(&mut driver, name, 10_000, (1, 2_000)));
    steps(&mut driver, 15_000);
    assert!(others.iter().all(|id| driver.is_held(*id)));
    driver.host_mut().server.replicas = 0;
    steps(&mut driver, 15_000);
    assert!(driver.is_held(plain) && !others.iter().any(|id| driver.is_held(*id)));
}

#[test]
fn wait_for_replicas_is_not_shortened_without_need() {
    let mut driver = driver();
    driver.host_mut().server.replicas = 1;
    replicated(&mut driver, 0, 30_000, (0, 0));
    replicated(&mut driver, 1, 10_000, (1, 2_499));
    steps(&mut driver, 5_000);
    let count = |text| driver.host().server.count_commands_containing(text);
    assert!(count("WAIT") > 1 && count("WAIT") == count("WAIT 1 2499"));
}
