//! Tests of a process that continues after a pause, before its runtime has seen any new I/O events.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;

use tenure_client::Config;
use tenure_client::runtime::connect_with;
use tenure_support::{Failure, Server, ServerVersion, key_of};
use tenure_tokio::TokioRuntime;

#[tokio::test]
async fn rule_s2_reply_in_the_socket_is_read_even_if_tokio_has_not_noticed_it()
-> Result<(), Failure> {
    let server = Server::start(ServerVersion::selected()[0], &[])?;
    let paused_seconds = Arc::new(AtomicU64::new(0));
    let runtime = TokioRuntime::with_suspended({
        let seconds = Arc::clone(&paused_seconds);
        move || Duration::from_secs(seconds.load(Ordering::Relaxed))
    });
    let (locks, mut driver) = connect_with(runtime, &Config::from_url(&server.url())?)?;
    let lock = tokio::select! {
        lock = locks.lock("a").lease(Duration::from_mins(5)).acquire() => lock?,
        () = &mut driver => unreachable!("the client is still open"),
    };
    // From here on, nothing is awaited, so tokio does not check the socket.
    let mut poll_driver_after = |seconds| {
        paused_seconds.store(seconds, Ordering::Relaxed);
        let _ = Pin::new(&mut driver).poll(&mut Context::from_waker(Waker::noop()));
    };
    poll_driver_after(100);
    // The driver has sent a renewal. After these round trips, the server has replied to it.
    let mut other_client = server.client()?;
    for _ in 0..3 {
        other_client.get(&key_of("a"))?;
    }
    // Without the renewal, the client would give up after 200 s.
    poll_driver_after(210);
    assert_eq!(lock.check(), Ok(()));
    Ok(())
}
