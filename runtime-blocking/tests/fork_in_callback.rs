//! Tests a fork on the driver's thread. This file has one test, because a forked process has only
//! the thread that called `fork`.

#![cfg(unix)]

mod peer;

use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use fork::{Fork, fork, waitpid};
use peer::{Peer, TIMEOUT};

#[test]
fn rule_s18_process_forked_in_a_callback_does_not_run_the_driver() {
    let peer = Peer::start(|_, _, _| true);
    let locks = tenure_blocking::connect_config(&peer.config()).unwrap();
    // The server does not reply correctly to renewals, so the client loses the lock at the first
    // one.
    let request = locks.lock("a").lease(Duration::from_millis(500));
    let lock = request.acquire().unwrap();
    let request = locks.lock("b").lease(Duration::from_secs(5));
    let _other = request.acquire().unwrap();
    let (sender, forked) = channel();
    lock.on_lost(move |_| {
        if let Ok(Fork::Parent(child)) = fork() {
            sender.send(child).unwrap();
        }
    });
    let child = forked.recv_timeout(TIMEOUT).unwrap();
    // The forked process has ended and has not renewed the other lock.
    assert_eq!(waitpid(child).unwrap(), 0);
    thread::sleep(Duration::from_millis(1500));
    let sent = peer.sent();
    let other: Vec<_> = sent
        .split('*')
        .filter(|words| words.contains("lock:b\r\n"))
        .collect();
    assert_eq!(other.len(), 2, "the grant and one renewal: {other:?}");
}
