//! The simulation, which provides both the runtime and the store.

use std::sync::Arc;
use std::time::Duration;

use tenure_client::runtime::{connect_with, memory_with};
use tenure_client::{Config, Error};
use tenure_sim::{Client, ServerModel, Sim, World};

use crate::backend::Backend;
use crate::backends::{Memory, Simulated};
use crate::runtime::TestRuntime;
use crate::test_client::ClientApi;
use crate::{Boxed, Outcome};

/// Runs a scenario in a new simulation, on this server model or in memory.
///
/// # Errors
/// If the scenario fails.
pub fn simulate(
    seed: u64,
    server_model: Option<ServerModel>,
    run: impl FnOnce(Arc<dyn TestRuntime>, Arc<dyn Backend>) -> Boxed<Outcome>,
) -> Outcome {
    let mut sim = Sim::new(seed);
    let world = sim.world();
    let backend: Arc<dyn Backend> = match server_model {
        None => Arc::new(Memory::default()),
        Some(server_model) => Arc::new(Simulated {
            world: world.clone(),
            server: world.server("db", server_model),
        }),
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
