//! Three replicas add to a counter under a lock, but the storage forgets to check the fence. Some
//! seed pauses a replica between its read and its write, and updates are lost.
//!
//! ```sh
//! cargo run -p tenure-sim --features turmoil --example forgotten_fence            # fails
//! cargo run -p tenure-sim --features turmoil --example forgotten_fence -- --fixed # passes
//! ```

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use tenure_client::Locks;
use tenure_sim::{TokioSim, check_seeds};
use tokio::time::sleep;

const LEASE: Duration = Duration::from_secs(2);
const NAMES: [&str; 3] = ["a", "b", "c"];

#[derive(Default)]
struct Storage {
    checks_fence: bool,
    highest_fence: Option<u64>,
    counter: u64,
    accepted_writes: u64,
}

impl Storage {
    fn read(&mut self, fence: Option<u64>) -> u64 {
        // A read counts too. Otherwise, an old holder could write between this read and its write.
        self.highest_fence = self.highest_fence.max(fence);
        self.counter
    }

    fn write(&mut self, fence: Option<u64>, counter: u64) {
        if self.checks_fence && fence < self.highest_fence {
            return;
        }
        self.counter = counter;
        self.accepted_writes += 1;
    }
}

/// The code under test. It knows nothing of the simulation.
async fn service(locks: Locks, storage: Rc<RefCell<Storage>>) -> turmoil::Result {
    loop {
        if let Ok(lock) = locks.lock("counter").lease(LEASE).fenced().acquire().await {
            let counter = storage.borrow_mut().read(lock.fence());
            sleep(Duration::from_millis(500)).await;
            storage.borrow_mut().write(lock.fence(), counter + 1);
        }
        sleep(Duration::from_millis(700)).await;
    }
}

/// Runs the replicas through five faults. Returns the simulation and the number of lost updates.
pub(crate) fn simulate(seed: u64, checks_fence: bool) -> (TokioSim, u64) {
    let mut builder = turmoil::Builder::new();
    builder.tick_duration(Duration::from_millis(10));
    let (sim, mut network) = TokioSim::turmoil(seed, &mut builder);
    let storage = Rc::new(RefCell::new(Storage {
        checks_fence,
        ..Storage::default()
    }));
    for name in NAMES {
        let storage = Rc::clone(&storage);
        sim.replica(name).host(&mut network, move |locks| {
            service(locks, Rc::clone(&storage))
        });
    }

    for _ in 0..5 {
        run_for(&mut network, sim.up_to(LEASE));
        let name = NAMES[sim.below(3) as usize];
        let (replica, duration) = (sim.replica(name), sim.up_to(2 * LEASE));
        match sim.below(3) {
            0 => {
                replica.pause();
                run_for(&mut network, duration);
                replica.resume();
            }
            1 => {
                replica.cut_off();
                run_for(&mut network, duration);
                replica.repair();
            }
            _ => {
                network.crash(name);
                run_for(&mut network, duration);
                network.bounce(name);
            }
        }
    }
    run_for(&mut network, LEASE);

    let storage = storage.take();
    assert!(storage.counter > 0, "nobody has worked");
    (sim, storage.accepted_writes - storage.counter)
}

fn run_for(network: &mut turmoil::Sim<'_>, duration: Duration) {
    let end = network.elapsed() + duration;
    while network.elapsed() < end {
        network.step().unwrap();
    }
}

fn main() {
    let checks_fence = std::env::args().any(|argument| argument == "--fixed");
    check_seeds(0..20, |seed| {
        let (_, lost_updates) = simulate(seed, checks_fence);
        assert!(lost_updates == 0, "lost updates: {lost_updates}");
    });
    println!("No seed has lost an update.");
}
