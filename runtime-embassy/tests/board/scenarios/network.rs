//! Connections that are cut, silent, slow or refused.

use std::assert_matches;
use std::time::Instant;

use embassy_futures::join::join;
use tenure_core::error::ConnectionFault;
use tenure_embassy::{Cause, Error, Failure, LeaseConfig, Wait};
use tenure_support::{Cut, Side, assert_in_time};

use crate::rig::{Outcome, on_board, until};
use crate::steps::{
    FENCED, HOUR, KINDS, PLAIN, SHORT, SOON, TWO_PERMITS, ask, fail, hold_each, impatient, release,
    settle, waiter,
};

/// Also `all_locks_are_renewed_immediately_after_a_reconnect`,
/// `holder_learns_of_a_deleted_key_after_a_renewal_and_a_reconnect`,
/// `replies_that_arrive_in_pieces_are_read_correctly`.
#[test]
fn lock_survives_a_lost_connection() -> Outcome {
    on_board(async |rig| {
        rig.proxy.trickle(Side::ToClient, true);
        let mut held = hold_each(rig.locks("board"), HOUR).await?;
        for _ in 0..2 {
            let now = Instant::now();
            smol::Timer::after(SOON / 10).await;
            rig.proxy.cut(Cut::Reset);
            for lock in &held {
                until(|| now.elapsed() + lock.remaining() > HOUR * 9 / 10).await;
            }
        }
        rig.redis().del("lock:plain")?;
        assert_eq!(held.remove(0).lost().await, Cause::Gone);
        release(held).await?;
        Ok(())
    })
}

/// Also `release_succeeds_although_its_reply_is_lost`, `retry_after_a_lost_reply_gets_a_new_fence`,
/// `shared_lost_reply_does_not_take_a_second_permit`.
#[test]
fn acquire_succeeds_after_its_first_reply_is_lost() -> Outcome {
    on_board(async |rig| {
        let lose_reply = async |is_taken| {
            let mut redis = rig.redis();
            rig.proxy.hold(Side::ToClient);
            until(|| redis.exists("lock:a").unwrap() == is_taken).await;
            let counter = redis.get("lock:{lock:a}:fence").unwrap();
            rig.proxy.cut(Cut::Reset);
            rig.proxy.release(Side::ToClient);
            counter
        };
        for (_, kind) in KINDS {
            // The first run loads the scripts.
            let request = ask(rig.locks("board"), kind);
            request.run(async |_| ()).await?;
            let (counter, lock) = join(lose_reply(true), request.acquire()).await;
            let lock = lock?;
            if kind == FENCED {
                assert!(lock.fence() > Some(String::from_utf8(counter.unwrap())?.parse()?));
            } else if kind == TWO_PERMITS {
                request.wait(Wait::Now).run(async |_| ()).await?;
            }
            join(lose_reply(false), release([lock])).await.1?;
        }
        Ok(())
    })
}

/// Also `lock_survives_a_short_network_outage`.
#[test]
fn lock_survives_a_lost_reply_to_its_renewal() -> Outcome {
    on_board(async |rig| {
        let (locks, mut redis) = (rig.locks("board"), rig.redis());
        let timing = LeaseConfig::new(HOUR).renew_every(SOON);
        let lock = locks.lock("a").timing(timing).acquire().await?;
        settle(locks).await?;
        rig.proxy.hold(Side::ToClient);
        redis.ok(&["EXPIRE", "lock:a", "60"])?;
        until(|| redis.pttl("lock:a").unwrap() > Some(HOUR / 2)).await;
        rig.is_unplugged.set(true);
        rig.proxy.cut(Cut::Reset);
        rig.proxy.release(Side::ToClient);
        smol::Timer::after(SOON).await;
        rig.is_unplugged.set(false);
        release([lock]).await?;
        Ok(())
    })
}

/// Also `lock_is_lost_when_the_server_stays_unreachable`,
/// `lock_of_a_dead_holder_is_free_after_its_lease_not_its_minimum_hold_time`.
#[test]
fn holder_learns_of_a_long_outage_before_its_key_expires() -> Outcome {
    on_board(async |rig| {
        let (locks, timing) = (rig.locks("board"), LeaseConfig::new(SHORT).min_hold(HOUR));
        let lock = locks.lock("a").timing(timing).acquire().await?;
        rig.is_unplugged.set(true);
        assert_matches!(lock.lost().await, Cause::Expired { .. });
        assert_in_time!(rig.redis().exists("lock:a")?);
        drop(lock);
        rig.until_no_key_is_left().await;
        rig.is_unplugged.set(false);
        locks.lock("a").run(async |_| ()).await?;
        Ok(())
    })
}

/// Also `lock_dropped_during_an_outage_is_released_after_the_reconnect`,
/// `silent_server_is_reported_as_unavailable`.
#[test]
fn unanswered_release_returns_and_continues_in_the_background() -> Outcome {
    on_board(async |rig| {
        let locks = rig.locks_with("board", impatient);
        let released = ask(locks, PLAIN).acquire().await?;
        let dropped = locks.lock("b").lease(HOUR).acquire().await?;
        rig.proxy.black_hole(true);
        drop(dropped);
        assert!(!released.release().await?);
        let silent = Failure::Connection(ConnectionFault::ConnectTimedOut);
        fail(locks.lock("c").wait(SOON * 3), silent).await?;
        rig.proxy.black_hole(false);
        rig.until_no_key_is_left().await;
        Ok(())
    })
}

#[test]
fn unanswered_try_acquire_fails_and_leaves_no_lock_behind() -> Outcome {
    on_board(async |rig| {
        let locks = rig.locks_with("board", impatient);
        settle(locks).await?;
        rig.proxy.hold(Side::ToClient);
        let tried = ask(locks, PLAIN).wait(Wait::Now).acquire().await;
        assert_matches!(tried, Err(Error::Failed(_)));
        rig.proxy.release(Side::ToClient);
        rig.until_no_key_is_left().await;
        Ok(())
    })
}

#[test]
fn no_lock_is_granted_when_replies_take_longer_than_the_lease() -> Outcome {
    on_board(async |rig| {
        let locks = rig.locks("board");
        settle(locks).await?;
        rig.proxy.delay(Side::ToClient, SHORT / 4);
        fail(locks.lock("a").lease(SHORT / 3), Failure::SlowReplies).await?;
        Ok(())
    })
}

/// Also `refused_connection_is_reported_as_unavailable`.
#[test]
fn request_made_before_the_server_starts_is_granted_once_it_runs() -> Outcome {
    on_board(async |rig| {
        rig.proxy.refuse(true);
        let locks = rig.locks("board");
        let patient = rig.tasks.spawn(ask(locks, PLAIN).acquire());
        for wait in [Wait::Now, Wait::For(SOON)] {
            let error = locks.lock("b").wait(wait).acquire().await.unwrap_err();
            assert_matches!(error, Error::Failed(report) if report.failure.is_temporary());
        }
        rig.proxy.refuse(false);
        release([patient.await?]).await?;
        Ok(())
    })
}

/// Also `waiter_gets_a_lock_that_was_freed_while_it_was_disconnected`.
#[test]
fn waiter_is_woken_after_several_reconnects() -> Outcome {
    on_board(async |rig| {
        let (locks, mut redis) = (rig.locks("board"), rig.redis());
        for is_connected in [true, false] {
            redis.set("lock:a", "other", Some(HOUR))?;
            let next = waiter(rig, locks, PLAIN).await?;
            for _ in 0..2 {
                rig.proxy.cut(Cut::Reset);
                if is_connected {
                    settle(locks).await?;
                }
            }
            redis.del("lock:a")?;
            release([next.await?]).await?;
        }
        Ok(())
    })
}
