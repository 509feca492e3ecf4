//! Lost locks, and how their holders learn of the loss.

use std::assert_matches;
use std::time::Duration;

use tenure_client::{Cause, Error, ReleaseError, Warning};
use tenure_support::assert_in_time;

use super::scenarios;
use crate::test_context::{LEASE, LONG};
use crate::{Guard, Need, Outcome, TestClient, TestContext};

scenarios! {
    rule_s8_deleted_key_is_reported_to_the_holder: [Outsider];
    rule_s8_replaced_key_is_reported_to_the_holder_and_not_deleted: [Keys];
    key_that_becomes_a_list_is_reported_to_the_holder: [Keys, Types];
    rule_s8_loss_names_the_client_that_took_the_lock: [Keys];
    rule_s8_loss_wakes_every_task_that_awaits_it_and_is_reported_once: [Outsider];
    rule_s8_releasing_a_lost_lock_returns_an_error: [Outsider];
    rule_s4_lost_lock_is_not_renewed: [Keys];
    lock_can_be_acquired_again_after_it_was_lost: [Outsider];
    renew_now_reports_a_lost_lock: [Outsider];
}

/// Checks that the loss of the lock `n` is reported once, with the expected cause and label. Using
/// or releasing the lock must then fail.
async fn assert_lost(
    test: &TestContext,
    client: &TestClient,
    guard: Guard,
    expected: (Cause, Option<&str>),
) -> Outcome {
    let lost = test.lost(&guard).await?;
    assert_eq!((lost.cause, lost.by.as_deref()), expected);
    let held = guard.held();
    assert!(!held.is_held());
    assert_eq!(held.remaining(), Duration::ZERO);
    assert_eq!(held.check(), Err(Error::Lost(lost.clone())));
    // Longer than the renewal interval.
    test.sleep(LEASE / 2).await;
    assert_eq!(guard.release().await.err(), Some(ReleaseError::Lost(lost)));
    let ends = ["lost n", "released n", "dropped n"].map(|event| client.count(event));
    assert_eq!(ends, [1, 0, 0]);
    Ok(())
}

async fn rule_s8_deleted_key_is_reported_to_the_holder(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.frequent_renewals()).await?;
    test.delete(&name)?;
    assert_lost(&test, &client, guard, (Cause::Gone, None)).await?;
    assert_eq!(test.read_key(&name)?, None);
    Ok(())
}

async fn rule_s8_replaced_key_is_reported_to_the_holder_and_not_deleted(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.frequent_renewals()).await?;
    test.put(&name, "somebody else's", Some(LEASE * 20))?;
    assert_lost(&test, &client, guard, (Cause::Replaced, None)).await?;
    let (token, left) = test.read_key(&name)?.ok_or("it was deleted")?;
    assert_eq!(token, b"somebody else's");
    assert!(left.is_some_and(|left| left > LEASE * 10), "{left:?}");
    test.delete(&name)
}

async fn key_that_becomes_a_list_is_reported_to_the_holder(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.frequent_renewals()).await?;
    test.make_list(&name)?;
    assert_lost(&test, &client, guard, (Cause::Replaced, None)).await?;
    // The holder may release the lock before it has learned of the loss.
    test.delete(&name)?;
    let guard = client.acquire_free(&name, test.options()).await?;
    test.make_list(&name)?;
    let released = guard.release().await;
    assert_matches!(released, Err(ReleaseError::Lost(_)));
    let found = client.inspect(&name).await?.ok_or("it was deleted")?;
    assert_eq!(found.warnings, [Warning::NotAString, Warning::NeverExpires]);
    assert_eq!(client.count("disconnected"), 0);
    test.delete(&name)
}

async fn rule_s8_loss_names_the_client_that_took_the_lock(test: TestContext) -> Outcome {
    // With notifications, the holder could notice the deletion before the other client takes the
    // lock.
    let a = test.client_with("a", |config| config.polling_only())?;
    let b = test.client("b").await?;
    let name = test.name("n");
    let guard = a.acquire_free(&name, test.frequent_renewals()).await?;
    test.delete(&name)?;
    let other = b.acquire_free(&name, test.options()).await?;
    // On a busy machine, a renewal can come between these two steps.
    assert_in_time!(test.lost(&guard).await?.cause != Cause::Gone);
    assert_lost(&test, &a, guard, (Cause::Replaced, Some("b"))).await?;
    other.held().check()?;
    assert_in_time!(other.release().await?.confirmed);
    Ok(())
}

async fn rule_s8_loss_wakes_every_task_that_awaits_it_and_is_reported_once(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.frequent_renewals()).await?;
    let held = guard.held();
    let (one, two, three) = (held.lost(), held.lost(), guard.held());
    test.delete(&name)?;
    let all = async { tokio::join!(one, two, three.lost()) };
    let (one, two, three) = test
        .within(LONG, all)
        .await
        .ok_or("not every future completed")?;
    assert_eq!((&one, &two), (&three, &three));
    drop(guard);
    test.sleep(LEASE / 2).await;
    assert_eq!(client.count("lost n"), 1);
    Ok(())
}

async fn rule_s8_releasing_a_lost_lock_returns_an_error(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    for noticed in [false, true] {
        let guard = client.acquire_free(&name, test.frequent_renewals()).await?;
        test.delete(&name)?;
        if noticed {
            test.lost(&guard).await?;
        }
        match guard.release().await {
            Err(ReleaseError::Lost(lost)) if lost.cause == Cause::Gone => {}
            other => return Err(format!("{noticed}: {other:?}").into()),
        }
    }
    if !test.can(Need::Keys) {
        return Ok(());
    }
    let guard = client.acquire_free(&name, test.options()).await?;
    test.put(&name, "somebody else's", Some(LEASE * 20))?;
    let released = guard.release().await;
    assert_matches!(released, Err(ReleaseError::Lost(_)));
    assert_eq!(test.token(&name), Some(b"somebody else's".to_vec()));
    test.delete(&name)
}

async fn rule_s4_lost_lock_is_not_renewed(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.frequent_renewals()).await?;
    let (token, _) = test.read_key(&name)?.ok_or("there is no key")?;
    test.delete(&name)?;
    test.lost(&guard).await?;
    // The key is not renewed even if the same token comes back, for example from a replica.
    test.put(&name, std::str::from_utf8(&token)?, Some(LEASE))?;
    let renewals = client.count("renewed n");
    test.sleep(LEASE * 3 / 2).await;
    assert_eq!(test.read_key(&name)?, None);
    assert_eq!(client.count("renewed n"), renewals);
    assert!(!guard.held().is_held());
    Ok(())
}

async fn lock_can_be_acquired_again_after_it_was_lost(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let lost = client.acquire_free(&name, test.short_lease()).await?;
    test.delete(&name)?;
    test.lost(&lost).await?;
    // The guard of the lost lock still exists.
    let guard = client.acquire(&name, test.short_lease()).await?;
    test.sleep(LEASE * 3 / 2).await;
    guard.held().check()?;
    drop(lost);
    test.sleep(LEASE / 2).await;
    guard.held().check()?;
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn renew_now_reports_a_lost_lock(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let lease = LEASE * 40;
    let guard = client
        .acquire_free(&name, test.options().lease(lease))
        .await?;
    test.delete(&name)?;
    // Long before a renewal is due.
    let renewed = test.within(lease / 10, guard.renew_now()).await;
    match renewed.ok_or("renew_now did not complete")? {
        Err(Error::Lost(lost)) if lost.cause == Cause::Gone => Ok(()),
        other => Err(format!("{other:?}").into()),
    }
}
