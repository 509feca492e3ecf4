//! Runs the loop of the board, unchanged, through crashes, pauses and cuts.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::task::Poll;
use std::time::Duration;

use tenure_core::driver::{Host, Sleep};
use tenure_sim::{FaultTest, SimHost, check_and_shrink, log};

use super::{Board, run};

struct SimBoard<'a> {
    host: SimHost,
    /// How often any board has opened its valve.
    openings: &'a AtomicU32,
    /// The number of this board's opening, while its valve is open.
    opening: Option<u32>,
}

impl Board for SimBoard<'_> {
    fn wait(&mut self, sleep: Sleep) {
        // A paused board cannot close its valve. But it must do so before it sleeps again.
        let is_outdated = self
            .opening
            .is_some_and(|it| it != self.openings.load(Relaxed));
        assert!(
            !is_outdated || sleep.at_most.is_zero(),
            "two valves stay open"
        );
        self.host.sleep(sleep);
    }

    fn is_switched_on(&self) -> bool {
        true
    }

    fn set_valve(&mut self, open: bool) {
        log(if open { "opens" } else { "closes" });
        self.opening = open.then(|| self.openings.fetch_add(1, Relaxed) + 1);
    }
}

impl Host for SimBoard<'_> {
    type Error = io::Error;

    fn uptime(&mut self) -> Duration {
        self.host.uptime()
    }

    fn random(&mut self) -> [u8; 16] {
        self.host.random()
    }

    fn connect(&mut self) -> Poll<io::Result<()>> {
        self.host.connect()
    }

    fn read(&mut self, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        self.host.read(buffer)
    }

    fn write(&mut self, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.host.write(bytes)
    }

    fn abort(&mut self) {
        self.host.abort();
    }
}

#[test]
fn only_the_newest_holder_keeps_its_valve_open() {
    check_and_shrink(0..10, |seed| {
        let openings = AtomicU32::new(0);
        // Opening a valve takes no time.
        FaultTest::new(Duration::from_secs(3))
            .instant_work()
            .run_loop(seed, |host| {
                let board = SimBoard {
                    host,
                    openings: &openings,
                    opening: None,
                };
                run(board, "valve")
            });
        assert!(openings.into_inner() > 1, "no other board took over");
    });
}
