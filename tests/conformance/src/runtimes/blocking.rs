//! The blocking client. Each call runs on its own thread.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tenure_blocking::{BlockingLock, BlockingLocks, memory_config, open_with};
use tenure_client::{
    Config, Error, Held, Inspection, Listed, LockOptions, Lost, OwnerToken, ReleaseError, Released,
    Removed,
};
use tokio::runtime::{Builder, Handle};

use super::off_thread;
use crate::runtime::{StartScenario, TestRuntime, open};
use crate::test_client::{ClientApi, Guard, LockApi, RunResult, TestAttempt, Work};
use crate::{Boxed, Outcome};

/// The scenario runs on tokio, but it calls only the blocking API.
pub(super) fn on_threads(run: StartScenario) -> Outcome {
    let executor = Builder::new_current_thread().enable_all().build()?;
    let runtime = Arc::new(Threads {
        began: Instant::now(),
        scenario: executor.handle().clone(),
    });
    executor.block_on(async { run(runtime).await })
}

struct Threads {
    began: Instant,
    scenario: Handle,
}

impl Threads {
    fn client(&self, locks: BlockingLocks) -> Box<dyn ClientApi> {
        Box::new(Blocking {
            locks,
            scenario: self.scenario.clone(),
        })
    }
}

impl TestRuntime for Threads {
    fn open(&self, config: &Config) -> Result<Box<dyn ClientApi>, Error> {
        Ok(self.client(open_with(config, open)?))
    }

    fn memory(&self, config: &Config) -> Result<Box<dyn ClientApi>, Error> {
        Ok(self.client(memory_config(config)?))
    }

    fn sleep(&self, span: Duration) -> Boxed<()> {
        Box::pin(tokio::time::sleep(span))
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }
}

/// Runs `operation` on a new thread when the future is first polled. Panics are propagated.
fn call<T: Send + 'static>(operation: impl FnOnce() -> T + Send + 'static) -> Boxed<T> {
    Box::pin(async {
        let called = off_thread(|| catch_unwind(AssertUnwindSafe(operation))).await;
        called.unwrap_or_else(|panic| resume_unwind(panic))
    })
}

#[derive(Clone)]
struct Blocking {
    locks: BlockingLocks,
    scenario: Handle,
}

impl ClientApi for Blocking {
    fn acquire(&self, name: &[u8], options: LockOptions) -> Boxed<Result<Guard, Error>> {
        let request = self.locks.request(name).options(options);
        call(|| Ok(Box::new(request.acquire()?) as Guard))
    }

    fn try_acquire(&self, name: &[u8], options: LockOptions) -> Boxed<Result<TestAttempt, Error>> {
        let request = self.locks.request(name).options(options);
        call(|| match request.try_acquire() {
            Ok(lock) => Ok(TestAttempt::Acquired(Box::new(lock))),
            Err(Error::Taken { holder }) => Ok(TestAttempt::Held(holder)),
            Err(error) => Err(error),
        })
    }

    fn run(&self, name: &[u8], options: LockOptions, work: Work) -> Boxed<RunResult> {
        let request = self.locks.request(name).options(options);
        let scenario = self.scenario.clone();
        call(move || {
            request.run(|held| {
                // A thread cannot be cancelled, so the work itself has to stop when the lock is
                // lost.
                let held = held.into_async();
                scenario.block_on(async {
                    tokio::select! { biased;
                        _ = held.lost() => 0,
                        result = work(held.clone()) => result,
                    }
                })
            })
        })
    }

    fn inspect(&self, name: &[u8]) -> Boxed<Result<Option<Inspection>, Error>> {
        let (locks, name) = (self.locks.clone(), name.to_vec());
        call(move || locks.inspect(name))
    }

    fn list(&self, start: &[u8]) -> Boxed<Result<Listed, Error>> {
        let (locks, start) = (self.locks.clone(), start.to_vec());
        call(move || locks.list(start))
    }

    fn force_release(&self, name: &[u8]) -> Boxed<Result<Option<Removed>, Error>> {
        let (locks, name) = (self.locks.clone(), name.to_vec());
        call(move || locks.force_release(name))
    }

    fn release_by_token(
        &self,
        name: &[u8],
        token: &OwnerToken,
    ) -> Boxed<Result<Option<Removed>, Error>> {
        let (locks, name, token) = (self.locks.clone(), name.to_vec(), token.clone());
        call(move || locks.release_by_token(name, &token))
    }

    fn ready(&self) -> Boxed<Result<(), Error>> {
        let locks = self.locks.clone();
        call(move || locks.ready())
    }

    fn close(&self) -> Boxed<()> {
        let locks = self.locks.clone();
        call(move || locks.close())
    }

    fn locks(&self) -> tenure_client::Locks {
        self.locks.clone().into_async()
    }

    fn clone_handle(&self) -> Box<dyn ClientApi> {
        Box::new(self.clone())
    }
}

impl LockApi for BlockingLock {
    fn held(&self) -> Held {
        BlockingLock::held(self).into_async()
    }

    fn lost_within(&self, span: Duration, _: Boxed<()>) -> Boxed<Option<Lost>> {
        let held = BlockingLock::held(self);
        call(move || held.lost_timeout(span))
    }

    fn renew_now(&self) -> Boxed<Result<(), Error>> {
        let held = BlockingLock::held(self);
        call(move || held.renew_now())
    }

    fn release(self: Box<Self>) -> Boxed<Result<Released, ReleaseError>> {
        call(|| BlockingLock::release(*self))
    }

    fn abandon(self: Box<Self>) {
        BlockingLock::abandon(*self);
    }
}
