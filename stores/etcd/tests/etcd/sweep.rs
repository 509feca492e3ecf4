//! Days pass for the clients, but etcd ends no long lease. That is what daily elections do.

use std::thread;
use std::time::Duration;

use tenure_blocking::{BlockingLocks, Error};
use tenure_client::once::Origin;
use tenure_support::assert_in_time;
use tenure_support::servers::etcd::Server;
use tenure_swap::SystemClock;

use crate::timers::{DAY, connect_with_clock};
use crate::{LONG, crash, is_refused, keys, leases};

struct Days {
    server: Server,
    clock: SystemClock,
}

impl Days {
    fn on(server: Server) -> Days {
        Days {
            server,
            clock: SystemClock::default(),
        }
    }

    /// Returns a new process, which has had time for its whole sweep.
    fn process(&self) -> BlockingLocks {
        let url = format!("{}?connect_timeout=5m&reply_timeout=1m", self.server.url());
        let locks = connect_with_clock(&url, &self.clock);
        locks.ready().unwrap();
        locks
    }

    /// Each half day ends a lap of the stopwatch, and then three processes start together.
    fn pass_halves(&self, count: usize) {
        for _ in 0..count {
            self.clock.skip(DAY / 2);
            let lap = self
                .server
                .ctl(&["get", "lock:%timer:overdue-lap", "-w", "fields"]);
            if let Some(id) = lap.lines().find_map(|it| it.strip_prefix("\"Lease\" : ")) {
                let id = format!("{:x}", id.parse::<u64>().unwrap());
                self.server.ctl(&["lease", "revoke", &id]);
            }
            thread::scope(|scope| {
                for _ in 0..3 {
                    scope.spawn(|| self.process());
                }
            });
        }
    }

    fn runs_once(&self, name: &str, keep: Duration) -> bool {
        let request = self.process().request(name).wait(LONG);
        request.once(keep, |_| Ok::<_, Error>(())).unwrap().origin == Origin::Ran
    }

    fn has_record(&self, name: &str) -> bool {
        !keys(&self.server, &format!("lock:{name}%record")).is_empty()
    }
}

fn take_fence(locks: &BlockingLocks, name: &str) {
    let lock = locks.request(name).fenced().wait(LONG).acquire();
    lock.unwrap().release().unwrap();
}

#[test]
fn week_of_new_names_and_results_stays_bounded_and_leaves_nothing() {
    for days in [Server::start, Server::start_3_5].map(|start| Days::on(start(&[]))) {
        let mut counts = Vec::new();
        for half in 0..14 {
            take_fence(&days.process(), &format!("job-{half}"));
            assert!(days.runs_once(&format!("job-result-{half}"), DAY));
            days.pass_halves(1);
            counts.push(["lock:job", "lock:%timer:overdue"].map(|it| keys(&days.server, it).len()));
        }
        assert!(counts[6..].iter().all(|it| *it == counts[6]), "{counts:?}");
        days.pass_halves(6);
        for start in ["lock:job", "lock:%timer:overdue"] {
            assert_eq!(keys(&days.server, start), [""; 0]);
        }
        // A grant that has timed out leaves a lease behind.
        let left = leases(&days.server, &[]);
        assert_in_time!(left.iter().all(|(seconds, _)| *seconds < 3_600), "{left:?}");
    }
}

#[test]
fn rule_s27_sweep_ends_locks_and_results_by_the_time_of_etcd_alone() {
    let days = Days::on(Server::start(&[]));
    assert!(days.runs_once("result", DAY));
    crash(
        days.process()
            .request("held")
            .lease(DAY)
            .wait(LONG)
            .acquire()
            .unwrap(),
    );
    for halves in [0, 0, 1, 1] {
        days.clock.skip(365 * DAY);
        days.pass_halves(halves);
        assert!(!days.runs_once("result", DAY) && is_refused(&days.process(), "held"));
    }
    days.pass_halves(1);
    assert!(days.runs_once("result", DAY) && !is_refused(&days.process(), "held"));
}

#[test]
fn rule_s14_sweep_keeps_a_record_that_was_written_on_an_overdue_lease() {
    let days = Days::on(Server::start(&[]));
    let locks = days.process();
    take_fence(&locks, "used");
    take_fence(&locks, "unused");
    // These need more than one page of a sweep.
    for number in 0..20 {
        take_fence(&days.process(), &format!("unused-{number}"));
    }
    days.pass_halves(5);
    take_fence(&days.process(), "used");
    days.pass_halves(1);
    assert_eq!(keys(&days.server, "lock:unused"), [""; 0]);
    assert!(days.has_record("used"));
    days.pass_halves(3);
    assert!(!days.has_record("used"));
}
