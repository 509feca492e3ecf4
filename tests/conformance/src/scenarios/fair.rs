//! Fair locks, which are granted in order of arrival.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tenure_client::{ConfigError, Error, LockOptions, Reason};
use tenure_support::assert_in_time;

use super::{scenarios, wait_briefly};
use crate::backend::ServerEvent;
use crate::order::{Order, wait_for_queue};
use crate::test_client::TestAttempt;
use crate::test_context::{LEASE, LONG, SOON};
use crate::{Outcome, TestContext};

scenarios! {
    rule_s19_fair_waiters_are_served_in_order_of_arrival: [Queues];
    rule_s19_fair_try_acquire_does_not_overtake_waiters: [Queues];
    rule_s19_fair_waiter_that_gives_up_does_not_delay_the_others: [Queues];
    rule_s19_fair_full_queue_refuses_another_waiter: [Queues];
    rule_s19_fair_each_holder_gets_a_higher_fence: [Queues, Fences];
    rule_s19_fair_too_short_waiter_lease_is_refused: [Queues];
    rule_s19_fair_waiter_gets_the_lock_after_the_server_loses_its_data: [Server, Queues];
}

fn fair(test: &TestContext) -> LockOptions {
    test.options().lease(LONG).fair()
}

async fn rule_s19_fair_waiters_are_served_in_order_of_arrival(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let (name, order) = (test.name("n"), Order::in_queue(a.locks(), test.name("n")));
    let guard = a.acquire_free(&name, fair(&test)).await?;
    let one = |number, client| order.acquire_in_turn(&test, number, (client, fair(&test)), &name);
    let releasing = async {
        order.wait_until_started(&test, 4).await;
        guard.release().await
    };
    // The order holds across two clients, including the holder's client.
    let (first, second, third, fourth, released) =
        tokio::join!(one(1, &b), one(2, &a), one(3, &b), one(4, &a), releasing);
    let releases = [first?, second?, third?, fourth?, released?];
    assert_eq!(order.numbers(), [1, 2, 3, 4]);
    assert_in_time!(releases.iter().all(|it| it.confirmed));
    Ok(())
}

async fn rule_s19_fair_try_acquire_does_not_overtake_waiters(test: TestContext) -> Outcome {
    let clients = (
        test.client("a").await?,
        test.client("b").await?,
        test.client("c").await?,
    );
    let (a, b, c) = &clients;
    let name = test.name("n");
    let guard = a.acquire_free(&name, fair(&test)).await?;
    let waiting = b.acquire(&name, fair(&test));
    let trying = async {
        wait_for_queue(&test, &a.locks(), &name).await;
        let tried = c.try_acquire(&name, fair(&test)).await?;
        assert_matches!(tried, TestAttempt::Held(_), "it was granted twice");
        let released = guard.release().await?;
        // The try must fail even if the waiter has not taken the lock yet.
        let tried = c.try_acquire(&name, fair(&test)).await?;
        Ok::<_, Error>((released, tried))
    };
    let (guard, tried) = tokio::join!(waiting, trying);
    let (released, tried) = tried?;
    assert_matches!(tried, TestAttempt::Held(_), "a try overtook the waiter");
    assert_in_time!(released.confirmed);
    assert_in_time!(guard?.release().await?.confirmed);
    let guard = c.acquire_free(&name, fair(&test)).await?;
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s19_fair_waiter_that_gives_up_does_not_delay_the_others(
    test: TestContext,
) -> Outcome {
    let clients = (
        test.client("a").await?,
        test.client("b").await?,
        test.client("c").await?,
    );
    let (a, b, c) = &clients;
    let (name, order) = (test.name("n"), Order::in_queue(a.locks(), test.name("n")));
    // The waiter lease is so long that the test times out if a waiter does not leave the queue.
    let options = fair(&test).waiter_lease(Duration::from_mins(10));
    let guard = a.acquire_free(&name, options.clone()).await?;
    let have_left = AtomicBool::new(false);
    let leaving = async {
        // One waiter is dropped, and one times out.
        let dropped = test.within(SOON, b.acquire(&name, options.clone())).await;
        let ended = wait_briefly(&test, b, &name, options.clone().wait(SOON)).await;
        have_left.store(true, Ordering::SeqCst);
        (dropped.is_none(), ended)
    };
    let releasing = async {
        order.wait_until_started(&test, 1).await;
        while !have_left.load(Ordering::SeqCst) {
            test.sleep(Duration::from_millis(1)).await;
        }
        guard.release().await
    };
    let staying = order.acquire_in_turn(&test, 1, (c, options.clone()), &name);
    let (left, stayed, released) = tokio::join!(leaving, staying, releasing);
    assert!(
        left.0 && matches!(left.1, Err(Error::Taken { .. })),
        "{left:?}"
    );
    assert_in_time!(stayed?.confirmed && released?.confirmed);
    // The waiter that timed out was behind the one that stayed, so it could delay only a later
    // request.
    assert_in_time!(a.acquire(&name, options).await?.release().await?.confirmed);
    Ok(())
}

async fn rule_s19_fair_full_queue_refuses_another_waiter(test: TestContext) -> Outcome {
    let clients = (
        test.client("a").await?,
        test.client("b").await?,
        test.client("c").await?,
    );
    let (a, b, c) = &clients;
    let name = test.name("n");
    let one = || fair(&test).wait(LONG).max_waiters(1);
    let guard = a.acquire_free(&name, one()).await?;
    // The holder's client applies the limit without sending a command.
    let waiting = a.acquire(&name, one().wait(SOON * 6));
    let another = async {
        test.sleep(SOON).await;
        a.acquire(&name, one()).await
    };
    let (waited, refused) = tokio::join!(waiting, another);
    assert_matches!(waited, Err(Error::Taken { .. }));
    assert_matches!(refused, Err(Error::QueueFull));
    let waiting = b.acquire(&name, one());
    let others = async {
        // The request that has timed out may still be leaving the queue.
        test.sleep(SOON).await;
        wait_for_queue(&test, &a.locks(), &name).await;
        // A full queue refuses a request at once, even if the request may wait.
        let began = test.now();
        for _ in 0..3 {
            let refused = c.acquire(&name, one()).await;
            assert_matches!(refused, Err(Error::QueueFull));
        }
        assert_in_time!(test.now() - began < LONG);
        // A try reports the holder instead. Requests with a higher limit or without a limit can
        // still join.
        assert_matches!(c.try_acquire(&name, one()).await?, TestAttempt::Held(_));
        for options in [fair(&test).max_waiters(2), fair(&test)] {
            let ended = wait_briefly(&test, c, &name, options.wait(SOON)).await;
            assert_matches!(ended, Err(Error::Taken { .. }));
        }
        guard.release().await.map_err(Error::from)
    };
    let (next, released) = tokio::join!(waiting, others);
    assert_in_time!(released?.confirmed);
    let next = next?;
    // The queue is empty again.
    let waiting = c.acquire(&name, one());
    let releasing = async {
        wait_for_queue(&test, &b.locks(), &name).await;
        next.release().await
    };
    let (last, released) = tokio::join!(waiting, releasing);
    assert_in_time!(released?.confirmed && last?.release().await?.confirmed);
    let none = c.acquire(&name, fair(&test).max_waiters(0)).await;
    let Err(Error::Misconfigured(Reason::Config(ConfigError::MaxWaiters))) = none else {
        return Err("max_waiters(0) was not refused".into());
    };
    Ok(())
}

async fn rule_s19_fair_each_holder_gets_a_higher_fence(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let (name, order) = (test.name("n"), Order::in_queue(a.locks(), test.name("n")));
    let guard = a.acquire_free(&name, fair(&test).fenced()).await?;
    let first = guard.held().fence();
    let one = |number, client| {
        let options = fair(&test).fenced();
        order.acquire_in_turn(&test, number, (client, options), &name)
    };
    let releasing = async {
        order.wait_until_started(&test, 2).await;
        guard.release().await.map_err(Error::from)
    };
    let (second, third, released) = tokio::join!(one(1, &b), one(2, &a), releasing);
    let fences = [vec![None, first], order.fences()].concat();
    assert!(fences.is_sorted_by(|last, next| last < next), "{fences:?}");
    for released in [second, third, released] {
        assert_in_time!(released?.confirmed);
    }
    Ok(())
}

async fn rule_s19_fair_too_short_waiter_lease_is_refused(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let short = Duration::from_millis(99);
    let options = test.options().waiter_lease(short);
    match client.acquire(&test.name("n"), options).await.err() {
        Some(Error::Misconfigured(Reason::Config(ConfigError::WaiterLease(lease)))) => {
            assert_eq!(lease, short);
            Ok(())
        }
        other => Err(format!("{other:?}").into()),
    }
}

async fn rule_s19_fair_waiter_gets_the_lock_after_the_server_loses_its_data(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    // On Redis, the waiter honours this lease.
    let guard = a.acquire_free(&name, fair(&test).lease(LEASE * 3)).await?;
    let restarting = async {
        wait_for_queue(&test, &a.locks(), &name).await;
        test.server(ServerEvent::Restart { with_data: false }).await
    };
    let (waited, restarted) = tokio::join!(b.acquire(&name, fair(&test)), restarting);
    restarted?;
    let waited = waited?;
    assert!(waited.held().is_held());
    drop(guard);
    waited.release().await?;
    Ok(())
}
