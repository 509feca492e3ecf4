//! `POST /payments/{cents}`: pays exactly once for each `Idempotency-Key`, even across a crash.

use std::time::Duration;

use anyhow::Result;
use axum::Router;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use sqlx::PgPool;
use tenure::postgres::transaction::sqlx::{commit_once, delete_expired};
use tenure_http::{IdempotencyKey, IdempotencyLayer};

pub(crate) fn routes(database: &PgPool) -> Router {
    // Every retry reaches the handler. The database knows whether it has paid.
    let day = Duration::from_hours(24);
    let layer = IdempotencyLayer::in_transaction(day, |request| customer(&request.headers))
        .observe(tenure::telemetry::Metrics);
    Router::new()
        .route("/payments/{cents}", post(respond).route_layer(layer))
        .with_state(database.clone())
}

/// Deletes old receipts. With the locks in another store, nothing else would.
pub(crate) async fn clean_up(database: PgPool) {
    loop {
        if let Err(error) = delete_expired(&database).await {
            eprintln!("clean-up: {error}");
        }
        tokio::time::sleep(Duration::from_mins(10)).await;
    }
}

/// Stands for authentication. A real service must not trust a header.
pub(crate) fn customer(headers: &HeaderMap) -> Option<String> {
    Some(headers.get("customer")?.to_str().ok()?.into())
}

async fn respond(
    State(database): State<PgPool>,
    Path(cents): Path<u32>,
    headers: HeaderMap,
    key: IdempotencyKey,
) -> Result<String, StatusCode> {
    let customer = customer(&headers).ok_or(StatusCode::UNAUTHORIZED)?;
    let receipt = pay(&database, &key, customer, cents.into()).await;
    receipt.map_err(|error| {
        eprintln!("{}: {error:#}", key.name());
        StatusCode::INTERNAL_SERVER_ERROR
    })
}

/// Returns the receipt, which commits together with the payment and the fingerprint of the request.
async fn pay(
    database: &PgPool,
    key: &IdempotencyKey,
    customer: String,
    cents: i64,
) -> Result<String> {
    commit_once(database, key, async |transaction| {
        let insert = "INSERT INTO payments (customer, cents) VALUES ($1, $2) RETURNING id";
        let insert = sqlx::query_scalar(insert).bind(customer).bind(cents);
        let id: i64 = insert.fetch_one(&mut **transaction).await?;
        Ok(format!("payment {id}: {cents} cents\n"))
    })
    .await
}
