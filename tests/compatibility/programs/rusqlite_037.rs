//! Takes a lease in SQLite, and a transaction lock with a connection of the program's own rusqlite.

use tenure::sqlite::transaction;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let locks = tenure::connect("sqlite:locks.db").await?;
    let rival = tenure::connect("sqlite:locks.db").await?;
    let lock = locks.acquire("a").await?;
    assert!(matches!(rival.try_acquire("a").await, Err(tenure::Error::Taken { .. })));
    lock.release().await?;

    let mut own = rusqlite::Connection::open("own.db")?;
    transaction::try_lock(&own.transaction()?, "a")?;
    Ok(())
}
