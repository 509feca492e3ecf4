//! Fences in virtual time: clocks that step back, counters that expire, scripts that fail midway.

use std::assert_matches;
use std::future::Future;
use std::time::Duration;

use tenure_client::{Error, Locks};
use tenure_sim::{ServerHandle, ServerModel, Sim, World};

const SERVER_MODELS: [ServerModel; 4] = ServerModel::ALL;
const HOUR: i64 = 3_600_000;
const DAY: Duration = Duration::from_hours(24);
const COUNTER: &str = "lock:{lock:n}:fence";

#[derive(Clone)]
struct TestContext {
    world: World,
    server: ServerHandle,
    locks: Locks,
}

fn simulate<F: Future<Output = ()> + Send + 'static>(test: impl Fn(TestContext) -> F) {
    for (seed, server_model) in (1..).zip(SERVER_MODELS) {
        let mut sim = Sim::new(seed);
        let world = sim.world();
        let server = world.server("db", server_model);
        let client = world.client();
        let to = server.clone();
        let locks = sim.block_on(async move { client.connect(&to).await.unwrap() });
        let context = TestContext {
            world,
            server,
            locks,
        };
        sim.block_on(test(context));
    }
}

impl TestContext {
    /// Takes the lock with a fence above the floor, and releases it.
    async fn fence_above(&self, floor: u64) -> Result<u64, Error> {
        let lock = self.locks.lock("n").fence_above(floor).acquire().await?;
        let fence = lock.fence().expect("the request is fenced");
        lock.release().await?;
        Ok(fence)
    }

    async fn fence(&self) -> u64 {
        self.fence_above(0).await.unwrap()
    }

    fn counter(&self) -> Option<Duration> {
        self.server.text(COUNTER).and_then(|(_, left)| left)
    }
}

#[test]
fn fences_never_decrease_when_the_clock_is_set_back_an_hour() {
    simulate(|test| async move {
        let first = test.fence().await;
        test.server.step_clock(-HOUR);
        let second = test.fence().await;
        assert_eq!(second, first + 1);
        // The counter's TTL is an hour longer, so it does not expire before the clock has passed
        // the fence.
        let left = test.counter().unwrap();
        assert!(left > DAY + Duration::from_secs(3_590), "{left:?}");
        test.world.sleep(DAY + Duration::from_secs(1)).await;
        assert!(test.counter().is_some());
        test.world.sleep(Duration::from_hours(1)).await;
        assert!(test.counter().is_none());
        assert!(test.fence().await > second);
    });
}

#[test]
fn rule_s14_lost_counter_restarts_from_the_clock_and_may_need_fence_above() {
    simulate(|test| async move {
        let mut last = test.fence().await;
        for with_data in [true, false] {
            test.server.stop();
            test.server.start(with_data);
            let next = test.fence().await;
            assert!(next > last);
            last = next;
        }
        // The known limitation: fences decrease if the counter is lost while the clock is behind.
        test.server.step_clock(-HOUR);
        test.server.flush();
        assert!(test.fence().await < last);
        assert_eq!(test.fence_above(last).await, Ok(last + 1));
        assert_eq!(test.fence().await, last + 2);
    });
}

#[test]
fn rule_s14_server_clock_two_days_behind_is_an_error_until_corrected() {
    simulate(|test| async move {
        let first = test.fence().await;
        test.server.step_clock(-48 * HOUR);
        let refused = test.fence_above(0).await;
        assert_matches!(refused, Err(Error::Misconfigured(_)));
        let text = refused.unwrap_err().to_string();
        assert!(text.contains("more than a day ahead"), "{text}");
        // A lock without a fence can still be acquired.
        let lock = test.locks.acquire("n").await.unwrap();
        lock.release().await.unwrap();
        test.server.step_clock(48 * HOUR);
        assert!(test.fence().await > first);
    });
}

#[test]
fn a_script_that_fails_after_it_has_written_leaves_no_key() {
    simulate(|test| async move {
        let first = test.fence().await;
        test.server.fail_next_script();
        let failed = test.fence_above(0).await;
        assert_matches!(failed, Err(Error::Misconfigured(_)));
        // The key is deleted long before its lease ends. The fence that the script created is never
        // used.
        test.world.sleep(Duration::from_secs(1)).await;
        assert!(test.server.text("lock:n").is_none());
        assert!(test.fence().await > first + 1);
    });
}

#[test]
fn counter_lasts_as_long_as_its_lock_is_held() {
    simulate(|test| async move {
        let request = test.locks.lock("n").lease(DAY / 48).fenced();
        let lock = request.acquire().await.unwrap();
        let fence = lock.fence().unwrap().to_string();
        for _ in 0..30 {
            test.world.sleep(DAY / 10).await;
            assert!(test.counter().unwrap() > DAY * 5 / 6);
        }
        assert_eq!(test.server.text(COUNTER).unwrap().0, fence.as_bytes());
        lock.release().await.unwrap();
        test.world.sleep(DAY + DAY / 100).await;
        assert_eq!(test.counter(), None);
    })
}
