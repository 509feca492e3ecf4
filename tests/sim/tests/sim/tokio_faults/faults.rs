//! What each fault does.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tenure_client::once::Period;
use tenure_client::{Config, Error, Locks};
use tenure_sim::{FaultTest, TokioSim};
use tokio::time::{sleep, timeout};

use crate::tokio_faults::{LEASE, LIMIT, SECOND, ask_once, network, on_both};

/// Counts one step every second.
async fn step(steps: Arc<AtomicU32>) -> Result<(), Error> {
    loop {
        sleep(SECOND).await;
        steps.fetch_add(1, Ordering::Relaxed);
    }
}

/// Runs `step` under `run`, `lead`, `once` and `schedule`.
fn spawn_locked_work(locks: &Locks, steps: Arc<AtomicU32>) {
    let request = |name: &str| locks.lock(name).lease(LEASE);
    let work = move |_| step(Arc::clone(&steps));
    tokio::spawn(request("run").run(work.clone()));
    tokio::spawn(request("lead").lead(pending::<()>(), work.clone()));
    tokio::spawn(request("once").once(LIMIT, work.clone()));
    tokio::spawn(request("schedule").schedule(Period::days(1), move |held, _| work(held)));
}

async fn pause_longer_than_the_lease(sim: TokioSim, steps: Arc<AtomicU32>) {
    let a = sim.replica("a");
    sleep(2 * SECOND).await;
    a.pause();
    let before = steps.load(Ordering::Relaxed);
    assert!(before >= 4);
    sleep(2 * LEASE).await;
    assert_eq!(steps.load(Ordering::Relaxed), before);
    a.cut_off();
    a.resume();
    sleep(LEASE).await;
    assert_eq!(
        steps.load(Ordering::Relaxed),
        before + 4,
        "{}",
        sim.report()
    );
}

#[test]
fn locked_work_takes_exactly_one_step_after_a_pause() {
    on_both(async |sim| {
        let steps = Arc::default();
        spawn_locked_work(&sim.replica("a").locks(), Arc::clone(&steps));
        pause_longer_than_the_lease(sim, steps).await;
    });
    TokioSim::paused(1, LIMIT, async |sim| {
        let steps = Arc::default();
        let shared = Arc::clone(&steps);
        sim.replica("a").start(async move |locks| {
            spawn_locked_work(&locks, shared);
            Ok::<_, tenure_client::Error>(())
        });
        pause_longer_than_the_lease(sim, steps).await;
    });
}

#[test]
fn earlier_pause_does_not_let_work_run_after_a_loss() {
    on_both(async |sim| {
        let a = sim.replica("a");
        let work = a.locks().lock("job").lease(LEASE).run(|held| async move {
            held.lost().await;
            panic!("the work was polled after the loss");
        });
        let task = tokio::spawn(work);
        sleep(SECOND).await;
        a.pause();
        sleep(SECOND / 10).await;
        a.resume();
        sleep(SECOND).await;
        a.cut_off();
        assert!(task.await.unwrap().is_err());
    });
}

async fn attempt(locks: Locks, count: usize) -> Result<(), Error> {
    for _ in 0..count {
        ask_once(&locks).await;
    }
    Ok(())
}

#[test]
fn random_numbers_of_a_test_do_not_depend_on_the_service() {
    let draw = |count| {
        TokioSim::paused(5, LIMIT, async |sim| {
            for _ in 0..count {
                let task = sim.replica("a").start(|locks| attempt(locks, 1));
                task.await.unwrap().unwrap();
            }
            (sim.below(1000), sim.up_to(LEASE))
        })
    };
    assert_eq!(draw(1), draw(2));
}

#[test]
fn faults_of_a_seed_do_not_depend_on_the_service() {
    let test = FaultTest::new(LEASE)
        .instant_work()
        .server_restarts()
        .server_failovers();
    let faults = |sim: TokioSim| {
        let report = sim.report();
        let is_event = |line: &str| line.contains("`job`") || line.contains("ahead of its pause");
        let lines = report.lines().filter(|line| !is_event(line));
        lines.collect::<Vec<_>>().join("\n")
    };
    let paused = |count| faults(test.run(5, |locks| attempt(locks, count)));
    let on_turmoil = |count| {
        let (sim, mut network) = network(5);
        test.run_on_turmoil(&sim, &mut network, move |locks| attempt(locks, count));
        faults(sim)
    };
    let first = paused(1);
    for fault in [
        "crashes",
        "is paused",
        "is cut off",
        "without its data",
        "fails over",
    ] {
        assert!(first.contains(fault), "{fault}: {first}");
    }
    assert_eq!(first, paused(3));
    assert_eq!(on_turmoil(1), on_turmoil(3));
}

fn careful_client(sim: &TokioSim) -> Locks {
    let config = Config::from_url("redis://redis?wait_after_restart=30s").unwrap();
    sim.replica("b").locks_with(&config).unwrap()
}

#[test]
fn restart_forgets_locks_and_starts_the_uptime_again() {
    on_both(async |sim| {
        sleep(40 * SECOND).await;
        let a = sim.replica("a");
        let old = a.locks().lock("job").fenced().acquire().await.unwrap();
        a.cut_off();
        sim.restart_server_without_data();
        let restarted_at = sim.now();
        let new = sim
            .replica("c")
            .locks()
            .lock("job")
            .fenced()
            .acquire()
            .await
            .unwrap();
        assert!(old.is_held() && new.fence() >= old.fence());
        drop(new);
        let _lock = careful_client(&sim).acquire("job").await.unwrap();
        assert!(sim.now() >= restarted_at + 30 * SECOND && !old.is_held());
    });
}

#[test]
fn restart_by_turmoil_starts_the_uptime_again() {
    let (sim, mut network) = network(1);
    while network.elapsed() < 40 * SECOND {
        network.step().unwrap();
    }
    network.bounce("redis");
    network.client("b", async move {
        careful_client(&sim).acquire("job").await?.release().await?;
        assert!(sim.now() >= 70 * SECOND);
        assert!(sim.report().contains("the server restarts with its data"));
        Ok(())
    });
    network.run().unwrap();
}

#[test]
fn failover_loses_only_the_last_writes_and_keeps_the_uptime() {
    on_both(async |sim| {
        sleep(40 * SECOND).await;
        let locks = sim.replica("a").locks();
        let early = locks.acquire("early").await.unwrap();
        sim.stop_replication();
        let late = locks.acquire("late").await.unwrap();
        sim.fail_over();
        let _lock = timeout(SECOND, careful_client(&sim).acquire("late"))
            .await
            .unwrap()
            .unwrap();
        late.lost().await;
        sleep(40 * SECOND).await;
        assert!(early.is_held());
    });
}

#[test]
fn wait_blocks_until_the_replica_confirms_or_its_timeout() {
    on_both(async |sim| {
        let locks = sim.replica("a").locks();
        let request = |name: &str, count| locks.lock(name).replicas(count, 2 * SECOND);
        let _lock = request("confirmed", 1).acquire().await.unwrap();
        let started_at = sim.now();
        request("too many", 2).try_acquire().await.unwrap_err();
        assert!(sim.now() >= started_at + 2 * SECOND);

        sim.stop_replication();
        let waiter = tokio::spawn(request("delayed", 1).acquire());
        sleep(SECOND).await;
        assert!(!waiter.is_finished());
        sim.resume_replication();
        let _lock = timeout(SECOND / 2, waiter).await.unwrap().unwrap().unwrap();
    });
}

#[test]
fn capacity_of_the_manual_outlasts_a_long_hold() {
    let (sim, mut network) = network(1);
    let names = ["a", "b", "c"];
    for name in names {
        sim.replica(name).host(&mut network, async |locks| {
            let request = locks.lock("job").lease(LEASE);
            request
                .lead(pending::<()>(), |_| pending::<Result<(), Error>>())
                .await?;
            Ok(())
        });
    }
    network.client("test", async move {
        sleep(SECOND).await;
        names.iter().for_each(|name| turmoil::hold(*name, "redis"));
        sleep(150 * SECOND).await;
        names
            .iter()
            .for_each(|name| turmoil::release(*name, "redis"));
        sleep(4 * LEASE).await;
        assert!(sim.report().contains("holds `job`"));
        Ok(())
    });
    network.run().unwrap();
}
