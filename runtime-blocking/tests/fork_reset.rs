//! Tests a connection that a forked process also has open. This file has one test, because it
//! forks.

#![cfg(any(target_os = "linux", target_os = "android"))]

mod peer;

use std::io::{self, Read as _};
use std::os::unix::net::UnixStream;
use std::process;
use std::sync::Mutex;
use std::sync::mpsc::channel;
use std::time::Duration;

use fork::{Fork, fork, waitpid};
use peer::{Peer, TIMEOUT};

#[test]
fn rule_s5_abandoned_connection_is_reset_even_if_a_forked_process_shares_it() {
    let (sender, ended) = channel();
    let sender = Mutex::new(sender);
    let peer = Peer::start(move |connection, command, stream| {
        if connection > 0 || command == 0 {
            return true;
        }
        // Send no more replies.
        let end = peer::wait_for_end(stream);
        sender.lock().unwrap().send(end).unwrap();
        false
    });
    let config = peer.config().reply_timeout(Duration::from_millis(100));
    let locks = tenure_blocking::connect_config(&config).unwrap();
    // The child runs until the parent drops its end of this pair.
    let (parent_end, mut child_end) = UnixStream::pair().unwrap();
    let child = match fork().unwrap() {
        Fork::Child => {
            drop(parent_end);
            let _ = child_end.read(&mut [0]);
            process::exit(0);
        }
        Fork::Parent(child) => child,
    };
    let lock = locks.request("a").wait(TIMEOUT).acquire().unwrap();
    let end = ended.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(end, Some(io::ErrorKind::ConnectionReset));
    lock.release().unwrap();
    drop(parent_end);
    assert_eq!(waitpid(child).unwrap(), 0);
}
