//! Futures that are dropped.

use embassy_futures::poll_once;
use embassy_futures::select::select;
use tenure_embassy::LeaseConfig;
use tenure_support::Side;

use crate::rig::{Outcome, on_board, until};
use crate::steps::{HOUR, KINDS, PLAIN, ask, release, settle};

#[test]
fn cancelled_request_leaves_no_key_behind() -> Outcome {
    on_board(async |rig| {
        let (locks, mut redis) = (rig.locks("board"), rig.redis());
        locks.lock("a").run(async |_| ()).await?;
        rig.proxy.hold(Side::ToClient);
        let request = locks
            .lock("a")
            .timing(LeaseConfig::new(HOUR).min_hold(HOUR));
        let granted = until(|| redis.exists("lock:a").unwrap());
        assert!(select(request.acquire(), granted).await.is_second());
        rig.proxy.release(Side::ToClient);
        rig.until_no_key_is_left().await;
        Ok(())
    })
}

/// Also `cancelled_request_does_not_block_the_lock`.
#[test]
fn wait_that_is_cancelled_around_a_release_leaves_no_lock_behind() -> Outcome {
    on_board(async |rig| {
        let (first, second) = (rig.locks("first"), rig.locks("second"));
        for (_, kind) in KINDS {
            for moment in ["before the release", "after it", "after the grant"] {
                let lock = ask(first, PLAIN).acquire().await?;
                let mut waiting = Box::pin(ask(second, kind).acquire());
                assert!(poll_once(&mut waiting).is_pending());
                settle(second).await?;
                let _waiting = (moment != "before the release").then_some(waiting);
                release([lock]).await?;
                if moment == "after the grant" {
                    until(|| rig.redis().exists("lock:a").unwrap()).await;
                    settle(second).await?;
                }
            }
        }
        release([ask(first, PLAIN).acquire().await?]).await?;
        Ok(())
    })
}

/// Also `request_is_not_sent_before_its_future_is_polled`.
#[test]
fn release_completes_after_its_future_is_dropped() -> Outcome {
    on_board(async |rig| {
        let request = ask(rig.locks("board"), PLAIN);
        let _unpolled = request.acquire();
        drop(request.acquire().await?.release());
        assert!(poll_once(request.acquire().await?.release()).is_pending());
        rig.until_no_key_is_left().await;
        Ok(())
    })
}
