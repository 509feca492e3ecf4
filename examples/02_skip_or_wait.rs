//! Level 2: skip the work if somebody else is doing it, or wait for your turn.
//!
//! Run it with `cargo run --example 02_skip_or_wait`.

use std::time::Duration;

use tenure::{Config, Error};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    // The label shows other clients who holds a lock. Default: the host name and the process id.
    let locks = tenure::memory_config(&Config::in_memory().label("server-1"))?;
    let lock = locks.acquire("report").await?;
    println!("First report: started");

    // `try_acquire` makes one attempt.
    match locks.try_acquire("report").await {
        Ok(_lock) => println!("Second report: started"),
        Err(Error::Taken { holder }) => {
            println!("Second report: skipped, the lock is held by {holder}")
        }
        Err(error) => return Err(error),
    }

    // `acquire` waits until the first report is finished, but no longer than a minute.
    let third = locks.lock("report").wait(Duration::from_mins(1));
    let (third, released) = tokio::join!(third.acquire(), lock.release());
    released?;
    let lock = third?;
    println!("Third report: started when the first one was finished");

    // A lock is also released when it is dropped: at the end of its scope, by `?`, or by a panic.
    drop(lock);
    let holder = locks.inspect("report").await?;
    println!("Afterwards, the lock is free: {}", holder.is_none());
    Ok(())
}
