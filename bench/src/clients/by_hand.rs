//! A client as people write it by hand on the `redis` crate. It uses SET NX PX with a random token,
//! compare-and-delete, and a script that renews.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{Cmd, RedisResult, Script};
use tokio::runtime::Runtime;
use tokio::time::{Instant, interval_at, sleep};

use super::{
    HANDED_OVER, RENEW_EVERY, WorkloadClient, batches, held_name, run_all, runtime, task_name,
};
use crate::BenchResult;

/// The pause between two attempts to acquire a lock that another client holds.
pub(crate) const PAUSE: Duration = Duration::from_millis(100);

/// The script that renews a lock.
pub(super) const RENEW: &str = "if redis.call('GET',KEYS[1])==ARGV[1] then return redis.call('PEXPIRE',KEYS[1],ARGV[2]) end return 0";

pub(crate) struct ByHand {
    /// The tokens of the held locks, by key.
    held: HashMap<String, String>,
    /// How often the background tasks have renewed a lock.
    renewals: Arc<AtomicUsize>,
    connection: MultiplexedConnection,
    runtime: Runtime,
}

pub(super) fn key(name: &str) -> String {
    format!("hand:{name}")
}

/// Returns the command that acquires a lock.
pub(crate) fn set(key: &str, token: &str) -> Cmd {
    let mut set = redis::cmd("SET");
    set.arg(key).arg(token).arg("NX").arg("PX").arg(600_000);
    set
}

/// Returns the command that releases a lock.
pub(crate) fn delete(key: &str, token: &str) -> Cmd {
    let mut delete = redis::cmd("DELEX");
    delete.arg(key).arg("IFEQ").arg(token);
    delete
}

/// Returns 20 random digits.
pub(crate) fn token() -> String {
    format!("{:020}", RandomState::new().hash_one(0))
}

/// Returns the token if the lock was free.
pub(crate) async fn acquire(
    connection: &mut MultiplexedConnection,
    key: &str,
) -> RedisResult<Option<String>> {
    let token = token();
    let granted: Option<String> = set(key, &token).query_async(connection).await?;
    Ok(granted.map(|_| token))
}

/// Returns whether the lock was still held.
pub(crate) async fn release(
    connection: &mut MultiplexedConnection,
    key: &str,
    token: &str,
) -> RedisResult<bool> {
    delete(key, token).query_async(connection).await
}

async fn renew(connection: &mut MultiplexedConnection, key: &str, token: &str) -> BenchResult<()> {
    static SCRIPT: LazyLock<Script> = LazyLock::new(|| Script::new(RENEW));
    let renewed: bool = SCRIPT
        .key(key)
        .arg(token)
        .arg(600_000)
        .invoke_async(connection)
        .await?;
    match renewed {
        true => Ok(()),
        false => Err(format!("{key} is lost").into()),
    }
}

impl ByHand {
    pub(crate) fn connect(address: &str) -> BenchResult<ByHand> {
        let runtime = runtime()?;
        let client = redis::Client::open(format!("redis://{address}"))?;
        let connection = runtime.block_on(client.get_multiplexed_async_connection())?;
        Ok(ByHand {
            held: HashMap::new(),
            renewals: Arc::default(),
            connection,
            runtime,
        })
    }
}

impl WorkloadClient for ByHand {
    fn pairs(&mut self, tasks: usize, times: usize) -> BenchResult<()> {
        run_all(&self.runtime, tasks, |task| {
            let (mut connection, key) = (self.connection.clone(), key(&task_name(task)));
            async move {
                for _ in 0..times / tasks {
                    let token = acquire(&mut connection, &key).await?;
                    let token = token.ok_or("the lock is taken")?;
                    assert!(release(&mut connection, &key, &token).await?);
                }
                Ok(())
            }
        })?;
        Ok(())
    }

    fn hold(&mut self, count: usize) -> BenchResult<()> {
        for batch in batches(self.held.len(), count) {
            self.held.extend(run_all(&self.runtime, batch.len(), |at| {
                let mut connection = self.connection.clone();
                let key = key(&held_name(batch.start + at));
                async move {
                    let token = acquire(&mut connection, &key).await?;
                    Ok((key, token.ok_or("the lock is taken")?))
                }
            })?);
        }
        Ok(())
    }

    fn renew_all(&mut self, times: usize) -> BenchResult<()> {
        let mut held = self.held.iter();
        run_all(&self.runtime, self.held.len(), |_| {
            let mut connection = self.connection.clone();
            let lock = held.next().map(|(key, token)| (key.clone(), token.clone()));
            async move {
                let (key, token) = lock.ok_or("no lock is left")?;
                for _ in 0..times {
                    renew(&mut connection, &key, &token).await?;
                }
                Ok(())
            }
        })?;
        Ok(())
    }

    /// Each lock has a task that renews it.
    fn hold_renewed(&mut self, count: usize, spread: Duration) -> BenchResult<()> {
        self.hold(count)?;
        for (at, (key, token)) in self.held.clone().into_iter().enumerate() {
            let first = Instant::now() + spread.mul_f64(at as f64 / count as f64);
            let (mut connection, renewals) = (self.connection.clone(), self.renewals.clone());
            self.runtime.spawn(async move {
                let mut due = interval_at(first, RENEW_EVERY);
                due.tick().await;
                while renew(&mut connection, &key, &token).await.is_ok() {
                    renewals.fetch_add(1, Ordering::Relaxed);
                    due.tick().await;
                }
            });
        }
        Ok(())
    }

    fn keep_for(&mut self, time: Duration) -> BenchResult<usize> {
        let before = self.renewals.load(Ordering::Relaxed);
        self.runtime.block_on(async { sleep(time).await });
        Ok(self.renewals.load(Ordering::Relaxed) - before)
    }

    fn acquire(&mut self) -> BenchResult<()> {
        let token = self.runtime.block_on(async {
            loop {
                if let Some(token) = acquire(&mut self.connection, HANDED_OVER).await? {
                    return BenchResult::Ok(token);
                }
                sleep(PAUSE).await;
            }
        })?;
        self.held.insert(HANDED_OVER.to_owned(), token);
        Ok(())
    }

    fn release(&mut self) -> BenchResult<()> {
        let token = self.held.remove(HANDED_OVER).ok_or("no lock is held")?;
        let released = release(&mut self.connection, HANDED_OVER, &token);
        assert!(self.runtime.block_on(released)?);
        Ok(())
    }
}
