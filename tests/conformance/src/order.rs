//! Records the order in which waiters get a lock.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tenure_client::{Error, LockOptions, Locks, Released};

use crate::test_client::TestClient;
use crate::test_context::{LONG, SOON};
use crate::{Need, TestContext};

/// Starts numbered requests one after the other, and records their grants.
#[derive(Default)]
pub(crate) struct Order {
    /// The number of started requests.
    started: AtomicUsize,
    /// The number and the fence of each granted request.
    grants: Mutex<Vec<(usize, Option<u64>)>>,
    /// If the store shows the queue: a client that reads it, and the name of the lock.
    queue: Option<(Locks, String)>,
}

impl Order {
    /// For fair requests. The second starts only when the first is in the queue.
    pub(crate) fn in_queue(locks: Locks, name: String) -> Order {
        Order {
            queue: Some((locks, name)),
            ..Order::default()
        }
    }

    /// Waits until request `number - 1` has started. Then acquires the lock, records the grant, and
    /// releases it.
    pub(crate) async fn acquire_in_turn(
        &self,
        test: &TestContext,
        number: usize,
        (client, options): (&TestClient, LockOptions),
        name: &str,
    ) -> Result<Released, Error> {
        self.wait_until_started(test, number - 1).await;
        self.started.fetch_add(1, Ordering::SeqCst);
        let guard = client.acquire(name, options).await?;
        self.grants().push((number, guard.held().fence()));
        Ok(guard.release().await?)
    }

    /// Waits until `count` requests have started, and gives the last one time to enter the queue.
    pub(crate) async fn wait_until_started(&self, test: &TestContext, count: usize) {
        // Sleeps alone cannot order the requests: on a busy machine, sleeps of different lengths
        // may end together.
        while self.started.load(Ordering::SeqCst) < count {
            test.sleep(Duration::from_millis(1)).await;
        }
        // Later requests can wait in their own process, where the store does not show them.
        if let (1, Some((locks, name))) = (count, &self.queue) {
            wait_for_queue(test, locks, name).await;
        }
        if count > 0 {
            test.sleep(SOON).await;
        }
    }

    /// Returns the numbers of the requests, in the order of their grants.
    pub(crate) fn numbers(&self) -> Vec<usize> {
        self.grants().iter().map(|(number, _)| *number).collect()
    }

    /// Returns the fences, in the order of the grants.
    pub(crate) fn fences(&self) -> Vec<Option<u64>> {
        self.grants().iter().map(|(_, fence)| *fence).collect()
    }

    fn grants(&self) -> MutexGuard<'_, Vec<(usize, Option<u64>)>> {
        self.grants.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits until the queue of a held lock has a waiter.
pub(crate) async fn wait_for_queue(test: &TestContext, locks: &Locks, name: &str) {
    if !test.can(Need::Outsider) {
        // All clients of the store in memory are one process.
        return test.sleep(SOON).await;
    }
    let end = test.now() + LONG;
    while !matches!(locks.inspect(name).await, Ok(Some(found)) if !found.waiters.is_empty()) {
        assert!(test.now() < end, "nobody joins the queue");
        test.sleep(Duration::from_millis(10)).await;
    }
}
