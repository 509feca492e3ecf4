//! Tenure and the elector of client-go, in the real kube-scheduler, exclude each other.

use std::time::{Duration, Instant};

use tenure_support::clients::{LONG, Waiter, crash, is_refused};
use tenure_support::wait_until;

use crate::{connect, namespace};

const OUR_LEASE: Duration = Duration::from_secs(10);
const THEIR_LEASE: Duration = Duration::from_secs(6);

#[test]
fn kube_scheduler_and_tenure_take_over_from_each_other_only_after_a_crash_or_a_release() {
    let namespace = namespace();
    let locks = connect(&namespace.url());
    let request = locks.request("leader").lease(OUR_LEASE).wait(LONG);
    let lock = request.acquire().unwrap();
    let scheduler = namespace.scheduler("leader", THEIR_LEASE);
    assert_eq!(lock.lost_timeout(OUR_LEASE + THEIR_LEASE / 2), None);
    assert!(!scheduler.has_lease());

    let valid_until = crash(lock);
    wait_until("the scheduler replaces Tenure", || scheduler.has_lease());
    assert!(Instant::now() >= valid_until);

    let locks = connect(&(namespace.url() + "&max_clock_difference=0s"));
    let waiter = Waiter::start(locks.request("leader").lease(OUR_LEASE).fair());
    let (since, mut renewed_at) = (Instant::now(), (String::new(), Instant::now()));
    let mut looked_at = since;
    wait_until("the scheduler has outlasted its lease", || {
        let now = Instant::now();
        let time = namespace.field("leader", ".spec.renewTime");
        if time != renewed_at.0 {
            renewed_at = (time, looked_at);
        }
        looked_at = now;
        assert!(waiter.is_waiting() && is_refused(&locks, "leader"));
        since.elapsed() > THEIR_LEASE * 3 / 2
    });
    let holder = locks.inspect("leader").unwrap().unwrap();
    assert_eq!(holder.label, None, "it is not a holder of Tenure");
    assert!(locks.force_release("leader").is_err());

    drop(scheduler);
    let lock = waiter.lock();
    assert!(renewed_at.1.elapsed() >= THEIR_LEASE);

    let scheduler = namespace.scheduler("leader", THEIR_LEASE);
    lock.renew_now().unwrap();
    assert!(!scheduler.has_lease());
    lock.release().unwrap();
    wait_until("the scheduler follows Tenure", || scheduler.has_lease());
    assert!(is_refused(&locks, "leader"));
}
