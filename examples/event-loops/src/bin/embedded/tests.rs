//! Tests the loop on a deterministic board. Its socket reads and writes one byte at a time.

use core::cell::{Cell, RefCell};
use core::time::Duration;
use std::collections::VecDeque;
use std::rc::Rc;
use std::vec::Vec;

use super::*;

/// The state that the board and its socket share with the test.
#[derive(Default)]
struct BoardState {
    micros: Cell<u64>,
    sent: RefCell<Vec<u8>>,
    replies: RefCell<VecDeque<u8>>,
    /// The token of the key, encoded as a reply.
    token: RefCell<Vec<u8>>,
    is_writable: Cell<bool>,
    connect_count: Cell<u32>,
    valve: RefCell<Vec<(u64, bool)>>,
    /// The time at which the connection breaks.
    disconnect_at: Cell<Option<u64>>,
    switch_off_at: Cell<u64>,
}

struct TestBoard(Rc<BoardState>);
struct OneByteSocket(Rc<BoardState>);

impl Board for TestBoard {
    type Socket = OneByteSocket;

    fn now(&mut self) -> Tick {
        // Each reading of the clock takes one microsecond.
        self.0.micros.set(self.0.micros.get() + 1);
        Tick::from_micros(self.0.micros.get())
    }

    fn entropy(&mut self, bytes: &mut [u8]) {
        bytes.fill(7);
    }

    fn connect(&mut self, _timeout: Duration) -> Option<OneByteSocket> {
        self.0.connect_count.set(self.0.connect_count.get() + 1);
        self.0.sent.borrow_mut().clear();
        self.0.replies.borrow_mut().clear();
        // The first connection attempt fails.
        (self.0.connect_count.get() > 1).then(|| OneByteSocket(Rc::clone(&self.0)))
    }

    fn abort(&mut self, _socket: OneByteSocket) {}

    fn wait(&mut self, _socket: Option<&mut OneByteSocket>, sending: bool, until: Tick) {
        if self.0.replies.borrow().is_empty() && !sending {
            self.0
                .micros
                .set(until.as_micros().max(self.0.micros.get()));
        }
    }

    fn is_switched_on(&mut self) -> bool {
        self.0.micros.get() < self.0.switch_off_at.get()
    }

    fn set_valve(&mut self, open: bool) {
        let mut valve = self.0.valve.borrow_mut();
        if valve.last().is_none_or(|last| last.1 != open) {
            valve.push((self.0.micros.get(), open));
        }
    }
}

impl ErrorType for OneByteSocket {
    type Error = embedded_io::ErrorKind;
}

impl OneByteSocket {
    fn check(&self) -> Result<(), embedded_io::ErrorKind> {
        match self.0.disconnect_at.get() {
            Some(at) if self.0.micros.get() >= at => {
                self.0.disconnect_at.set(None);
                Err(embedded_io::ErrorKind::ConnectionReset)
            }
            _ => Ok(()),
        }
    }
}

impl ReadReady for OneByteSocket {
    fn read_ready(&mut self) -> Result<bool, Self::Error> {
        self.check()?;
        Ok(!self.0.replies.borrow().is_empty())
    }
}

impl Read for OneByteSocket {
    fn read(&mut self, bytes: &mut [u8]) -> Result<usize, Self::Error> {
        bytes[0] = self
            .0
            .replies
            .borrow_mut()
            .pop_front()
            .expect("the socket is ready");
        Ok(1)
    }
}

impl WriteReady for OneByteSocket {
    fn write_ready(&mut self) -> Result<bool, Self::Error> {
        self.check()?;
        // The socket is writable only at every second check.
        Ok(self.0.is_writable.replace(!self.0.is_writable.get()))
    }
}

impl Write for OneByteSocket {
    fn write(&mut self, bytes: &[u8]) -> Result<usize, Self::Error> {
        let mut sent = self.0.sent.borrow_mut();
        sent.push(bytes[0]);
        // The simulated server replies as soon as the last byte of a command arrives.
        let reply: &[u8] = match &**sent {
            b"*2\r\n$5\r\nHELLO\r\n$1\r\n3\r\n" => b"%2\r\n+proto\r\n:3\r\n+server\r\n+valkey\r\n",
            b"*5\r\n$6\r\nCLIENT\r\n$8\r\nTRACKING\r\n$2\r\nON\r\n$5\r\nOPTIN\r\n$6\r\nNOLOOP\r\n"
            | b"*3\r\n$6\r\nCLIENT\r\n$7\r\nCACHING\r\n$3\r\nYES\r\n" => b"+OK\r\n",
            set if set.starts_with(b"*7\r\n$3\r\nSET")
                && set.ends_with(b"PX\r\n$5\r\n30000\r\n") =>
            {
                self.0.token.replace(token_in(set));
                b"_\r\n"
            }
            get if get.starts_with(b"*2\r\n$3\r\nGET")
                && get.iter().filter(|byte| **byte == b'\n').count() == 5 =>
            {
                self.0.replies.borrow_mut().extend(&*self.0.token.borrow());
                b""
            }
            renewal if renewal.starts_with(b"*8\r\n$3\r\nSET")
                && renewal.ends_with(b"PX\r\n$5\r\n30000\r\n") =>
            {
                self.0.replies.borrow_mut().extend(token_in(renewal));
                b""
            }
            release
                if release.starts_with(b"*3\r\n$7\r\nDELIFEQ")
                    && release.iter().filter(|byte| **byte == b'\n').count() == 7 =>
            {
                b":1\r\n"
            }
            _ => return Ok(1),
        };
        sent.clear();
        self.0.replies.borrow_mut().extend(reply);
        Ok(1)
    }

    fn flush(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }
}

/// Returns the first token in a command, encoded as a reply.
fn token_in(command: &[u8]) -> Vec<u8> {
    let mut lines = command.split(|byte| *byte == b'\n');
    let token = lines.find(|line| line.starts_with(b"tn1:"));
    let token = token.expect("a token").strip_suffix(b"\r").expect("a line");
    let length = std::format!("${}\r\n", token.len());
    [length.as_bytes(), token, b"\r\n"].concat()
}

const SECOND: u64 = 1_000_000;
const LEASE: Duration = Duration::from_secs(30);

#[test]
fn set_valve_is_open_while_the_switch_is_on_despite_connection_failures() {
    let state = Rc::new(BoardState::default());
    state.disconnect_at.set(Some(60 * SECOND));
    state.switch_off_at.set(120 * SECOND);
    run(TestBoard(Rc::clone(&state)), b"valve", LEASE).unwrap();
    let valve = state.valve.borrow();
    let [(_, false), (opened, true), (closed, false)] = valve[..] else {
        panic!("{valve:?}")
    };
    assert!(opened < SECOND && (120 * SECOND..122 * SECOND).contains(&closed));
    assert_eq!(
        state.connect_count.get(),
        3,
        "one that failed, one that was cut, one more"
    );
}
