//! Shared locks and semaphores, which have several holders at the same time.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::try_join_all;
use tenure_client::{Cause, ConfigError, Error, LockOptions, Reason};
use tenure_support::assert_in_time;

use super::{scenarios, wait_briefly};
use crate::backend::{NetworkFault, ServerEvent};
use crate::order::Order;
use crate::test_client::{Guard, TestAttempt, TestClient};
use crate::test_context::{LEASE, LONG, SOON};
use crate::{Failure, Outcome, TestContext};

scenarios! {
    rule_s20_shared_a_writer_waits_for_the_last_reader: [Shared, Queues];
    rule_s20_shared_new_readers_wait_behind_a_waiting_writer: [Shared];
    rule_s20_shared_waiting_readers_get_the_lock_together: [Shared];
    rule_s20_shared_lowest_limit_of_all_holders_applies: [Shared];
    rule_s20_shared_one_client_can_hold_several_permits: [Shared];
    rule_s19_max_waiters_does_not_count_requests_for_free_permits: [Shared, Queues];
    rule_s19_max_waiters_does_not_count_a_waiter_whose_turn_has_come: [Shared, Queues];
    rule_s20_shared_abandoned_permit_is_free_when_its_lease_ends: [Shared];
    rule_s20_shared_concurrent_readers_have_the_same_fence: [Shared, Fences];
    rule_s20_shared_inspect_and_force_release_include_every_holder: [Shared, List, Force];
    rule_s20_shared_inspect_omits_expired_holders: [Shared, Fences];
    rule_s20_shared_invalid_options_are_refused: [Shared];
    rule_s20_shared_lost_reply_does_not_take_a_second_permit: [Link, Shared];
    rule_s20_shared_permits_are_free_after_the_server_loses_its_data: [Server, Shared];
    rule_s20_shared_permits_survive_a_server_restart: [Server, Shared, Reconnect];
}

fn shared(test: &TestContext) -> LockOptions {
    test.options().lease(LONG).shared()
}

fn limit(test: &TestContext, count: u32) -> LockOptions {
    test.options().lease(LONG).limit(count)
}

async fn two_clients(test: &TestContext) -> Result<(TestClient, TestClient), Failure> {
    Ok((test.client("a").await?, test.client("b").await?))
}

async fn is_free(client: &TestClient, name: &str, options: LockOptions) -> Result<bool, Error> {
    match client.try_acquire(name, options).await? {
        TestAttempt::Acquired(guard) => Ok(guard.release().await.map(|_| true)?),
        TestAttempt::Held(_) => Ok(false),
    }
}

async fn rule_s20_shared_a_writer_waits_for_the_last_reader(test: TestContext) -> Outcome {
    let ((a, b), name) = (two_clients(&test).await?, test.name("n"));
    for fair in [false, true] {
        let first = a.acquire_free(&name, shared(&test)).await?;
        let second = b.acquire_free(&name, shared(&test)).await?;
        let writer = test.options().lease(LONG);
        let writer = if fair { writer.fair() } else { writer };
        let writing = b.acquire(&name, writer);
        let releasing = async {
            test.sleep(SOON).await;
            first.release().await?;
            test.sleep(SOON).await;
            assert!(second.held().is_held());
            let at = test.now();
            second.release().await?;
            Ok::<_, Error>(at)
        };
        let written = async {
            let guard = writing.await?;
            Ok::<_, Error>((guard, test.now()))
        };
        let (written, released) = tokio::join!(written, releasing);
        let ((guard, written), released) = (written?, released?);
        assert!(written >= released, "it did not wait");
        assert!(!is_free(&a, &name, shared(&test)).await?);
        assert_in_time!(guard.release().await?.confirmed);
        assert!(is_free(&a, &name, test.options()).await?);
    }
    Ok(())
}

async fn rule_s20_shared_new_readers_wait_behind_a_waiting_writer(test: TestContext) -> Outcome {
    let ((a, b), name) = (two_clients(&test).await?, test.name("n"));
    let (c, order) = (
        test.client("c").await?,
        Order::in_queue(a.locks(), name.clone()),
    );
    let first = a.acquire_free(&name, shared(&test)).await?;
    let writer = test.options().lease(LONG);
    let releasing = async {
        order.wait_until_started(&test, 2).await;
        // A new reader is refused, because a writer waits.
        assert!(!is_free(&a, &name, shared(&test)).await?);
        first.release().await.map_err(Error::from)
    };
    let (writing, reading, released) = tokio::join!(
        order.acquire_in_turn(&test, 1, (&b, writer), &name),
        order.acquire_in_turn(&test, 2, (&c, shared(&test)), &name),
        releasing
    );
    let releases = [writing?, reading?, released?];
    assert_eq!(order.numbers(), [1, 2]);
    assert_in_time!(releases.iter().all(|it| it.confirmed));
    Ok(())
}

async fn rule_s20_shared_waiting_readers_get_the_lock_together(test: TestContext) -> Outcome {
    let ((a, b), name) = (two_clients(&test).await?, test.name("n"));
    let writer = a.acquire_free(&name, test.options().lease(LONG)).await?;
    let read = |client: &TestClient| client.api.acquire(name.as_bytes(), shared(&test));
    let releasing = async {
        test.sleep(SOON).await;
        writer.release().await
    };
    let (one, two, three, four, released) =
        tokio::join!(read(&a), read(&b), read(&a), read(&b), releasing);
    assert_in_time!(released?.confirmed);
    // All readers hold the lock at the same time.
    let readers = [one?, two?, three?, four?];
    assert!(readers.iter().all(|reader| reader.held().is_held()));
    for reader in readers {
        assert_in_time!(reader.release().await?.confirmed);
    }
    Ok(())
}

async fn rule_s20_shared_lowest_limit_of_all_holders_applies(test: TestContext) -> Outcome {
    let ((a, b), name) = (two_clients(&test).await?, test.name("n"));
    let low = a.acquire_free(&name, limit(&test, 2)).await?;
    let high = b.acquire_free(&name, limit(&test, 5)).await?;
    for options in [limit(&test, 2), limit(&test, 5), shared(&test)] {
        assert!(!is_free(&a, &name, options).await?);
    }
    let waiting = b.acquire(&name, limit(&test, 2));
    let releasing = async {
        test.sleep(SOON).await;
        high.release().await
    };
    let (next, released) = tokio::join!(waiting, releasing);
    assert_in_time!(released?.confirmed);
    let next = next?;
    assert!(low.held().is_held() && !is_free(&a, &name, shared(&test)).await?);
    for guard in [low, next] {
        assert_in_time!(guard.release().await?.confirmed);
    }
    Ok(())
}

async fn rule_s20_shared_one_client_can_hold_several_permits(test: TestContext) -> Outcome {
    let ((a, b), name) = (two_clients(&test).await?, test.name("n"));
    let mut held = Vec::new();
    for _ in 0..3 {
        held.push(a.acquire_free(&name, limit(&test, 3).lease(LEASE)).await?);
    }
    assert!(!is_free(&a, &name, limit(&test, 3)).await?);
    // Each of them is renewed.
    test.sleep(LEASE * 3 / 2).await;
    for guard in &held {
        guard.held().check()?;
    }
    assert!(!is_free(&b, &name, limit(&test, 3)).await?);
    for guard in held {
        assert_in_time!(guard.release().await?.confirmed);
        assert!(is_free(&b, &name, limit(&test, 3)).await?);
    }
    Ok(())
}

async fn rule_s19_max_waiters_does_not_count_requests_for_free_permits(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let requests = (0..40).map(|_| client.acquire(&name, limit(&test, 50).max_waiters(10)));
    let permits = try_join_all(requests).await?;
    assert!(permits.iter().all(|permit| permit.held().is_held()));
    try_join_all(permits.into_iter().map(|permit| permit.release())).await?;
    Ok(())
}

async fn rule_s19_max_waiters_does_not_count_a_waiter_whose_turn_has_come(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    // Two tasks hold and one waits, so none may get `QueueFull`.
    let task = |_| async {
        for _ in 0..10 {
            let permit = client
                .acquire(&name, limit(&test, 2).max_waiters(1))
                .await?;
            test.sleep(Duration::from_millis(5)).await;
            assert_in_time!(permit.release().await?.confirmed);
        }
        Ok::<_, Error>(())
    };
    try_join_all((0..3).map(task)).await?;
    Ok(())
}

async fn rule_s20_shared_abandoned_permit_is_free_when_its_lease_ends(
    test: TestContext,
) -> Outcome {
    let ((a, b), name) = (two_clients(&test).await?, test.name("n"));
    let stays = a.acquire_free(&name, limit(&test, 2)).await?;
    let begun = test.now();
    b.acquire_free(&name, limit(&test, 2).lease(LEASE))
        .await?
        .abandon();
    assert!(!is_free(&b, &name, limit(&test, 2)).await?);
    let next = b.acquire(&name, limit(&test, 2)).await?;
    assert!(test.now() - begun >= LEASE);
    assert!(stays.held().is_held() && next.held().is_held());
    assert!(!is_free(&b, &name, limit(&test, 2)).await?);
    Ok(())
}

async fn rule_s20_shared_concurrent_readers_have_the_same_fence(test: TestContext) -> Outcome {
    let ((a, b), name) = (two_clients(&test).await?, test.name("n"));
    let fence = |guard: &Guard| guard.held().fence().ok_or("no fence");
    let writer = a.acquire_free(&name, test.options().fenced()).await?;
    let mut last = fence(&writer)?;
    writer.release().await?;
    for _ in 0..2 {
        let one = a.acquire_free(&name, shared(&test).fenced()).await?;
        let other = b.acquire_free(&name, shared(&test).fenced()).await?;
        assert_eq!(fence(&one)?, fence(&other)?);
        assert!(fence(&one)? > last);
        last = fence(&one)?;
        // The fence also stays after a renewal and a release.
        one.renew_now().await?;
        other.release().await?;
        let other = b.acquire_free(&name, shared(&test).fenced()).await?;
        assert_eq!(fence(&other)?, last);
        // A reader gets a new fence if the common one is not above its floor.
        let third = b
            .acquire_free(&name, shared(&test).fence_above(last))
            .await?;
        assert!(fence(&third)? > last);
        last = fence(&third)?;
        third.release().await?;
        one.release().await?;
        other.release().await?;
        let writer = b.acquire_free(&name, test.options().fenced()).await?;
        assert!(fence(&writer)? > last);
        last = fence(&writer)?;
        writer.release().await?;
    }
    Ok(())
}

async fn rule_s20_shared_inspect_and_force_release_include_every_holder(
    test: TestContext,
) -> Outcome {
    let ((a, b), name) = (two_clients(&test).await?, test.name("n"));
    let held = [
        a.acquire_free(&name, test.frequent_renewals().shared())
            .await?,
        b.acquire_free(&name, test.frequent_renewals().shared())
            .await?,
    ];
    // A token releases only its own holder.
    let third = a
        .acquire_free(&name, test.frequent_renewals().shared())
        .await?;
    let token = third.held().token().ok_or("no token")?;
    assert!(b.release_by_token(&name, &token).await?.is_some());
    assert_eq!(test.lost(&third).await?.cause, Cause::Forced);
    assert!(held.iter().all(|guard| guard.held().is_held()));
    let found = a.inspect(&name).await?.ok_or("nobody has it")?;
    // The labels are not compared, because in memory both holders have the same one.
    assert!(found.label.is_some());
    assert_eq!(found.others.len(), 1);
    let listed = b.list(&name).await?;
    assert_eq!(listed.names.len(), 1);
    assert!(a.force_release(&name).await?.is_some());
    for guard in &held {
        assert_eq!(test.lost(guard).await?.cause, Cause::Forced);
    }
    assert!(a.inspect(&name).await?.is_none());
    assert!(is_free(&b, &name, test.options()).await?);
    Ok(())
}

async fn rule_s20_shared_inspect_omits_expired_holders(test: TestContext) -> Outcome {
    let (client, name) = (test.client("a").await?, test.name("n"));
    let alive = client.acquire_free(&name, shared(&test).fenced()).await?;
    let _expiring = client
        .acquire_free(&name, test.short_lease().shared().no_renew())
        .await?;
    test.sleep(LEASE * 3 / 2).await;
    let found = client.inspect(&name).await?.ok_or("nobody has it")?;
    assert_eq!((found.others.len(), found.fence), (0, alive.held().fence()));
    Ok(())
}

async fn rule_s20_shared_invalid_options_are_refused(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let wrong = [
        (test.options().limit(0), ConfigError::ZeroLimit),
        (shared(&test).min_hold(SOON), ConfigError::SharedMinHold),
    ];
    for (options, expected) in wrong {
        match client.acquire(&test.name("n"), options).await.err() {
            Some(Error::Misconfigured(Reason::Config(error))) => assert_eq!(error, expected),
            other => return Err(format!("{other:?}").into()),
        }
    }
    Ok(())
}

async fn rule_s20_shared_lost_reply_does_not_take_a_second_permit(test: TestContext) -> Outcome {
    let ((a, b), name) = (two_clients(&test).await?, test.name("n"));
    a.inject_fault(NetworkFault::HoldReplies(true))?;
    let cutting = async {
        // The store executes the attempt, and the reply is lost with the connection.
        test.sleep(SOON).await;
        a.inject_fault(NetworkFault::Cut)?;
        a.inject_fault(NetworkFault::HoldReplies(false))
    };
    let (guard, cut) = tokio::join!(a.acquire(&name, limit(&test, 2)), cutting);
    cut?;
    let guard = guard?;
    let other = b.acquire_free(&name, limit(&test, 2)).await?;
    assert!(guard.held().is_held());
    assert!(!is_free(&b, &name, limit(&test, 2)).await?);
    other.release().await?;
    Ok(())
}

async fn rule_s20_shared_permits_are_free_after_the_server_loses_its_data(
    test: TestContext,
) -> Outcome {
    let ((a, b), name) = (two_clients(&test).await?, test.name("n"));
    let held = [
        a.acquire_free(&name, test.frequent_renewals().limit(2))
            .await?,
        b.acquire_free(&name, test.frequent_renewals().limit(2))
            .await?,
    ];
    test.server(ServerEvent::Restart { with_data: false })
        .await?;
    for guard in &held {
        test.lost(guard).await?;
    }
    let next = [
        a.acquire(&name, limit(&test, 2)).await?,
        b.acquire(&name, limit(&test, 2)).await?,
    ];
    assert!(!is_free(&a, &name, limit(&test, 2)).await?);
    drop(next);
    Ok(())
}

async fn rule_s20_shared_permits_survive_a_server_restart(test: TestContext) -> Outcome {
    let ((a, b), name) = (two_clients(&test).await?, test.name("n"));
    let held = [
        a.acquire_free(&name, test.restart_lease().limit(2)).await?,
        b.acquire_free(&name, test.restart_lease().limit(2)).await?,
    ];
    test.server(ServerEvent::Restart { with_data: true })
        .await?;
    let waits = limit(&test, 2).wait(Duration::from_secs(2));
    assert_matches!(
        wait_briefly(&test, &a, &name, waits).await,
        Err(Error::Taken { .. })
    );
    for guard in held {
        assert!(guard.held().is_held());
        assert_in_time!(guard.release().await?.confirmed);
    }
    Ok(())
}
