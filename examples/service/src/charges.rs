//! `POST /charges/{cents}`: charges a card at most once for each `Idempotency-Key`.

use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use sqlx::PgPool;
use tenure::Locks;
use tenure_http::IdempotencyLayer;

use crate::payments::customer;

pub(crate) fn routes(locks: &Locks, bank: &PgPool) -> Router {
    // No transaction covers a bank. After a crash, nobody knows whether it has charged, so a retry
    // gets 410.
    let day = Duration::from_hours(24);
    let layer =
        IdempotencyLayer::for_payments(locks.clone(), day, |request| customer(&request.headers))
            .lease(Duration::from_secs(5))
            .wait(Duration::from_secs(2))
            .time_limit(Duration::from_secs(20));
    Router::new()
        .route("/charges/{cents}", post(charge).route_layer(layer))
        .with_state(bank.clone())
}

/// The table stands for the bank.
async fn charge(State(bank): State<PgPool>, Path(cents): Path<u32>) -> Result<String, StatusCode> {
    let insert = sqlx::query_scalar("INSERT INTO charges (cents) VALUES ($1) RETURNING id");
    let id = insert.bind(i64::from(cents)).fetch_one(&bank).await;
    let id: i64 = id.map_err(|error| {
        eprintln!("charge: {error}");
        StatusCode::BAD_GATEWAY
    })?;
    Ok(format!("charge {id}: {cents} cents\n"))
}
