//! Level 10: the same code on every store.
//!
//! Code that needs a lock takes a `Locks`. The URL decides where the locks are: tests use the
//! memory, a single machine uses a file, and several machines use Redis, Valkey or a database.
//!
//! Run it with `cargo run --example 10_stores --features sqlite`. To add servers, put their URLs
//! after a `--`, and add their features:
//!
//! | URL | feature |
//! |---|---|
//! | `redis://127.0.0.1/` | none |
//! | `postgres://app:secret@127.0.0.1/shop` | `postgres` |
//! | `mysql://app:secret@127.0.0.1/shop` | `mysql` |
//! | `sqlserver://app:secret@127.0.0.1/shop` | `sqlserver` |
//! | `oracle://app:secret@127.0.0.1/FREEPDB1` | `oracle` |
//! | `etcd://127.0.0.1` | `etcd` |
//! | `kubernetes://shop` | `kubernetes` |

use std::env;
use std::error::Error;

use tenure::Locks;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let folder = tempfile::tempdir()?;
    let file = format!("sqlite:{}/locks.db", folder.path().display());
    let servers = env::args().skip(1).chain(env::var("TENURE_URL"));

    for url in ["memory:".to_owned(), file].into_iter().chain(servers) {
        let locks = tenure::connect(&url).await?;
        let store = url.split(':').next().unwrap_or_default();
        let one_only = only_one_gets_the_lock(&locks).await?;
        println!("{store}: only one of two processes gets the lock: {one_only}");
        locks.close().await;
    }
    Ok(())
}

async fn only_one_gets_the_lock(locks: &Locks) -> Result<bool, tenure::Error> {
    let first = locks.acquire("newsletter").await?;
    let second = locks.try_acquire("newsletter").await;
    first.release().await?;
    match second {
        Err(tenure::Error::Taken { .. }) => Ok(true),
        other => other.map(|_lock| false),
    }
}
