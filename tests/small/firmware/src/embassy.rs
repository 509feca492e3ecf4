//! Does the same as `main.rs`, with `tenure-embassy`.

#![no_std]
#![no_main]

mod board;
mod memory;
mod report;

use core::cell::RefCell;
use core::future::poll_fn;
use core::pin::pin;
use core::task::{Context, Poll, Waker};
use core::time::Duration;

use board::Board;
use embassy_futures::select::select;
use embedded_io_async::{ErrorKind, ErrorType, Read, Write};
use report::report;
use tenure_core::driver::Host;
use tenure_embassy::{Error, LeaseConfig, Locks, Names, RedisConfig, Session, Transport};

/// So long that a busy machine causes no timeout.
const LEASE: Duration = Duration::from_mins(2);

#[inline(never)] // It may use the floating-point unit, which its caller turns on.
fn main(board: Board) -> ! {
    BOARD.0.replace(Some(board));
    let Ok(names) = Names::new("lock:", "cortex-m") else {
        panic!("invalid names")
    };
    let mut config = RedisConfig::new(names);
    (config.connect_timeout, config.reply_timeout) = (LEASE, LEASE);
    let locks = Locks::new(config, || with_board(Board::random));
    let mut tasks = pin!(select(locks.drive(Serial), hold(&locks)));
    // Each sleep ends within a millisecond, so this executor needs no wakers.
    loop {
        let _ = tasks.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        board::sleep();
    }
}

async fn hold(locks: &Locks) {
    let timing = LeaseConfig::new(LEASE)
        .renew_every(Duration::from_millis(200))
        .reply_timeout(LEASE / 6);
    loop {
        let work = locks.lock("job").timing(timing).run(async |lock| {
            report("held");
            let mut last = lock.remaining();
            let watch = poll_fn(|_| {
                let remaining = lock.remaining();
                if remaining > last {
                    report("renewed");
                }
                last = remaining;
                Poll::<()>::Pending
            });
            watch.await
        });
        match work.await {
            Err(Error::Lost(_)) => report("lost"),
            _ => report("failed"),
        }
    }
}

struct Shared(RefCell<Option<Board>>);

// SAFETY: There is one core, and no interrupt uses the board.
unsafe impl Sync for Shared {}

embassy_time_driver::time_driver_impl!(static BOARD: Shared = Shared(RefCell::new(None)));

fn with_board<T>(act: impl FnOnce(&mut Board) -> T) -> T {
    match &mut *BOARD.0.borrow_mut() {
        Some(board) => act(board),
        None => panic!("no board"),
    }
}

impl embassy_time_driver::Driver for Shared {
    fn now(&self) -> u64 {
        with_board(Board::uptime).as_micros() as u64
    }

    fn schedule_wake(&self, _: u64, _: &Waker) {}
}

/// The serial line that leads to Redis.
struct Serial;

impl Transport for Serial {
    type Error = core::fmt::Error;

    async fn connect(&mut self, session: Session<'_>) -> Result<(), Self::Error> {
        poll_fn(|_| with_board(Board::connect)).await?;
        session.serve(Serial, Serial).await;
        Ok(())
    }

    async fn abort(&mut self) {
        with_board(Board::abort);
    }
}

impl ErrorType for Serial {
    type Error = ErrorKind;
}

impl Read for Serial {
    async fn read(&mut self, buffer: &mut [u8]) -> Result<usize, ErrorKind> {
        let read = poll_fn(|_| with_board(|board| board.read(buffer)));
        read.await.or(Err(ErrorKind::Other))
    }
}

impl Write for Serial {
    async fn write(&mut self, bytes: &[u8]) -> Result<usize, ErrorKind> {
        let write = poll_fn(|_| with_board(|board| board.write(bytes)));
        write.await.or(Err(ErrorKind::Other))
    }

    async fn flush(&mut self) -> Result<(), ErrorKind> {
        Ok(())
    }
}
