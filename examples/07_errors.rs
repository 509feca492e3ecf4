//! Level 7: what can go wrong, and what to do then.
//!
//! Run it with `cargo run --example 07_errors`.

use std::time::Duration;

use tenure::Error;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let locks = tenure::connect("memory:").await?;

    let lock = locks.acquire("report").await?;
    let second = locks.lock("report").wait(Duration::from_millis(50));
    explain(second.acquire().await);

    // An operator frees the lock while it is held.
    locks.force_release("report").await?;
    explain(lock.release().await.map_err(Error::from));

    // Nothing listens on this port.
    explain(tenure::connect("redis://127.0.0.1:1/").await);

    // Every lock needs a name.
    explain(locks.acquire("").await);

    locks.close().await;
    explain(locks.acquire("report").await);
    Ok(())
}

/// Prints the error and what to do.
fn explain<T>(result: Result<T, Error>) {
    let Err(error) = result else { return };
    let advice = match &error {
        Error::Taken { .. } => "skip this run, or try again later",
        Error::Lost(_) | Error::FinishedAfterLoss(_) => {
            "check what was done: somebody else may have worked at the same time"
        }
        Error::Unavailable(_) => "try again later",
        Error::Misconfigured(_) | Error::Denied(_) => "change the settings",
        Error::Closed => "this process is shutting down: stop",
        _ => "report it",
    };
    println!("{error}\n  -> {advice}");
}
