//! The history of periodic jobs, in virtual time.

use std::future::pending;
use std::time::Duration;

use tenure_client::Error;
use tenure_client::once::{Origin, Period};

use crate::{FAILURE, SECOND, simulate, slow};

const DAY: Duration = Duration::from_secs(86_400);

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
