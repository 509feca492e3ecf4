//! Tests a callback for a lost lock in a forked process. This file has one test, because a forked
//! process has only the thread that called `fork`.

#![cfg(unix)]

mod peer;

use std::process;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use fork::{Fork, fork, waitpid};
use peer::Peer;

#[test]
fn rule_s18_loss_callback_set_in_a_forked_process_runs_at_once() {
    let peer = Peer::start(|_, _, _| true);
    let locks = tenure_blocking::connect_config(&peer.config()).unwrap();
    let lock = locks.acquire("a").unwrap();
    match fork().unwrap() {
        Fork::Child => {
            let was_called = Arc::new(AtomicBool::new(false));
            let called = Arc::clone(&was_called);
            lock.on_lost(move |_| called.store(true, Ordering::SeqCst));
            process::exit(i32::from(!was_called.load(Ordering::SeqCst)));
        }
        Fork::Parent(child) => assert_eq!(
            waitpid(child).unwrap(),
            0,
            "the child did not report the loss"
        ),
    }
    assert!(lock.release().unwrap().confirmed);
}
