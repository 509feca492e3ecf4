//! Renewals, hold times and `run`.

use std::assert_matches;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::time::Instant;

use smol::future::FutureExt;
use tenure_embassy::{Cause, LeaseConfig};
use tenure_support::{Side, assert_in_time, out_of_time};

use crate::rig::{Outcome, on_board, until};
use crate::steps::{HOUR, PLAIN, SHORT, SOON, ask, hold_each, holder, release, settle};

/// Also `a_renewal_keeps_the_key_and_its_value`, `renewals_do_not_change_the_fence`,
/// `lock_with_rotating_tokens_is_renewed_and_released`,
/// `rotate_token_writes_a_new_token_at_each_renewal`, `lock_survives_a_slow_connection`,
/// `scripts_missing_on_the_server_are_sent_again`, `run_returns_the_result_and_releases_the_lock`.
#[test]
fn lock_is_renewed_until_it_is_released() -> Outcome {
    on_board(async |rig| {
        let (locks, mut redis) = (rig.locks("board"), rig.redis());
        rig.proxy.delay(Side::ToClient, SOON / 10);
        let held = hold_each(locks, SHORT).await?;
        redis.ok(&["SCRIPT", "FLUSH"])?;
        let keys = ["lock:plain", "lock:{lock:fenced}:fence", "lock:rotating"];
        let mut read = || keys.map(|key| redis.get(key).unwrap());
        let before = read();
        let work = locks.lock("a").lease(SHORT).run(async |_| {
            smol::Timer::after(SHORT).await;
            read()
        });
        let after = work.await?;
        release(held).await?;
        assert!(after.iter().all(Option::is_some));
        assert!(before[..2] == after[..2] && before[2] != after[2]);
        assert_in_time!(!redis.exists("lock:a")?);
        Ok(())
    })
}

/// Also `remaining_time_only_decreases_and_stays_below_the_lease`,
/// `lock_ends_at_its_maximum_hold_time`.
#[test]
fn unrenewed_lock_reports_its_loss_before_the_lease_ends() -> Outcome {
    on_board(async |rig| {
        let (locks, timing) = (rig.locks("board"), LeaseConfig::new(SHORT));
        let limited = locks.lock("b").timing(timing.max_hold(SHORT));
        // A late grant would need a renewal, which the limit forbids.
        let limited = limited.acquire().await.map_err(out_of_time)?;
        let lock = locks.lock("a").timing(timing.no_renew()).acquire().await?;
        let last = Cell::new(SHORT * 9 / 10);
        until(|| {
            assert!(last.replace(lock.remaining()) >= last.get());
            !lock.is_held()
        })
        .await;
        assert_matches!(lock.lost().await, Cause::Expired { .. });
        assert_in_time!(rig.redis().exists("lock:a")?);
        assert_in_time!(limited.lost().await == Cause::MaxHold);
        Ok(())
    })
}

#[test]
fn run_releases_the_lock_when_the_work_panics() -> Outcome {
    on_board(async |rig| {
        let work = ask(rig.locks("board"), PLAIN).run(async |_| resume_unwind(Box::new(())));
        assert!(
            FutureExt::catch_unwind(AssertUnwindSafe(work))
                .await
                .is_err()
        );
        rig.until_no_key_is_left().await;
        Ok(())
    })
}

/// Also `dropped_lock_stays_taken_until_its_minimum_hold_time_ends`,
/// `run_keeps_the_lock_taken_until_its_minimum_hold_time_ends`.
#[test]
fn released_lock_stays_taken_until_its_minimum_hold_time_ends() -> Outcome {
    on_board(async |rig| {
        let (first, second) = (rig.locks("first"), rig.locks("second"));
        let (names, timing) = (["a", "b", "c"], LeaseConfig::new(HOUR).min_hold(HOUR));
        let [released, dropped, run] = names.map(|name| first.lock(name).timing(timing));
        release([released.acquire().await?]).await?;
        drop(dropped.acquire().await?);
        run.run(async |_| ()).await?;
        settle(first).await?;
        for name in names {
            let found = holder(second.lock(name)).await?;
            assert!(found.released_early && found.label.as_deref() == Some("first"));
        }
        Ok(())
    })
}

/// Also `release_after_the_minimum_hold_time_frees_the_lock_at_once`.
#[test]
fn waiter_gets_the_lock_when_the_minimum_hold_time_ends() -> Outcome {
    on_board(async |rig| {
        let timing = LeaseConfig::new(HOUR).min_hold(SOON);
        let (request, began) = (rig.locks("board").lock("a").timing(timing), Instant::now());
        request.run(async |_| ()).await?;
        let lock = request.acquire().await?;
        assert!(began.elapsed() >= SOON * 9 / 10);
        smol::Timer::after(SOON * 2).await;
        release([lock]).await?;
        assert!(!rig.redis().exists("lock:a")?);
        Ok(())
    })
}
