//! Tests of the public API on the store in memory, with paused time. Other tests cover the
//! behaviour of servers.

use std::assert_matches;
use std::future::{Future, poll_fn};
use std::mem::DropGuard;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use tenure_client::{
    Acquire, Cause, Config, Error, Event, Held, Lock, LockOptions, Locks, Observer, Release,
    ReleaseError, Request, RunError, Wait, WaitLost,
};
use tenure_support::Attempted;
use tenure_tokio::{memory, memory_config};

const SECOND: Duration = Duration::from_secs(1);
/// The timeout in tests with a socket, which run in real time.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns settings with which no reply is late and no renewal is due during a test in real time.
fn config_of(url: &str) -> Config {
    let options = LockOptions::new().lease(3600 * SECOND);
    Config::from_url(url)
        .unwrap()
        .polling_only()
        .no_server_checks()
        .connect_timeout(TIMEOUT)
        .reply_timeout(TIMEOUT)
        .defaults_for_locks(options.reply_timeout(TIMEOUT))
}

/// Polls a future once. Returns its output if it is ready.
async fn poll_once<F: Future>(future: std::pin::Pin<&mut F>) -> Option<F::Output> {
    let mut future = future;
    poll_fn(|cx| {
        Poll::Ready(match future.as_mut().poll(cx) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        })
    })
    .await
}

#[test]
fn handles_can_be_sent_between_threads() {
    fn is_send<T: Send + 'static>() {}
    fn is_shareable<T: Send + Sync + Clone + 'static>() {}
    is_send::<Acquire>();
    is_send::<Release>();
    is_send::<WaitLost>();
    is_send::<Lock>();
    is_shareable::<Locks>();
    is_shareable::<Held>();
    is_shareable::<Request>();
    is_shareable::<LockOptions>();
}

#[tokio::test(start_paused = true)]
async fn dropped_guard_frees_the_lock_at_once() {
    let locks = memory();
    for _ in 0..100 {
        let lock = locks.try_acquire("a").await.acquired().expect("free again");
        let held = lock.held();
        assert!(held.is_held());
        drop(lock);
        assert!(!held.is_held());
        assert_eq!(held.remaining(), Duration::ZERO);
    }
}

#[tokio::test(start_paused = true)]
async fn wait_ends_at_its_time_limit_and_names_the_holder() {
    let config = Config::in_memory().label("the first one");
    let locks = memory_config(&config).unwrap();
    let _held = locks.acquire("a").await.unwrap();
    let begin = tokio::time::Instant::now();
    let error = locks
        .lock("a")
        .wait(Wait::For(7 * SECOND))
        .acquire()
        .await
        .unwrap_err();
    let Error::Taken { holder } = &error else {
        panic!("{error:?}")
    };
    assert_eq!(holder.label.as_deref(), Some("the%20first%20one"));
    assert!(error.is_retryable());
    let waited = begin.elapsed();
    assert!(
        waited >= 7 * SECOND && waited < 7 * SECOND + Duration::from_millis(5),
        "{waited:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn run_returns_the_result_if_the_lock_was_held_to_the_end() {
    let locks = memory();
    let mut count = 0;
    let result = locks
        .lock("a")
        .run(async |held: Held| {
            assert!(held.is_held());
            count += 1;
            "done"
        })
        .await;
    assert_eq!((result, count), (Ok("done"), 1));
    assert!(locks.try_acquire("a").await.succeeded());
}

#[tokio::test(start_paused = true)]
async fn run_cancels_the_work_when_the_lock_is_lost() {
    let locks = memory();
    let dropped = Arc::new(AtomicU32::new(0));
    let guard = DropGuard::new(Arc::clone(&dropped), |dropped| {
        dropped.fetch_add(1, Ordering::Relaxed);
    });
    let result = locks
        .lock("a")
        .lease(SECOND)
        .no_renew()
        .run(|_| async move {
            let _guard = guard;
            std::future::pending::<()>().await;
        })
        .await;
    let Err(RunError::Interrupted(lost)) = result else {
        panic!("{result:?}")
    };
    assert_matches!(lost.cause, Cause::Expired { .. });
    assert_eq!(dropped.load(Ordering::Relaxed), 1);
    assert!(
        locks.try_acquire("a").await.succeeded(),
        "the clean-up went out after the work"
    );
}

#[tokio::test(start_paused = true)]
async fn abandoned_lock_stays_taken_until_its_lease_ends() {
    let locks = memory();
    let lock = locks.lock("a").lease(10 * SECOND).acquire().await.unwrap();
    let held = lock.held();
    tokio::time::sleep(60 * SECOND).await;
    lock.abandon();
    assert!(!held.is_held());
    assert_eq!(held.check(), Err(Error::NotHeld));
    assert!(locks.try_acquire("a").await.holder().is_some());
    tokio::time::sleep(11 * SECOND).await;
    assert!(locks.try_acquire("a").await.succeeded());
}

#[tokio::test(start_paused = true)]
async fn renew_now_extends_the_lease() {
    let locks = memory();
    let lock = locks
        .lock("a")
        .lease(10 * SECOND)
        .no_renew()
        .acquire()
        .await
        .unwrap();
    tokio::time::sleep(5 * SECOND).await;
    assert!(lock.remaining() <= 4 * SECOND);
    lock.renew_now().await.unwrap();
    assert!(lock.remaining() > 8 * SECOND);
    let held = lock.held();
    lock.release().await.unwrap();
    assert_eq!(held.renew_now().await, Err(Error::NotHeld));
}

#[tokio::test(start_paused = true)]
async fn maximum_hold_time_ends_the_lock_with_its_own_cause() {
    let locks = memory();
    let lock = locks
        .lock("a")
        .lease(10 * SECOND)
        .max_hold(60 * SECOND)
        .acquire()
        .await
        .unwrap();
    let begin = tokio::time::Instant::now();
    let lost = lock.lost().await;
    assert_eq!(lost.cause, Cause::MaxHold);
    let window = lock.stop_window(&lost);
    assert!(window > Duration::ZERO, "there is time to stop");
    assert!(
        begin.elapsed() + window <= 60 * SECOND,
        "the lock was held for too long"
    );
    assert!(begin.elapsed() >= 45 * SECOND, "the lock ended too early");
    assert_matches!(lock.release().await, Err(ReleaseError::Lost(_)));
}

#[tokio::test(start_paused = true)]
async fn every_task_that_waits_for_the_loss_is_notified() {
    let locks = memory();
    let lock = locks
        .lock("a")
        .lease(SECOND)
        .no_renew()
        .acquire()
        .await
        .unwrap();
    let mut waiting = Vec::new();
    for _ in 0..10 {
        waiting.push(tokio::spawn(lock.lost()));
    }
    // If one future is dropped, the others still complete.
    {
        let mut dropped = pin!(lock.lost());
        assert!(poll_once(dropped.as_mut()).await.is_none());
    }
    for task in waiting {
        let result = tokio::time::timeout(10 * SECOND, task).await;
        let lost = result.expect("every task learns of the loss").unwrap();
        assert_matches!(lost.cause, Cause::Expired { .. });
    }
    assert_matches!(lock.check(), Err(Error::Lost(_)));
    // A future that is created after the loss completes at once.
    assert_matches!(lock.lost().await.cause, Cause::Expired { .. });
}

#[tokio::test(start_paused = true)]
async fn lost_lock_can_be_acquired_again() {
    let locks = memory();
    let lost = locks
        .lock("a")
        .lease(SECOND)
        .no_renew()
        .acquire()
        .await
        .unwrap();
    lost.lost().await;
    let again = locks
        .lock("a")
        .wait(Wait::For(5 * SECOND))
        .acquire()
        .await
        .unwrap();
    assert!(again.is_held() && !lost.is_held());
    drop(lost);
    assert!(again.is_held(), "dropping the old guard ended the new lock");
    again.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn close_notifies_waiters_and_holders_and_then_completes() {
    let locks = memory();
    let lock = locks.lock("a").lease(10 * SECOND).acquire().await.unwrap();
    let waiting = tokio::spawn(locks.acquire("a"));
    tokio::task::yield_now().await;
    let begin = tokio::time::Instant::now();
    let closing = locks.close();
    assert_eq!(waiting.await.unwrap().unwrap_err(), Error::Closed);
    assert_eq!(locks.acquire("b").await.unwrap_err(), Error::Closed);
    assert_eq!(lock.lost().await.cause, Cause::Closed);
    assert!(!lock.is_held());
    // The guard still exists. Closing ends at the latest when the lease has expired.
    closing.await;
    assert!(begin.elapsed() <= 10 * SECOND + Duration::from_millis(5));
}

#[tokio::test(start_paused = true)]
async fn close_completes_at_once_if_no_guard_is_left() {
    let locks = memory();
    locks.acquire("a").await.unwrap().release().await.unwrap();
    drop(locks.acquire("b").await.unwrap());
    let begin = tokio::time::Instant::now();
    locks.close().await;
    assert_eq!(begin.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn close_within_returns_whether_every_lock_was_released() {
    let locks = memory();
    // For as long as the guard lives, the lock is not released.
    let lock = locks.acquire("a").await.unwrap();
    let begin = tokio::time::Instant::now();
    assert!(!locks.close_within(5 * SECOND).await);
    let took = begin.elapsed();
    assert!(took >= 5 * SECOND && took < 6 * SECOND, "it took {took:?}");
    drop(lock);
    assert!(locks.close_within(Duration::ZERO).await);
}

#[test]
fn client_that_outlives_its_runtime_reports_at_once_that_it_is_closed() {
    let first = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let (locks, lock) = first.block_on(async {
        let locks = memory();
        let lock = locks.acquire("a").await.unwrap();
        (locks, lock)
    });
    drop(first);
    assert!(!lock.is_held());
    let second = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    second.block_on(async {
        assert_eq!(locks.acquire("b").await.unwrap_err(), Error::Closed);
        assert_eq!(locks.try_acquire("b").await.unwrap_err(), Error::Closed);
        assert_eq!(lock.lost().await.cause, Cause::Closed);
        assert!(!locks.close_within(SECOND).await);
        assert_matches!(lock.release().await, Err(ReleaseError::Lost(_)));
    });
}

#[test]
fn the_driver_ends_with_the_last_handle() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let (locks, driver) = tenure_client::runtime::memory_with(
            tenure_tokio::TokioRuntime::new(),
            &Config::in_memory(),
        )
        .unwrap();
        let driver = tokio::spawn(driver);
        let lock = locks.acquire("a").await.unwrap();
        let held = lock.held();
        drop(locks);
        tokio::task::yield_now().await;
        assert!(lock.is_held() && !driver.is_finished());
        drop(lock);
        drop(held);
        driver.await.unwrap();
    });
}

/// Records a line for each event. It also uses the client, which an observer may do.
#[derive(Default)]
struct Record {
    lines: Mutex<Vec<String>>,
    locks: Mutex<Option<Locks>>,
}

impl Observer for Record {
    fn event(&self, event: &Event<'_>) {
        let line = match event {
            Event::Acquired { lock, .. } => format!("acquired {lock}"),
            Event::HeldByOther { holder, .. } => {
                format!("held by {}", holder.label.as_deref().unwrap_or("?"))
            }
            Event::Failed { error, .. } => {
                format!("failed: {}", matches!(error, Error::Taken { .. }))
            }
            Event::Renewed { .. } => "renewed".to_owned(),
            Event::Lost { lost, .. } => format!("lost: {lost}"),
            Event::Released { confirmed, .. } => format!("released {confirmed}"),
            Event::Abandoned { .. } => "abandoned".to_owned(),
            Event::Dropped { .. } => "dropped".to_owned(),
            Event::Cancelled { .. } => "cancelled".to_owned(),
            Event::Connected(_) => return,
            event => format!("{event:?}"),
        };
        self.lines.lock().unwrap().push(line);
        if let Some(locks) = &*self.locks.lock().unwrap() {
            // The client holds no mutex while it calls an observer, so the observer may use the
            // client.
            drop(locks.lock("from the observer"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn observer_receives_every_event_in_order() {
    let record = Arc::new(Record::default());
    let config = Config::in_memory().label("me").observe(Arc::clone(&record));
    let locks = memory_config(&config).unwrap();
    *record.locks.lock().unwrap() = Some(locks.clone());

    let lock = locks.lock("a").lease(10 * SECOND).acquire().await.unwrap();
    assert!(!locks.try_acquire("a").await.succeeded());
    assert!(
        locks
            .lock("a")
            .wait(Wait::For(SECOND))
            .acquire()
            .await
            .is_err()
    );
    {
        let mut cancelled = pin!(locks.acquire("a"));
        assert!(poll_once(cancelled.as_mut()).await.is_none());
    }
    tokio::time::sleep(Duration::from_millis(1500)).await;
    lock.release().await.unwrap();
    drop(locks.acquire("b").await.unwrap());
    locks.acquire("c").await.unwrap().abandon();
    let not_renewed = locks
        .lock("d")
        .lease(SECOND)
        .no_renew()
        .acquire()
        .await
        .unwrap();
    not_renewed.lost().await;
    drop(not_renewed);

    let lines = record.lines.lock().unwrap().join("\n");
    let expected = "acquired a\nheld by me\nfailed: true\ncancelled\nrenewed\nreleased true\nacquired b\ndropped\n\
        acquired c\nabandoned\nacquired d\nlost: no renewal was confirmed in time";
    assert_eq!(lines, expected);
}

#[tokio::test(start_paused = true)]
async fn invalid_request_returns_an_error_without_an_event() {
    let locks = memory();
    for error in [
        locks.acquire("").await.unwrap_err(),
        locks.acquire(vec![b'x'; 1025]).await.unwrap_err(),
        locks
            .lock("a")
            .lease(Duration::from_millis(19))
            .acquire()
            .await
            .unwrap_err(),
        locks
            .lock("a")
            .renew_every(40 * SECOND)
            .acquire()
            .await
            .unwrap_err(),
    ] {
        assert!(
            matches!(error, Error::Misconfigured(_)) && !error.is_retryable(),
            "{error}"
        );
    }
    assert!(locks.try_acquire("a").await.succeeded());
}

#[tokio::test(start_paused = true)]
async fn renewal_beyond_the_maximum_hold_time_is_an_error() {
    let locks = memory();
    let lock = locks
        .lock("a")
        .lease(10 * SECOND)
        .max_hold(60 * SECOND)
        .acquire()
        .await
        .unwrap();
    tokio::time::sleep(55 * SECOND).await;
    assert!(lock.is_held());
    let error = lock.renew_now().await.unwrap_err();
    assert_matches!(error, Error::Misconfigured(_));
    assert!(error.to_string().contains("max_hold"), "{error}");
    assert!(lock.is_held(), "the lock should still be held");
}

#[tokio::test(start_paused = true)]
async fn observer_that_panicked_still_receives_the_next_event() {
    struct PanicsOnce(AtomicU32);
    impl Observer for PanicsOnce {
        fn event(&self, event: &Event<'_>) {
            if let Event::Acquired { .. } = event {
                assert!(
                    self.0.fetch_add(1, Ordering::Relaxed) > 0,
                    "the observer panics on purpose"
                );
            }
        }
    }

    let observer = Arc::new(PanicsOnce(AtomicU32::new(0)));
    let config = Config::in_memory().observe(Arc::clone(&observer));
    let locks = memory_config(&config).unwrap();
    for _ in 0..3 {
        locks.acquire("a").await.unwrap().release().await.unwrap();
    }
    assert_eq!(observer.0.load(Ordering::Relaxed), 3);
}

#[tokio::test(start_paused = true)]
async fn memory_url_needs_no_server() {
    let config = Config::from_url("memory:").unwrap();
    let locks = tenure_tokio::connect_config(&config).await.unwrap();
    assert!(locks.acquire("a").await.unwrap().is_held());
}

#[cfg(unix)] // It uses a Unix socket.
#[tokio::test]
async fn ready_succeeds_as_soon_as_the_server_is_available() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("late.sock");
    let config = config_of(&format!("redis+unix://{}", path.display()));
    let (locks, driver) =
        tenure_client::runtime::connect_with(tenure_tokio::TokioRuntime::new(), &config).unwrap();
    tokio::spawn(driver);
    assert_matches!(locks.ready().await, Err(Error::Unavailable(_)));
    let listener = tokio::net::UnixListener::bind(&path).unwrap();
    tokio::spawn(async move {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut bytes = [0; 512];
        let _ = stream.read(&mut bytes).await;
        stream.write_all(b"%1\r\n+proto\r\n:3\r\n").await.unwrap();
        let _ = stream.read(&mut bytes).await;
    });
    tokio::time::timeout(TIMEOUT, async {
        while locks.ready().await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .expect("the driver has connected");
}

/// Starts a server that sends a greeting, grants one request, and then sends no more replies.
/// Returns its URL.
async fn start_silent_server() -> String {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut bytes = [0; 512];
        let greeting = &b"%2\r\n+proto\r\n:3\r\n+server\r\n+redis\r\n"[..];
        for answer in [greeting, b"_\r\n"] {
            let _ = stream.read(&mut bytes).await;
            stream.write_all(answer).await.unwrap();
        }
        std::future::pending::<()>().await;
    });
    url
}

#[test]
fn release_is_unconfirmed_if_the_driver_ends_before_the_reply() {
    let driver_runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let lock = driver_runtime.block_on(async {
        let config = config_of(&start_silent_server().await);
        let locks = tenure_tokio::connect_config(&config).await.unwrap();
        locks.acquire("a").await.unwrap()
    });
    let held = lock.held();
    let waiting = std::thread::spawn(move || {
        let other_runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        other_runtime.block_on(async { tokio::time::timeout(TIMEOUT, lock.release()).await })
    });
    while held.is_held() {
        std::thread::yield_now();
    }
    drop(driver_runtime);
    let answer = waiting.join().unwrap().expect("an answer");
    assert!(!answer.unwrap().confirmed);
}

#[test]
fn pending_renewal_fails_as_soon_as_the_guard_is_dropped() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let config = config_of(&start_silent_server().await);
        let locks = tenure_tokio::connect_config(&config).await.unwrap();
        let lock = locks.acquire("a").await.unwrap();
        let held = lock.held();
        let renewing = tokio::spawn(async move { held.renew_now().await });
        tokio::task::yield_now().await;
        drop(lock);
        // The renewal must not wait for its reply timeout.
        let answer = tokio::time::timeout(TIMEOUT / 2, renewing)
            .await
            .expect("an answer");
        assert_eq!(answer.unwrap(), Err(Error::NotHeld));
    });
}

#[tokio::test(start_paused = true)]
async fn rule_s4_lock_is_no_longer_held_after_the_first_poll_of_its_release() {
    let locks = tenure_tokio::memory();
    let lock = locks.acquire("a").await.unwrap();
    let held = lock.held();
    let mut release = pin!(lock.release());
    assert!(held.is_held());
    poll_once(release.as_mut()).await;
    assert!(!held.is_held());
    let lock = locks.acquire("b").await.unwrap();
    let held = lock.held();
    drop(lock);
    assert!(!held.is_held());
}

#[tokio::test]
async fn rule_s5_connection_without_replies_is_reset() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    // This server sends a greeting and replies to nothing else.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let serving = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut bytes = [0; 512];
        let _ = stream.read(&mut bytes).await;
        stream.write_all(b"%1\r\n+proto\r\n:3\r\n").await.unwrap();
        loop {
            match stream.read(&mut bytes).await {
                Ok(0) => return None,
                Ok(_) => {}
                Err(error) => return Some(error.kind()),
            }
        }
    });
    let url = format!("redis://127.0.0.1:{port}");
    let config = config_of(&url).reply_timeout(Duration::from_millis(50));
    let locks = tenure_tokio::connect_config(&config).await.unwrap();
    let waiting = tokio::spawn(locks.acquire("a"));
    let end = tokio::time::timeout(TIMEOUT, serving)
        .await
        .expect("an end");
    waiting.abort();
    // After an orderly close, the kernel would still deliver data that was written before.
    assert_eq!(end.unwrap(), Some(std::io::ErrorKind::ConnectionReset));
}

#[tokio::test(start_paused = true)]
async fn awaiting_a_request_acquires_it_with_its_options() -> Result<(), Error> {
    let locks = memory();
    let one = locks.lock("a").fenced().await?;
    let several = tokio::spawn(locks.lock_all(["b", "c"]).into_future());
    let several = several.await.unwrap()?;
    assert!(one.fence().is_some() && several.is_held());

    let rivals = [
        locks.lock("a").wait(SECOND).await.map(drop),
        locks.lock_all(["c", "d"]).wait(SECOND).await.map(drop),
    ];
    for rival in rivals {
        assert_matches!(rival, Err(Error::Taken { .. }));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn loss_converts_to_errors() -> Result<(), Error> {
    let locks = memory();
    let lock = locks.acquire("a").await?;
    locks.force_release("a").await?;
    let lost = lock.lost().await;

    assert_eq!(Error::from(lost.clone()), Error::Lost(lost.clone()));
    let boxed: Box<dyn std::error::Error + Send + Sync> = lost.clone().into();
    assert_eq!(boxed.downcast_ref(), Some(&lost));
    Ok(())
}
