//! Measures how long lock operations take. The measured locks have names that no other program
//! uses.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use tenure::Error;

use super::Measurement;
use super::histogram::Histogram;
use crate::exit::ExitError;
use crate::store::SelectedStore;

/// How long the first client in [`hand_over`] keeps the lock. The second client needs this time to
/// start waiting for the lock.
const HOLD_TIME: Duration = Duration::from_millis(5);
/// The maximum time to wait for a lock. This limit is reached only if something is wrong.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// Measures how long it takes to acquire and release a lock. Each client has its own lock.
pub(super) fn acquire_and_release(
    store: &SelectedStore,
    client_count: u8,
    lease: Duration,
    max_duration: Duration,
    stop: &AtomicBool,
) -> Result<Measurement, ExitError> {
    // Connect first, so that the logins are not measured.
    let mut clients_and_names = Vec::new();
    for _ in 0..client_count {
        clients_and_names.push((store.connect()?, unique_name()));
    }

    let bench_start = Instant::now();
    let durations = thread::scope(|scope| {
        let threads = clients_and_names.iter().map(|(locks, name)| {
            thread::Builder::new().spawn_scoped(scope, move || {
                let mut durations = Histogram::default();
                while bench_start.elapsed() < max_duration && !stop.load(Relaxed) {
                    let started_at = Instant::now();
                    let lock = locks.request(name).lease(lease).wait(MAX_WAIT).acquire()?;
                    lock.release()?;
                    durations.record(started_at.elapsed());
                }
                Ok::<Histogram, Error>(durations)
            })
        });

        // Iterators are lazy: without `collect`, the threads would run one after the other.
        let threads = threads.collect::<Result<Vec<_>, _>>().map_err(|error| {
            stop.store(true, Relaxed);
            ExitError::no_thread(error)
        })?;

        let mut total = Histogram::default();
        for thread in threads {
            total.merge(&thread.join().unwrap_or(Err(Error::Closed))?);
        }
        Ok::<Histogram, ExitError>(total)
    })?;

    Ok(Measurement {
        title_and_json_name: ("acquire and release", "acquire_release"),
        durations,
        elapsed: bench_start.elapsed(),
    })
}

/// Measures the time between one client releasing a lock and a waiting client acquiring it.
pub(super) fn hand_over(
    store: &SelectedStore,
    lease: Duration,
    max_duration: Duration,
    stop: &AtomicBool,
) -> Result<Measurement, ExitError> {
    let holder = store.connect()?;
    let waiter = store.connect()?;
    let name = unique_name();

    let bench_start = Instant::now();
    let mut durations = Histogram::default();
    thread::scope(|scope| {
        // In each round, the waiter acquires the lock on its own thread, and reports when it got
        // it. The thread ends when `round_sender` is dropped.
        let (round_sender, rounds) = channel::<()>();
        let (grant_sender, grants) = channel::<Result<Instant, Error>>();
        let request = waiter.request(&name).lease(lease).wait(MAX_WAIT);
        let spawned = thread::Builder::new().spawn_scoped(scope, move || {
            for () in rounds {
                let grant = request.clone().acquire().and_then(|lock| {
                    let acquired_at = Instant::now();
                    lock.release()?;
                    Ok(acquired_at)
                });
                if grant_sender.send(grant).is_err() {
                    return;
                }
            }
        });
        spawned.map_err(ExitError::no_thread)?;

        // The holder starts a round only when it has the lock, so that the waiter must wait.
        let request = holder.request(&name).lease(lease).wait(MAX_WAIT);
        while bench_start.elapsed() < max_duration && !stop.load(Relaxed) {
            let lock = request.clone().acquire()?;
            let _ = round_sender.send(());
            thread::sleep(HOLD_TIME);
            let released_at = Instant::now();
            lock.release().map_err(tenure::Error::from)?;
            match grants.recv_timeout(MAX_WAIT * 2) {
                Ok(acquired_at) => {
                    durations.record(acquired_at?.saturating_duration_since(released_at))
                }
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
            }
        }
        Ok::<(), ExitError>(())
    })?;

    Ok(Measurement {
        title_and_json_name: ("hand-over to a waiting client", "hand_over"),
        durations,
        elapsed: bench_start.elapsed(),
    })
}

/// Measures scheduling delays by reading the clock in a busy loop. A long gap between two readings
/// means that the operating system has paused this process. Such pauses also slow down lock
/// operations.
pub(super) fn scheduling_delays(max_duration: Duration, stop: &AtomicBool) -> Measurement {
    let bench_start = Instant::now();
    let mut durations = Histogram::default();
    let mut previous_reading = bench_start;
    while previous_reading - bench_start < max_duration && !stop.load(Relaxed) {
        let now = Instant::now();
        durations.record(now - previous_reading);
        previous_reading = now;
    }
    Measurement {
        title_and_json_name: ("scheduling delays of this host", "noise"),
        durations,
        elapsed: bench_start.elapsed(),
    }
}

/// Returns a random lock name, which no other program uses.
fn unique_name() -> String {
    format!(
        "tenure-bench:{:016x}",
        RandomState::new().build_hasher().finish()
    )
}
