//! Tests that a forked process cannot use the client of its parent. This file has one test, because
//! a forked process has only the thread that called `fork`.

#![cfg(unix)]

mod peer;

use std::assert_matches;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::process;
use std::task::{Context, Poll, Waker};

use fork::{Fork, fork, waitpid};
use peer::Peer;
use tenure_blocking::{BlockingLock, BlockingLocks, Error};

#[test]
fn rule_s18_forked_process_writes_nothing_to_the_connection() {
    let peer = Peer::start(|_, _, _| true);
    let locks = tenure_blocking::connect_config(&peer.config()).unwrap();
    let lock = locks.acquire("a").unwrap();
    let before = peer.sent();
    let parent = process::id();
    match fork().unwrap() {
        Fork::Child => {
            let child = AssertUnwindSafe(|| check_forked_process(parent, &locks, lock));
            // The forked process must exit without returning to the test runner.
            process::exit(i32::from(catch_unwind(child).is_err()));
        }
        Fork::Parent(child) => {
            assert_eq!(waitpid(child).unwrap(), 0, "the forked process failed");
        }
    }
    // The server reads commands in order. If the forked process had written anything, the server
    // would have read it before this release.
    assert!(lock.release().unwrap().confirmed);
    let sent = peer.sent();
    let new_commands: Vec<_> = sent[before.len()..].split('*').skip(1).collect();
    assert!(
        new_commands.len() == 1 && new_commands[0].contains("DELEX"),
        "{new_commands:?}"
    );
}

fn check_forked_process(parent: u32, locks: &BlockingLocks, lock: BlockingLock) {
    let forked = Error::Forked { process: parent };
    assert_eq!(locks.acquire("b").unwrap_err(), forked);
    assert!(!lock.is_held());
    // The futures of the same client return the same error.
    let acquiring = pin!(locks.clone().into_async().acquire("b"));
    let answer = acquiring.poll(&mut Context::from_waker(Waker::noop()));
    assert_matches!(answer, Poll::Ready(Err(error)) if error == forked);
    drop(lock);
    locks.close();
}
