//! `tenure-smol`, on the global executors of smol and async-std.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tenure_client::runtime::{Driver, memory_with};
use tenure_client::{Config, Error};
use tenure_smol::SmolRuntime;

use crate::runtime::{StartScenario, TestRuntime, open};
use crate::test_client::ClientApi;
use crate::{Boxed, Outcome};

pub(super) fn on_smol(run: StartScenario) -> Outcome {
    let runtime = Spawning::new(|task| smol::spawn(task).detach());
    // Spawn the scenario, so that the executor's thread polls it.
    smol::block_on(smol::spawn(async { run(runtime).await }))
}

pub(super) fn on_async_std(run: StartScenario) -> Outcome {
    let runtime = Spawning::new(|task| drop(async_std::task::spawn(task)));
    async_std::task::block_on(async_std::task::spawn(async { run(runtime).await }))
}

struct Spawning {
    spawn: fn(Boxed<()>),
    began: Instant,
    /// Each running task owns a clone.
    task_counter: Arc<()>,
}

impl Spawning {
    fn new(spawn: fn(Boxed<()>)) -> Arc<Spawning> {
        let (began, task_counter) = (Instant::now(), Arc::new(()));
        Arc::new(Spawning {
            spawn,
            began,
            task_counter,
        })
    }

    fn drive(&self, driver: Driver) {
        let task_counter = Arc::clone(&self.task_counter);
        (self.spawn)(Box::pin(async {
            let _task_counter = task_counter;
            driver.await;
        }));
    }
}

impl TestRuntime for Spawning {
    fn open(&self, config: &Config) -> Result<Box<dyn ClientApi>, Error> {
        let (locks, driver) = open(SmolRuntime::new(), config)?;
        self.drive(driver);
        Ok(Box::new(locks))
    }

    fn memory(&self, config: &Config) -> Result<Box<dyn ClientApi>, Error> {
        let (locks, driver) = memory_with(SmolRuntime::new(), config)?;
        self.drive(driver);
        Ok(Box::new(locks))
    }

    fn sleep(&self, span: Duration) -> Boxed<()> {
        Box::pin(async move {
            async_io::Timer::after(span).await;
        })
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    fn tasks(&self) -> Option<usize> {
        Some(Arc::strong_count(&self.task_counter) - 1)
    }
}
