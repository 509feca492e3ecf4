//! Tests that a closed client leaves no task, timer, socket or thread. This file has one test,
//! because it counts the resources of the whole process.

#![cfg(target_os = "linux")]

mod on;

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use on::{Executor, ScriptedServer};
use tenure_client::runtime::connect_with;
use tenure_smol::SmolRuntime;

/// Returns the number of open files (`fd`) or threads (`task`) of this process.
fn count(folder: &str) -> usize {
    fs::read_dir(format!("/proc/self/{folder}"))
        .unwrap()
        .count()
}

/// Connects, uses a lock and closes the client. Returns whether the driver was dropped.
fn use_client(executor: Executor) -> bool {
    let server = ScriptedServer::start(&[b"_\r\n", b":1\r\n"]);
    let dropped = Arc::new(AtomicBool::new(false));
    executor.run(async {
        let (locks, driver) = connect_with(SmolRuntime::new(), &server.config()).unwrap();
        let over = Dropped(Arc::clone(&dropped));
        let (done, is_done) = smol::channel::bounded::<()>(1);
        executor.spawn(async move {
            let _done = done;
            let _over = over;
            driver.await;
        });
        let lock = locks.acquire("a").await.unwrap();
        assert!(lock.release().await.unwrap().confirmed);
        locks.close().await;
        // The channel closes when the task has ended.
        assert!(is_done.recv().await.is_err());
    });
    let (sent, error) = server.wait_for_end();
    assert!(
        sent.contains("DELEX") && error.is_none(),
        "{sent} {error:?}"
    );
    dropped.load(Ordering::Relaxed)
}

struct Dropped(Arc<AtomicBool>);

impl Drop for Dropped {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn closed_client_leaves_no_files_or_threads_behind() {
    for executor in Executor::ALL {
        // The executor and the reactor open files and start threads at their first use.
        use_client(executor);
        let before = (count("fd"), count("task"));
        for _ in 0..20 {
            assert!(use_client(executor), "the driver has ended with its client");
        }
        let after = (count("fd"), count("task"));
        // The executor may have started another thread in the meantime. If each client left one,
        // there would be twenty.
        assert!(
            after.0 <= before.0 && after.1 < before.1 + 10,
            "{before:?} {after:?}"
        );
    }

    // A separate executor can tell whether it has tasks left.
    let server = ScriptedServer::start(&[b"_\r\n", b":1\r\n"]);
    let executor = smol::Executor::new();
    let config = server.config();
    smol::block_on(executor.run(async {
        let spawn = |driver| executor.spawn(driver).detach();
        let locks = tenure_smol::connect_on(&config, spawn).await.unwrap();
        let lock = locks.acquire("a").await.unwrap();
        assert!(!executor.is_empty());
        lock.release().await.unwrap();
        locks.close().await;
        while !executor.is_empty() {
            smol::future::yield_now().await;
        }
    }));
    server.wait_for_end();
}
