//! Shares a lock with rslock, in both directions. Argument: the URL of Redis.

use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    const NAME: &str = "jobs:import";
    const MINUTE: Duration = Duration::from_mins(1);
    let url = std::env::args().nth(1).unwrap();
    let old = rslock::LockManager::new(vec![url.clone()]);
    let new = tenure::connect(&format!("{url}?prefix=&plain_keys=true")).await?;

    let theirs = old.lock(NAME, MINUTE).await?;
    assert!(matches!(new.try_acquire(NAME).await, Err(tenure::Error::Taken { .. })));
    old.unlock(&theirs).await;

    let ours = new.lock(NAME).wait(MINUTE).acquire().await?;
    assert!(old.lock(NAME, MINUTE).await.is_err());
    ours.renew_now().await?;
    ours.release().await?;
    old.lock(NAME, MINUTE).await?;
    Ok(())
}
