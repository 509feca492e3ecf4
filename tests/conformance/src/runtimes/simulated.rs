//! The simulation, which provides both the runtime and the store.

use std::sync::Arc;
use std::time::Duration;

use tenure_client::runtime::{connect_with, memory_with};
use tenure_client::{Config, Error};
use tenure_sim::{Client, Sim, World};

use crate::backend::Backend;
use crate::backends::{Memory, Model, Simulated};
use crate::matrix::Combination;
use crate::runtime::TestRuntime;
use crate::test_client::ClientApi;
use crate::{Boxed, Outcome};

/// Runs a scenario in a new simulation.
///
/// # Errors
/// If the scenario fails.
pub fn simulate(
    seed: u64,
    store: Combination,
    run: impl FnOnce(Arc<dyn TestRuntime>, Arc<dyn Backend>) -> Boxed<Outcome>,
) -> Outcome {
    let mut sim = Sim::new(seed);
    let world = sim.world();
    let backend: Arc<dyn Backend> = match store {
        Combination::Model => Arc::new(Model::new(world.clone())),
        Combination::Simulated(Some(server_model)) => Arc::new(Simulated {
            world: world.clone(),
            server: world.server("db", server_model),
        }),
        _ => Arc::new(Memory::default()),
    };
    let host = world.client();
    let runtime = Arc::new(Simulation { world, host });
    let scenario = run(runtime, backend);
    sim.block_on(scenario)
}

struct Simulation {
    world: World,
    host: Client,
}

impl TestRuntime for Simulation {
    fn open(&self, config: &Config) -> Result<Box<dyn ClientApi>, Error> {
        let (locks, driver) = connect_with(self.host.runtime(), config)?;
        self.host.spawn(driver);
        Ok(Box::new(locks))
    }

    fn memory(&self, config: &Config) -> Result<Box<dyn ClientApi>, Error> {
        let (locks, driver) = memory_with(self.host.runtime(), config)?;
        self.host.spawn(driver);
        Ok(Box::new(locks))
    }

    fn sleep(&self, span: Duration) -> Boxed<()> {
        Box::pin(self.world.sleep(span))
    }

    fn now(&self) -> Duration {
        self.world.now()
    }
}
