//! tokio, on several threads and on one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tenure_client::{Config, Error};
use tenure_tokio::{memory_config, open_with};
use tokio::runtime::{Builder, Handle};

use crate::runtime::{StartScenario, TestRuntime, open};
use crate::test_client::ClientApi;
use crate::{Boxed, Outcome};

pub(super) fn on_threads(run: StartScenario) -> Outcome {
    let executor = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    // Spawn the scenario, so that a worker thread polls it.
    executor.block_on(async { tokio::spawn(async { run(Tokio::new()).await }).await })?
}

pub(super) fn on_one_thread(run: StartScenario) -> Outcome {
    let executor = Builder::new_current_thread().enable_all().build()?;
    executor.block_on(async { run(Tokio::new()).await })
}

struct Tokio(Instant);

impl Tokio {
    fn new() -> Arc<Tokio> {
        Arc::new(Tokio(Instant::now()))
    }
}

impl TestRuntime for Tokio {
    fn open(&self, config: &Config) -> Result<Box<dyn ClientApi>, Error> {
        Ok(Box::new(open_with(config, open)?))
    }

    fn memory(&self, config: &Config) -> Result<Box<dyn ClientApi>, Error> {
        Ok(Box::new(memory_config(config)?))
    }

    fn sleep(&self, span: Duration) -> Boxed<()> {
        Box::pin(tokio::time::sleep(span))
    }

    fn now(&self) -> Duration {
        self.0.elapsed()
    }

    fn tasks(&self) -> Option<usize> {
        Some(Handle::current().metrics().num_alive_tasks())
    }
}
