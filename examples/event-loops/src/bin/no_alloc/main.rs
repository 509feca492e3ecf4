//! Holds the lock `pump` for ten seconds, with a driver that needs no allocator.
//!
//! `lock.rs` is the part for firmware. This file stands in for a board, with a socket of the
//! operating system.
//!
//! `cargo run -p tenure-event-loops --bin no_alloc -- 127.0.0.1:6379`

mod lock;
#[cfg(test)]
mod tests;

use std::task::Poll;
use std::time::Duration;

use tenure_core::config::{LeaseConfig, Wait};
use tenure_core::driver::Host as _;
use tenure_core::error::ConnectionFault;
use tenure_core::lease::LeaseEvent;
use tenure_core::time::Tick;
use tenure_event_loops::{TcpHost, arguments};

use self::lock::{Board, Lock};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let [address] = arguments("no_alloc HOST:PORT")?;
    let board = &mut TcpBoard(TcpHost::new(address)?);
    let timing = LeaseConfig::new(Duration::from_secs(30)).build()?;
    let mut lock = Lock::new(board, "lock:pump", timing, Wait::Forever);

    let mut steps_left = 2_000;
    let mut result = Ok(());
    while !lock.is_done() {
        if let Some(event) = lock.poll() {
            println!("{event:?}");
            match event {
                LeaseEvent::Lost(loss) => result = Err(loss.into()),
                LeaseEvent::Failed(failure) => result = Err(failure.into()),
                _ => {}
            }
        }

        if steps_left == 0 || result.is_err() {
            // Switch the outputs off first. A repeated release does nothing.
            lock.release();
        } else if lock.is_held() {
            // Do one short step of the work.
            steps_left -= 1;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    result
}

struct TcpBoard(TcpHost);

impl Board for TcpBoard {
    fn now(&mut self) -> Tick {
        Tick::from_duration(self.0.uptime())
    }

    fn random(&mut self) -> [u8; 16] {
        self.0.random()
    }

    fn connect(&mut self) -> Poll<Result<(), ConnectionFault>> {
        self.0.connect().map_err(|_| ConnectionFault::ConnectFailed)
    }

    fn write(&mut self, bytes: &[u8]) -> Poll<Result<usize, ConnectionFault>> {
        self.0.write(bytes).map_err(|_| ConnectionFault::Closed)
    }

    fn read(&mut self, buffer: &mut [u8]) -> Poll<Result<usize, ConnectionFault>> {
        self.0.read(buffer).map_err(|_| ConnectionFault::Closed)
    }

    fn abort(&mut self) {
        self.0.abort();
    }
}
