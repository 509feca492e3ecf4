//! `POST /orders/{id}/ship`: ships an order once, whichever replicas get the request.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use sqlx::PgPool;
use tenure::{Held, Locks};
use tenure_http::{HeldLock, LockLayer};

pub(crate) fn routes(locks: &Locks, database: &PgPool) -> Router {
    let lock = LockLayer::new(locks.clone(), "order:{path.id}")
        .fenced()
        .wait(Duration::from_secs(2))
        .time_limit(Duration::from_secs(20));
    Router::new()
        .route("/orders/{id}/ship", post(respond).route_layer(lock))
        .with_state((locks.clone(), database.clone()))
}

async fn respond(
    State((locks, database)): State<(Locks, PgPool)>,
    Path(order): Path<i64>,
    lock: HeldLock,
) -> Result<String, StatusCode> {
    ship(&locks, &database, order, &lock)
        .await
        .map_err(|error| {
            eprintln!("order {order}: {error:#}");
            StatusCode::INTERNAL_SERVER_ERROR
        })
}

/// Returns the receipt.
async fn ship(locks: &Locks, database: &PgPool, order: i64, lock: &Held) -> Result<String> {
    let fence = lock.fence_i64().context("the lock has no fence")?;

    // Write the fence first. From now on, the database refuses the writes of earlier holders.
    let begin = "INSERT INTO shipments (order_id, fence) VALUES ($1, $2)
        ON CONFLICT (order_id) DO UPDATE SET fence = $2 WHERE shipments.fence <= $2
        RETURNING receipt";
    let begin = sqlx::query_scalar(begin).bind(order).bind(fence);
    let row = begin.fetch_optional(database).await?;
    if let Some(receipt) = row.context("a later holder has the order")? {
        return Ok(receipt); // The lock does not prevent a second request after the first.
    }

    // The carrier allows three calls at a time, from all replicas together. A shipment that has
    // begun gets its permit even in a drain.
    let permit = locks.lock("carrier").metric_name("carrier").limit(3);
    permit.run_fallible(|_permit| book(order)).await?;

    // A thread cannot be cancelled, so it keeps the lock until it returns.
    let render = lock.keep_for(move |_lock| render_receipt(order));
    let receipt = tokio::task::spawn_blocking(render).await??;

    let finish = "UPDATE shipments SET receipt = $3 WHERE order_id = $1 AND fence <= $2";
    let finish = sqlx::query(finish).bind(order).bind(fence).bind(&receipt);
    let written = finish.execute(database).await?.rows_affected();
    ensure!(written == 1, "a later holder has the order");
    Ok(receipt)
}

/// Stands for the call to a carrier. Send the order as the idempotency key: if a replica crashes
/// after this call, the next request repeats it.
async fn book(_order: i64) -> Result<()> {
    tokio::time::sleep(Duration::from_millis(50)).await;
    Ok(())
}

/// Stands for work that blocks its thread, such as rendering a PDF.
fn render_receipt(order: i64) -> String {
    std::thread::sleep(Duration::from_millis(50));
    format!("order {order} is shipped\n")
}
