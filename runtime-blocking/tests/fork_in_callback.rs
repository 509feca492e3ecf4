//! Tests a fork on the driver's thread. This file has one test, because a forked process has only
//! the thread that called `fork`.

#![cfg(unix)]

mod peer;

use std::fs;
use std::os::fd::RawFd;
use std::sync::mpsc::channel;
use std::time::Duration;

use fork::{Fork, fork, waitpid};
use peer::{Peer, TIMEOUT};

/// Makes Linux behave like macOS and the BSDs, where a child inherits no poller.
fn close_pollers() {
    let Ok(descriptors) = fs::read_dir("/proc/self/fd") else {
        return;
    };
    for entry in descriptors.flatten() {
        if fs::read_link(entry.path()).is_ok_and(|file| file.ends_with("anon_inode:[eventpoll]")) {
            let descriptor: RawFd = entry.file_name().to_str().unwrap().parse().unwrap();
            nix::unistd::close(descriptor).unwrap();
        }
    }
}

#[test]
fn rule_s18_process_forked_in_a_callback_does_not_run_the_driver() {
    let peer = Peer::start(|_, _, _| true);
    let locks = tenure_blocking::connect_config(&peer.config()).unwrap();
    // The server does not reply correctly to renewals, so the client loses the lock at the first
    // one.
    let acquire = |name, renew_every| {
        let request = locks.request(name).renew_every(renew_every);
        request.reply_timeout(TIMEOUT).acquire().unwrap()
    };
    let other = acquire("b", Duration::from_secs(1));
    let lock = acquire("a", Duration::from_millis(100));
    let (sender, forked) = channel();
    lock.on_lost(move |_| match fork().unwrap() {
        Fork::Parent(child) => sender.send(child).unwrap(),
        Fork::Child => close_pollers(),
    });
    let child = forked.recv_timeout(TIMEOUT).unwrap();
    // The forked process has ended and has not renewed the other lock.
    assert_eq!(waitpid(child).unwrap(), 0);
    other.lost_timeout(TIMEOUT).expect("the parent renews it");
    let sent = peer.sent();
    let commands: Vec<_> = sent
        .split('*')
        .filter(|words| words.contains("lock:b\r\n"))
        .collect();
    assert_eq!(commands.len(), 2, "the grant and one renewal: {commands:?}");
}
