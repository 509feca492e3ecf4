//! The commands for operators: `inspect`, `list`, `force_release` and `release_by_token`.

use std::time::{Duration, SystemTime};

use tenure_client::{Cause, Error, LockOptions, ReleaseError, Warning};
use tenure_support::assert_in_time;
use tenure_support::wait::out_of_time;

use super::scenarios;
use crate::backend::NetworkFault;
use crate::test_client::TestClient;
use crate::test_context::{LONG, SOON};
use crate::{Failure, Need, Outcome, TestContext};

scenarios! {
    inspect_shows_the_holder_the_start_and_the_remaining_time: [];
    held_since_does_not_include_the_wait: [];
    inspect_warns_about_keys_that_tenure_did_not_write: [Keys];
    list_returns_all_locks_with_a_prefix: [List];
    list_omits_keys_without_a_valid_lock_name: [Keys, List];
    rule_s8_force_release_wakes_a_waiter_and_tells_the_holder_who_did_it: [Force, Notice];
    rule_s8_client_can_force_release_its_own_lock: [Force];
    rule_s8_release_by_token_frees_the_lock_and_notifies_the_holder: [Force];
    rule_s3_token_releases_only_the_lock_it_was_issued_for: [Force];
    force_release_of_a_free_lock_does_nothing: [];
    force_release_deletes_keys_that_tenure_did_not_write: [Keys, Force];
    cancelled_queries_do_not_affect_the_lock: [];
    rule_s11_inspect_list_and_force_release_refuse_invalid_names: [];
    inspect_and_list_wait_until_the_client_reconnects: [Link, List, Reconnect];
    rule_s17_closed_client_refuses_inspect_and_force_release: [];
}

async fn inspect_shows_the_holder_the_start_and_the_remaining_time(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    assert_eq!(b.inspect(&name).await?, None);
    let guard = a.acquire_free(&name, test.options().lease(LONG)).await?;
    let found = b.inspect(&name).await?.ok_or("no holder")?;
    test.assert_label(found.label.as_deref(), "a");
    assert_eq!(found.warnings, []);
    // The server knows only which session holds a session lock. The holder's own client knows the
    // rest.
    let found = match test.can(Need::Session) {
        true => {
            assert_eq!((found.since, found.remaining), (None, None));
            a.inspect(&name).await?.ok_or("no holder")?
        }
        false => found,
    };
    assert!(found.since.is_some());
    let left = found.remaining.ok_or("no expiry")?;
    assert!(left > LONG / 2 && left <= LONG, "{left:?}");
    let text = found.to_string();
    assert!(text.starts_with("held by a since "), "{text}");
    // `inspect` does not affect the lock.
    guard.held().check()?;
    assert_in_time!(guard.release().await?.confirmed);
    assert_eq!(b.inspect(&name).await?, None);
    Ok(())
}

async fn inspect_warns_about_keys_that_tenure_did_not_write(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    test.put(&name, "somebody else's", Some(LONG))?;
    let found = client.inspect(&name).await?.ok_or("no holder")?;
    assert_eq!(found.warnings, [Warning::ForeignValue]);
    assert!(found.label.is_none() && found.remaining.is_some());
    assert!(!found.to_string().contains("somebody else's"));
    test.put(&name, "somebody else's", None)?;
    let found = client.inspect(&name).await?.ok_or("no holder")?;
    assert_eq!(
        found.warnings,
        [Warning::ForeignValue, Warning::NeverExpires]
    );
    assert_eq!(found.remaining, None);
    if test.can(Need::Types) {
        test.make_list(&name)?;
        let found = client.inspect(&name).await?.ok_or("no holder")?;
        assert_eq!(found.warnings, [Warning::NotAString, Warning::NeverExpires]);
    }
    test.delete(&name)
}

async fn list_returns_all_locks_with_a_prefix(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let mut guards = Vec::new();
    let mut expected = Vec::new();
    for at in 0..130 {
        // These names need escaping.
        let name = test.name(&format!("{{{at}}}%*"));
        guards.push(a.acquire_free(&name, test.options().lease(LONG)).await?);
        expected.push(name.into_bytes());
    }
    expected.sort();
    let listed = b.list(&test.name("")).await?;
    assert!(!listed.more);
    let (names, found): (Vec<_>, Vec<_>) = listed.names.into_iter().unzip();
    assert_eq!(
        names.iter().map(|name| name.to_vec()).collect::<Vec<_>>(),
        expected
    );
    assert!(
        found
            .iter()
            .all(|found| found.label.as_deref() == Some("a"))
    );
    let listed = b.list(&test.name("{12")).await?;
    // 12, and 120 to 129.
    assert_eq!(listed.names.len(), 11);
    drop(guards);
    let empty = async {
        while !b.list(&test.name("")).await?.names.is_empty() {
            test.sleep(SOON / 10).await;
        }
        Ok::<_, Error>(())
    };
    Ok(test
        .within(LONG / 2, empty)
        .await
        .ok_or("some are left")??)
}

async fn list_omits_keys_without_a_valid_lock_name(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let guard = client
        .acquire_free(&test.name("n"), test.options().lease(LONG))
        .await?;
    let invalid = [
        test.name("%zz"),
        test.name("{"),
        format!("{{lock:{}}}:forced", test.name("n")),
    ];
    for name in &invalid {
        test.put(name, "x", Some(LONG))?;
    }
    test.put(&test.name("theirs"), "x", Some(LONG))?;
    let listed = client.list(&test.name("")).await?;
    let names: Vec<_> = listed.names.iter().map(|(name, _)| name.to_vec()).collect();
    assert_eq!(
        names,
        [test.name("n"), test.name("theirs")].map(String::into_bytes)
    );
    for name in &invalid {
        test.delete(name)?;
    }
    test.delete(&test.name("theirs"))?;
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s8_force_release_wakes_a_waiter_and_tells_the_holder_who_did_it(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let operator = test.client("operator").await?;
    let name = test.name("n");
    // In memory, all clients are clones of the first one and have its label.
    let by = match test.can(Need::Outsider) {
        true => "operator",
        false => "a",
    };
    let lease = LONG * 6;
    let guard = a.acquire_free(&name, test.options().lease(lease)).await?;
    let options = test.options().lease(lease);
    let waiting = b.acquire(&name, options);
    let forcing = async {
        test.sleep(SOON).await;
        let removed = operator.force_release(&name).await?.ok_or("it was free")?;
        assert_eq!(removed.label.as_deref(), Some("a"));
        assert_eq!(removed.warning, None);
        let began = test.now();
        let lost = test.lost(&guard).await?;
        assert_eq!((lost.cause, lost.by.as_deref()), (Cause::Forced, Some(by)));
        assert!(!guard.held().is_held());
        // Long before a renewal is due.
        let took = test.now() - began;
        assert_in_time!(took < lease / 10, "{took:?}");
        Ok::<_, crate::Failure>(())
    };
    let (next, forced) = tokio::join!(waiting, forcing);
    forced?;
    let next = next?;
    match guard.release().await {
        Err(ReleaseError::Lost(lost)) => assert_eq!(lost.cause, Cause::Forced),
        other => return Err(format!("{other:?}").into()),
    }
    next.held().check()?;
    // The holder may release the lock before it has learned of the loss.
    assert!(operator.force_release(&name).await?.is_some());
    match next.release().await {
        Err(ReleaseError::Lost(lost)) => assert_eq!(lost.cause, Cause::Forced),
        other => return Err(format!("{other:?}").into()),
    }
    Ok(())
}

async fn rule_s8_client_can_force_release_its_own_lock(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    for _ in 0..2 {
        let guard = client
            .acquire_free(&name, test.options().lease(LONG * 6))
            .await?;
        assert!(client.force_release(&name).await?.is_some());
        let lost = test.lost(&guard).await?;
        assert_eq!((lost.cause, lost.by.as_deref()), (Cause::Forced, Some("a")));
        assert_eq!(client.inspect(&name).await?, None);
    }
    assert_eq!(client.count("lost n"), 2);
    Ok(())
}

async fn rule_s8_release_by_token_frees_the_lock_and_notifies_the_holder(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let options = || test.options().lease(LONG);
    let mut kinds = vec![options()];
    kinds.extend(test.can(Need::Fences).then(|| options().fenced()));
    kinds.extend(test.can(Need::Queues).then(|| options().fair()));
    for options in kinds {
        let guard = a.acquire_free(&name, options).await?;
        let token = guard.held().token().ok_or("no token")?;
        let removed = b
            .release_by_token(&name, &token)
            .await?
            .ok_or("no holder")?;
        assert_eq!(removed.label.as_deref(), Some("a"));
        guard.held().renew_now().await.unwrap_err();
        let lost = guard.held().lost().await;
        assert_eq!(lost.cause, Cause::Forced);
        assert_eq!(
            lost.by.as_deref(),
            Some(if test.can(Need::Outsider) { "b" } else { "a" })
        );
        assert!(guard.held().token().is_none());
        drop(guard);
        assert!(b.inspect(&name).await?.is_none());
    }
    let guard = a.acquire_free(&name, options().rotate_token()).await?;
    assert!(guard.held().token().is_none());
    guard.release().await?;
    Ok(())
}

async fn rule_s3_token_releases_only_the_lock_it_was_issued_for(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let (name, other) = (test.name("n"), test.name("m"));
    let options = || test.options().lease(LONG);
    let old = a.acquire_free(&name, options()).await?;
    let token = old.held().token().ok_or("no token")?;
    old.release().await?;
    assert!(b.release_by_token(&name, &token).await?.is_none());
    // A token releases neither a later lock of the same client, nor a lock with another name.
    let (next, other_guard) = (
        a.acquire_free(&name, options()).await?,
        a.acquire_free(&other, options()).await?,
    );
    assert!(b.release_by_token(&name, &token).await?.is_none());
    assert!(
        b.release_by_token(&other, &next.held().token().ok_or("no token")?)
            .await?
            .is_none()
    );
    next.held().renew_now().await?;
    other_guard.held().renew_now().await?;
    assert_in_time!(next.release().await?.confirmed && other_guard.release().await?.confirmed);
    assert!(b.inspect(&name).await?.is_none());
    Ok(())
}

async fn force_release_of_a_free_lock_does_nothing(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    assert_eq!(client.force_release(&name).await?, None);
    let guard = client.acquire_free(&name, test.options()).await?;
    assert_in_time!(guard.release().await?.confirmed);
    assert_eq!(client.force_release(&name).await?, None);
    Ok(())
}

async fn force_release_deletes_keys_that_tenure_did_not_write(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    test.put(&name, "somebody else's", None)?;
    let removed = client.force_release(&name).await?.ok_or("it was free")?;
    assert_eq!(
        (removed.label, removed.warning),
        (None, Some(Warning::ForeignValue))
    );
    if test.can(Need::Types) {
        test.make_list(&name)?;
        let removed = client.force_release(&name).await?.ok_or("it was free")?;
        assert_eq!(removed.warning, Some(Warning::NotAString));
    }
    let guard = client.acquire_free(&name, test.options()).await?;
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn cancelled_queries_do_not_affect_the_lock(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client
        .acquire_free(&name, test.options().lease(LONG))
        .await?;
    let locks = client.locks();
    // A future that is never polled sends nothing.
    drop(locks.force_release(&name));
    for _ in 0..20 {
        tokio::select! { biased;
            _ = locks.inspect(&name) => {}
            () = std::future::ready(()) => {}
        }
        tokio::select! { biased;
            _ = locks.list("") => {}
            () = std::future::ready(()) => {}
        }
    }
    assert!(client.inspect(&name).await?.is_some());
    guard.held().check()?;
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s11_inspect_list_and_force_release_refuse_invalid_names(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    for name in ["", &"n".repeat(1_025)] {
        let refused = |error| matches!(error, Error::Misconfigured(_));
        assert!(client.inspect(name).await.is_err_and(refused));
        assert!(client.force_release(name).await.is_err_and(refused));
        assert_eq!(
            client.list(name).await.is_err_and(refused),
            !name.is_empty() || !test.can(Need::List)
        );
    }
    Ok(())
}

async fn inspect_and_list_wait_until_the_client_reconnects(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client
        .acquire_free(&name, test.options().lease(LONG))
        .await?;
    client.inject_fault(NetworkFault::Refused(true))?;
    client.inject_fault(NetworkFault::Cut)?;
    let healing = async {
        test.sleep(SOON).await;
        client.inject_fault(NetworkFault::Refused(false))
    };
    let prefix = test.name("");
    let querying = async { tokio::join!(client.inspect(&name), client.list(&prefix)) };
    let ((found, listed), healed) = tokio::join!(querying, healing);
    healed?;
    assert!(found?.is_some());
    assert_eq!(listed?.names.len(), 1);
    guard.held().check()?;
    drop(guard.release().await);
    Ok(())
}

async fn rule_s17_closed_client_refuses_inspect_and_force_release(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let querying = client.locks().inspect(&name);
    client.close().await;
    assert_eq!(querying.await, Err(Error::Closed));
    assert_eq!(client.force_release(&name).await, Err(Error::Closed));
    Ok(())
}

async fn held_since_does_not_include_the_wait(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let plain = test.options().lease(LONG).wait(LONG);
    let check = |name, holder, options| check_held_since(&test, name, [holder, &b], options);
    tokio::try_join!(
        check("plain", &a, plain.clone()),
        check("local", &b, plain.clone())
    )?;
    if test.can(Need::Queues) {
        tokio::try_join!(
            check("fair", &a, plain.clone().fair()),
            check("shared", &a, plain.limit(1))
        )?;
    }
    Ok(())
}

async fn check_held_since(
    test: &TestContext,
    name: &str,
    clients: [&TestClient; 2],
    options: LockOptions,
) -> Outcome {
    // The time is that of the granted attempt. A stall can hold an early attempt back until the
    // release, but a client that counts its wait is too early in every round.
    let rounds = if test.is_simulated() { 1 } else { 3 };
    let mut times = Vec::new();
    for _ in 0..rounds {
        let [first, second] = hand_over(test, &test.name(name), clients, options.clone()).await?;
        if second >= first + HOLD / 2 {
            return Ok(());
        }
        times.push([first, second]);
    }
    Err(out_of_time(format!("{name}: {times:?}")))
}

/// How long the first holder in [`hand_over`] keeps the second one waiting.
const HOLD: Duration = Duration::from_millis(400);

/// Passes a lock to a waiter. Returns since when each of the two has held it, as `inspect` says.
async fn hand_over(
    test: &TestContext,
    name: &str,
    [holder, waiter]: [&TestClient; 2],
    options: LockOptions,
) -> Result<[SystemTime; 2], Failure> {
    let first = holder.acquire(name, options.clone()).await?;
    let before = holder.inspect(name).await?.and_then(|it| it.since);
    let (second, released) = tokio::join!(waiter.acquire(name, options), async {
        test.sleep(HOLD).await;
        first.release().await
    });
    released?;
    let second = second?;
    let since = waiter.inspect(name).await?.and_then(|it| it.since);
    assert_in_time!(second.release().await?.confirmed);
    Ok([before.ok_or("no time")?, since.ok_or("no time")?])
}
