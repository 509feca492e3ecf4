//! Fences, which increase from each holder to the next.

use std::assert_matches;

use tenure_client::{ConfigError, Error, Failure as ClientFailure, FenceFault, Reason};
use tenure_support::assert_in_time;

use super::scenarios;
use crate::backend::{NetworkFault, ServerEvent};
use crate::test_client::{Guard, TestAttempt, TestClient};
use crate::test_context::LONG;
use crate::{Failure, Outcome, TestContext};

scenarios! {
    rule_s14_each_holder_has_a_higher_fence: [Fences];
    rule_s14_lock_has_no_fence_unless_requested: [];
    rule_s14_fenced_and_unfenced_holders_exclude_each_other: [Fences];
    rule_s14_inspect_shows_the_fence_of_the_holder: [Fences, List];
    rule_s14_renewals_do_not_change_the_fence: [Fences];
    rule_s14_fence_above_sets_a_lower_bound_for_the_fence: [Fences];
    rule_s14_fence_above_refuses_a_value_far_in_the_future: [Fences];
    rule_s14_retry_after_a_lost_reply_gets_a_new_fence: [Keys, Link, Fences];
    rule_s14_fences_keep_growing_after_the_server_loses_its_data: [Server, Fences];
}

async fn acquire_fenced(
    client: &TestClient,
    test: &TestContext,
    name: &str,
) -> Result<(Guard, u64), Failure> {
    let guard = client.acquire(name, test.options().fenced()).await?;
    let fence = guard.held().fence().ok_or("no fence")?;
    Ok((guard, fence))
}

async fn rule_s14_each_holder_has_a_higher_fence(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let mut last = 0;
    for round in 0..10 {
        let client = if round % 2 == 0 { &a } else { &b };
        let options = match round {
            0 => test.short_lease(),
            _ => test.options(),
        };
        let guard = client.acquire(&name, options.fenced()).await?;
        let fence = guard.held().fence().ok_or("no fence")?;
        assert!(fence > last, "{fence} after {last}");
        last = fence;
        match round % 3 {
            // The key expires.
            0 if round < 3 => guard.abandon(),
            1 => drop(guard),
            _ => _ = guard.release().await?,
        }
    }
    assert!(last < 1 << 53);
    Ok(())
}

async fn rule_s14_lock_has_no_fence_unless_requested(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let guard = client.acquire_free(&test.name("n"), test.options()).await?;
    assert_eq!(guard.held().fence(), None);
    Ok(())
}

async fn rule_s14_fenced_and_unfenced_holders_exclude_each_other(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    for (first, second) in [(true, false), (false, true), (true, true)] {
        let options = |fenced| match fenced {
            true => test.options().lease(LONG).fenced(),
            false => test.options().lease(LONG),
        };
        let guard = a.acquire_free(&name, options(first)).await?;
        match b.try_acquire(&name, options(second)).await? {
            TestAttempt::Held(holder) => assert_eq!(holder.label.as_deref(), Some("a")),
            TestAttempt::Acquired(_) => return Err("held twice".into()),
        }
        let waiting = b.acquire(&name, options(second));
        let (released, guard) = tokio::join!(guard.release(), waiting);
        assert_in_time!(released?.confirmed);
        let guard = guard?;
        assert_eq!(guard.held().fence().is_some(), second);
        assert_in_time!(guard.release().await?.confirmed);
    }
    Ok(())
}

async fn rule_s14_inspect_shows_the_fence_of_the_holder(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let (guard, fence) = acquire_fenced(&a, &test, &name).await?;
    let found = b.inspect(&name).await?.ok_or("no holder")?;
    assert_eq!(found.fence, Some(fence));
    assert!(found.to_string().contains(&fence.to_string()));
    let listed = b.list(&name).await?;
    assert_eq!(listed.names[0].1.fence, Some(fence));
    assert_eq!(listed.names.len(), 1);
    assert_in_time!(guard.release().await?.confirmed);
    // The counter still exists, but it does not belong to this holder.
    let _guard = a.acquire_free(&name, test.options()).await?;
    let found = b.inspect(&name).await?.ok_or("no holder")?;
    assert_eq!(found.fence, None);
    Ok(())
}

async fn rule_s14_renewals_do_not_change_the_fence(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let (guard, fence) = acquire_fenced(&client, &test, &name).await?;
    for _ in 0..3 {
        guard.renew_now().await?;
    }
    assert_eq!(guard.held().fence(), Some(fence));
    let held = guard.held().clone();
    assert_in_time!(guard.release().await?.confirmed);
    // The fence is still available after the release.
    assert_eq!(held.fence(), Some(fence));
    let (_guard, next) = acquire_fenced(&client, &test, &name).await?;
    assert!(next > fence);
    Ok(())
}

async fn rule_s14_fence_above_sets_a_lower_bound_for_the_fence(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let (guard, fence) = acquire_fenced(&client, &test, &name).await?;
    drop(guard);
    // One hour ahead of the clock.
    let floor = fence + 3_600_000_000;
    let guard = client
        .acquire(&name, test.options().fence_above(floor))
        .await?;
    assert_eq!(guard.held().fence(), Some(floor + 1));
    drop(guard);
    let (_guard, next) = acquire_fenced(&client, &test, &name).await?;
    assert_eq!(next, floor + 2);
    Ok(())
}

async fn rule_s14_fence_above_refuses_a_value_far_in_the_future(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let (guard, fence) = acquire_fenced(&client, &test, &name).await?;
    assert_in_time!(guard.release().await?.confirmed);
    let far = fence + 2 * 86_400_000_000;
    let refused = client.acquire(&name, test.options().fence_above(far)).await;
    let Err(Error::Misconfigured(Reason::Failure { failure, .. })) = &refused else {
        return Err(format!("{:?}", refused.map(drop)).into());
    };
    assert_eq!(
        *failure,
        ClientFailure::Fence(FenceFault::FenceAboveTooHigh)
    );
    let refused = client
        .acquire(&name, test.options().fence_above(1 << 53))
        .await;
    assert_matches!(
        refused,
        Err(Error::Misconfigured(Reason::Config(
            ConfigError::FenceAbove(_)
        )))
    );
    // The refused requests have left no key, and have not raised the counter.
    assert_eq!(test.token(&name), None);
    let (_guard, next) = acquire_fenced(&client, &test, &name).await?;
    assert!(next > fence && next < far);
    Ok(())
}

async fn rule_s14_retry_after_a_lost_reply_gets_a_new_fence(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let counter = format!("{{lock:{name}}}:fence");
    // The attempt is executed, but its reply is lost.
    client.inject_fault(NetworkFault::HoldReplies(true))?;
    let acquiring = acquire_fenced(&client, &test, &name);
    let cutting = async {
        test.until("the key", || test.is_taken(&name)).await?;
        let (first_fence, _) = test.read_key(&counter)?.ok_or("no counter")?;
        client.inject_fault(NetworkFault::Cut)?;
        client.inject_fault(NetworkFault::HoldReplies(false))?;
        Ok::<_, Failure>(first_fence)
    };
    let (taken, first_fence) = tokio::join!(acquiring, cutting);
    let (_guard, fence) = taken?;
    let first_fence: u64 = String::from_utf8(first_fence?)?.parse()?;
    // In the simulation, the reply may already be in flight. Then the first attempt succeeds with
    // its own fence.
    let (token, _) = test.read_key(&name)?.ok_or("no key")?;
    match token.ends_with(b".1") {
        true => assert_eq!(fence, first_fence),
        false => assert!(fence > first_fence, "{fence} after {first_fence}"),
    }
    Ok(())
}

async fn rule_s14_fences_keep_growing_after_the_server_loses_its_data(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let (guard, before) = acquire_fenced(&client, &test, &name).await?;
    assert_in_time!(guard.release().await?.confirmed);
    test.server(ServerEvent::Flush).await?;
    let (guard, flushed) = acquire_fenced(&client, &test, &name).await?;
    assert!(flushed > before);
    assert_in_time!(guard.release().await?.confirmed);
    test.server(ServerEvent::Restart { with_data: false })
        .await?;
    let (_guard, restarted) = acquire_fenced(&client, &test, &name).await?;
    assert!(restarted > flushed);
    Ok(())
}
