//! The history of periodic jobs, in virtual time.

use std::future::pending;
use std::time::Duration;

use tenure_client::Error;
use tenure_client::internal::{Claim, Plan};
use tenure_client::once::{Origin, Period};

use crate::once::{FAILURE, LATENCY, MS, SECOND, options, simulate, slow};

const DAY: Duration = Duration::from_hours(24);

#[test]
fn runs_of_an_hourly_job_outlast_a_long_weekend_and_then_expire() {
    simulate(async |world, server, [a, b]| {
        a.client.set_wall_clock(20_000 * DAY);
        b.client.set_wall_clock(20_000 * DAY);
        a.client.spawn(async move {
            let _ = a
                .locks
                .once("job", Period::hours(1), |_| pending::<Result<u64, Error>>())
                .await;
        });
        world.sleep(SECOND).await;
        let running = b.locks.history("job").await.unwrap().running.unwrap();
        a.client.kill();
        world.sleep(60 * SECOND).await;
        assert_eq!(
            b.locks.history("job").await.unwrap().last_failure,
            Some(running)
        );
        for result in [Err(FAILURE), Ok(1)] {
            let _ = b
                .locks
                .once("job", Period::hours(1), |_| slow(&world, result))
                .await;
        }
        world.sleep(5 * DAY).await;
        let history = b.locks.history("job").await.unwrap();
        for run in [history.last_failure, history.last_success] {
            assert_eq!(run.unwrap().duration().unwrap().as_secs(), 1);
        }
        assert_eq!(b.locks.jobs().await.unwrap().names.len(), 1);
        world.sleep(17 * DAY).await;
        assert_eq!(server.keys(), []);
    });
}

#[test]
fn history_that_is_locked_neither_fails_nor_repeats_a_job() {
    simulate(async |world, server, [a, _]| {
        a.client.set_wall_clock(20_000 * DAY);
        server.set("lock:job:tenure-history", "stuck", None);
        let began = world.now();
        for origin in [Origin::Ran, Origin::Stored] {
            let request = a.locks.lock("job").time_limit(2 * SECOND);
            let once = request.once(Period::days(1), |_| slow(&world, Ok(1))).await;
            assert_eq!(once.unwrap().origin, origin);
        }
        assert!(world.now() - began < 7 * SECOND);
        assert!(a.locks.history("job").await.unwrap().last_success.is_some());
    });
}

#[test]
fn job_runs_exactly_once_wherever_the_time_limit_ends_before_its_start() {
    for limit in 1..80 {
        simulate(async move |world, _, [a, _]| {
            a.client.set_wall_clock(20_000 * DAY);
            let mut runs = 0;
            for options in [options().time_limit(limit * MS), options()] {
                let request = a.locks.lock("job").options(options.at_most_once());
                let work = |_| {
                    runs += 1;
                    slow(&world, Ok(1))
                };
                let _ = request.once(Period::days(1), work).await;
            }
            assert_eq!(runs, 1, "with a limit of {limit} ms");
        });
    }
}

#[test]
fn start_can_be_withdrawn_after_the_time_limit() {
    simulate(async |world, _, [a, _]| {
        let options = options().at_most_once().time_limit(SECOND);
        let mut plan = Plan::new(a.locks.lock("job").options(options), DAY.into()).unwrap();
        let Ok(Claim::Granted(lock)) = plan.claim().await else {
            panic!("the job has never run")
        };
        world.sleep(2 * SECOND).await;
        plan.fail(&lock).await;
        assert!(a.locks.last_run("job").await.unwrap().is_some());
        plan.withdraw(&lock).await;
        assert!(a.locks.last_run("job").await.unwrap().is_none());
    });
}

#[test]
fn duration_leaves_out_the_writes_of_the_history() {
    simulate(async |world, _, [a, _]| {
        a.client.set_wall_clock(20_000 * DAY);
        let once = a
            .locks
            .once("job", Period::days(1), |_| slow(&world, Ok(1)));
        once.await.unwrap();
        let run = a.locks.history("job").await.unwrap().last_success.unwrap();
        assert!(run.duration().unwrap() < SECOND + 5 * LATENCY, "{run:?}");
    });
}
