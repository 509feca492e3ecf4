//! Level 3: how long a lock lasts, and how long to wait for it.
//!
//! A lock is a lease: it ends by itself if its holder crashes. While the holder lives, the lease is
//! renewed.
//!
//! Run it with `cargo run --example 03_options`.

use std::time::Duration;

use tenure::{Error, LockOptions, Locks};

/// Options can be kept in a constant and shared by all locks of one kind.
const IMPORT: LockOptions = LockOptions::new()
    .lease(Duration::from_mins(2))
    .max_hold(Duration::from_hours(1));

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let locks = tenure::connect("memory:").await?;

    show(&locks, "Default options", LockOptions::new()).await?;
    show(&locks, "Long lease, survives long outages", IMPORT).await?;
    let short = LockOptions::new().lease(Duration::from_secs(10));
    show(&locks, "Short lease, free soon after a crash", short).await?;

    // Without a limit, `acquire` waits for as long as it takes.
    let _lock = locks.acquire("import").await?;
    let impatient = locks.lock("import").wait(Duration::from_millis(100));
    if let Err(error) = impatient.acquire().await {
        println!("After a wait of 100 ms: {error}");
    }
    Ok(())
}

async fn show(locks: &Locks, title: &str, options: LockOptions) -> Result<(), Error> {
    let lock = locks.lock("import").options(options).acquire().await?;
    // A tenth of the lease is a safety margin: clocks do not run at exactly the same rate.
    let seconds = lock.remaining().as_secs_f64();
    println!("{title}: held for {seconds:.0} s after the last renewal");
    lock.release().await?;
    Ok(())
}
