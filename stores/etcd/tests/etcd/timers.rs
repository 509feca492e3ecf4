//! Timers and other leases, also for clients whose clocks differ from those of etcd.

use std::time::Duration;

use tenure_blocking::{BlockingLocks, Config, open_with};
use tenure_support::assert_in_time;
use tenure_support::servers::etcd::Server;
use tenure_swap::SystemClock;

use crate::{ENDLESS, LONG, SHORT, connect, crash, hold, is_refused, keys, leases, wait_until};

pub(crate) fn connect_with_clock(url: &str, clock: &SystemClock) -> BlockingLocks {
    let open = |runtime, config: &Config| {
        let engine = tenure_etcd::internal::engine(config, clock.clone())?;
        tenure_client::engine::open_with(runtime, config, engine)
    };
    open_with(&Config::from_url(url).unwrap(), open).unwrap()
}

#[test]
fn rule_s27_client_whose_clock_is_ahead_takes_no_held_lock_under_any_prefix() {
    let server = Server::start(&[]);
    let _lock = hold(&connect(&server.url()), "job");
    let clock = SystemClock::default();
    clock.skip(10 * ENDLESS);
    for (prefix, name) in [("lock:", "job"), ("lo", "ck:job")] {
        let locks = connect_with_clock(&format!("{}?prefix={prefix}", server.url()), &clock);
        assert!(is_refused(&locks, name), "{prefix}");
    }
}

/// Here the clock of the client has drifted by almost the whole length of the timer.
#[test]
fn short_lease_does_not_use_the_end_of_a_long_timer() {
    let (server, clock) = (Server::start(&[]), SystemClock::default());
    let locks = connect_with_clock(&server.url(), &clock);
    hold(&locks, "long").release().unwrap();
    // The timer runs 10 s longer than the lease.
    clock.skip(ENDLESS + Duration::from_secs(9) - SHORT);
    crash(
        locks
            .request("short")
            .lease(SHORT)
            .wait(LONG)
            .acquire()
            .unwrap(),
    );
    wait_until("etcd frees the lock", || {
        keys(&server, "lock:short/").is_empty()
    });
}

pub(crate) const DAY: Duration = Duration::from_hours(24);

fn long_leases(server: &Server) -> usize {
    let leases = leases(server, &[]).into_iter();
    leases.filter(|(length, _)| *length > DAY.as_secs()).count()
}

#[test]
fn renewals_and_new_processes_keep_a_fenced_record_on_one_lease() {
    let (server, clock) = (Server::start(&[]), SystemClock::default());
    for _ in 0..3 {
        let request = connect_with_clock(&server.url(), &clock).request("job");
        let lock = request
            .fenced()
            .lease(ENDLESS)
            .wait(LONG)
            .acquire()
            .unwrap();
        for _ in 0..3 {
            clock.skip(Duration::from_secs(2));
            lock.renew_now().unwrap();
        }
        lock.release().unwrap();
    }
    // A grant that has timed out leaves a lease behind.
    let count = long_leases(&server);
    assert_in_time!(count == 1, "{count} leases");
}

#[test]
fn holder_starts_its_next_timer_before_the_renewal() {
    let (server, clock) = (Server::start(&[]), SystemClock::default());
    let grants = || server.metric("etcd_debugging_lease_granted_total");
    let request = connect_with_clock(&server.url(), &clock).request("job");
    let lock = request.lease(ENDLESS / 5).wait(LONG).acquire().unwrap();
    // The timer runs 10 s longer than the lease.
    clock.skip(Duration::from_secs(11));
    wait_until("a second timer runs", || grants() >= Some(2.0));
    assert_in_time!(keys(&server, "lock:%timer:").len() == 1);
    lock.renew_now().unwrap();
    assert_in_time!(keys(&server, "lock:%timer:").len() == 2 && grants() == Some(2.0));
}

#[test]
fn runs_of_a_periodic_job_share_the_lease_of_their_history() {
    let server = Server::start(&[]);
    let long_leases = || {
        leases(&server, &[])
            .iter()
            .filter(|it| it.0 > 10 * DAY.as_secs())
            .count()
    };
    let run_in_new_process = || {
        let locks = connect(&server.url());
        let failure = locks.once("job", tenure_client::once::Period::minutes(1), |_| {
            Err::<(), _>(tenure_blocking::Error::QueueFull)
        });
        assert_eq!(failure, Err(tenure_blocking::Error::QueueFull));
        locks.close();
    };
    run_in_new_process();
    let after_first = long_leases();
    (0..10).for_each(|_| run_in_new_process());
    // One more is due at midnight.
    assert!(
        (1..=after_first + 1).contains(&long_leases()),
        "{after_first}, {}",
        long_leases()
    );
}
