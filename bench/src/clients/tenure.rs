//! A client that uses Tenure with tokio.

use std::time::{Duration, Instant};

use tenure_client::{Lock, Locks};
use tokio::runtime::Runtime;
use tokio::time::sleep;

use super::{
    HANDED_OVER, RENEW_EVERY, WorkloadClient, batches, held_name, run_all, runtime, task_name,
};
use crate::BenchResult;

pub(crate) struct Tenure {
    held: Vec<Lock>,
    locks: Locks,
    // This must be the last field: its tasks release the locks that are dropped.
    runtime: Runtime,
}

impl Tenure {
    pub(crate) fn connect(address: &str) -> BenchResult<Tenure> {
        let runtime = runtime()?;
        let locks = runtime.block_on(tenure_tokio::connect(&format!("redis://{address}")))?;
        Ok(Tenure {
            held: Vec::new(),
            locks,
            runtime,
        })
    }

    /// Connects to a database.
    #[cfg(feature = "databases")]
    pub(crate) fn open(url: &str) -> BenchResult<Tenure> {
        let runtime = runtime()?;
        let config = tenure_client::Config::from_url(url)?;
        let entered = runtime.enter();
        let locks = match url.starts_with("postgres") {
            true => tenure_tokio::open_with(&config, tenure_postgres::open)?,
            false => tenure_tokio::open_with(&config, tenure_mysql::open)?,
        };
        drop(entered);
        runtime.block_on(locks.ready())?;
        Ok(Tenure {
            held: Vec::new(),
            locks,
            runtime,
        })
    }

    /// Acquires and releases the locks with these indexes, all at the same time.
    #[cfg(feature = "databases")]
    pub(crate) fn pair_on_each(&mut self, indexes: std::ops::Range<usize>) -> BenchResult<()> {
        run_all(&self.runtime, indexes.len(), |at| {
            let acquired = self.locks.lock(held_name(indexes.start + at)).acquire();
            async { Ok(acquired.await?.release().await?) }
        })?;
        Ok(())
    }

    /// Releases all held locks at the same time.
    #[cfg(feature = "databases")]
    pub(crate) fn release_all(&mut self) -> BenchResult<()> {
        run_all(&self.runtime, self.held.len(), |_| {
            let lock = self.held.pop();
            async { Ok(lock.ok_or("no lock is left")?.release().await?) }
        })?;
        Ok(())
    }
}

impl WorkloadClient for Tenure {
    fn pairs(&mut self, tasks: usize, times: usize) -> BenchResult<()> {
        run_all(&self.runtime, tasks, |task| {
            let (locks, name) = (self.locks.clone(), task_name(task));
            async move {
                for _ in 0..times / tasks {
                    let lock = locks.acquire(&name).await?;
                    assert!(lock.release().await?.confirmed);
                }
                Ok(())
            }
        })?;
        Ok(())
    }

    fn make_room(&mut self, guards: usize) {
        self.held.reserve_exact(guards);
    }

    fn hold(&mut self, count: usize) -> BenchResult<()> {
        for batch in batches(self.held.len(), count) {
            self.held.extend(run_all(&self.runtime, batch.len(), |at| {
                let request = self.locks.lock(held_name(batch.start + at));
                let acquired = request.lease(Duration::from_hours(1)).acquire();
                async { Ok(acquired.await?) }
            })?);
        }
        Ok(())
    }

    fn renew_all(&mut self, times: usize) -> BenchResult<()> {
        run_all(&self.runtime, self.held.len(), |at| {
            let lock = self.held[at].held();
            async move {
                for _ in 0..times {
                    lock.renew_now().await?;
                }
                Ok(())
            }
        })?;
        Ok(())
    }

    fn hold_renewed(&mut self, count: usize, spread: Duration) -> BenchResult<()> {
        self.held = run_all(&self.runtime, count, |at| {
            // By default a lock is renewed at every fifth of its lease.
            let request = self.locks.lock(held_name(at)).lease(RENEW_EVERY * 5);
            async move {
                sleep(spread.mul_f64(at as f64 / count as f64)).await;
                Ok(request.acquire().await?)
            }
        })?;
        Ok(())
    }

    /// The client renews its locks by itself. A lock was renewed if more of its lease is left than
    /// before.
    fn keep_for(&mut self, time: Duration) -> BenchResult<usize> {
        let until = Instant::now() + time;
        let mut left: Vec<Duration> = self.held.iter().map(|lock| lock.remaining()).collect();
        let mut renewals = 0;
        while Instant::now() < until {
            let pause = (RENEW_EVERY / 4).min(until - Instant::now());
            self.runtime.block_on(async { sleep(pause).await });
            for (lock, left) in self.held.iter().zip(&mut left) {
                let left_before = std::mem::replace(left, lock.remaining());
                renewals += usize::from(*left > left_before);
            }
        }
        Ok(renewals)
    }

    fn acquire(&mut self) -> BenchResult<()> {
        let lock = self.runtime.block_on(self.locks.acquire(HANDED_OVER))?;
        self.held.push(lock);
        Ok(())
    }

    fn release(&mut self) -> BenchResult<()> {
        let lock = self.held.pop().ok_or("no lock is held")?;
        self.runtime.block_on(lock.release())?;
        Ok(())
    }
}
