//! Tests that a closed client has no open files. This file has one test, because it counts the open
//! files of the whole process.

#![cfg(target_os = "linux")]

mod peer;

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use peer::{Peer, TIMEOUT};

fn count_open_files() -> usize {
    fs::read_dir("/proc/self/fd").unwrap().count()
}

#[test]
fn rule_s6_closed_client_keeps_no_files_open() {
    let peer = Peer::start(|_, _, _| true);
    let before = count_open_files();
    let mut kept = Vec::new();
    for _ in 0..3 {
        let locks = tenure_blocking::connect_config(&peer.config()).unwrap();
        let lock = locks.acquire("a").unwrap();
        kept.push((lock.held(), locks.clone()));
        assert!(count_open_files() > before);
        lock.release().unwrap();
        locks.close();
    }
    let deadline = Instant::now() + TIMEOUT;
    while count_open_files() != before {
        assert!(
            Instant::now() < deadline,
            "{} files, {before} before",
            count_open_files()
        );
        thread::sleep(Duration::from_millis(2));
    }
    drop(kept);
}
