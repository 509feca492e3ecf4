//! Correct services whose effect takes no fence pass the tests that the manual advises for them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::once::{Period, Schedule};
use tenure_client::{Error, Held, Locks};
use tenure_sim::{FaultTest, check_seeds, now};
use tokio::time::sleep;

use crate::tokio_faults::{LEASE, SECOND, failure_of};

const CALL: Duration = Duration::from_millis(500);

/// An API that allows two calls at a time. It remembers when each one ends.
#[derive(Clone, Default)]
struct Api(Arc<Mutex<Vec<Duration>>>);

impl Api {
    async fn call(self, permit: Held) {
        if !matches!(permit.check(), Err(Error::Lost(_))) {
            let mut ends = self.0.lock().unwrap();
            ends.retain(|end| *end > now());
            ends.push(now() + CALL);
            assert!(ends.len() <= 2, "too many calls");
        }
        sleep(CALL).await;
    }
}

async fn call_with_permits(locks: Locks, api: Api, leaves_permit: bool) -> Result<(), Error> {
    loop {
        let work = async |permit| {
            let call = api.clone().call(permit);
            if leaves_permit {
                tokio::spawn(call);
            } else {
                call.await;
            }
        };
        let _ = locks.lock("api").lease(LEASE).limit(2).run(work).await;
        sleep(SECOND / 10).await;
    }
}

fn check_semaphore(leaves_permit: bool, seed: u64) {
    let api = Api::default();
    let service = |locks| call_with_permits(locks, api.clone(), leaves_permit);
    FaultTest::new(LEASE).run(seed, service);
}

#[test]
fn semaphore_passes_if_calls_with_a_lost_permit_do_not_count() {
    check_seeds(0..20, |seed| check_semaphore(false, seed));
    let failure = failure_of(|| check_semaphore(true, 0)).unwrap();
    assert!(failure.ends_with("too many calls"), "{failure}");
}

#[test]
fn schedule_has_a_run_in_each_period() {
    const MINUTE: Duration = Duration::from_mins(1);

    check_seeds(0..5, |seed| {
        let minutes = Arc::new(Mutex::new(BTreeSet::new()));
        let test = FaultTest::new(LEASE).duration(4 * MINUTE);
        test.run(seed, |locks| {
            let minutes = Arc::clone(&minutes);
            let job = move |_, _| {
                minutes.lock().unwrap().insert(now().as_secs() / 60);
                std::future::ready(std::io::Result::Ok(()))
            };
            let schedule = Schedule::new(Period::minutes(1));
            locks.lock("job").lease(LEASE).schedule(schedule, job)
        });
        assert_eq!(*minutes.lock().unwrap(), BTreeSet::from_iter(0..=4));
    });
}
