use std::time::Duration;

use rusqlite::Connection;
use tenure_client::engine::{Action, AfterRelease, Command, Reply, TokenFactory};
use tenure_core::config::Sharing;
use tenure_core::names::Names;
use tenure_core::store::{QueueOptions, Waiter};

use super::*;
use crate::sweep::sweep;
use crate::table::SqliteTable;

const SECOND: i64 = 1_000;
const YEAR: i64 = 365 * 86_400 * SECOND;
/// The wall clock when the machine was started.
const EPOCH: i64 = 1_800_000_000 * SECOND;
const STEPS: [i64; 6] = [300 * SECOND, -3_000 * SECOND, SECOND, -SECOND, YEAR, -YEAR];

/// The time after this many seconds, if the wall clock was set by `step`.
fn at(seconds: i64, step: i64) -> Now {
    let mut now = Now::of((1_000 * (EPOCH + seconds * SECOND + step)).unsigned_abs());
    now.clocks = Some(Clocks {
        boot: 1,
        ahead_ms: EPOCH + step,
    });
    now
}

fn with_other_boot(mut now: Now) -> Now {
    now.clocks = Some(Clocks {
        boot: 2,
        ahead_ms: 7,
    });
    now
}

struct File(Connection, SqliteTable);

impl File {
    fn new() -> File {
        let (conn, mut table) = (Connection::open_in_memory().unwrap(), SqliteTable::own());
        table.create(&conn).unwrap();
        table.add_stamps(&conn, true).unwrap();
        conn.execute_batch("begin").unwrap();
        File(conn, table)
    }

    /// Executes a command of the request `who`, with a lease of 30 s. Returns whether it is granted.
    fn execute(&self, who: u8, sharing: Sharing, action: Action<'_>, now: Now) -> bool {
        let (names, secret) = (Names::new("lock:", "me").unwrap(), [who; 16]);
        let command = Command {
            key: b"lock:a",
            tokens: TokenFactory::new(&names, &secret, 10),
            ttl: Duration::from_secs(30),
            is_renewed: true,
            fence: None,
            sharing,
            unanswered_attempts: &[],
            action,
        };
        sweep(&self.0, &self.1, now).unwrap();
        let reply = self
            .1
            .update(&self.0, b"lock:a", Some(&command), now, |record| {
                record.execute(now.us, &command)
            });
        matches!(reply.unwrap(), Reply::Granted { .. })
    }

    fn acquire(&self, who: u8, sharing: Sharing, now: Now) -> bool {
        let queue = sharing.is_shared().then_some(QueueOptions {
            waiter: None,
            max_waiters: None,
        });
        self.execute(who, sharing, Action::Acquire { attempt: 1, queue }, now)
    }

    /// Makes a fair attempt, which keeps its place for 10 s.
    fn join_queue(&self, who: u8, now: Now) -> bool {
        let sharing = Sharing::Exclusive;
        let waiter = Waiter {
            lease: Duration::from_secs(10),
            waited: Duration::ZERO,
            sharing,
        };
        let queue = Some(QueueOptions {
            waiter: Some(waiter),
            max_waiters: None,
        });
        self.execute(who, sharing, Action::Acquire { attempt: 1, queue }, now)
    }

    fn hand_over(&self, who: u8, now: Now) {
        let after_release = AfterRelease::HandOver {
            waiter_lease: Duration::from_secs(10),
            next_request: None,
        };
        let release = Action::Release {
            attempts: &[1],
            holder_token_count: 1,
            after_release,
        };
        self.execute(who, Sharing::Exclusive, release, now);
    }

    fn is_free(&self, now: Now) -> bool {
        let is_listed = !self.1.list(&self.0, b"", now).unwrap().is_empty();
        let is_free = self.acquire(99, Sharing::Exclusive, now);
        assert_ne!(is_listed, is_free);
        is_free
    }
}

#[test]
fn rule_s12_step_of_the_clock_neither_ends_nor_stretches_a_lease() {
    for step in STEPS {
        for sharing in [Sharing::Exclusive, Sharing::Limited(2)] {
            let file = File::new();
            assert!(file.acquire(1, sharing, at(0, 0)));
            assert!(
                !file.is_free(at(10, step)) && !file.is_free(at(29, step)),
                "{step}"
            );
            assert!(file.is_free(at(31, step)), "{step}");
        }
    }
}

#[test]
fn rule_s12_share_that_is_renewed_after_a_step_outlasts_the_others() {
    for step in STEPS {
        let (file, sharing) = (File::new(), Sharing::Limited(3));
        assert!((1..=3).all(|who| file.acquire(who, sharing, at(0, 0))));
        let renewal = Action::Swap {
            old_attempt: 1,
            new_attempt: 1,
        };
        assert!(file.execute(2, sharing, renewal, at(20, step)));
        assert!(
            !file.is_free(at(49, step)) && file.is_free(at(51, step)),
            "{step}"
        );
    }
}

#[test]
fn lease_of_another_boot_is_never_shortened_and_ends_within_its_length() {
    let file = File::new();
    assert!(file.acquire(1, Sharing::Exclusive, at(0, 0)));
    assert!(!file.is_free(with_other_boot(at(29, 0))));

    let back = -3_000 * SECOND;
    assert!(!file.is_free(with_other_boot(at(40, back))));
    assert!(!file.is_free(with_other_boot(at(69, back))));
    assert!(file.is_free(with_other_boot(at(71, back))));
}

#[test]
fn minimum_hold_and_the_renewal_of_an_older_client_do_not_move() {
    let file = File::new();
    assert!(file.acquire(1, Sharing::Exclusive, at(0, 0)));
    let after_release = AfterRelease::KeepLocked(Duration::from_hours(1));
    let release = Action::Release {
        attempts: &[1],
        holder_token_count: 1,
        after_release,
    };
    file.execute(1, Sharing::Exclusive, release, at(0, 0));
    assert!(!file.is_free(at(4_000, -3_000 * SECOND)) && file.is_free(at(1, 3_600 * SECOND)));

    let (back, put) = (
        -YEAR,
        "insert or replace into tenure_locks (key, value, until_ms) select key, value, ?1 from tenure_locks",
    );
    file.0.execute(put, [at(30, back).ms]).unwrap();
    assert!(!file.is_free(at(29, back)) && file.is_free(at(31, back)));
}

#[test]
fn lease_ends_within_its_length_after_the_uptime_has_gone_back() {
    let restored = |seconds| {
        let mut now = at(seconds, 0);
        now.clocks = Some(Clocks {
            boot: 1,
            ahead_ms: EPOCH + 3_600 * SECOND,
        });
        now
    };
    let file = File::new();
    assert!(file.acquire(1, Sharing::Exclusive, at(0, 0)));
    assert!(!file.is_free(restored(1)) && !file.is_free(restored(30)));
    assert!(file.is_free(restored(32)));
}

#[test]
fn step_of_the_clock_keeps_no_dead_waiter_in_the_queue() {
    for step in STEPS {
        let file = File::new();
        assert!(file.join_queue(1, at(0, 0)) && !file.join_queue(2, at(1, 0)));
        file.hand_over(1, at(12, step));
        assert!(file.is_free(at(13, step)), "{step}");
    }
}

#[test]
fn step_of_the_clock_costs_no_waiter_its_place() {
    for step in STEPS {
        let file = File::new();
        assert!(file.join_queue(1, at(0, 0)) && !file.join_queue(2, at(1, 0)));
        assert!(!file.join_queue(3, at(2, step)));
        file.hand_over(1, at(3, step));
        assert!(!file.join_queue(3, at(4, step)), "{step}");
        assert!(file.join_queue(2, at(4, step)), "{step}");
    }
}
