//! Tests with a middleware between `for_payments` and an inner `LockLayer`.

use axum::extract::Request;
use axum::middleware::{Next, from_fn, map_request, map_response};
use axum::routing::post_service;

use super::*;

/// Builds a new response, without the extensions of the old one.
async fn reformat(response: Response) -> StatusCode {
    response.status()
}

fn locked(locks: &Locks, handler: MethodRouter) -> MethodRouter {
    let lock = |name| LockLayer::new(locks.clone(), name).time_limit(10 * SECOND);
    let route = post_service(handler).route_layer(lock("order"));
    route.route_layer(lock("tenant"))
}

fn behind_key(locks: &Locks, route: MethodRouter) -> Router {
    Router::new().route("/pay", route.route_layer(for_payments(locks)))
}

#[tokio::test(start_paused = true)]
async fn refusal_is_not_final_although_the_response_or_the_request_is_replaced() {
    for (taken, replaces_request) in [("order", false), ("tenant", false), ("order", true)] {
        let (locks, work) = (memory(), quick_work());
        let route = locked(&locks, handler(&work, |_| StatusCode::CONFLICT));
        let route = match replaces_request {
            true => route.route_layer(map_request(async |_: Request| pay())),
            false => route.route_layer(map_response(reformat)),
        };
        let app = behind_key(&locks, route);
        let lock = locks.acquire(taken).await.unwrap();
        assert_eq!(ask(&app, pay()).await.status, 409);
        lock.release().await.unwrap();

        // The handler's own 409 is final.
        assert_eq!(see(&app, pay()).await, "409 ");
        assert_eq!(see(&app, pay()).await, "409  again");
        assert_eq!(work.starts(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn refusal_is_not_final_although_it_becomes_an_error() {
    let locks = memory();
    let inner = Router::new().route("/pay", locked(&locks, post(async || "paid")));
    let strict = service_fn(move |request: Request<RequestBody<Body>>| {
        let response = inner.clone().oneshot(request);
        async {
            Some(response.await.unwrap())
                .filter(|it| it.status() == 200)
                .ok_or("failed")
        }
    });
    let service = for_payments(&locks).layer(strict);
    let lock = locks.acquire("order").await.unwrap();
    assert!(service.clone().oneshot(pay()).await.is_err());
    lock.release().await.unwrap();
    assert_eq!(service.oneshot(pay()).await.unwrap().status(), 200);
}

#[tokio::test(start_paused = true)]
async fn cancelled_handler_does_not_run_again_although_the_response_is_replaced() {
    let (locks, work) = (memory(), Work::default());
    let route = locked(&locks, handler(&work, numbered));
    let app = behind_key(&locks, route.route_layer(map_response(reformat)));
    let first = tokio::spawn(ask(&app, pay()));
    work.started().await;
    locks.force_release("order").await.unwrap();
    assert_eq!(first.await.unwrap().status, 500);
    assert_eq!(see(&app, pay()).await, "410 Idempotency.Interrupted");
}

/// The second pass meets the lock of the first, which has returned its response or still runs.
#[tokio::test(start_paused = true)]
async fn refusal_of_a_second_pass_does_not_repeat_the_first() {
    let twice = from_fn(async |request: Request, next: Next| {
        let (parts, _) = request.into_parts();
        let pass = || {
            next.clone()
                .run(Request::from_parts(parts.clone(), Body::empty()))
        };
        let _first = tokio::time::timeout(SECOND, pass()).await;
        pass().await
    });
    for work in [quick_work(), Work::default()] {
        let locks = memory();
        let route = locked(&locks, handler(&work, numbered));
        let app = behind_key(&locks, route.route_layer(twice.clone()));
        assert_eq!(see(&app, pay()).await, "409 DistributedLock.AlreadyHeld");
        work.finish_one();
        sleep(SECOND).await;
        assert_eq!(see(&app, pay()).await, "410 Idempotency.Interrupted");
        assert_eq!(work.starts(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn replacement_of_a_refusal_is_final_only_if_it_reports_an_effect() {
    for (status, on_retry, retry) in [
        (StatusCode::OK, None, "200 text"),
        (StatusCode::ACCEPTED, None, "202 text again"),
        (StatusCode::OK, Some(OnRetry::Replay), "200 text again"),
    ] {
        let locks = memory();
        let _order = locks.acquire("order").await.unwrap();
        let replace = move |_: Response| async move { (status, on_retry.map(Extension), "text") };
        let route = locked(&locks, post(async || "paid")).route_layer(map_response(replace));
        let app = behind_key(&locks, route);
        assert_eq!(ask(&app, pay()).await.status, status);
        assert_eq!(see(&app, pay()).await, retry);
    }
}
