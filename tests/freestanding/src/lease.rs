//! Runs the example `no_alloc`, to show that it needs no allocator.

#[path = "../../../examples/event-loops/src/bin/no_alloc/lock.rs"]
mod lock;

use core::task::Poll;
use core::time::Duration;

use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::error::ConnectionFault;
use tenure_core::lease::LeaseEvent;
use tenure_core::time::Tick;

use self::lock::{Board, Lock};

/// A fake clock, and a server that always gives the same reply.
struct Scripted {
    now: Tick,
    reply: Option<&'static [u8]>,
}

/// A lock is acquired, renewed, lost and released. `Err` has the step.
pub(crate) fn life() -> Result<(), u8> {
    let timing = LeaseConfig::new(Duration::from_secs(30)).build();
    let board = &mut Scripted {
        now: Tick::ZERO,
        reply: Some(b":0\r\n"),
    };
    let lock = &mut Lock::new(board, "k", timing.map_err(|_| 1)?, Wait::Now);
    let event = last_event_in(1, lock);
    check(matches!(event, Some(LeaseEvent::Acquired { .. })), 2)?;

    lock.board.reply = Some(b":1\r\n");
    let event = last_event_in(60, lock);
    check(matches!(event, Some(LeaseEvent::Renewed { .. })), 3)?;
    check(lock.is_held(), 4)?;

    lock.board.reply = None;
    let event = last_event_in(21, lock);
    check(matches!(event, Some(LeaseEvent::Lost(_))), 5)?;
    check(!lock.is_held(), 6)?;

    lock.board.reply = Some(b":1\r\n");
    lock.release();
    last_event_in(1, lock);
    check(lock.is_done(), 7)
}

fn check(holds: bool, step: u8) -> Result<(), u8> {
    if holds { Ok(()) } else { Err(step) }
}

fn last_event_in(seconds: u32, lock: &mut Lock<'_, Scripted>) -> Option<LeaseEvent> {
    let mut last = None;
    for _ in 0..100 * seconds {
        lock.board.now = lock.board.now + Duration::from_millis(10);
        last = lock.poll().or(last);
    }
    last
}

impl Board for Scripted {
    fn now(&mut self) -> Tick {
        self.now
    }

    fn random(&mut self) -> [u8; 16] {
        [7; 16]
    }

    fn connect(&mut self) -> Poll<Result<(), ConnectionFault>> {
        Poll::Ready(Ok(()))
    }

    fn write(&mut self, bytes: &[u8]) -> Poll<Result<usize, ConnectionFault>> {
        Poll::Ready(Ok(bytes.len()))
    }

    fn read(&mut self, buffer: &mut [u8]) -> Poll<Result<usize, ConnectionFault>> {
        let Some(reply) = self.reply else {
            return Poll::Pending;
        };
        buffer[..reply.len()].copy_from_slice(reply);
        Poll::Ready(Ok(reply.len()))
    }

    fn abort(&mut self) {}
}
