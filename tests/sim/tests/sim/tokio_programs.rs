//! Tests of `TokioSim`, in paused time and under turmoil.

#[expect(dead_code, reason = "its `main` is not called")]
#[path = "../../examples/forgotten_fence.rs"]
mod forgotten_fence;

use std::future::pending;
use std::panic::catch_unwind;
use std::process::Command;
use std::time::Duration;

use forgotten_fence::simulate;
use tenure_client::once::Period;
use tenure_client::{Config, Error, Locks};
use tenure_sim::{ServerModel, Sim, TokioSim, check_seeds};
use tenure_support::Attempted;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(30);
const LIMIT: Duration = Duration::from_secs(100);

fn network(seed: u64) -> (TokioSim, turmoil::Sim<'static>) {
    let mut builder = turmoil::Builder::new();
    builder
        .simulation_duration(LIMIT)
        .tick_duration(SECOND / 100);
    TokioSim::turmoil(seed, builder.max_message_latency(SECOND / 100))
}

fn on_turmoil(seed: u64, test: impl AsyncFnOnce(TokioSim) + 'static) {
    let (sim, mut network) = network(seed);
    network.client("test", async {
        test(sim).await;
        Ok(())
    });
    network.run().unwrap();
}

fn on_both(test: impl AsyncFnOnce(TokioSim) + Copy + 'static) {
    TokioSim::paused(1, LIMIT, test);
    on_turmoil(1, test);
}

fn fails_on_both(
    parts: &[&str],
    test: impl AsyncFnOnce(TokioSim) + Copy + std::panic::RefUnwindSafe + 'static,
) {
    for result in [
        catch_unwind(|| check_seeds([4], |seed| TokioSim::paused(seed, LIMIT, test))),
        catch_unwind(|| check_seeds([4], |seed| on_turmoil(seed, test))),
    ] {
        let report = result.unwrap_err().downcast::<String>().unwrap();
        assert!(report.starts_with("seed 4 failed"), "{report}");
        assert!(parts.iter().all(|part| report.contains(part)), "{report}");
    }
}

async fn hold(locks: Locks, names: &[&str]) {
    let mut held = Vec::new();
    for name in names {
        held.push(locks.acquire(*name).await.unwrap());
        sleep(SECOND).await;
    }
    pending().await
}

#[test]
fn crash_releases_nothing_and_the_replica_can_restart() {
    on_both(async |sim| {
        let a = sim.replica("a");
        let task = tokio::spawn(a.run(hold(a.locks(), &["job"])));
        sleep(SECOND).await;
        a.crash();
        assert_eq!(task.await.unwrap(), None);
        a.locks()
            .acquire("job")
            .await
            .unwrap()
            .release()
            .await
            .unwrap();
        assert_eq!(sim.now().as_secs(), LEASE.as_secs());
    });
}

#[test]
fn crash_by_turmoil_releases_nothing_and_a_run_can_end_with_holders() {
    let (sim, mut network) = network(1);
    sim.replica("a").host(&mut network, async |locks| {
        tokio::spawn(hold(locks.clone(), &["spawned"]));
        hold(locks, &["main"]).await;
        Ok(())
    });
    while network.elapsed() < LEASE + SECOND {
        network.step().unwrap();
        if network.elapsed() == SECOND {
            network.bounce("a");
        }
    }
    drop(network);
    let report = sim.report();
    assert!(report.contains("a holds `main` (since 30."), "{report}");
    assert!(report.contains("a holds `spawned` (since 30."), "{report}");
    let counts = ["crashes", "holds", "drops", "loses"].map(|word| report.matches(word).count());
    assert_eq!(counts, [1, 2, 0, 0], "{report}");
}

#[test]
fn lock_survives_a_restart_of_the_server() {
    let (sim, mut network) = network(1);
    network.client("a", async move {
        let lock = sim.replica("a").locks().acquire("job").await?;
        sleep(LEASE).await;
        Ok(lock.check()?)
    });
    while !network.step().unwrap() {
        if network.elapsed() == SECOND {
            network.bounce("redis");
        }
    }
}

#[test]
fn paused_replica_notices_its_loss_when_it_resumes() {
    on_both(async |sim| {
        let a = sim.replica("a");
        let lock = a.locks().acquire("job").await.unwrap();
        let work = tokio::spawn(a.run(async move {
            sleep(2 * SECOND).await;
            lock.is_held()
        }));
        sleep(SECOND).await;
        a.pause();
        let _lock = sim.replica("b").locks().acquire("job").await.unwrap();
        assert!(!work.is_finished());
        a.resume();
        assert_eq!(work.await.unwrap(), Some(false));
    });
}

/// Sends its age in seconds, once per second.
async fn beat(beats: UnboundedSender<u64>) -> Result<u64, Error> {
    let start = Instant::now();
    loop {
        sleep(SECOND).await;
        beats.send(start.elapsed().as_secs()).unwrap();
    }
}

#[test]
fn pause_and_crash_stop_all_tasks_of_a_started_service() {
    TokioSim::paused(1, LIMIT, async |sim| {
        let (a, (sender, mut beats)) = (sim.replica("a"), unbounded_channel());
        let service = a.start(|locks| {
            tokio::spawn(async { drop(tokio::spawn(beat(sender))) });
            tokio::spawn(hold(locks, &["job"]))
        });
        assert_eq!(beats.recv().await, Some(1));
        a.pause();
        sleep(4 * SECOND).await;
        assert!(beats.is_empty());
        a.resume();
        assert_eq!(beats.recv().await, Some(5));
        a.crash();
        assert_eq!(beats.recv().await, None);
        assert!(service.await.unwrap_err().is_cancelled());
        let restarted = a.start(async |locks| locks.acquire("job").await.map(drop));
        restarted.await.unwrap().unwrap();
        assert_eq!(sim.now().as_secs(), LEASE.as_secs());
    });
}

#[test]
fn started_service_renews_its_lock_and_loses_it_in_a_pause() {
    TokioSim::paused(1, LIMIT, async |sim| {
        let (a, b) = (sim.replica("a"), sim.replica("b").locks());
        let (wake, mut woken) = unbounded_channel();
        let is_held = a.start(|locks| {
            tokio::spawn(async move {
                let lock = locks.lock("job").lease(SECOND).acquire().await.unwrap();
                woken.recv().await;
                lock.is_held()
            })
        });
        sleep(3 * SECOND).await;
        assert!(b.try_acquire("job").await.holder().is_some());
        a.pause();
        wake.send(()).unwrap();
        let _lock = b.acquire("job").await.unwrap();
        a.resume();
        assert!(!is_held.await.unwrap().unwrap());
    });
}

#[test]
#[should_panic(expected = "b waits for `job`")]
fn time_limit_reports_the_waiters_of_started_services() {
    TokioSim::paused(1, SECOND, async |sim| {
        for name in ["a", "b"] {
            sim.replica(name).start(async |locks| {
                hold(locks, &["job"]).await;
                Ok::<_, Error>(())
            });
        }
        pending::<()>().await;
    });
}

#[test]
fn crash_stops_all_tasks_of_a_host() {
    let ((sim, mut network), (sender, mut beats)) = (network(1), unbounded_channel());
    sim.replica("a").host(&mut network, move |_| {
        tokio::spawn(beat(sender.clone()));
        pending()
    });
    network.client("test", async move {
        assert_eq!(beats.recv().await, Some(1));
        sim.replica("a").crash();
        assert!(timeout(3 * SECOND, beats.recv()).await.is_err());
        Ok(())
    });
    network.run().unwrap();
}

#[test]
fn pause_and_crash_stop_locked_work_in_any_task() {
    on_both(async |sim| {
        let (a, (sender, beats)) = (sim.replica("a"), unbounded_channel());
        let (locks, work) = (a.locks(), move |_| beat(sender.clone()));
        let run = tokio::spawn(locks.lock("run").run(work.clone()));
        tokio::spawn(locks.lock("lead").lead(pending::<()>(), work.clone()));
        tokio::spawn(async move { locks.once("once", Period::days(1), work).await });
        sleep(SECOND * 3 / 2).await;
        a.pause();
        sleep(3 * SECOND).await;
        assert_eq!(beats.len(), 3);
        a.resume();
        sleep(SECOND / 2).await;
        assert_eq!(beats.len(), 6);
        a.crash();
        sleep(3 * SECOND).await;
        assert_eq!(beats.len(), 6);
        assert!(!run.is_finished(), "a dead process handles no error");
    });
}

#[test]
fn replica_that_is_cut_off_loses_its_lock_in_time_and_recovers() {
    on_both(async |sim| {
        let a = sim.replica("a");
        let locks = a.locks();
        let lock = locks.acquire("job").await.unwrap();
        a.cut_off();
        lock.lost().await;
        assert!(sim.now() < LEASE);
        drop(lock);
        drop(sim.replica("b").locks().acquire("job").await.unwrap());
        assert!(sim.now() >= LEASE);
        a.repair();
        assert!(locks.acquire("job").await.unwrap().is_held());
    });
}

#[test]
fn server_notifies_waiters_and_holders() {
    on_both(async |sim| {
        let lock = sim.replica("a").locks().acquire("job").await.unwrap();
        let waiter = tokio::spawn(sim.replica("b").locks().lock("job").acquire());
        sleep(10 * SECOND).await;
        drop(lock);
        let lock = timeout(SECOND / 5, waiter).await.unwrap().unwrap().unwrap();
        sleep(2 * SECOND).await;
        sim.with_server(|server| server.execute(&["DEL", "lock:job"]));
        timeout(SECOND / 5, lock.lost()).await.unwrap();
    });
}

#[test]
fn deadlock_ends_with_the_holders_and_the_waiters() {
    let parts = [
        "a holds `x`",
        "b holds `y`",
        "a waits for `y`",
        "b waits for `x`",
    ];
    fails_on_both(&parts, async |sim| {
        tokio::spawn(hold(sim.replica("a").locks(), &["x", "y"]));
        hold(sim.replica("b").locks(), &["y", "x"]).await;
    });
}

#[test]
fn panic_in_a_spawned_task_fails_the_seed() {
    fails_on_both(&["a panics"], async |sim| {
        tokio::spawn(sim.replica("a").run(async { panic!("a failed assertion") }));
        sleep(SECOND).await;
    });
}

#[test]
fn daily_job_runs_once_on_each_day() {
    let day = 24 * 3600 * SECOND;
    TokioSim::paused(1, 8 * day, async |sim| {
        for half_day in 0..14_u64 {
            let (locks, work) = (sim.replica("a").locks(), async |_| Ok::<_, Error>(half_day));
            let once = locks.once("report", Period::days(1), work).await.unwrap();
            assert_eq!(once.value, half_day / 2 * 2);
            locks.close().await;
            sleep(day / 2).await;
        }
    });
}

#[test]
fn no_seed_loses_an_update_if_the_storage_checks_the_fence() {
    check_seeds(0..20, |seed| assert_eq!(simulate(seed, true).1, 0));
}

/// Returns everything that the example, a run in paused time and a `Sim` record with this seed.
fn recording(seed: u64) -> String {
    let (example, lost_updates) = simulate(seed, false);
    assert!(lost_updates > 0);
    let paused = TokioSim::paused(seed, LIMIT, async |sim| {
        for name in ["a", "b", "c"] {
            tokio::spawn(hold(sim.replica(name).locks(), &["job"]));
        }
        let memory = sim.replica("d").locks_with(&Config::in_memory()).unwrap();
        let lock = memory.lock("own").fenced().acquire().await.unwrap();
        sleep(LEASE).await;
        sim.replica("a").crash();
        sleep(2 * LEASE).await;
        for name in ["e", "f"] {
            sim.replica(name)
                .start(|locks| tokio::spawn(hold(locks, &["spawned"])));
        }
        sleep(SECOND).await;
        sim.replica("e").crash();
        sleep(SECOND).await;
        format!(
            "{:?}{:?}{}{}",
            lock.fence(),
            lock.remaining(),
            sim.report(),
            sim.trace()
        )
    });
    let mut sim = Sim::new(seed);
    sim.record();
    let (server, client) = (
        sim.world().server("db", ServerModel::Redis8),
        sim.world().client(),
    );
    let _lock = sim.block_on(async move { client.connect(&server).await?.acquire("job").await });
    [example.report(), example.trace(), paused, sim.trace()].concat()
}

#[test]
fn ten_processes_replay_the_failing_seed_byte_for_byte() {
    if std::env::var_os("TENURE_TEST_REPLAY").is_some() {
        return check_seeds([], |seed| eprint!("{}", recording(seed)));
    }
    let seed = (0..20).find(|seed| simulate(*seed, false).1 > 0);
    let seed = seed.expect("some seed finds the bug");
    let expected = recording(seed);
    for _ in 0..10 {
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["ten_processes_replay", "--nocapture"])
            .env("TENURE_TEST_REPLAY", "1")
            .env("TENURE_SEED", seed.to_string())
            .output()
            .unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stderr), expected);
    }
}

/// Tokio drops the tasks of a crashed host in an order that depends on their IDs, which count all
/// tasks of the process.
#[test]
fn run_with_crashes_does_not_depend_on_earlier_tasks() {
    let run = |earlier_tasks| {
        TokioSim::paused(0, LIMIT, async |_| {
            (0..earlier_tasks).for_each(|_| drop(tokio::spawn(async {})));
        });
        let (sim, mut network) = network(1);
        network.set_max_message_latency(SECOND / 5);
        for name in ["a", "b"] {
            let replica = sim.replica(name);
            sim.replica(name).host(&mut network, move |locks| {
                for locks in [locks, replica.locks(), replica.locks()] {
                    tokio::spawn(hold(locks, &["job"]));
                }
                pending()
            });
        }
        for host in ["a", "redis", "b"] {
            (0..100).for_each(|_| assert!(network.step().is_ok()));
            network.bounce(host);
        }
        sim.trace() + &sim.report()
    };
    let first = run(0);
    assert!((1..8).all(|earlier_tasks| run(earlier_tasks) == first));
}
