//! Runs one feature inside another, lets one event hit them, and retries from a second client.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use axum::response::IntoResponse as _;
use axum::routing::{MethodRouter, post};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join};
use tenure_client::once::{Period, Schedule};
use tenure_client::{Error, Held, LockOptions, Locks};
use tenure_http::{IdempotencyLayer, LockLayer, OnRetry};
use tenure_sim::TokioSim;
use tokio::time::{sleep, timeout};
use tower::ServiceExt as _;

use Event::*;
use Feature::*;
use Runs::*;

const SECOND: Duration = Duration::from_secs(1);
const KEEP: Duration = Duration::from_hours(24);
const TIME_LIMIT: Duration = Duration::from_secs(3);
/// Longer than all leases, waits and work together.
const PATIENCE: Duration = Duration::from_secs(40);
/// Stands for an error of the work itself.
const OWN_ERROR: Error = Error::QueueFull;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Runs {
    AtLeastOnce,
    AtMostOnce,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Feature {
    /// A guard, which the work checks between its steps.
    Guard,
    /// A guard, with `lost` in a `select!`.
    Select,
    Run,
    RunAll,
    Lead,
    Once(Runs),
    Spawned(Runs),
    Scheduled(Runs),
    Layer,
    /// `IdempotencyLayer::may_repeat` with `at_most_once`.
    Key,
    /// The same, with a handler that answers each error with `OnRetry::RunAgain`.
    RepeatableKey,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    OwnError,
    /// Other work in the same task loses its lock, and then the work returns its own error.
    NeighbourLost,
    InnerTaken,
    InnerLost,
    OuterLost,
    InnerLimit,
    OuterLimit,
    Drain,
    Cancel,
    Outage,
}

#[rustfmt::skip]
const OUTER: [Feature; 8] = [
    Guard, Lead, Key, RepeatableKey,
    Once(AtLeastOnce), Once(AtMostOnce), Spawned(AtMostOnce), Scheduled(AtMostOnce),
];

#[rustfmt::skip]
const INNER: [Feature; 8] = [
    Guard, Select, Run, RunAll, Layer, Once(AtMostOnce), Spawned(AtLeastOnce), Spawned(AtMostOnce),
];

#[rustfmt::skip]
const EVENTS: [Event; 10] = [
    OwnError, NeighbourLost, InnerTaken, InnerLost, OuterLost,
    InnerLimit, OuterLimit, Drain, Cancel, Outage,
];

#[test]
fn rule_s26_promises_hold_with_one_feature_inside_another() {
    let mut broken = Vec::new();
    for outer in OUTER {
        for inner in INNER {
            for event in EVENTS {
                // The documented limit: spawned work must not rely on its caller's guard.
                if (outer, inner, event) == (Guard, Spawned(AtMostOnce), Cancel) {
                    continue;
                }
                let row = Row {
                    outer,
                    inner,
                    event,
                };
                let result = TokioSim::paused(1, 10 * PATIENCE, async |sim| row.check(sim).await);
                broken.extend(result.err().map(|why| format!("{row:?}: {why}")));
            }
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

type Call = BoxFuture<'static, Result<(), Error>>;
/// The argument is a guard that the work has to check itself.
type Work = Arc<dyn Fn(Option<Held>) -> Call + Send + Sync>;

/// How often the outer work has begun, and how often the inner work has begun and finished.
#[derive(Default)]
struct Counts {
    outer: AtomicU32,
    begun: AtomicU32,
    done: AtomicU32,
}

#[derive(Clone, Copy, Debug)]
struct Row {
    outer: Feature,
    inner: Feature,
    event: Event,
}

impl Row {
    /// Returns the first promise that is broken.
    async fn check(self, sim: TokioSim) -> Result<(), &'static str> {
        let first = sim.replica("first").locks();
        let second = sim.replica("second").locks();
        let counts = Arc::<Counts>::default();
        let is_done = || counts.done.load(SeqCst) > 0;
        let has_no_end = matches!(self.outer, Scheduled(_));

        let ended = self.call_and_disturb(&sim, &first, &second, &counts).await;
        ensure(ended || has_no_end, "the first call hangs")?;
        // Spawned work finishes, and the leases of a client that was cut off expire.
        sleep(PATIENCE / 2).await;
        for name in ["outer", "inner"] {
            let last_run = second.last_run(name).await.unwrap();
            let is_success = last_run.is_some_and(|run| run.succeeded);
            ensure(!is_success || is_done(), "a success is invented")?;
        }

        let retry = timeout(PATIENCE, self.call(&second, &counts, false)).await;
        ensure(retry.is_ok() || has_no_end, "the retry hangs")?;
        ensure(
            retry != Ok(Ok(())) || is_done(),
            "the retry invents a success",
        )?;
        sleep(SECOND).await;
        let taken = second.list("").await.unwrap().names;
        ensure(taken.is_empty(), "a lock stays taken")?;

        if self.must_not_repeat() {
            ensure(counts.begun.load(SeqCst) == 1, "the work has begun again")
        } else {
            ensure(
                is_done() || self.may_stay_undone(),
                "the work is never done",
            )
        }
    }

    /// Returns whether Tenure cuts work short that may run at most once.
    fn must_not_repeat(self) -> bool {
        let is_cut_short = !matches!(self.event, OwnError | NeighbourLost | InnerTaken);
        is_cut_short && (self.outer.is_at_most_once() || self.inner.is_at_most_once())
    }

    /// A handler that is cancelled cannot say that it may run again.
    fn may_stay_undone(self) -> bool {
        self.outer == RepeatableKey && matches!(self.event, OuterLost | OuterLimit | Drain | Outage)
    }

    /// Makes the first call, and causes the event. Returns whether that call has ended.
    async fn call_and_disturb(
        self,
        sim: &TokioSim,
        locks: &Locks,
        rival: &Locks,
        counts: &Arc<Counts>,
    ) -> bool {
        if self.event == InnerTaken {
            let request = rival.lock("inner").lease(TIME_LIMIT);
            request.await.unwrap().abandon();
        }
        let neighbour = (self.event == NeighbourLost).then(|| {
            let request = locks.lock("neighbour").time_limit(TIME_LIMIT);
            request.run(|_| pending::<()>())
        });
        let neighbour = futures_util::future::OptionFuture::from(neighbour);
        let mut task = tokio::spawn(join(self.call(locks, counts, true), neighbour));

        while counts.outer.load(SeqCst) == 0 {
            sleep(SECOND / 4).await;
        }
        sleep(SECOND / 2).await;
        match self.event {
            InnerLost => drop(rival.force_release("inner").await.unwrap().unwrap()),
            OuterLost => {
                // A key has a name of its own.
                let taken = rival.list("").await.unwrap().names;
                let outer = taken.iter().find(|(name, _)| !name.ends_with(b"inner"));
                rival.force_release(&outer.unwrap().0).await.unwrap();
            }
            Drain => drop(locks.drain(SECOND).await),
            Cancel => task.abort(),
            Outage => {
                sim.replica("first").cut_off();
                sleep(PATIENCE / 2).await;
                sim.replica("first").repair();
            }
            OwnError | NeighbourLost | InnerTaken | InnerLimit | OuterLimit => {}
        }

        let has_ended = timeout(PATIENCE, &mut task).await.is_ok();
        task.abort();
        has_ended
    }

    /// Runs the inner feature inside the outer one. Only the first run of the work takes time.
    fn call(self, locks: &Locks, counts: &Arc<Counts>, is_first: bool) -> Call {
        let options = move |lease: u32, limit: Event| {
            let options = LockOptions::default().lease(lease * SECOND);
            if is_first && self.event == limit {
                return options.time_limit(TIME_LIMIT);
            }
            options
        };
        let client = locks.clone();
        let counts = Arc::clone(counts);

        let outer_work: Work = Arc::new(move |outer_guard| {
            counts.outer.fetch_add(1, SeqCst);
            let counts = Arc::clone(&counts);
            let inner_work: Work = Arc::new(move |inner_guard| {
                let guards = [outer_guard.clone(), inner_guard];
                self.work(Arc::clone(&counts), guards).boxed()
            });
            // In an outage, the inner lock is lost first.
            (self.inner).call(&client, "inner", options(4, InnerLimit), inner_work)
        });
        (self.outer).call(locks, "outer", options(15, OuterLimit), outer_work)
    }

    async fn work(self, counts: Arc<Counts>, guards: [Option<Held>; 2]) -> Result<(), Error> {
        if counts.begun.fetch_add(1, SeqCst) == 0 {
            for _ in 0..4 {
                sleep(2 * SECOND).await;
                guards.iter().flatten().try_for_each(Held::check)?;
            }
            if matches!(self.event, OwnError | NeighbourLost) {
                return Err(OWN_ERROR);
            }
        }
        counts.done.fetch_add(1, SeqCst);
        Ok(())
    }
}

impl Feature {
    fn is_at_most_once(self) -> bool {
        matches!(
            self,
            Once(AtMostOnce) | Spawned(AtMostOnce) | Scheduled(AtMostOnce) | Key
        )
    }

    fn call(self, locks: &Locks, name: &'static str, mut options: LockOptions, work: Work) -> Call {
        if self.is_at_most_once() {
            options = options.at_most_once();
        }
        if matches!(self, Guard | Select | Run | RunAll | Once(_) | Spawned(_)) {
            options = options.wait(SECOND);
        }
        let request = locks.lock(name).options(options.clone());
        match self {
            Guard => Box::pin(async move {
                let lock = request.await?;
                work(Some(lock.held())).await
            }),
            Select => Box::pin(async move {
                let lock = request.await?;
                tokio::select! {
                    biased;
                    lost = lock.lost() => Err(Error::Lost(lost)),
                    result = work(None) => result,
                }
            }),
            Run => request.run_fallible(move |_| work(None)).boxed(),
            RunAll => {
                let request = locks.lock_all([name, "other-inner"]).options(options);
                request.run_fallible(move |_| work(None)).boxed()
            }
            Lead => Box::pin(async move {
                let result = request.lead(pending::<()>(), |_| work(None)).await?;
                result.ok_or(Error::Closed)
            }),
            Once(_) => Box::pin(async move { request.once(KEEP, |_| work(None)).await.map(drop) }),
            Spawned(_) => Box::pin(async move {
                let request = request.spawn_with(tokio::spawn);
                request.once(KEEP, move |_| work(None)).await.map(drop)
            }),
            Scheduled(_) => {
                let schedule = Schedule::new(Period::days(1)).retry_after(10 * SECOND);
                request.schedule(schedule, move |_, _| work(None)).boxed()
            }
            Layer => {
                let layer = LockLayer::new(locks.clone(), name).options(options);
                send(self.route(work).route_layer(layer)).boxed()
            }
            Key | RepeatableKey => {
                let scope = |_: &_| Some("ann".to_owned());
                let layer = IdempotencyLayer::may_repeat(locks.clone(), KEEP, scope);
                let layer = layer.options(options.at_most_once());
                send(self.route(work).route_layer(layer)).boxed()
            }
        }
    }

    fn route(self, work: Work) -> MethodRouter {
        post(async move || match work(None).await {
            Ok(()) => StatusCode::OK.into_response(),
            Err(_) if self == RepeatableKey => {
                (StatusCode::BAD_GATEWAY, OnRetry::RunAgain, "").into_response()
            }
            Err(_) => StatusCode::BAD_GATEWAY.into_response(),
        })
    }
}

async fn send(route: MethodRouter) -> Result<(), Error> {
    let request = Request::post("/").header("idempotency-key", "key");
    let request = request.body(Body::empty()).unwrap();
    let Ok(response) = Router::new().route("/", route).oneshot(request).await;
    ensure(response.status().is_success(), OWN_ERROR)
}

fn ensure<E>(holds: bool, error: E) -> Result<(), E> {
    if holds { Ok(()) } else { Err(error) }
}
