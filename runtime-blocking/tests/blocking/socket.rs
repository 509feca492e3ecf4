//! Tests of threads that wait on the socket themselves, and of how the connection ends.

use crate::peer;

use std::io::{self, Read as _};
use std::net::Shutdown;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use peer::{Peer, TIMEOUT};
use tenure_support::assert_in_time;

const DEFAULT_REPLY_TIMEOUT: Duration = Duration::from_millis(100);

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
            // Send no more replies, and wait until the client ends the connection.
            let end = loop {
                match stream.read(&mut [0; 64]) {
                    Ok(0) => break None,
                    Ok(_) => {}
                    Err(error) => break Some(error.kind()),
                }
            };
            is_reset.store(true, Ordering::SeqCst);
            let _ = sender.lock().unwrap().send(end);
            false
        }
    });
    let config = peer.config().reply_timeout(DEFAULT_REPLY_TIMEOUT);
    let locks = tenure_blocking::connect_config(&config).unwrap();
    let waiting = thread::spawn({
        let request = locks.lock("a").wait(2 * TIMEOUT);
        move || request.acquire()
    });
    let end = ended.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(end, Some(io::ErrorKind::ConnectionReset));
    assert!(waiting.join().unwrap().unwrap().is_held());
}

/// A thread may get the read permit for a request that the client answers without the server. It
/// must then return the permit to other threads.
#[test]
fn rule_s17_thread_that_needs_no_reply_returns_its_read_permit() {
    const PAIRS: u32 = 40;
    let peer = Peer::start(|_, _, _| true);
    let locks = tenure_blocking::connect_config(&peer.config()).unwrap();
    let held = locks.acquire("a").unwrap();
    let pairs = (0..PAIRS).map(|_| {
        let began = Instant::now();
        assert!(locks.try_acquire("a").unwrap().acquired().is_none());
        assert_in_time!(locks.acquire("b").unwrap().release().unwrap().confirmed);
        began.elapsed()
    });
    let mut pairs: Vec<_> = pairs.collect();
    pairs.sort();
    // Otherwise only the driver would read the replies, which it does every 10 ms. On a busy
    // machine, some requests take that long anyway.
    let median = pairs[pairs.len() / 2];
    assert_in_time!(median < Duration::from_millis(5), "{median:?}");
    assert!(held.is_held());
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
        match (connection, command) {
            (_, 0) => drop(sender.lock().unwrap().send(connection)),
            // After the reply to the last release, the server closes the connection.
            (0, last) if last == 2 * PAIRS => {
                let stream = stream.try_clone().unwrap();
                thread::spawn(move || {
                    thread::sleep(DEFAULT_REPLY_TIMEOUT);
                    stream.shutdown(Shutdown::Both)
                });
            }
            _ => {}
        }
        true
    });
    let config = peer.config().reply_timeout(3 * TIMEOUT);
    let locks = tenure_blocking::connect_config(&config).unwrap();
    for _ in 0..PAIRS {
        assert_in_time!(locks.acquire("a").unwrap().release().unwrap().confirmed);
    }
    assert_eq!(greeted.recv_timeout(TIMEOUT), Ok(0));
    // The client reconnects without a request. It does not wait for the reply timeout, when the
    // driver would wake up anyway.
    assert_eq!(greeted.recv_timeout(TIMEOUT), Ok(1));
}
