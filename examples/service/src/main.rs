//! A payment service that runs as several replicas: its settings, its start and its shutdown.

mod charges;
mod monitoring;
mod payments;
mod shipments;
mod totals;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde::de::value::{Error as SettingsError, MapDeserializer};
use sqlx::{Executor as _, PgPool};
use tenure::{Config, telemetry};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// Longer than a charge may take, and shorter than the 30 s after which Kubernetes kills a
/// process.
const DRAIN_LIMIT: Duration = Duration::from_secs(25);

/// Each field is an environment variable.
#[derive(Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
struct Settings {
    listen: SocketAddr,
    database_url: String,
    locks_url: Config,
}

#[tokio::main]
async fn main() -> Result<()> {
    let variables = MapDeserializer::<_, SettingsError>::new(std::env::vars());
    let settings = Settings::deserialize(variables);
    let settings = settings.context("check the variables LISTEN, DATABASE_URL and LOCKS_URL")?;
    // sqlx accepts any scheme, and would then try its default server.
    let scheme = settings.database_url.split("://").next();
    let is_postgres = matches!(scheme, Some("postgres" | "postgresql"));
    ensure!(is_postgres, "DATABASE_URL must begin with postgres://");

    let metrics = monitoring::record_metrics()?; // before the client connects
    let locks = tenure::connect_config(&settings.locks_url.observe(telemetry::Metrics)).await?;
    let database = PgPool::connect(&settings.database_url).await;
    let database = database.context("cannot connect to DATABASE_URL")?;
    let listener = TcpListener::bind(settings.listen).await;
    let listener = listener.context("cannot listen on LISTEN")?;

    // From here on the process takes locks, so a signal must not end it at once.
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    // PostgreSQL can fail if two replicas create the same table at the same time.
    let create = |_lock| create_tables(&database);
    locks.lock("schema").run_fallible(create).await?;

    println!("listening on {}", listener.local_addr()?);
    let app = payments::routes(&database)
        .merge(charges::routes(&locks, &database))
        .merge(shipments::routes(&locks, &database))
        .merge(monitoring::routes(&locks, metrics));
    let (stop, stopped) = oneshot::channel::<()>();
    let server = axum::serve(listener, app).with_graceful_shutdown(async { drop(stopped.await) });
    let server = tokio::spawn(server.into_future());
    tokio::spawn(payments::clean_up(database.clone()));
    let mut leader = tokio::spawn(totals::lead(locks.clone(), database));

    let outcome = tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        failed = &mut leader => failed.unwrap_or_else(|panic| Err(panic.into())),
    };

    // The server runs during the drain, so the load balancer sees that `/health` fails, and new
    // charges and shipments get 503.
    let deadline = Instant::now() + DRAIN_LIMIT + Duration::from_secs(3);
    let drained = locks.drain(DRAIN_LIMIT).await;
    drop(stop);
    // The drain does not wait for handlers without a lock, so they get the rest of the time.
    let closed = timeout_at(deadline, server).await;
    ensure!(drained.stored, "some results were not stored");
    ensure!(drained.finished, "some work was cancelled");
    ensure!(closed.is_ok(), "some connections were still open");
    outcome
}

async fn create_tables(database: &PgPool) -> Result<()> {
    // The statements of Tenure lock its tables, which would delay the payments of other replicas.
    let is_new = sqlx::query_scalar("SELECT to_regclass('tenure_results') IS NULL");
    if is_new.fetch_one(database).await? {
        database.execute(tenure::postgres::CREATE_TABLES).await?;
    }
    database.execute(include_str!("schema.sql")).await?;
    Ok(())
}
