//! Follows the advice of `docs/http.md` on mistakes that the layers cannot see.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::post;
use axum::{Extension, Router};
use http::StatusCode;
use tenure_client::Locks;
use tenure_http::{IdempotencyLayer, LockLayer};
use tenure_tokio::memory;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tower::ServiceExt as _;

const SECOND: Duration = Duration::from_secs(1);

/// A number in a database, or its value in a transaction.
type Number = Arc<AtomicU32>;

/// Gives the handler a transaction, and commits it after the response.
async fn transaction(State(stored): State<Number>, mut request: Request, next: Next) -> Response {
    let uncommitted = Number::new(stored.load(SeqCst).into());
    request.extensions_mut().insert(uncommitted.clone());
    let response = next.run(request).await;
    sleep(SECOND).await;
    stored.store(uncommitted.load(SeqCst), SeqCst);
    response
}

async fn pay(Extension(payments): Extension<Number>) -> StatusCode {
    sleep(SECOND).await;
    payments.fetch_add(1, SeqCst);
    StatusCode::NO_CONTENT
}

async fn send(app: Router) -> StatusCode {
    let request = Request::post("/").header("idempotency-key", "order-42");
    let response = app.oneshot(request.body(Body::empty()).unwrap()).await;
    response.unwrap().status()
}

#[tokio::test(start_paused = true)]
async fn transaction_inside_the_idempotency_layer_commits_although_the_client_leaves() {
    let payments = Number::default();
    let transaction = from_fn_with_state(payments.clone(), transaction);
    let scope = |_: &_| Some("ann".to_owned());
    let once = IdempotencyLayer::for_payments(memory(), 3_600 * SECOND, scope).wait(5 * SECOND);
    let app = Router::new().route("/", post(pay).route_layer(transaction).route_layer(once));

    assert!(timeout(SECOND / 2, send(app.clone())).await.is_err());
    assert_eq!(send(app).await, StatusCode::NO_CONTENT);
    assert_eq!(payments.load(SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn transaction_on_either_side_of_the_lock_layer_loses_no_update_with_an_empty_response() {
    for is_inside in [true, false] {
        let payments = Number::default();
        let transaction = from_fn_with_state(payments.clone(), transaction);
        let lock = LockLayer::new(memory(), "payments").wait(60 * SECOND);
        // This transaction reads under the lock, as one of a database does.
        let read = from_fn_with_state(payments.clone(), read);
        let route = post(pay).route_layer(read);
        let route = match is_inside {
            true => route.route_layer(transaction).route_layer(lock),
            false => route.route_layer(lock).route_layer(transaction),
        };
        let app = Router::new().route("/", route);

        let clients = JoinSet::from_iter((0..4).map(|_| send(app.clone())));
        assert_eq!(clients.join_all().await, [StatusCode::NO_CONTENT; 4]);
        assert_eq!(payments.load(SeqCst), 4);
    }
}

async fn read(State(stored): State<Number>, request: Request, next: Next) -> Response {
    let uncommitted = request.extensions().get::<Number>().unwrap();
    uncommitted.store(stored.load(SeqCst), SeqCst);
    next.run(request).await
}

async fn start_import(State(locks): State<Locks>) -> StatusCode {
    let lock = match locks.try_acquire("import").await {
        Ok(lock) => lock,
        Err(tenure_client::Error::Taken { .. }) => return StatusCode::CONFLICT,
        Err(_) => return StatusCode::SERVICE_UNAVAILABLE,
    };
    tokio::spawn(async move {
        tokio::select! {
            () = sleep(100 * SECOND) => {}
            lost = lock.lost() => panic!("{lost}"),
        }
    });
    StatusCode::ACCEPTED
}

#[tokio::test(start_paused = true)]
async fn guard_that_moves_into_a_task_protects_work_after_the_response() {
    let app = Router::new().route("/", post(start_import));
    let app = app.with_state(memory());

    let mut statuses = Vec::new();
    for _ in 0..4 {
        statuses.push(send(app.clone()).await.as_u16());
        sleep(40 * SECOND).await;
    }
    assert_eq!(statuses, [202, 409, 409, 202]);
}
