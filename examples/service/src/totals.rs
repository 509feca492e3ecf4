//! The work of the leader: one replica counts the shipped orders, and the others stand by.

use std::future::pending;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use sqlx::PgPool;
use tenure::{Held, Locks};

/// Competes for the lead until the client drains. Fails only if waiting cannot help, for example
/// without a permission.
pub(crate) async fn lead(locks: Locks, database: PgPool) -> Result<()> {
    let work = async move |term: Held| -> Result<()> {
        loop {
            if let Err(error) = count(&database, &term).await {
                eprintln!("totals: {error:#}");
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    locks.lock("totals").lead_mut(pending::<()>(), work).await?;
    Ok(())
}

async fn count(database: &PgPool, term: &Held) -> Result<()> {
    let fence = term.fence_i64().context("the term has no fence")?;
    let update = "UPDATE totals SET shipped = (SELECT count(receipt) FROM shipments), fence = $1 WHERE fence <= $1";
    let written = sqlx::query(update).bind(fence).execute(database).await?;
    ensure!(written.rows_affected() == 1, "a later leader has written");
    Ok(())
}
