//! Work on a thread that stops when its lock is no longer held, and returns `Ok`.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tenure_blocking::{BlockingHeld, BlockingLocks, Error, LockOptions};
use tenure_client::once::{NoResult, Origin, Period, Schedule};
use tenure_support::wait::LONG;
use tenure_support::{Cut, Proxy, Server, ServerVersion, key_of, wait_until};

const DAY: Duration = Duration::from_hours(24);
const LEASE: Duration = Duration::from_secs(3);

struct Scene {
    server: Server,
    proxy: Proxy,
    locks: BlockingLocks,
}

impl Scene {
    fn start() -> Scene {
        let server = Server::start(ServerVersion::selected()[0], &[]).unwrap();
        let proxy = Proxy::start(server.addr()).unwrap();
        let locks = tenure_blocking::connect(&proxy.url()).unwrap();
        Scene {
            server,
            proxy,
            locks,
        }
    }

    /// Works until the lock is lost in an outage, which may also last until the key has expired.
    fn work_during_outage(&self, held: &BlockingHeld, lets_key_expire: bool) {
        self.proxy.refuse(true);
        self.proxy.cut(Cut::Reset);
        wait_until("the lock is lost", || !held.is_held());
        if lets_key_expire {
            let mut client = self.server.client().unwrap();
            wait_until("the key expires", || {
                !client.exists(&key_of("job")).unwrap()
            });
        }
        self.proxy.refuse(false);
    }

    /// Lets the first client finish its writes. Returns what the next caller gets.
    fn next_call(&self, options: LockOptions) -> Result<u32, Error> {
        self.locks.drain(LONG)?;
        let next = tenure_blocking::connect(&self.server.url())?;
        let request = next.request("job").options(options).wait(LONG);
        Ok(request.once(DAY, |_| Ok::<_, Error>(60))?.value)
    }
}

#[test]
fn rule_s25_work_that_stops_at_a_loss_is_not_stored_as_done() {
    let plain = LockOptions::new().lease(LEASE);
    let interrupted = Err(Error::NoResult(NoResult::Interrupted));
    for (options, lets_key_expire, expected) in [
        (plain.clone(), true, Ok(60)),
        (plain.clone(), false, Ok(60)),
        (plain.at_most_once(), true, interrupted),
    ] {
        let scene = Scene::start();
        let request = scene.locks.request("job").options(options.clone());
        let once = request.once(DAY, |held| {
            scene.work_during_outage(&held, lets_key_expire);
            Ok::<u32, Error>(20)
        });
        let once = once.unwrap();
        assert_eq!(scene.next_call(options), expected);
        assert_eq!((once.value, once.origin), (20, Origin::RanNotStored));
    }
}

#[test]
fn work_that_ends_after_its_time_limit_is_stored() {
    let scene = Scene::start();
    let request = scene
        .locks
        .request("job")
        .time_limit(Duration::from_secs(1));
    let once = request.once(DAY, |held| {
        wait_until("the time is up", || !held.is_held());
        Ok::<u32, Error>(20)
    });
    assert_eq!(once.unwrap().origin, Origin::Ran);
    assert_eq!(scene.next_call(LockOptions::new()), Ok(20));
}

#[test]
fn schedule_retries_a_run_that_has_stopped_at_a_loss() {
    let scene = Scene::start();
    let schedule = Schedule::new(Period::days(364)).retry_after(Duration::from_secs(1));
    let runs = AtomicU32::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let request = scene.locks.request("job").lease(LEASE);
            request.schedule(schedule, |held, _| {
                if runs.fetch_add(1, Ordering::Relaxed) == 0 {
                    scene.work_during_outage(&held, true);
                }
                Ok::<_, Error>(())
            })
        });
        let has_succeeded = tenure_support::eventually(LONG, || {
            let history = scene.locks.history("job");
            history.is_ok_and(|history| history.last_success.is_some())
        });
        scene.locks.drain(LONG).unwrap();
        assert!(has_succeeded);
    });
    assert_eq!(runs.into_inner(), 2);
}
