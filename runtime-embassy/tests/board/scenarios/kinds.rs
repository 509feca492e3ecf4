//! Fenced, fair and shared locks.

use embassy_futures::join::join_array;
use tenure_core::fence::FenceFault;
use tenure_core::replicas::Replicas;
use tenure_embassy::{Failure, Lock, Options};

use crate::rig::{Outcome, on_board, until};
use crate::steps::{
    FAIR, FENCED, PLAIN, SHARED, SHORT, TWO_PERMITS, ask, fail, holder, release, settle, time_out,
    waiter,
};

/// Also `fence_above_refuses_a_value_far_in_the_future`.
#[test]
fn fence_above_sets_a_lower_bound_for_the_fence() -> Outcome {
    on_board(async |rig| {
        let locks = rig.locks("board");
        let above = |fence| {
            let mut options = PLAIN;
            options.fence_above = Some(fence);
            ask(locks, options).fenced()
        };
        let fence = async |lock: &Lock| lock.fence().unwrap();
        let floor = above(0).run(fence).await? + 3_600_000_000;
        assert_eq!(above(floor).run(fence).await?, floor + 1);
        let too_high = Failure::Fence(FenceFault::FenceAboveTooHigh);
        fail(above(floor + 2 * 86_400_000_000), too_high).await?;
        assert_eq!(above(0).run(fence).await?, floor + 2);
        Ok(())
    })
}

/// Also `waiters_in_one_process_are_served_in_order`, `fair_try_acquire_does_not_overtake_waiters`,
/// `fair_waiter_that_gives_up_does_not_delay_the_others`, `cancelled_request_leaves_the_queue`.
#[test]
fn fair_waiters_are_served_in_order_of_arrival() -> Outcome {
    on_board(async |rig| {
        let clients = ["a", "b", "c", "d"].map(|label| rig.locks(label));
        for (kind, [own, others @ ..]) in [(FAIR, clients), (PLAIN, [clients[0]; 4])] {
            let (mut lock, mut queue) = (ask(own, kind).acquire().await?, Vec::new());
            time_out(ask(others[2], kind)).await?;
            for locks in others {
                queue.push(waiter(rig, locks, kind).await?);
            }
            queue.remove(0).cancel().await;
            while !queue.is_empty() {
                release([lock]).await?;
                if kind == FAIR {
                    holder(ask(own, kind)).await?;
                }
                until(|| queue.iter().any(smol::Task::is_finished)).await;
                assert!(queue[0].is_finished(), "a waiter was overtaken");
                lock = queue.remove(0).await?;
            }
            release([lock]).await?;
        }
        Ok(())
    })
}

#[test]
fn fair_full_queue_refuses_another_waiter() -> Outcome {
    on_board(async |rig| {
        let (first, second) = (rig.locks("first"), rig.locks("second"));
        let one = Options {
            max_waiters: Some(1),
            ..FAIR
        };
        let _lock = ask(first, one).acquire().await?;
        let _next = waiter(rig, second, one).await?;
        for locks in [second, rig.locks("third")] {
            fail(ask(locks, one), Failure::QueueFull).await?;
        }
        Ok(())
    })
}

/// Also `shared_new_readers_wait_behind_a_waiting_writer`,
/// `shared_waiting_readers_get_the_lock_together`, `shared_concurrent_readers_have_the_same_fence`.
#[test]
fn shared_a_writer_waits_for_the_last_reader() -> Outcome {
    on_board(async |rig| {
        let [first, second, third] = ["a", "b", "c"].map(|label| rig.locks(label));
        let one = ask(first, SHARED).fenced().acquire().await?;
        let two = ask(second, SHARED).fenced().acquire().await?;
        let fence = one.fence();
        assert!(fence.is_some() && fence == two.fence());
        let writer = waiter(rig, third, FENCED).await?;
        let readers = [
            waiter(rig, first, SHARED).await?,
            waiter(rig, second, SHARED).await?,
        ];
        release([one]).await?;
        settle(third).await?;
        assert!(!writer.is_finished());
        release([two]).await?;
        let writer = writer.await?;
        assert!(writer.fence() > fence && !readers.iter().any(smol::Task::is_finished));
        release([writer]).await?;
        let [one, two] = join_array(readers).await;
        release([one?, two?]).await?;
        Ok(())
    })
}

/// Also `shared_lowest_limit_of_all_holders_applies`.
#[test]
fn shared_one_client_can_hold_several_permits() -> Outcome {
    on_board(async |rig| {
        let locks = rig.locks("board");
        let permit = ask(locks, TWO_PERMITS);
        let (first, second) = (permit.acquire().await?, permit.acquire().await?);
        holder(permit).await?;
        holder(ask(rig.locks("other"), SHARED)).await?;
        let third = waiter(rig, locks, TWO_PERMITS).await?;
        release([first]).await?;
        release([second, third.await?]).await?;
        Ok(())
    })
}

#[test]
fn requests_that_wait_for_a_missing_replica_cost_no_other_lock() -> Outcome {
    on_board(async |rig| {
        let locks = rig.locks("board");
        let lock = locks.lock("plain").lease(SHORT).acquire().await?;
        let replicas = Some(Replicas {
            count: 1,
            within_ms: 2_000,
            on_disk: false,
        });
        let request = |name| locks.lock(name).options(Options { replicas, ..PLAIN });
        let requests = ["a", "b", "c", "d"].map(|name| rig.tasks.spawn(request(name).acquire()));
        smol::Timer::after(SHORT).await;
        assert!(!requests.iter().any(smol::Task::is_finished));
        release([lock]).await?;
        Ok(())
    })
}
