//! Pays order 42 with a misleading query while its lock is held, and then once it is free.
//!
//! Prints the status and the body of each response. Argument: a URL.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use axum::routing::post;
use tenure_http::LockLayer;
use tower::ServiceExt;

#[cfg(feature = "supported")]
async fn pay(lock: tenure_http::HeldLock, key: Option<tenure_http::IdempotencyKey>) -> String {
    assert!(key.is_none());
    String::from_utf8_lossy(lock.name()).into_owned()
}

#[cfg(not(feature = "supported"))]
async fn pay() {}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let locks = tenure::connect(&std::env::args().nth(1).unwrap()).await?;
    let mut held = Some(locks.acquire("order:42").await?);
    for template in ["order:{path.id}", "order:{id}", "order:{id}"] {
        let route = post(pay).route_layer(LockLayer::new(locks.clone(), template));
        let app: Router = Router::new().route("/orders/:id/pay", route);
        let request = Request::post("/orders/42/pay?id=7").body(Body::empty())?;
        let response = app.oneshot(request).await?;
        let status = response.status().as_u16();
        let body = to_bytes(response.into_body(), 10_000).await?;
        println!("{status} {}", String::from_utf8_lossy(&body));
        if let Some(lock) = held.take_if(|_| template == "order:{id}") {
            lock.release().await?;
        }
    }
    Ok(())
}
