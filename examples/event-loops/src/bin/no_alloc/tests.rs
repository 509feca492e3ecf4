//! Tests the lock on a fake clock, with a real server whose replies can get lost.

use std::assert_matches;
use std::collections::VecDeque;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use tenure_core::error::{Failure, ServerError};
use tenure_core::lease::Cause;
use tenure_core::names::Token;
use tenure_core::resp::{Limits, Scanner};
use tenure_support::{Server, ServerVersion, wait_until};

use super::*;

const KEY: &str = "lock:pump";
/// The server counts in real time, so no key expires during a test.
const LEASE: Duration = Duration::from_mins(10);
const ROUND_TRIP: Duration = Duration::from_secs(1);

/// Its clock does not depend on the speed of the server. It moves only a few bytes at a time.
struct TestBoard {
    now: Tick,
    server: BufReader<TcpStream>,
    command: Vec<u8>,
    reply: VecDeque<u8>,
    /// Bit `n` is set if the reply to the `n`-th command from now gets lost.
    lost_replies: u64,
    /// Whether a lost reply could still arrive on this connection.
    is_reply_overdue: bool,
}

impl Board for TestBoard {
    fn now(&mut self) -> Tick {
        self.now
    }

    fn random(&mut self) -> [u8; 16] {
        tenure_event_loops::secret().unwrap()
    }

    fn connect(&mut self) -> Poll<Result<(), ConnectionFault>> {
        Poll::Ready(Ok(()))
    }

    fn write(&mut self, bytes: &[u8]) -> Poll<Result<usize, ConnectionFault>> {
        let count = bytes.len().min(100);
        self.command.extend(&bytes[..count]);
        if let Ok(Some(_)) = Scanner::new(Limits::DEFAULT).scan(&self.command) {
            self.execute();
        }
        Poll::Ready(Ok(count))
    }

    fn read(&mut self, buffer: &mut [u8]) -> Poll<Result<usize, ConnectionFault>> {
        let Some(byte) = self.reply.pop_front() else {
            return Poll::Pending;
        };
        buffer[0] = byte;
        Poll::Ready(Ok(1))
    }

    fn abort(&mut self) {
        self.command.clear();
        self.reply.clear();
        self.is_reply_overdue = false;
    }
}

impl TestBoard {
    fn new(server: &Server) -> TestBoard {
        TestBoard {
            now: Tick::ZERO,
            server: BufReader::new(TcpStream::connect(server.addr()).unwrap()),
            command: Vec::new(),
            reply: VecDeque::new(),
            lost_replies: 0,
            is_reply_overdue: false,
        }
    }

    fn execute(&mut self) {
        assert!(
            !self.is_reply_overdue,
            "a late reply could answer this command"
        );
        let command = std::mem::take(&mut self.command);
        self.server.get_mut().write_all(&command).unwrap();
        let mut reply = String::new();
        self.server.read_line(&mut reply).unwrap();
        self.now = self.now + ROUND_TRIP;

        self.is_reply_overdue = self.lost_replies & 1 == 1;
        if !self.is_reply_overdue {
            self.reply.extend(reply.bytes());
        }
        self.lost_replies = self.lost_replies.rotate_right(1);
    }

    fn acquire(&mut self) -> Lock<'_, TestBoard> {
        let mut lock = request(self, Wait::Forever);
        let event = next_event(&mut lock);
        assert_matches!(event, Some(LeaseEvent::Acquired { .. }));
        lock
    }

    fn try_once(&mut self) -> LeaseEvent {
        next_event(&mut request(self, Wait::Now)).unwrap()
    }
}

fn request<B: Board>(board: &mut B, wait: Wait) -> Lock<'_, B> {
    Lock::new(board, KEY, LeaseConfig::new(LEASE).build().unwrap(), wait)
}

/// Returns the next event that is not just a warning, or `None` when the lock is done.
fn next_event(lock: &mut Lock<'_, TestBoard>) -> Option<LeaseEvent> {
    let limit = lock.board.now + 2 * LEASE;
    while !lock.is_done() {
        assert!(lock.board.now < limit, "the loop hangs");
        match lock.poll() {
            None => lock.board.now = lock.board.now + Duration::from_millis(50),
            Some(LeaseEvent::RenewalFailed(_) | LeaseEvent::NoLongerHeld) => {}
            event => return event,
        }
    }
    None
}

fn finish(mut lock: Lock<'_, TestBoard>) {
    lock.release();
    while next_event(&mut lock).is_some() {}
}

fn servers() -> impl Iterator<Item = Server> {
    let kinds = ServerVersion::selected().into_iter();
    kinds.map(|kind| Server::start(kind, &[]).unwrap())
}

fn token(server: &Server) -> Option<Vec<u8>> {
    server.client().unwrap().get(KEY).unwrap()
}

#[test]
fn lock_is_acquired_renewed_and_released_whichever_of_five_replies_get_lost() {
    for server in servers() {
        for lost_replies in 0..1 << 5 {
            let mut board = TestBoard::new(&server);
            board.lost_replies = lost_replies;
            let mut lock = board.acquire();

            let event = next_event(&mut lock);
            assert_matches!(event, Some(LeaseEvent::Renewed { .. }));
            assert!(lock.is_held());
            let rival = TestBoard::new(&server).try_once();
            assert_matches!(rival, LeaseEvent::HeldByOther { .. });

            finish(lock);
            assert_eq!(token(&server), None, "{lost_replies:b}");
        }
    }
}

#[test]
fn validity_counts_from_before_the_command() {
    for server in servers() {
        let mut board = TestBoard::new(&server);
        // As if an earlier request had been dropped.
        board.is_reply_overdue = true;
        let mut lock = board.acquire();
        lock.board.now = lock.board.now + (LEASE * 9 / 10 - ROUND_TRIP);
        assert!(!lock.is_held());
    }
}

#[test]
fn lock_without_replies_is_lost_while_the_work_has_time_to_stop() {
    for server in servers() {
        let mut board = TestBoard::new(&server);
        let mut lock = board.acquire();
        lock.board.lost_replies = u64::MAX;

        let Some(LeaseEvent::Lost(loss)) = next_event(&mut lock) else {
            panic!("the lock is not lost");
        };
        assert!(lock.board.now < loss.stop_by && loss.stop_by < Tick::ZERO + LEASE);
        assert!(!lock.is_held() && token(&server).is_some());
        finish(lock);
    }
}

#[test]
fn request_without_replies_fails_and_removes_its_tokens() {
    for server in servers() {
        let mut board = TestBoard::new(&server);
        board.lost_replies = u64::MAX;
        let mut lock = request(&mut board, Wait::Forever);
        let failed = LeaseEvent::Failed(Failure::TooManyUnanswered);
        assert_eq!(next_event(&mut lock), Some(failed));
        finish(lock);
        assert_eq!(token(&server), None);
    }
}

#[test]
fn old_holder_leaves_the_key_of_its_successor_alone() {
    for server in servers() {
        let mut board = TestBoard::new(&server);
        let mut lock = board.acquire();
        server.client().unwrap().del(KEY).unwrap();
        TestBoard::new(&server).acquire();
        let successor = token(&server);

        let Some(LeaseEvent::Lost(loss)) = next_event(&mut lock) else {
            panic!("the lock is not lost");
        };
        assert_eq!(loss.cause, Cause::Replaced);
        finish(lock);
        assert_eq!(token(&server), successor);
    }
}

#[test]
fn shared_lock_counts_as_held_and_other_errors_are_reported() {
    for server in servers() {
        let mut admin = server.client().unwrap();
        admin.ok(&["ZADD", KEY, "1", "reader"]).unwrap();
        let event = TestBoard::new(&server).try_once();
        assert_matches!(event, LeaseEvent::HeldByOther { .. });

        admin.config_set("requirepass", "secret").unwrap();
        let denied = LeaseEvent::Failed(Failure::Server(ServerError::NoAuth));
        assert_eq!(TestBoard::new(&server).try_once(), denied);
    }
}

#[test]
fn lock_on_a_socket_writes_a_token_of_tenure_that_expires() {
    for server in servers() {
        let board = &mut TcpBoard(TcpHost::new(server.addr()).unwrap());
        let mut lock = request(board, Wait::Forever);
        wait_until("the lock is held", || {
            lock.poll();
            lock.is_held()
        });
        assert_eq!(Token::label_of(&token(&server).unwrap()), Some("board"));
        let ttl = server.client().unwrap().pttl(KEY).unwrap().unwrap();
        assert!(LEASE / 2 < ttl && ttl <= LEASE);
    }
}

#[test]
fn release_keeps_the_lock_for_its_minimum_hold_time_even_if_it_is_retried() {
    for server in servers() {
        for lost_replies in [0, 0b10] {
            let mut board = TestBoard::new(&server);
            board.lost_replies = lost_replies;
            let timing = LeaseConfig::new(LEASE).min_hold(3 * LEASE).build().unwrap();
            let mut lock = Lock::new(&mut board, KEY, timing, Wait::Now);
            next_event(&mut lock);
            lock.release();
            let end = next_event(&mut lock);
            assert_matches!(end, Some(LeaseEvent::Released { .. }));
            finish(lock);

            let mut admin = server.client().unwrap();
            let ttl = admin.pttl(KEY).unwrap().expect("the key stays");
            assert!(2 * LEASE < ttl && ttl <= 3 * LEASE, "{ttl:?}");
            admin.del(KEY).unwrap();
        }
    }
}

#[test]
fn full_server_renews_a_lock_but_grants_none() {
    for server in servers() {
        let mut board = TestBoard::new(&server);
        let mut lock = board.acquire();
        server
            .client()
            .unwrap()
            .config_set("maxmemory", "1")
            .unwrap();
        let event = next_event(&mut lock);
        assert_matches!(event, Some(LeaseEvent::Renewed { .. }));

        finish(lock);
        let full = LeaseEvent::Failed(Failure::Server(ServerError::OutOfMemory));
        assert_eq!(board.try_once(), full);
    }
}

/// Every server adds to an error that a script raises, and Redis 6.2 hides its code that way.
#[test]
fn script_returns_the_error_for_a_shared_lock_unchanged() {
    for server in servers() {
        let mut admin = server.client().unwrap();
        admin.ok(&["ZADD", KEY, "1", "reader"]).unwrap();
        let reply = admin.cmd(&["EVAL", include_str!("swap.lua"), "1", KEY]);
        assert_eq!(reply.unwrap(), admin.cmd(&["GET", KEY]).unwrap());
    }
}
