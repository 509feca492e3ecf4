//! Tests of threads that wait on the socket themselves, and of how the connection ends.

use crate::peer;

use std::io;
use std::net::Shutdown;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use peer::{Peer, TIMEOUT};

/// A thread that waits on a socket keeps it open. It must stop as soon as the client gives up the
/// connection, not when its reply arrives.
#[test]
fn rule_s5_abandoned_connection_is_reset_even_if_a_thread_waits_on_it() {
    let (sender, ended) = channel();
    let sender = Mutex::new(sender);
    let is_reset = Arc::new(AtomicBool::new(false));
    let peer = Peer::start({
        let is_reset = Arc::clone(&is_reset);
        move |connection, command, stream| {
            if (connection, command) == (0, 0) {
                return true;
            }
            if connection > 0 {
                // Reply to repeated requests only after the first connection was reset.
                return is_reset.load(Ordering::SeqCst);
            }
            // Send no more replies.
            let end = peer::wait_for_end(stream);
            is_reset.store(true, Ordering::SeqCst);
            let _ = sender.lock().unwrap().send(end);
            false
        }
    });
    let config = peer.config().reply_timeout(Duration::from_millis(100));
    let locks = tenure_blocking::connect_config(&config).unwrap();
    let waiting = thread::spawn({
        let request = locks.request("a").wait(2 * TIMEOUT);
        move || request.acquire()
    });
    let end = ended.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(end, Some(io::ErrorKind::ConnectionReset));
    assert!(waiting.join().unwrap().unwrap().is_held());
}

/// Between the requests of threads that read replies themselves, the driver soon checks the
/// connection again.
#[test]
fn rule_s17_driver_notices_that_an_idle_connection_was_closed() {
    // After this many requests, the driver has stopped waiting on the socket.
    const PAIRS: usize = 300;
    let (sender, greeted) = channel();
    let sender = Mutex::new(sender);
    let peer = Peer::start(move |connection, command, stream| {
        if command == 0 {
            let greeting = (connection, stream.try_clone().unwrap());
            let _ = sender.lock().unwrap().send(greeting);
        }
        true
    });
    let config = peer.config().reply_timeout(3 * TIMEOUT);
    let locks = tenure_blocking::connect_config(&config).unwrap();
    for _ in 0..PAIRS {
        assert!(locks.acquire("a").unwrap().release().unwrap().confirmed);
    }
    let (connection, stream) = greeted.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(connection, 0);
    stream.shutdown(Shutdown::Both).unwrap();
    // The client reconnects without a request. It does not wait for the reply timeout, when the
    // driver would wake up anyway.
    assert_eq!(greeted.recv_timeout(TIMEOUT).unwrap().0, 1);
}
