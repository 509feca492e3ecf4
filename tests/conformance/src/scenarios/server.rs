//! Servers that restart, lose their data, or refuse commands.

use std::assert_matches;

use tenure_client::{Cause, Config, Error, ReleaseError};
use tenure_support::assert_in_time;

use super::scenarios;
use crate::backend::ServerEvent;
use crate::test_context::{LEASE, LONG, LONG_LEASE, SOON};
use crate::{Outcome, TestContext};

scenarios! {
    lock_survives_a_server_restart_that_keeps_the_data: [Server, Reconnect];
    lock_is_reported_lost_after_a_server_restart_without_data: [Server];
    locks_are_reported_lost_after_the_server_is_flushed: [Server];
    waiter_gets_the_lock_after_a_server_restart: [Server];
    waiter_gets_the_lock_after_the_server_was_frozen: [Server, Reconnect];
    scripts_missing_on_the_server_are_sent_again: [Redis];
    rule_s7_lock_survives_a_server_that_refuses_commands_for_a_short_time: [Server, Keys];
    rule_s1_lock_is_lost_when_the_server_refuses_its_renewals: [Server, Keys];
    rule_s7_lock_is_renewed_while_the_server_is_out_of_memory: [Redis];
    rule_s10_temporary_server_error_is_retried_and_named_on_timeout: [Server, Keys];
    rule_s6_lock_is_released_while_the_server_is_out_of_memory: [Redis];
}

async fn lock_survives_a_server_restart_that_keeps_the_data(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.restart_lease()).await?;
    let token = test.token(&name);
    test.server(ServerEvent::Restart { with_data: true })
        .await?;
    let before = client.count("renewed n");
    test.hold_until(&guard, "a renewal", || client.count("renewed n") > before)
        .await?;
    assert_eq!(test.token(&name), token);
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn lock_is_reported_lost_after_a_server_restart_without_data(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.restart_lease()).await?;
    test.server(ServerEvent::Restart { with_data: false })
        .await?;
    let lost = test.lost(&guard).await?;
    assert_eq!((lost.cause, lost.by.as_deref()), (Cause::Gone, None));
    assert_eq!(guard.release().await.err(), Some(ReleaseError::Lost(lost)));
    assert_eq!(test.read_key(&name)?, None);
    let guard = client.acquire(&name, test.options()).await?;
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn locks_are_reported_lost_after_the_server_is_flushed(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let (one, two) = (test.name("1"), test.name("2"));
    let first = client.acquire_free(&one, test.frequent_renewals()).await?;
    let second = client.acquire_free(&two, test.frequent_renewals()).await?;
    test.server(ServerEvent::Flush).await?;
    assert_eq!(test.lost(&first).await?.cause, Cause::Gone);
    assert_eq!(test.lost(&second).await?.cause, Cause::Gone);
    // Longer than the renewal interval.
    test.sleep(LEASE / 2).await;
    assert_eq!((test.read_key(&one)?, test.read_key(&two)?), (None, None));
    Ok(())
}

async fn waiter_gets_the_lock_after_a_server_restart(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    for with_data in [true, false] {
        // On Redis, a waiter that finds the key missing honours the holder's lease. If the server
        // has not told it that lease before the restart, it honours its own.
        let options = || test.options().lease(LEASE * 3);
        let guard = a.acquire_free(&name, options()).await?;
        let waiting = b.acquire(&name, options().wait(LONG * 2));
        let restarting = async {
            test.sleep(SOON).await;
            test.server(ServerEvent::Restart { with_data }).await?;
            // Without its data, the server has no holder left.
            if with_data {
                drop(guard.release().await);
            }
            Ok::<_, crate::Failure>(())
        };
        let (next, restarted) = tokio::join!(waiting, restarting);
        restarted?;
        assert_in_time!(next?.release().await?.confirmed);
    }
    Ok(())
}

async fn waiter_gets_the_lock_after_the_server_was_frozen(test: TestContext) -> Outcome {
    let short_timeouts = |config: Config| config.reply_timeout(SOON).connect_timeout(SOON);
    // The first client creates the tables of a database, which can take longer than `SOON`.
    let b = test.client("b").await?;
    let a = test.client_with("a", short_timeouts)?;
    a.ready().await?;
    let (name, other) = (test.name("n"), test.name("m"));
    let guard = a
        .acquire_free(&other, test.options().lease(LONG_LEASE))
        .await?;
    let freezing = async {
        test.sleep(SOON).await;
        test.server(ServerEvent::Freeze(true)).await
    };
    let waiting = b.acquire(&other, test.options().wait(SOON * 4));
    let (waited, frozen) = tokio::join!(waiting, freezing);
    frozen?;
    // The last reply named the holder, so this request reports `Taken`. The next one gets no
    // reply at all, and reports `Unavailable`.
    match waited {
        Err(Error::Taken { holder }) => assert_eq!(holder.label.as_deref(), Some("a")),
        other => return Err(format!("{other:?}").into()),
    }
    let waited = a.acquire(&name, test.short_lease().wait(SOON * 2)).await;
    assert_matches!(waited, Err(Error::Unavailable(_)));
    let thawing = async {
        // The first command times out, and a new connection gets no reply either.
        let failed = a.count("connect failed");
        test.until("no connection", || a.count("connect failed") > failed)
            .await?;
        test.server(ServerEvent::Freeze(false)).await
    };
    let (next, thawed) = tokio::join!(a.acquire(&name, test.short_lease()), thawing);
    thawed?;
    let next = next?;
    // The commands that timed out are executed now, and must change nothing.
    let token = test.token(&name);
    test.sleep(LEASE).await;
    next.held().check()?;
    assert_eq!(test.token(&name), token);
    assert_in_time!(next.release().await?.confirmed && guard.release().await?.confirmed);
    test.sleep(SOON).await;
    assert_eq!(test.read_key(&name)?, None);
    Ok(())
}

async fn scripts_missing_on_the_server_are_sent_again(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    for _ in 0..3 {
        // Every server needs a script for a fence.
        let guard = client
            .acquire_free(&name, test.frequent_renewals().fenced())
            .await?;
        let renewals = client.count("renewed n");
        test.server(ServerEvent::ForgetScripts).await?;
        test.until("a renewal", || client.count("renewed n") > renewals)
            .await?;
        test.server(ServerEvent::ForgetScripts).await?;
        assert_in_time!(guard.release().await?.confirmed);
        assert_eq!(test.read_key(&name)?, None);
    }
    assert_eq!(client.count("renewal failed n"), 0);
    Ok(())
}

async fn rule_s7_lock_survives_a_server_that_refuses_commands_for_a_short_time(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    for (fault, _) in test.refusals() {
        // The fault is much shorter than the lease, but a renewal is due during it.
        let guard = client
            .acquire_free(&name, test.options().lease(LEASE * 2))
            .await?;
        let token = test.token(&name);
        test.server(fault(true)).await?;
        test.sleep(LEASE / 2).await;
        test.server(fault(false)).await?;
        let renewals = client.count("renewed n");
        test.hold_until(&guard, "a renewal", || client.count("renewed n") > renewals)
            .await?;
        assert_eq!(test.token(&name), token);
        assert_in_time!(guard.release().await?.confirmed);
    }
    Ok(())
}

async fn rule_s1_lock_is_lost_when_the_server_refuses_its_renewals(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    // The last refusal in each list affects only writes, so the test can still read the key.
    let (fault, _) = test.refusals().last().ok_or("it refuses nothing")?;
    let guard = client.acquire_free(&name, test.short_lease()).await?;
    test.server(fault(true)).await?;
    let lost = test.lost(&guard).await?;
    assert!(
        test.is_taken(&name),
        "the key was gone before the loss was reported"
    );
    assert_matches!(lost.cause, Cause::Expired { .. }, "{lost:?}");
    assert!(guard.held().stop_window(&lost) < LEASE / 3);
    assert!(client.count("renewal failed n") > 0);
    // The release is refused too, so the key has to expire.
    drop(guard);
    test.wait_until_free(&name).await?;
    test.server(fault(false)).await?;
    let guard = client.acquire(&name, test.options()).await?;
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s7_lock_is_renewed_while_the_server_is_out_of_memory(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.short_lease()).await?;
    let token = test.token(&name);
    test.server(ServerEvent::OutOfMemory(true)).await?;
    test.sleep(LEASE * 3 / 2).await;
    guard.held().check()?;
    assert_eq!(test.token(&name), token);
    assert_eq!(client.count("renewal failed n"), 0);
    test.server(ServerEvent::OutOfMemory(false)).await?;
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s10_temporary_server_error_is_retried_and_named_on_timeout(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    for (fault, word) in test.refusals() {
        test.server(fault(true)).await?;
        let tried = client.try_acquire(&name, test.options()).await.map(drop);
        let began = test.now();
        let options = test.options().wait(SOON * 2);
        let waited = client.acquire(&name, options).await.map(drop);
        assert!(test.now() - began >= SOON * 2);
        for outcome in [tried, waited] {
            let error = outcome.err().ok_or("it was granted")?;
            assert_matches!(error, Error::Unavailable(_));
            assert!(
                error.is_retryable() && error.to_string().contains(word),
                "{error}"
            );
        }
        let recovering = async {
            test.sleep(SOON).await;
            test.server(fault(false)).await
        };
        let (guard, recovered) = tokio::join!(client.acquire(&name, test.options()), recovering);
        recovered?;
        assert_in_time!(guard?.release().await?.confirmed);
    }
    Ok(())
}

async fn rule_s6_lock_is_released_while_the_server_is_out_of_memory(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client
        .acquire_free(&name, test.options().lease(LONG_LEASE))
        .await?;
    test.server(ServerEvent::OutOfMemory(true)).await?;
    assert_in_time!(guard.release().await?.confirmed);
    assert_eq!(test.read_key(&name)?, None);
    test.server(ServerEvent::OutOfMemory(false)).await
}
