//! Another session changes a row while a command is under way.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use tenure_client::StoreFault;
use tenure_client::engine::{Command, ResultChange, StoreError};
use tenure_core::config::Sharing;
use tenure_support::wait::LONG;
use tenure_support::wait_until;

use super::{GRANTED, KEY, LEASE, Request, Store, with_store};

const TAKE_OVER: &str = "update tenure_locks set token = 'winner', until_us = 9e15";

/// Makes a call while another session has locked the row `name`. When the call waits for it, that
/// session executes `change` and commits.
fn lose_race<T>(
    store: &mut Store<'_>,
    name: &str,
    change: &str,
    call: impl Fn(&mut Store<'_>) -> Result<T, StoreError>,
) -> T {
    let mut winner = store.server.session();
    let table = format!("`{}`.`tenure_locks`", winner.sql("select database()")[0]);
    winner.sql("begin");
    winner.sql(&format!(
        "insert into tenure_locks (name) values ('{name}') on duplicate key update fence = fence"
    ));

    let has_returned = AtomicBool::new(false);
    thread::scope(|scope| {
        let commit = scope.spawn(|| {
            // The server's counters include other tests, and its table of transactions is cached.
            wait_until("the call waits for the row", || {
                let status = winner.sql("show engine innodb status").remove(0);
                let is_wait = |line: &str| line.contains(&table) && line.ends_with("waiting");
                status.lines().any(is_wait) || has_returned.load(Ordering::SeqCst)
            });
            winner.sql(change);
            winner.sql("commit");
        });

        let result = call(store);
        has_returned.store(true, Ordering::SeqCst);
        commit.join().unwrap();

        match result {
            // On a slow machine, the wait for the row may time out.
            Err(error) if error.fault == StoreFault::Busy => call(store).unwrap(),
            result => result.unwrap(),
        }
    })
}

#[test]
fn rule_s20_attempt_that_loses_a_race_is_refused() {
    with_store(|store| {
        for sharing in [Sharing::Exclusive, Sharing::Limited(2)] {
            let request = Request::new(1, sharing);
            for attempt in [request.try_acquire(), request.acquire_or_wait()] {
                store.reset("");

                let replies = lose_race(store, "a", TAKE_OVER, |it| it.try_execute(&[attempt]));

                assert_ne!(replies, [GRANTED], "{attempt:?}");
                assert_eq!(store.holders(), ["winner"], "{attempt:?}");
            }
        }
    });
}

/// An attempt that finds the lock taken joins the queue without a row lock. If the lock is released
/// in the middle of its message, it must try again with one.
#[test]
fn rule_s20_attempt_is_not_granted_without_its_row_lock() {
    let release = "update tenure_locks set token = '', until_us = 0 where name = 'a'";
    with_store(|store| {
        for sharing in [Sharing::Exclusive, Sharing::Limited(2)] {
            store.reset("holder");
            let request = Request::new(1, sharing);
            let other = Request::new(2, Sharing::Exclusive);

            // The message stops at the row `b`, after it has found `a` taken.
            let stop = Command {
                key: b"b",
                ..other.try_acquire()
            };
            let commands = [request.acquire_or_wait(), stop];
            let replies = lose_race(store, "b", release, |it| it.try_execute(&commands));

            assert_eq!(replies[0], GRANTED, "{sharing:?}");
            assert_eq!(store.holders(), [request.token()], "{sharing:?}");
        }
    });
}

#[test]
fn rule_s3_release_that_loses_a_race_leaves_the_next_holder() {
    with_store(|store| {
        for sharing in [Sharing::Exclusive, Sharing::Limited(2)] {
            let request = Request::new(1, sharing);
            let token = request.token();
            for is_forced in [false, true] {
                store.reset("");
                assert_eq!(store.execute(&[request.try_acquire()]), [GRANTED]);

                lose_race(store, "a", TAKE_OVER, |store| {
                    if is_forced {
                        let token = Some(token.as_bytes());
                        store.engine.force_release(KEY, "me", token, LONG).map(drop)
                    } else {
                        store.try_execute(&[request.release()]).map(drop)
                    }
                });

                assert_eq!(store.holders(), ["winner"], "{sharing:?}, {is_forced}");
            }
        }
    });
}

#[test]
fn rule_s25_holder_that_is_being_replaced_changes_no_result() {
    with_store(|store| {
        for value in [Some(((*b"late").into(), LEASE)), None] {
            store.reset("old");
            let changes = [(KEY.into(), ResultChange::by_holder((*b"old").into(), value))];

            store.admin.sql("begin");
            store.admin.sql(TAKE_OVER);
            let during = store.engine.change_results(&changes, LONG);
            assert_eq!(during.unwrap_err().fault, StoreFault::Busy);

            store.admin.sql("commit");
            let after = store.engine.change_results(&changes, LONG);
            assert_eq!(after.unwrap(), [false]);
        }
    });
}
