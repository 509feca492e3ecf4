//! Lost locks, and how their holders learn of the loss.

use std::assert_matches;
use std::future::pending;

use embassy_futures::join::join_array;
use embassy_futures::yield_now;
use tenure_embassy::{Cause, Error, LeaseConfig};
use tenure_support::retry::forge;
use tenure_support::{Side, TestClient, assert_in_time};

use crate::rig::{Outcome, on_board, on_board_within, until};
use crate::steps::{HOUR, KINDS, PLAIN, SHORT, SOON, ask, release, settle};

/// Also `holder_learns_of_a_deleted_key_before_the_next_renewal`,
/// `key_that_becomes_a_list_is_reported_to_the_holder`,
/// `locks_are_reported_lost_after_the_server_is_flushed`, `releasing_a_lost_lock_returns_an_error`.
#[test]
fn deleted_key_is_reported_to_the_holder() -> Outcome {
    on_board(async |rig| {
        let (locks, mut redis) = (rig.locks("board"), rig.redis());
        for (command, cause) in [
            ("DEL lock:a", Cause::Gone),
            ("FLUSHALL", Cause::Gone),
            ("RENAME list lock:a", Cause::Replaced),
        ] {
            for is_noticed in [false, true] {
                let lock = ask(locks, PLAIN).acquire().await?;
                redis.ok(&["RPUSH", "list", "item"])?;
                redis.ok(&Vec::from_iter(command.split(' ')))?;
                if is_noticed {
                    assert_eq!(lock.lost().await, cause);
                    assert!(!lock.is_held());
                }
                let released = lock.release().await;
                assert_in_time!(released != Ok(false));
                assert_matches!(released, Err(Error::Lost(_)), "{command}");
                assert_eq!(redis.del("lock:a")?, cause == Cause::Replaced);
            }
        }
        Ok(())
    })
}

/// Tests the rig. The proxy keeps the news of the deletion from the holder.
#[test]
fn holder_that_is_never_told_fails_the_run() -> Outcome {
    forge::check(
        "scenarios::loss::holder_that_is_never_told_fails_the_run",
        1,
        || {
            on_board_within(2 * SOON, async |rig| {
                let lock = ask(rig.locks("board"), PLAIN).acquire().await?;
                rig.proxy.hold(Side::ToClient);
                rig.redis().del("lock:a")?;
                until(|| !lock.is_held()).await;
                Ok(())
            })
        },
    )
}

/// Also `holder_learns_of_a_replaced_key_before_the_next_renewal`,
/// `loss_wakes_every_task_that_awaits_it_and_is_reported_once`.
#[test]
fn replaced_key_is_reported_to_the_holder_and_not_deleted() -> Outcome {
    on_board(async |rig| {
        let lock = rig.locks("board").lock("a").lease(HOUR).acquire().await?;
        let tasks = smol::LocalExecutor::new();
        let watchers = [(); 2].map(|()| tasks.spawn(lock.lost()));
        rig.redis().set("lock:a", "other", None)?;
        assert_eq!(tasks.run(join_array(watchers)).await, [Cause::Replaced; 2]);
        drop(tasks);
        assert_eq!(lock.release().await, Err(Error::Lost(Cause::Replaced)));
        assert!(rig.redis().exists("lock:a")?);
        Ok(())
    })
}

#[test]
fn run_reports_a_lock_that_is_lost_during_the_work() -> Outcome {
    on_board(async |rig| {
        let request = rig.locks("board").lock("a").lease(HOUR);
        let work = request.run(async |_| {
            rig.redis().del("lock:a").unwrap();
            pending::<()>().await;
        });
        assert_eq!(work.await, Err(Error::Lost(Cause::Gone)));
        assert_eq!(request.run(async |_| 7).await?, 7);
        Ok(())
    })
}

/// Also `lock_can_be_acquired_again_after_it_was_lost`.
#[test]
fn lost_lock_is_not_renewed() -> Outcome {
    on_board(async |rig| {
        let (locks, mut redis) = (rig.locks("board"), rig.redis());
        let timing = LeaseConfig::new(HOUR).renew_every(SOON / 5);
        let lost = locks.lock("a").timing(timing).acquire().await?;
        let token = String::from_utf8(redis.get("lock:a")?.unwrap())?;
        redis.del("lock:a")?;
        lost.lost().await;
        settle(locks).await?;
        redis.set("lock:a", &token, Some(SOON))?;
        let lock = ask(locks, PLAIN).acquire().await?;
        assert!(!lost.is_held());
        drop(lost);
        settle(locks).await?;
        release([lock]).await?;
        Ok(())
    })
}

#[test]
fn force_release_by_another_client_is_reported_to_the_holder() -> Outcome {
    on_board(async |rig| {
        let operator = TestClient::connect(&rig.server.borrow().url(), "operator")?;
        let locks = rig.locks("board");
        for (name, kind) in KINDS {
            let mut timing = LeaseConfig::new(HOUR);
            // The holder of a shared lock is not notified.
            if kind.sharing.is_shared() {
                timing = timing.renew_every(SOON);
            }
            let request = locks.lock(name).timing(timing).options(kind);
            let lock = request.acquire().await?;
            operator.wait(operator.locks().force_release(name))??;
            assert_eq!(lock.lost().await, Cause::Forced, "{name}");
        }
        Ok(())
    })
}

#[test]
fn work_does_not_go_on_after_a_pause_beyond_its_lease() -> Outcome {
    on_board(async |rig| {
        let request = rig.locks("board").lock("a").lease(SHORT / 3);
        let work = request.run(async |lock| {
            std::thread::sleep(lock.remaining());
            yield_now().await;
            unreachable!("the lock has expired");
        });
        let error = work.await.unwrap_err();
        assert_in_time!(matches!(error, Error::Lost(_)), "{error}");
        Ok(())
    })
}
