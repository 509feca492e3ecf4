//! Tests that every runtime gives each request a secret of its own.

use std::collections::BTreeSet;
use std::future::pending;
use std::io;

use tenure_client::runtime::{Runtime, memory_with};
use tenure_client::{Config, Locks};
use tenure_smol::SmolRuntime;
use tenure_tokio::TokioRuntime;

fn open(runtime: impl Runtime) -> Locks {
    let (locks, driver) = memory_with(runtime, &Config::in_memory()).unwrap();
    tokio::spawn(driver);
    locks
}

/// Two requests with the same secret would renew and release each other's lock.
#[tokio::test]
async fn rule_s3_no_two_requests_have_the_same_secret_on_any_runtime() {
    let clients: [fn() -> Locks; 7] = [
        || open(TokioRuntime::new()),
        || open(TokioRuntime::new().over(|_| pending::<io::Result<tokio::net::TcpStream>>())),
        || open(SmolRuntime::new()),
        || open(SmolRuntime::new().over(|_| pending::<io::Result<smol::net::TcpStream>>())),
        tenure_tokio::memory,
        tenure_smol::memory,
        || tenure_blocking::memory().into_async(),
    ];

    let mut secrets = BTreeSet::new();
    for (index, connect) in clients.into_iter().enumerate() {
        for locks in [connect(), connect()] {
            for name in ["a", "b"] {
                let token = locks.acquire(name).await.unwrap().token().unwrap();
                let secret = token.as_str().rsplit('.').nth(1).unwrap().to_owned();
                assert!(secrets.insert(secret), "client {index}");
            }
        }
    }
}
