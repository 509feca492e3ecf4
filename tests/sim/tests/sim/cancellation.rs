//! Drops every kind of request at each of its polls.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use tenure_client::once::{Origin, Period};
use tenure_client::{Error, LockOptions, Locks};
use tenure_sim::{Client, ServerModel, Sim};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_hours(1);

#[derive(Clone, Copy, Debug)]
enum Kind {
    Run,
    RunOrSkip,
    RunAll,
    Lead,
    Once,
    SpawnedOnce,
    PeriodicOnce,
    Schedule,
}

#[test]
fn request_that_is_dropped_before_its_work_leaves_the_name_free() {
    let plain = LockOptions::new().min_hold(HOUR);
    for kind in [
        Kind::Run,
        Kind::RunOrSkip,
        Kind::RunAll,
        Kind::Lead,
        Kind::Once,
        Kind::SpawnedOnce,
        Kind::PeriodicOnce,
        Kind::Schedule,
    ] {
        for options in [
            plain.clone(),
            plain.clone().fair(),
            plain.clone().at_most_once(),
        ] {
            let first_with_work = (0..100).find(|steps| check_drop(kind, options.clone(), *steps));
            assert!(first_with_work > Some(2), "{kind:?}: {first_with_work:?}");
        }
    }
}

/// Drops a request, and checks what another client finds. Returns whether the work had begun.
fn check_drop(kind: Kind, options: LockOptions, steps: usize) -> bool {
    let case = format!("{kind:?} after {steps} steps, with {options:?}");
    let mut sim = Sim::new(1);
    let world = sim.world();
    let server = world.server("db", ServerModel::Redis8);
    sim.block_on(async move {
        let host = world.client();
        let locks = host.connect(&server).await.unwrap();
        let other = world.client().connect(&server).await.unwrap();
        let has_begun = Arc::new(AtomicBool::new(false));
        drop_after(
            steps,
            request(kind, options, &locks, host, has_begun.clone()),
        )
        .await;
        world.sleep(SECOND).await;

        let has_begun = has_begun.load(Ordering::Relaxed);
        let is_taken = other.inspect("job").await.unwrap().is_some();
        assert_eq!(is_taken, has_begun, "{case}");
        if !has_begun {
            let next = other.lock("job").wait(Duration::ZERO).at_most_once();
            let once = next.once(HOUR, async |_| Ok::<_, Error>(())).await;
            assert_eq!(once.map(|it| it.origin), Ok(Origin::Ran), "{case}");
        }
        has_begun
    })
}

/// Each poll and each wake-up is a step. So a reply can have arrived that no poll has seen.
async fn drop_after(mut steps: usize, future: impl Future<Output = ()>) {
    let mut future = pin!(future);
    poll_fn(|cx| {
        if steps > 0 {
            assert!(future.as_mut().poll(cx).is_pending());
        }
        if steps < 2 {
            return Poll::Ready(());
        }
        steps -= 2;
        Poll::Pending
    })
    .await;
}

/// Makes a request whose work never ends.
async fn request(
    kind: Kind,
    options: LockOptions,
    locks: &Locks,
    host: Client,
    has_begun: Arc<AtomicBool>,
) {
    let work = move || {
        has_begun.store(true, Ordering::Relaxed);
        pending::<Result<(), Error>>()
    };
    // As defaults, because some verbs refuse `at_most_once`.
    let locks = locks.clone().with_defaults(options);
    let (one, all) = (locks.lock("job"), locks.lock_all(["job", "other"]));
    match kind {
        Kind::Run => drop(one.run(|_| work()).await),
        Kind::RunOrSkip => drop(one.run_or_skip(|_| work()).await),
        Kind::RunAll => drop(all.run(|_| work()).await),
        Kind::Lead => drop(one.lead(pending::<()>(), |_| work()).await),
        Kind::Once => drop(one.once(HOUR, |_| work()).await),
        Kind::SpawnedOnce => {
            let spawning = one.spawn_with(move |task| host.spawn(task));
            drop(spawning.once(HOUR, move |_| work()).await);
        }
        Kind::PeriodicOnce => drop(one.once(Period::days(1), |_| work()).await),
        Kind::Schedule => drop(one.schedule(Period::days(1), |_, _| work()).await),
    }
}
