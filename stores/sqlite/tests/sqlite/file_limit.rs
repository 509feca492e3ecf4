//! Tests a client in a process that has too many open files.

use std::assert_matches;
use std::fs::File;
use std::process::Command;
use std::time::Duration;
use std::{env, iter};

use tenure_client::Error;
use tenure_tokio::TokioRuntime;

use crate::config_of;

/// Tells the child process how many descriptors to leave free.
const FREE: &str = "TENURE_TEST_FREE_DESCRIPTORS";

#[tokio::test]
async fn waiter_outlasts_a_lack_of_descriptors() {
    if let Ok(free) = env::var(FREE) {
        return wait_with_free_descriptors(free.parse().unwrap()).await;
    }

    // The limit would disturb the other tests of this process. Each count fails at another file.
    for free in ["0", "1", "2"] {
        let output = Command::new("sh")
            .args(["-c", r#"ulimit -n 64 && exec "$0" --exact "$1""#])
            .arg(env::current_exe().unwrap())
            .arg("file_limit::waiter_outlasts_a_lack_of_descriptors")
            .env(FREE, free)
            .output()
            .unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains(" 1 passed"), "{free} free: {output:?}");
    }
}

async fn wait_with_free_descriptors(free: usize) {
    let folder = tempfile::tempdir().unwrap();
    let config = config_of(&folder.path().join("locks.db"));
    let mut files = Vec::from_iter(iter::from_fn(|| File::open("/dev/null").ok()));
    files.truncate(files.len() - free);

    let (locks, driver) = tenure_sqlite::open(TokioRuntime::new(), &config).unwrap();
    let waiter = tokio::spawn(locks.lock("a").wait(Duration::from_mins(1)).acquire());
    tokio::spawn(driver);
    let error = locks.try_acquire("b").await.unwrap_err();
    assert_matches!(error, Error::Unavailable(_));
    assert!(error.to_string().contains("ulimit -n"), "{error}");

    drop(files);
    assert!(waiter.await.unwrap().unwrap().is_held());
}
