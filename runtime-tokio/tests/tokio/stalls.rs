//! Tests of a runtime that does not run its tasks, in memory. A current-thread runtime is in that
//! state outside its `block_on`. `tests/system` has the tests on servers.

use std::assert_matches;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;

use tenure_client::runtime::memory_with;
use tenure_client::{Cause, Config, Error, Event, Held, Lock, Locks, Observer};
use tenure_support::wait::LONG;
use tenure_support::wait_until;
use tenure_tokio::{TokioRuntime, memory_config, watched};
use tokio::runtime::{Builder, Runtime};

const HOUR: Duration = Duration::from_hours(1);
const RENEW_EVERY: Duration = Duration::from_millis(50);
/// Long enough for the watchdog to stand in, if it wrongly does.
const TIME_TO_STAND_IN: Duration = Duration::from_millis(800);

/// Calls a function for each event.
struct OnEvent<F>(F);

impl<F: Fn(&Event<'_>) + Send + Sync> Observer for OnEvent<F> {
    fn event(&self, event: &Event<'_>) {
        (self.0)(event);
    }
}

fn open(runtime: &Runtime, on_event: impl Fn(&Event<'_>) + Send + Sync + 'static) -> Locks {
    let _context = runtime.enter();
    memory_config(&Config::in_memory().observe(OnEvent(on_event))).unwrap()
}

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Acquires a lock that is renewed often, but that no slow machine loses.
pub(crate) fn hold(runtime: &Runtime, locks: &Locks, name: &str) -> Lock {
    let request = locks.lock(name).lease(HOUR).renew_every(RENEW_EVERY);
    runtime.block_on(request.acquire()).unwrap()
}

/// Waits for so many renewals without the help of the runtime.
pub(crate) fn wait_for_renewals(lock: &Held, count: usize) {
    for _ in 0..count {
        let mut before = lock.remaining();
        wait_until("a renewal", || {
            let remaining = lock.remaining();
            remaining > std::mem::replace(&mut before, remaining)
        });
    }
}

/// Returns a function that reports its call, and then blocks until the sender is dropped.
fn blocker() -> (impl Fn() + Send + Sync, Receiver<()>, Sender<()>) {
    let (began, has_begun) = channel();
    let (end, has_ended) = channel();
    let has_ended = Mutex::new(has_ended);
    let block = move || {
        let _ = began.send(());
        let _ = has_ended.lock().unwrap().recv();
    };
    (block, has_begun, end)
}

#[test]
fn rule_s7_lock_is_renewed_in_a_stall_and_the_driver_takes_over_afterwards() {
    let runtime = current_thread();
    let (renewed, renewals) = channel();
    let locks = open(&runtime, move |event| {
        if matches!(event, Event::Renewed { .. }) {
            let _ = renewed.send(thread::current().id());
        }
    });
    let lock = hold(&runtime, &locks, "a");
    for _ in 0..2 {
        wait_for_renewals(&lock, 3);

        // The events of the stall arrive on the runtime's thread, and so do later ones.
        let mut threads = Vec::new();
        wait_until("the driver renews", || {
            runtime.block_on(async { tokio::time::sleep(RENEW_EVERY).await });
            threads.extend(renewals.try_iter());
            threads.len() >= 10
        });
        assert!(threads.iter().all(|id| *id == thread::current().id()));
    }
    runtime.block_on(lock.release()).unwrap();
}

#[test]
fn stall_is_reported_while_it_lasts_and_ends_when_the_driver_runs() {
    let runtime = current_thread();
    let (stalled, reports) = channel();
    let locks = open(&runtime, move |event| {
        if let Event::Stalled {
            store, duration, ..
        } = event
        {
            let _ = stalled.send((*store, *duration));
        }
    });
    let _lock = hold(&runtime, &locks, "a");
    let [first, second] = [(); 2].map(|()| reports.recv_timeout(LONG).unwrap());
    assert_eq!(first.0, "memory");
    assert!(Duration::from_secs(1) <= first.1 && first.1 < second.1);

    wait_until("a new stall is reported", || {
        runtime.block_on(async { tokio::time::sleep(RENEW_EVERY).await });
        reports.recv_timeout(LONG).unwrap().1 < second.1
    });
}

#[test]
fn observer_that_blocks_in_the_report_of_a_stall_stops_no_renewal() {
    let runtime = current_thread();
    let (block, has_begun, _end) = blocker();
    let locks = open(&runtime, move |event| {
        if matches!(event, Event::Stalled { .. }) {
            block();
        }
    });
    let lock = hold(&runtime, &locks, "a");
    has_begun.recv_timeout(LONG).unwrap();
    wait_for_renewals(&lock, 3);
}

#[test]
fn observer_that_blocks_the_driver_stops_no_renewal() {
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(2).enable_all().build().unwrap();
    let (block, has_begun, end) = blocker();
    let test_thread = thread::current().id();
    let locks = open(&runtime, move |event| {
        if matches!(event, Event::Renewed { .. }) && thread::current().id() != test_thread {
            block();
        }
    });
    let lock = hold(&runtime, &locks, "a");
    // A panic must drop this before the runtime, which waits for its workers.
    let _end = end;
    has_begun.recv_timeout(LONG).unwrap();
    wait_for_renewals(&lock, 3);
}

#[test]
fn renewals_in_a_long_stall_do_not_pile_up_events() {
    let runtime = current_thread();
    let (renewed, renewals) = channel();
    let locks = open(&runtime, move |event| {
        if matches!(event, Event::Renewed { .. }) {
            let _ = renewed.send(());
        }
    });
    let held = Vec::from_iter((0..100).map(|number| hold(&runtime, &locks, &number.to_string())));
    wait_for_renewals(&held[0], 10);
    renewals.try_iter().count();

    drop(locks.close());
    drop(runtime);
    let delivered = renewals.try_iter().count();
    assert!((1..=256).contains(&delivered), "{delivered}");
}

#[test]
fn end_of_the_runtime_closes_the_client_during_a_stall() {
    let runtime = current_thread();
    let locks = open(&runtime, |_| {});
    let lock = hold(&runtime, &locks, "a");
    wait_for_renewals(&lock, 1);

    drop(runtime);
    assert_matches!(lock.check(), Err(Error::Lost(lost)) if lost.cause == Cause::Closed);
}

#[test]
fn client_gets_no_help_once_time_is_paused() {
    for pauses_before_connecting in [true, false] {
        let runtime = current_thread();
        let pause = || runtime.block_on(async { tokio::time::pause() });
        pauses_before_connecting.then(pause);
        let locks = open(&runtime, |_| {});
        let lock = hold(&runtime, &locks, "a");
        (!pauses_before_connecting).then(pause);

        // A renewal is overdue, but the driver has had no turn yet.
        let _context = runtime.enter();
        let mut advance = Box::pin(tokio::time::advance(HOUR / 4));
        let _ = futures_util::FutureExt::now_or_never(&mut advance);
        let remaining = lock.remaining();
        assert!(remaining < HOUR * 3 / 4, "{remaining:?}");
        thread::sleep(TIME_TO_STAND_IN);
        assert!(lock.remaining() <= remaining);
    }
}

#[test]
fn driver_of_the_program_can_be_watched() {
    let runtime = current_thread();
    let (locks, driver) = memory_with(TokioRuntime::new(), &Config::in_memory()).unwrap();
    let _context = runtime.enter();
    runtime.spawn(watched(driver));
    wait_for_renewals(&hold(&runtime, &locks, "a"), 3);
}
