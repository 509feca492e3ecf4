//! Tests of what `#[locked]` does around the body: refusals, losses, cancellation, and the order in
//! which values are dropped.

use std::assert_matches;
use std::fmt;
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure::blocking::BlockingLocks;
use tenure::{
    Config, Error, Event, LockOptions, Locks, ObservedLock, Observer, Wait, locked, once,
};
use tokio::time::Instant;

const LONG_WAIT: Duration = Duration::from_secs(7);

#[locked("options", locks = locks, options = LockOptions::new().wait(Wait::Now), wait = LONG_WAIT)]
async fn with_long_wait(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[locked("options", locks = locks, options = LockOptions::new().wait(Wait::Now))]
async fn without_wait(locks: &Locks) -> Result<(), Error> {
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn single_options_override_a_set_of_options() {
    let locks = tenure::memory();
    let _taken = locks.acquire("options").await.unwrap();
    let start = Instant::now();
    without_wait(&locks).await.unwrap_err();
    assert!(start.elapsed() < LONG_WAIT);
    with_long_wait(&locks).await.unwrap_err();
    assert!(start.elapsed() >= LONG_WAIT);
}

#[locked("job", locks = locks, lease = "1s", max_hold = "3s")]
async fn endless(locks: &Locks) -> Result<(), Error> {
    pending().await
}

#[tokio::test(start_paused = true)]
async fn maximum_hold_time_cancels_the_function_body() {
    let start = Instant::now();
    let error = endless(&tenure::memory()).await.unwrap_err();
    assert_matches!(error, Error::Lost(_));
    assert!(start.elapsed() <= Duration::from_secs(3));
}

#[locked("job", locks = locks, time_limit = "10s", while_draining)]
async fn limited(locks: &Locks) -> Result<(), Error> {
    pending().await
}

#[tokio::test(start_paused = true)]
async fn function_gets_all_of_its_time_limit_even_during_a_drain() {
    let (locks, start) = (tenure::memory(), Instant::now());
    drop(locks.drain(Duration::MAX));
    let error = limited(&locks).await.unwrap_err();
    assert_matches!(error, Error::Lost(lost) if lost.cause == tenure::Cause::TimeLimit);
    assert_eq!(start.elapsed().as_secs(), 10);
}

#[derive(Debug, PartialEq)]
enum Run {
    Finished,
    Skipped,
    Stopped,
}

#[locked("job", locks = locks, wait = "0s", busy = Run::Skipped)]
async fn skip(locks: &Locks, lose: bool) -> Run {
    if lose {
        locks.force_release("job").await.unwrap();
        pending::<()>().await;
    }
    Run::Finished
}

#[locked("job", locks = locks, wait = "0s", busy = |error| match error {
    Error::Lost(_) => Run::Stopped,
    _ => Run::Skipped,
})]
async fn skip_or_stop(locks: &Locks) -> Run {
    locks.force_release("job").await.unwrap();
    pending().await
}

#[locked("job", locks = locks, wait = "0s", busy = ())]
async fn skip_silently(locks: &Locks, runs: &mut u32) {
    *runs += 1;
}

#[tokio::test]
async fn busy_value_is_returned_if_the_lock_is_taken() {
    let locks = tenure::memory();
    let mut runs = 0;
    skip_silently(&locks, &mut runs).await;
    assert_eq!(skip(&locks, false).await, Run::Finished);
    assert_eq!(skip(&locks, true).await, Run::Skipped);
    assert_eq!(skip_or_stop(&locks).await, Run::Stopped);

    let _taken = locks.acquire("job").await.unwrap();
    skip_silently(&locks, &mut runs).await;
    assert_eq!(skip(&locks, false).await, Run::Skipped);
    assert_eq!(skip_or_stop(&locks).await, Run::Skipped);
    assert_eq!(runs, 1);
}

/// The events of a test, in order.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    fn add(&self, entry: &str) {
        self.0.lock().unwrap().push(entry.to_owned());
    }

    fn take(&self) -> String {
        std::mem::take(&mut *self.0.lock().unwrap()).join(", ")
    }
}

impl Observer for Log {
    fn event(&self, event: &Event<'_>) {
        match event {
            Event::Released { .. } | Event::Dropped { .. } => self.add("released"),
            Event::Lost { .. } => self.add("lost"),
            _ => {}
        }
    }

    fn request_started(&self, lock: &ObservedLock<'_>) -> Option<tenure::LockContext> {
        self.add(lock.metric_name().unwrap_or_default());
        None
    }
}

/// A parameter that does something when it is dropped, such as a transaction.
struct Transaction {
    log: Log,
    id: u32,
}

impl Drop for Transaction {
    fn drop(&mut self) {
        self.log.add("dropped");
    }
}

#[derive(Clone, Copy)]
enum End {
    Return,
    Loss,
    Never,
}

#[locked("row:{tx.id}", locks = locks)]
async fn write(
    locks: &Locks,
    tx: Transaction,
    _unused: Transaction,
    end: End,
) -> Result<u32, Error> {
    match end {
        End::Return => return Ok(tx.id),
        End::Loss => drop(locks.force_release("row:1").await?),
        End::Never => {}
    }
    pending().await
}

#[locked("row:{tx.id}", locks = locks)]
fn write_on_a_thread(locks: &BlockingLocks, tx: Transaction) -> Result<u32, Error> {
    Ok(tx.id)
}

#[tokio::test(start_paused = true)]
async fn parameters_are_dropped_before_the_lock_is_released() {
    let log = Log::default();
    let tx = || Transaction {
        log: log.clone(),
        id: 1,
    };
    let locks = tenure::memory_config(&Config::in_memory().observe(log.clone())).unwrap();

    write(&locks, tx(), tx(), End::Return).await.unwrap();
    assert_eq!(log.take(), "row:{tx.id}, dropped, dropped, released");

    let error = write(&locks, tx(), tx(), End::Loss).await.unwrap_err();
    assert_matches!(error, Error::Lost(_));
    assert_eq!(log.take(), "row:{tx.id}, lost, dropped, dropped");

    let limit = Duration::from_mins(1);
    tokio::time::timeout(limit, write(&locks, tx(), tx(), End::Never))
        .await
        .unwrap_err();
    assert_eq!(log.take(), "row:{tx.id}, dropped, dropped, released");

    let config = Config::in_memory().observe(log.clone());
    let locks = tenure::blocking::memory_config(&config).unwrap();
    write_on_a_thread(&locks, tx()).unwrap();
    assert_eq!(log.take(), "row:{tx.id}, dropped, released");
}

/// A parameter that logs its name when it is dropped.
struct Named(&'static str, Log);

impl Drop for Named {
    fn drop(&mut self) {
        self.1.add(self.0);
    }
}

impl fmt::Display for Named {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

#[locked("a", locks = locks)]
async fn drop_locked(locks: &Locks, _a: Named, b: Named, c: Named) -> Result<String, Error> {
    Ok(format!("{c}") + b.0)
}

#[once("b", keep = "1h", locks = locks)]
async fn drop_once(locks: &Locks, _a: Named, (_b, _c): (Named, Named)) -> Result<(), Error> {
    Ok(())
}

#[locked("c", locks = locks)]
fn drop_on_a_thread(locks: &BlockingLocks, _a: Named, _b: Named, _c: Named) -> Result<(), Error> {
    Ok(())
}

#[tokio::test]
async fn last_parameter_is_dropped_first_as_without_the_attribute() {
    let log = Log::default();
    let named = |name| Named(name, log.clone());

    let locks = tenure::memory();
    let call = drop_locked(&locks, named("a"), named("b"), named("c"));
    call.await.unwrap();
    assert_eq!(log.take(), "c, b, a");

    let call = drop_once(&locks, named("a"), (named("b"), named("c")));
    call.await.unwrap();
    assert_eq!(log.take(), "c, b, a");

    let locks = tenure::blocking::memory();
    drop_on_a_thread(&locks, named("a"), named("b"), named("c")).unwrap();
    assert_eq!(log.take(), "c, b, a");
}

#[locked("a", locks = locks, wait = "0s", busy = Ok(name))]
async fn greet(locks: &Locks, name: String) -> Result<String, Error> {
    Ok(concat!("Hello ", "{name}").to_owned())
}

#[tokio::test]
async fn text_with_braces_takes_no_parameter_from_busy() {
    let locks = tenure::memory();
    let _taken = locks.acquire("a").await.unwrap();
    assert_eq!(greet(&locks, "Ann".into()).await.unwrap(), "Ann");
}

#[locked("a", locks = locks, options = options)]
async fn route(locks: &Locks, options: LockOptions) -> Result<String, Error> {
    Ok(format!("GET {}", String::from("/orders/{options}")))
}

#[once("b", keep = "1h", locks = state.0, spawn_with = tokio::spawn)]
async fn spawned_route(state: &(Locks,)) -> Result<String, Error> {
    Ok("/orders/{state}".to_owned())
}

#[tokio::test]
async fn plain_text_with_braces_uses_no_parameter() {
    let state = (tenure::memory(),);
    let text = route(&state.0, LockOptions::new()).await.unwrap();
    assert_eq!(text, "GET /orders/{options}");
    assert_eq!(spawned_route(&state).await.unwrap(), "/orders/{state}");
}

fn is_send<T: Send>(_: &T) {}

#[test]
fn the_future_is_send_if_the_body_is() {
    // Otherwise this would not compile. The reverse is in `errors/not_send.rs`.
    let locks = tenure::blocking::memory().into_async();
    is_send(&skip(&locks, false));
    is_send(&with_long_wait(&locks));
}
