//! The minimum hold time, and token rotation.

use std::assert_matches;
use std::time::Duration;

use tenure_client::{Error, RunError, Wait};
use tenure_support::assert_in_time;

use super::scenarios;
use crate::backend::NetworkFault;
use crate::test_client::{TestAttempt, Work};
use crate::test_context::{LEASE, LONG, LONG_LEASE, SOON};
use crate::{Need, Outcome, TestContext};

scenarios! {
    rule_s6_released_lock_stays_taken_until_its_minimum_hold_time_ends: [MinHold, List];
    rule_s6_dropped_lock_stays_taken_until_its_minimum_hold_time_ends: [MinHold];
    rule_s6_waiter_gets_the_lock_when_the_minimum_hold_time_ends: [MinHold];
    rule_s6_lock_of_a_closed_client_stays_taken_until_its_minimum_hold_time_ends: [Link, MinHold];
    rule_s6_run_keeps_the_lock_taken_until_its_minimum_hold_time_ends: [MinHold];
    rule_s6_lock_of_a_dead_holder_is_free_after_its_lease_not_its_minimum_hold_time: [Keys, Link, MinHold];
    rule_s6_release_after_the_minimum_hold_time_frees_the_lock_at_once: [MinHold];
    rule_s6_force_release_ends_the_minimum_hold_time: [MinHold, Force];
    assumption_a5_lock_with_rotating_tokens_is_renewed_and_released: [];
    assumption_a5_rotate_token_writes_a_new_token_at_each_renewal: [Keys];
}

/// Longer than the lease, so that only the release can keep the lock taken for this long.
const LONG_HOLD: Duration = LONG_LEASE.saturating_mul(2);

async fn rule_s6_released_lock_stays_taken_until_its_minimum_hold_time_ends(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let guard = a
        .acquire_free(&name, test.options().min_hold(LONG_HOLD))
        .await?;
    assert_in_time!(guard.release().await?.confirmed);
    let TestAttempt::Held(holder) = b.try_acquire(&name, test.options()).await? else {
        return Err("granted".into());
    };
    assert!(holder.released_early && holder.label.as_deref() == Some("a"));
    let found = b.inspect(&name).await?.ok_or("no holder")?;
    assert!(found.released_early && found.remaining > Some(LONG_LEASE));
    assert!(found.to_string().starts_with("last held by a"));
    let listed = b.list(&name).await?;
    assert!(listed.names.iter().all(|(_, found)| found.released_early));
    assert_eq!(listed.names.len(), 1);
    Ok(())
}

async fn rule_s6_dropped_lock_stays_taken_until_its_minimum_hold_time_ends(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    drop(
        a.acquire_free(&name, test.options().min_hold(LONG_HOLD))
            .await?,
    );
    // The release is sent in the background.
    let end = test.now() + LONG;
    loop {
        match b.try_acquire(&name, test.options()).await? {
            TestAttempt::Acquired(_) => return Err("granted".into()),
            TestAttempt::Held(holder) if holder.released_early => return Ok(()),
            TestAttempt::Held(_) => assert_in_time!(test.now() < end, "it is not released"),
        }
        test.sleep(SOON / 10).await;
    }
}

async fn rule_s6_waiter_gets_the_lock_when_the_minimum_hold_time_ends(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let options = || test.options().min_hold(LEASE * 2);
    let began = test.now();
    let guard = a.acquire_free(&name, options()).await?;
    assert_in_time!(guard.release().await?.confirmed);
    let guard = b.acquire(&name, options()).await?;
    let passed = test.now() - began;
    assert!(passed >= LEASE * 2 * 9 / 10, "{passed:?}");
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s6_lock_of_a_closed_client_stays_taken_until_its_minimum_hold_time_ends(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let guard = a
        .acquire_free(&name, test.options().min_hold(LONG_HOLD))
        .await?;
    let closing = a.close();
    drop(guard);
    closing.await;
    let TestAttempt::Held(holder) = b.try_acquire(&name, test.options()).await? else {
        return Err("granted".into());
    };
    assert!(holder.released_early);
    Ok(())
}

async fn rule_s6_run_keeps_the_lock_taken_until_its_minimum_hold_time_ends(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let options = test.options().min_hold(LONG_HOLD);
    let work: Work = Box::new(|held| Box::pin(async move { u32::from(held.is_held()) }));
    assert_eq!(a.run(&name, options.clone(), work).await, Ok(1));
    let work: Work = Box::new(|_| Box::pin(async { 2 }));
    match b.run(&name, options.wait(Wait::Now), work).await {
        Err(RunError::NotStarted(Error::Taken { holder })) => assert!(holder.released_early),
        Err(RunError::NotStarted(error)) => return Err(error.into()),
        other => return Err(format!("the second time: {other:?}").into()),
    }
    Ok(())
}

/// The placeholder is written by the release, which a dead holder never sends.
async fn rule_s6_lock_of_a_dead_holder_is_free_after_its_lease_not_its_minimum_hold_time(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let guard = a
        .acquire_free(&name, test.short_lease().min_hold(LONG_HOLD))
        .await?;
    // Neither renewals nor the release reach the server from now on.
    a.inject_fault(NetworkFault::Silent(true))?;
    let (_, left) = test.read_key(&name)?.ok_or("there is no key")?;
    assert!(left.is_some_and(|left| left <= LEASE), "{left:?}");
    let TestAttempt::Held(holder) = b.try_acquire(&name, test.options()).await? else {
        return Err("granted".into());
    };
    assert!(!holder.released_early);
    let next = b.acquire(&name, test.options()).await?;
    drop(guard);
    assert_in_time!(next.release().await?.confirmed);
    Ok(())
}

async fn rule_s6_release_after_the_minimum_hold_time_frees_the_lock_at_once(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let guard = a
        .acquire_free(&name, test.options().min_hold(LEASE / 4))
        .await?;
    test.sleep(LEASE / 2).await;
    assert_in_time!(guard.release().await?.confirmed);
    assert_matches!(
        b.try_acquire(&name, test.options()).await?,
        TestAttempt::Acquired(_)
    );
    Ok(())
}

async fn rule_s6_force_release_ends_the_minimum_hold_time(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let guard = a
        .acquire_free(&name, test.options().min_hold(LONG_HOLD))
        .await?;
    assert_in_time!(guard.release().await?.confirmed);
    let removed = b.force_release(&name).await?.ok_or("nothing")?;
    assert_eq!(removed.label.as_deref(), Some("a"));
    assert_matches!(
        b.try_acquire(&name, test.options()).await?,
        TestAttempt::Acquired(_)
    );
    Ok(())
}

async fn assumption_a5_lock_with_rotating_tokens_is_renewed_and_released(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    for fenced in [false, test.can(Need::Fences)] {
        let options = match fenced {
            true => test.short_lease().rotate_token().fenced(),
            false => test.short_lease().rotate_token(),
        };
        let guard = a.acquire_free(&name, options).await?;
        for _ in 0..4 {
            let renewals = a.count("renewed n");
            test.sleep(LEASE / 2).await;
            test.hold_until(&guard, "a renewal", || a.count("renewed n") > renewals)
                .await?;
        }
        assert_in_time!(guard.release().await?.confirmed);
        let tried = b.try_acquire(&name, test.options()).await?;
        let TestAttempt::Acquired(guard) = tried else {
            return Err("still taken".into());
        };
        assert_in_time!(guard.release().await?.confirmed);
    }
    Ok(())
}

async fn assumption_a5_rotate_token_writes_a_new_token_at_each_renewal(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client
        .acquire_free(&name, test.options().rotate_token())
        .await?;
    let mut seen = Vec::new();
    for _ in 0..4 {
        let (token, _) = test.read_key(&name)?.ok_or("there is no key")?;
        assert!(!seen.contains(&token), "a token was used twice");
        seen.push(token);
        guard.renew_now().await?;
        guard.held().check()?;
    }
    assert_in_time!(guard.release().await?.confirmed);
    test.wait_until_free(&name).await
}
