//! Measures the cost of a locked route, by requests through axum's router without a socket to the
//! client.

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{Request, StatusCode};
use axum::routing::post;
use redis::aio::MultiplexedConnection;
use tenure_http::LockLayer;
use tower::ServiceExt as _;

use crate::BenchResult;
use crate::clients::{by_hand, runtime};
use crate::measure::Repeat;

pub(crate) const GROUP: &str = "web";

pub(crate) const CONTENDERS: &[(&str, &str)] = &[
    ("no-layer", "no-layer"),
    ("beside-a-locked-route", "no-layer"),
    ("locked-by-hand", "locked-by-hand"),
    ("locked", "locked-by-hand"),
];

/// Prepares requests to a route.
pub(crate) fn prepare(who: &str, address: &str) -> BenchResult<Repeat> {
    let runtime = runtime()?;
    let url = format!("redis://{address}");
    let router = Router::new().route("/free/{id}", post(pay));
    let path = match who {
        "no-layer" | "beside-a-locked-route" => "/free/42",
        _ => "/locked/42",
    };
    let router = match who {
        "no-layer" => router.route("/locked/{id}", post(pay)),
        "locked-by-hand" => {
            let client = redis::Client::open(url)?;
            let connection = runtime.block_on(client.get_multiplexed_async_connection())?;
            let by_hand = Router::new().route("/locked/{id}", post(pay_locked_by_hand));
            router.merge(by_hand.with_state(connection))
        }
        _ => {
            let locks = runtime.block_on(tenure_tokio::connect(&url))?;
            let lock = LockLayer::new(locks, "order:{path.id}");
            router.route("/locked/{id}", post(pay).route_layer(lock))
        }
    };
    Ok(Box::new(move |times| {
        runtime.block_on(async {
            for _ in 0..times {
                let request = Request::post(path).body(Body::empty())?;
                let response = router.clone().oneshot(request).await?;
                assert_eq!(response.status(), StatusCode::OK);
                // The lock is released when the body has ended.
                axum::body::to_bytes(response.into_body(), 100).await?;
            }
            Ok(())
        })
    }))
}

async fn pay(Path(id): Path<String>) -> String {
    format!("order {id} is paid")
}

/// Does not renew the lock, and does not end the work when the lock is lost.
async fn pay_locked_by_hand(
    State(mut connection): State<MultiplexedConnection>,
    path: Path<String>,
) -> Result<String, StatusCode> {
    let key = format!("lock:order:{}", path.0);
    let acquired = by_hand::acquire(&mut connection, &key).await;
    let token = acquired.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    let token = token.ok_or(StatusCode::CONFLICT)?;
    let paid = pay(path).await;
    let released = by_hand::release(&mut connection, &key, &token).await;
    released.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    Ok(paid)
}
