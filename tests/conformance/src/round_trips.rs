//! Budgets of round trips for each kind of request, alone and with 100 callers. They are counted in
//! virtual time, on the simulated Redis and on the model of a database.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::try_join_all;
use tenure_client::once::Period;
use tenure_client::{Error, LockOptions, Locks};

use crate::backend::NetworkFault;
use crate::matrix::Combination;
use crate::test_client::TestClient;
use crate::test_context::LONG;
use crate::{Failure, Outcome, Scenario, TestContext};

/// The scenarios that count.
pub const SCENARIOS: [Scenario; 5] = [
    Scenario {
        name: "each_request_keeps_its_budget",
        needs: &[],
        run: |test| Box::pin(each_request_keeps_its_budget(test)),
    },
    Scenario {
        name: "steady_traffic_adds_few_round_trips_to_once",
        needs: &[],
        run: |test| Box::pin(steady_traffic_adds_few_round_trips_to_once(test)),
    },
    Scenario {
        name: "tasks_of_one_client_use_all_permits",
        needs: &[],
        run: |test| Box::pin(tasks_of_one_client_use_all_permits(test)),
    },
    Scenario {
        name: "rule_s28_pauses_cost_a_client_without_rivals_little",
        needs: &[],
        run: |test| Box::pin(rule_s28_pauses_cost_a_client_without_rivals_little(test)),
    },
    Scenario {
        name: "burst_of_calls_of_once_succeeds",
        needs: &[],
        run: |test| Box::pin(burst_of_calls_of_once_succeeds(test)),
    },
];

const DELAY: Duration = Duration::from_millis(10);
const DAY: Duration = Duration::from_hours(24);

#[derive(Clone, Copy, Debug)]
enum Call {
    Pair,
    FencedPair,
    FairPair,
    /// A pair of a name that all callers want.
    Contended,
    /// Enters a lock that all callers share.
    Reader,
    /// Takes one of 100 permits.
    Permit,
    FirstRun,
    Replay,
    Payment,
    /// A run of a job that has run in the period before.
    PeriodicRun,
}

/// Each call with its budgets, alone and with 100 callers: on Redis, and on a database. A database
/// reads at most 64 results in a call, and executes one kind of step at a time.
const BUDGETS: [(Call, [u32; 2], [u32; 2]); 10] = [
    (Call::Pair, [2, 2], [2, 2]),
    (Call::FencedPair, [2, 2], [2, 2]),
    (Call::FairPair, [2, 2], [2, 2]),
    (Call::Contended, [2, 101], [2, 106]),
    (Call::Reader, [1, 3], [1, 3]),
    (Call::Permit, [1, 7], [1, 7]),
    (Call::FirstRun, [4, 4], [4, 9]),
    (Call::Replay, [1, 1], [1, 2]),
    (Call::Payment, [5, 5], [5, 10]),
    (Call::PeriodicRun, [10, 10], [11, 30]),
];

fn is_database(test: &TestContext) -> bool {
    matches!(test.combination, Combination::Model)
}

async fn distant_client(test: &TestContext) -> Result<TestClient, Failure> {
    let client = test.client("a").await?;
    client.inject_fault(NetworkFault::Slow(DELAY))?;
    Ok(client)
}

async fn round_trips<T>(
    test: &TestContext,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<f64, Error> {
    let began = test.now();
    let _guards = work.await?;
    // The model of a database needs a millisecond for each call.
    let trip = 2 * DELAY + Duration::from_millis(is_database(test).into());
    Ok((test.now() - began).div_duration_f64(trip))
}

async fn make(
    call: Call,
    locks: &Locks,
    scope: &str,
    caller: u32,
) -> Result<Option<tenure_client::Lock>, Error> {
    let own = locks.lock(format!("{scope}:{caller}"));
    let common = locks.lock(scope).wait(LONG);
    let work = async |_| Ok::<_, Error>(());
    match call {
        Call::Pair => _ = own.acquire().await?.release().await?,
        Call::FencedPair => _ = own.fenced().acquire().await?.release().await?,
        Call::FairPair => _ = own.fair().acquire().await?.release().await?,
        Call::Contended => _ = common.acquire().await?.release().await?,
        Call::Reader => return common.shared().acquire().await.map(Some),
        Call::Permit => return common.limit(100).acquire().await.map(Some),
        Call::FirstRun | Call::Replay => _ = own.once(DAY, work).await?,
        Call::Payment => _ = own.at_most_once().once(DAY, work).await?,
        Call::PeriodicRun => _ = own.once(Period::minutes(1), work).await?,
    }
    Ok(None)
}

async fn each_request_keeps_its_budget(test: TestContext) -> Outcome {
    let client = distant_client(&test).await?;
    let locks = client.locks();
    let mut over = Vec::new();
    for (call, on_redis, on_database) in BUDGETS {
        let budgets = if is_database(&test) {
            on_database
        } else {
            on_redis
        };
        // The first use of a script loads it.
        make(call, &locks, &test.name(&format!("{call:?}")), 0).await?;
        for (callers, budget) in [1, 100].into_iter().zip(budgets) {
            let scope = test.name(&format!("{call:?}:{callers}:"));
            let all =
                || try_join_all((0..callers).map(|caller| make(call, &locks, &scope, caller)));
            if matches!(call, Call::Replay | Call::PeriodicRun) {
                all().await?;
            }
            test.sleep(Duration::from_secs(61)).await;
            // An idle connection to a database is checked first.
            make(Call::Pair, &locks, &test.name("wake"), 0).await?;
            let count = round_trips(&test, all()).await?;
            if count.round() > f64::from(budget) {
                over.push(format!("{callers} x {call:?}: {count:.1}, not {budget}"));
            }
        }
    }
    assert_eq!(over, [""; 0]);
    Ok(())
}

async fn steady_traffic_adds_few_round_trips_to_once(test: TestContext) -> Outcome {
    let client = distant_client(&test).await?;
    let locks = client.locks();
    let scope = test.name("n");
    let call = async |caller| {
        test.sleep(Duration::from_millis(20) * caller).await;
        round_trips(&test, make(Call::FirstRun, &locks, &scope, caller)).await
    };
    let average = try_join_all((0..200).map(call)).await?.iter().sum::<f64>() / 200.0;
    assert!(average < 8.5, "{average:.1} round trips");
    Ok(())
}

async fn tasks_of_one_client_use_all_permits(test: TestContext) -> Outcome {
    let client = distant_client(&test).await?;
    let locks = client.locks();
    let name = test.name("n");
    let (holders, most) = (AtomicU32::new(0), AtomicU32::new(0));
    let task = async |_| {
        for _ in 0..10 {
            let permit = locks.lock(&name).limit(50).wait(LONG).acquire().await?;
            most.fetch_max(holders.fetch_add(1, Relaxed) + 1, Relaxed);
            test.sleep(Duration::from_millis(100)).await;
            holders.fetch_sub(1, Relaxed);
            permit.release().await?;
        }
        Ok(())
    };
    let count = round_trips(&test, try_join_all((0..200).map(task))).await?;
    assert_eq!(most.load(Relaxed), 50);
    // 40 rounds, each with the work and one round trip, would be 225.
    assert!(count <= 260.0, "{count:.0} round trips");
    Ok(())
}

async fn rule_s28_pauses_cost_a_client_without_rivals_little(test: TestContext) -> Outcome {
    let client = distant_client(&test).await?;
    let locks = client.locks();
    let name = test.name("n");
    let loop_with = async |options: LockOptions| {
        let task = async |_| {
            for _ in 0..500 {
                let lock = locks.lock(&name).options(options.clone()).acquire().await?;
                drop(lock);
            }
            Ok(())
        };
        round_trips(&test, try_join_all((0..4).map(task))).await
    };
    // A fair client makes no pauses.
    let options = LockOptions::new().wait(LONG);
    let ratio = loop_with(options.clone()).await? / loop_with(options.fair()).await?;
    assert!(ratio <= 1.05, "x {ratio:.3}");
    Ok(())
}

async fn burst_of_calls_of_once_succeeds(test: TestContext) -> Outcome {
    let client = distant_client(&test).await?;
    let locks = client.locks();
    let scope = test.name("n");
    // The simulated Redis itself is slow with many keys.
    let size = if is_database(&test) { 15_000 } else { 1_500 };
    let calls = (0..size).map(|caller| make(Call::Payment, &locks, &scope, caller));
    let count = round_trips(&test, try_join_all(calls)).await?;
    assert!(count <= 1_200.0, "{count:.0} round trips");
    Ok(())
}
