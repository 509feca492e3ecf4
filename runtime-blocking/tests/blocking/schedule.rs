//! The loop for scheduled jobs on threads. The simulator tests its decisions about time.

#![cfg(feature = "calendar")]

use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tenure_client::once::{Period, Schedule};

const LIMIT: Duration = Duration::from_mins(1);

#[test]
fn threads_retry_a_job_until_it_succeeds_and_end_with_a_drain() {
    // No period begins during the test.
    let hour = (UNIX_EPOCH.elapsed().unwrap().as_secs() / 3_600 + 12) % 24;
    let period = Period::cron(&format!("0 {hour} * * *")).unwrap();
    let schedule = Schedule::new(period)
        .retry_after(Duration::from_secs(1))
        .start_within(Duration::MAX);
    let (locks, (sender, runs)) = (tenure_blocking::memory(), channel());
    let threads = [(); 3].map(|()| {
        let (request, schedule, sender) = (locks.request("job"), schedule.clone(), sender.clone());
        thread::spawn(move || {
            request.schedule(schedule, |_held, run| {
                assert!(run.period.contains(&SystemTime::now()));
                sender.send(run.attempt).unwrap();
                (run.attempt == 2).ok_or("failed")
            })
        })
    });
    assert_eq!([(); 2].map(|()| runs.recv_timeout(LIMIT)), [Ok(1), Ok(2)]);
    tenure_support::wait_until("the success is recorded", || {
        locks.last_run("job").unwrap().is_some()
    });
    assert!(locks.drain(LIMIT).unwrap().finished);
    for thread in threads {
        assert_eq!(thread.join().unwrap(), Ok(()));
    }
    assert_eq!(runs.try_iter().count(), 0);
}
