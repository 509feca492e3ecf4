//! Tests of handlers whose clients have left, with paused time.

use std::future::{pending, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use axum::extract::Path;
use axum::routing::{MethodRouter, post};
use axum::{Router, body::Body};
use futures_util::FutureExt as _;
use http::Request;
use tenure_client::internal::InTransaction;
use tenure_client::once::{Once, Origin};
use tenure_client::{Config, Error, Event, Locks, Observer};
use tenure_http::{IdempotencyKey, IdempotencyLayer, LockLayer};
use tokio::time::{sleep, timeout};
use tower::ServiceExt;
use tracing::Instrument as _;

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_hours(24);
const STUCK: u64 = 86_400;

#[derive(Clone, Default)]
struct Counts(Arc<[AtomicI32; 3]>);

impl Counts {
    const RUNNING: usize = 0;
    const FINISHED: usize = 1;
    const REPORTED: usize = 2;

    fn add(&self, counter: usize, change: i32) {
        self.0[counter].fetch_add(change, Ordering::SeqCst);
    }

    fn get(&self, counter: usize) -> i32 {
        self.0[counter].load(Ordering::SeqCst)
    }

    /// Works for this many seconds.
    async fn work(self, seconds: u64) {
        self.add(Counts::RUNNING, 1);
        let _running = std::mem::DropGuard::new((), |()| self.add(Counts::RUNNING, -1));
        sleep(Duration::from_secs(seconds)).await;
        self.add(Counts::FINISHED, 1);
    }
}

impl Observer for Counts {
    fn event(&self, event: &Event<'_>) {
        if let &Event::Unattended { change, .. } = event {
            self.add(Counts::REPORTED, change.into());
        }
    }
}

struct Service {
    locks: Locks,
    app: Router,
    counts: Counts,
    next_id: u32,
}

impl Service {
    fn new(add_layer: impl FnOnce(MethodRouter, Locks) -> MethodRouter) -> Service {
        let counts = Counts::default();
        let config = Config::in_memory().observe(counts.clone());
        let locks = tenure_tokio::connect_lazily(&config).unwrap();
        let shared = counts.clone();
        let handler = post(|Path((_, seconds)): Path<(u32, u64)>| shared.work(seconds));
        let app = Router::new().route("/{id}/{seconds}", add_layer(handler, locks.clone()));
        Service {
            locks,
            app,
            counts,
            next_id: 0,
        }
    }

    fn with_lock_layer() -> Service {
        Service::new(|handler, locks| handler.route_layer(LockLayer::new(locks, "{path.id}")))
    }

    fn request(&mut self, seconds: u64) -> impl Future<Output = u16> + use<> {
        self.next_id += 1;
        let request = Request::post(format!("/{}/{seconds}", self.next_id));
        let request = request.header("idempotency-key", self.next_id);
        let response = self
            .app
            .clone()
            .oneshot(request.body(Body::empty()).unwrap());
        response.map(|response| response.unwrap().status().as_u16())
    }

    /// Twenty clients hang up in each second.
    async fn hang_up_for(&mut self, seconds: u32, work: u64) {
        for _ in 0..20 * seconds {
            timeout(SECOND / 20, self.request(work)).await.unwrap_err();
        }
    }
}

fn ann(_: &http::request::Parts) -> Option<String> {
    Some("ann".into())
}

#[tokio::test(start_paused = true)]
async fn pile_of_stuck_handlers_stops_growing_and_nobody_is_refused() {
    let may_repeat = Service::new(|handler, locks| {
        handler.route_layer(IdempotencyLayer::may_repeat(locks, DAY, ann))
    });
    for mut service in [Service::with_lock_layer(), may_repeat] {
        service.hang_up_for(45, STUCK).await;
        let pile = service.counts.get(Counts::RUNNING);
        service.hang_up_for(45, STUCK).await;
        assert!((700..900).contains(&pile), "{pile}");
        assert!(service.counts.get(Counts::RUNNING) <= pile + 1);
        assert_eq!(service.request(1).await, 200);
        let [running, reported] =
            [Counts::RUNNING, Counts::REPORTED].map(|it| service.counts.get(it));
        assert_eq!(running, reported);
    }
}

#[tokio::test(start_paused = true)]
async fn lock_of_a_cancelled_handler_lasts_for_the_rest_of_its_lease() {
    let mut service = Service::with_lock_layer();
    service.hang_up_for(42, STUCK).await;
    assert!(service.counts.get(Counts::RUNNING) < 20 * 42);
    // The first hundred are spared.
    assert!(service.locks.inspect("101").await.unwrap().is_some());
    sleep(30 * SECOND).await;
    assert!(service.locks.inspect("101").await.unwrap().is_none());
    assert!(service.locks.inspect("100").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn slow_handlers_finish_after_all_connections_drop_at_once() {
    let mut service = Service::with_lock_layer();
    let requests = Vec::from_iter((0..2_000).map(|_| service.request(45)));
    timeout(SECOND, futures_util::future::join_all(requests))
        .await
        .unwrap_err();
    for _ in 0..45 {
        timeout(SECOND, service.request(STUCK)).await.unwrap_err();
    }
    assert_eq!(service.counts.get(Counts::FINISHED), 2_000);
}

#[tokio::test(start_paused = true)]
async fn lone_handler_of_five_minutes_finishes_beside_quick_ones() {
    let mut service = Service::with_lock_layer();
    timeout(SECOND, service.request(300)).await.unwrap_err();
    service.hang_up_for(300, 1).await;
    sleep(2 * SECOND).await;
    assert_eq!(service.counts.get(Counts::FINISHED), 1 + 20 * 300);
}

#[tokio::test(start_paused = true)]
async fn handlers_with_a_limit_or_without_a_second_chance_are_not_cancelled_early() {
    let limited = Service::new(|handler, locks| {
        handler.route_layer(LockLayer::new(locks, "{path.id}").time_limit(120 * SECOND))
    });
    let payments = Service::new(|handler, locks| {
        handler.route_layer(IdempotencyLayer::for_payments(locks, DAY, ann))
    });
    let payments_inside = Service::new(|handler, locks| {
        let once = IdempotencyLayer::for_payments(locks.clone(), DAY, ann);
        handler.route_layer((LockLayer::new(locks, "{path.id}"), once))
    });
    for mut service in [limited, payments, payments_inside] {
        service.hang_up_for(60, STUCK).await;
        assert_eq!(service.counts.get(Counts::RUNNING), 1_200);
        assert_eq!(service.counts.get(Counts::REPORTED), 1_200);
    }
}

#[tokio::test(start_paused = true)]
async fn handler_keeps_its_tracing_span() {
    let _subscriber = tracing::subscriber::set_default(tracing_subscriber::registry());
    let (sender, mut spans) = tokio::sync::mpsc::unbounded_channel();
    let handler = post(async move || {
        sleep(2 * SECOND).await;
        sender.send(tracing::Span::current().id()).unwrap();
    });
    let layer = LockLayer::new(tenure_tokio::memory(), "a");
    let app = Router::new().route("/", handler.route_layer(layer));
    let span = tracing::info_span!("request");
    let id = span.id().unwrap();
    let response = app.oneshot(Request::post("/").body(Body::empty()).unwrap());
    timeout(SECOND, response.instrument(span))
        .await
        .unwrap_err();
    assert_eq!(spans.recv().await.unwrap(), Some(id));
}

/// Stands for the call of `once` in a transaction, up to the start of its work.
fn begin(key: &IdempotencyKey) -> InTransaction {
    InTransaction::new(key.name().as_bytes(), key.keep().into()).unwrap()
}

fn payments(wrap: impl FnOnce(MethodRouter, Locks) -> MethodRouter) -> Service {
    let mut service = Service::with_lock_layer();
    let counts = service.counts.clone();
    let layer = IdempotencyLayer::in_transaction(DAY, ann).observe(counts.clone());
    let handler = post(
        async |Path((_, seconds)): Path<(u32, u64)>, key: IdempotencyKey| {
            begin(&key).begin_work();
            counts.work(seconds).await;
        },
    );
    let route = wrap(handler.route_layer(layer), service.locks.clone());
    service.app = Router::new().route("/{id}/{seconds}", route);
    service
}

#[tokio::test(start_paused = true)]
async fn work_in_a_transaction_outlives_its_client_for_30_seconds() {
    let mut service = payments(|handler, _| handler);
    for seconds in [25, 35] {
        timeout(SECOND, service.request(seconds)).await.unwrap_err();
    }
    assert_eq!(service.counts.get(Counts::REPORTED), 2);
    sleep(60 * SECOND).await;
    let counts = [Counts::RUNNING, Counts::FINISHED, Counts::REPORTED];
    assert_eq!(counts.map(|it| service.counts.get(it)), [0, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn work_in_a_transaction_does_not_outlive_an_outer_lock() {
    let mut service = payments(|handler, locks| {
        handler.route_layer(LockLayer::new(locks, "{path.id}").time_limit(2 * SECOND))
    });
    assert_eq!(service.request(4).await, 500);
    assert_eq!(service.counts.get(Counts::RUNNING), 0);
}

#[tokio::test(start_paused = true)]
async fn in_transaction_reports_how_each_call_has_ended() {
    type End = (Option<Origin>, bool);
    #[derive(Clone, Default)]
    struct Ends(Arc<std::sync::Mutex<Vec<End>>>);

    impl Observer for Ends {
        fn event(&self, event: &Event<'_>) {
            if let Event::Once { origin, error, .. } = event {
                let is_taken = matches!(error, Some(Error::Taken { .. }));
                self.0.lock().unwrap().push((*origin, is_taken));
            }
        }
    }

    let (database, ends) = (tenure_tokio::memory(), Ends::default());
    let layer = IdempotencyLayer::in_transaction(DAY, ann).observe(ends.clone());
    let handler = post(
        async move |Path(step): Path<u8>, key: IdempotencyKey| match step {
            0 => {
                let work = |_| ready(Ok::<_, Error>(key.bind(())));
                let paid: Once<_> = database.once(key.name(), key.keep(), work).await.unwrap();
                key.check(paid).unwrap();
            }
            1 => _ = begin(&key).attempt.unwrap().give_up(b"a"),
            _ => {
                begin(&key).begin_work();
                pending().await
            }
        },
    );
    let app = Router::new().route("/{step}", handler.route_layer(layer));
    let mut statuses = Vec::new();
    for step in [0, 0, 1, 2] {
        let request = Request::post(format!("/{step}")).header("idempotency-key", "k");
        let response = timeout(
            SECOND,
            app.clone().oneshot(request.body(Body::empty()).unwrap()),
        );
        statuses.extend(response.await.map(|it| it.unwrap().status().as_u16()));
    }
    sleep(60 * SECOND).await;
    assert_eq!(statuses, [200, 200, 409]);
    let (ran, stored) = (Some(Origin::Ran), Some(Origin::Stored));
    let expected = [(ran, false), (stored, false), (None, true), (None, false)];
    assert_eq!(*ends.0.lock().unwrap(), expected);
}
