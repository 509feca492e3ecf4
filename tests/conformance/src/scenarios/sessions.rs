//! Locks that end with their connection.

use std::assert_matches;

use tenure_client::{Cause, ReleaseError};
use tenure_support::assert_in_time;

use super::scenarios;
use crate::backend::{NetworkFault, ServerEvent};
use crate::test_context::{LEASE, LONG, SOON};
use crate::{Outcome, TestContext};

scenarios! {
    rule_s8_all_locks_of_a_session_are_lost_with_its_connection: [Session, Link];
    lock_of_a_dead_process_is_free_before_its_lease_ends: [Session, Link];
    idle_session_that_has_ended_is_replaced: [Session, Link];
    idle_session_outlives_the_lease_of_its_last_lock: [Session, Link];
    rule_s8_release_reports_a_loss_if_its_session_ends_first: [Session, Link];
    rule_s1_session_lock_is_lost_in_time_on_a_silent_network: [Session, Link];
    rule_s1_session_lock_is_lost_in_time_on_a_frozen_server: [Session, Server];
    rule_s6_lock_that_is_granted_to_a_cut_off_waiter_is_not_left_behind: [Session, Link];
}

async fn rule_s8_all_locks_of_a_session_are_lost_with_its_connection(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let (name, other) = (test.name("n"), test.name("m"));
    // No renewal is due during the test.
    let options = || test.options().lease(LONG * 20);
    for _ in 0..3 {
        let guards = [
            a.acquire(&name, options()).await?,
            a.acquire(&other, options()).await?,
        ];
        a.inject_fault(NetworkFault::Cut)?;
        for guard in &guards {
            assert_eq!(test.lost(guard).await?.cause, Cause::Gone);
        }
        // The client has a new session, but does not take the locks again.
        assert_eq!(a.inspect(&test.name("free")).await?, None);
        for name in [&name, &other] {
            assert_in_time!(b.acquire(name, options()).await?.release().await?.confirmed);
        }
        assert!(guards.iter().all(|guard| !guard.held().is_held()));
    }
    Ok(())
}

async fn lock_of_a_dead_process_is_free_before_its_lease_ends(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let options = test.options().lease(LONG * 20);
    let _guard = a.acquire_free(&name, options).await?;
    let dying = async {
        test.sleep(SOON).await;
        a.inject_fault(NetworkFault::Refused(true))?;
        a.inject_fault(NetworkFault::Cut)
    };
    let (next, died) = tokio::join!(b.acquire(&name, test.options()), dying);
    died?;
    assert_in_time!(next?.release().await?.confirmed);
    Ok(())
}

/// Some drivers notice the end of a connection only when they use it.
async fn idle_session_that_has_ended_is_replaced(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    for _ in 0..3 {
        let guard = client.acquire_free(&test.name("n"), test.options()).await?;
        assert_in_time!(guard.release().await?.confirmed);
        client.inject_fault(NetworkFault::Cut)?;
    }
    Ok(())
}

/// While a session holds locks, it can have an idle timeout of one lease.
async fn idle_session_outlives_the_lease_of_its_last_lock(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    client.inject_fault(NetworkFault::Refused(true))?;
    for pause in [LEASE * 2, SOON] {
        let guard = client
            .acquire_free(&test.name("n"), test.short_lease())
            .await?;
        assert_in_time!(guard.release().await?.confirmed);
        test.sleep(pause).await;
    }
    Ok(())
}

/// The client cannot know whether the session ended before the work did.
async fn rule_s8_release_reports_a_loss_if_its_session_ends_first(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let options = test.options().lease(LONG * 20);
    let guard = client.acquire_free(&name, options).await?;
    client.inject_fault(NetworkFault::Silent(true))?;
    let cutting = async {
        test.sleep(SOON).await;
        client.inject_fault(NetworkFault::Cut)?;
        client.inject_fault(NetworkFault::Silent(false))
    };
    let (released, cut) = tokio::join!(guard.release(), cutting);
    cut?;
    let is_lost = matches!(&released, Err(ReleaseError::Lost(lost)) if lost.cause == Cause::Gone);
    assert!(is_lost, "{released:?}");
    test.wait_until_free(&name).await
}

async fn rule_s1_session_lock_is_lost_in_time_on_a_silent_network(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let silence = |on| std::future::ready(client.inject_fault(NetworkFault::Silent(on)));
    assert_lost_in_time(&test, &client, silence).await
}

async fn rule_s1_session_lock_is_lost_in_time_on_a_frozen_server(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let freeze = |on| test.server(ServerEvent::Freeze(on));
    assert_lost_in_time(&test, &client, freeze).await
}

/// Checks that an outage ends a lock within its lease, and that every client can acquire the lock
/// afterwards.
async fn assert_lost_in_time<F: Future<Output = Outcome>>(
    test: &TestContext,
    client: &crate::TestClient,
    set_outage: impl Fn(bool) -> F,
) -> Outcome {
    let (other, name) = (test.client("b").await?, test.name("n"));
    let guard = client.acquire_free(&name, test.short_lease()).await?;
    set_outage(true).await?;
    let lost = test.lost_within(&guard, LEASE).await;
    set_outage(false).await?;
    let lost = lost.ok_or("no loss was reported within the lease")?;
    assert_matches!(lost.cause, Cause::Expired { .. }, "{lost:?}");
    // The guard of the lost lock still exists.
    for client in [&other, client] {
        let next = client.acquire(&name, test.options()).await?;
        assert_in_time!(next.release().await?.confirmed);
    }
    assert_eq!(guard.release().await.err(), Some(ReleaseError::Lost(lost)));
    test.wait_until_free(&name).await
}

/// A server can grant the lock to a waiting session, although its client has given up.
async fn rule_s6_lock_that_is_granted_to_a_cut_off_waiter_is_not_left_behind(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let options = || test.options().lease(LONG * 20);
    let guard = a.acquire_free(&name, options()).await?;
    let releasing = async {
        test.sleep(SOON).await;
        b.inject_fault(NetworkFault::HoldReplies(true))?;
        Ok::<_, crate::Failure>(guard.release().await?)
    };
    let (waited, released) = tokio::join!(b.acquire(&name, options().wait(SOON * 3)), releasing);
    let released = released?;
    assert!(waited.is_err(), "{waited:?}");
    assert_in_time!(released.confirmed);
    b.inject_fault(NetworkFault::HoldReplies(false))?;
    assert_in_time!(
        a.acquire(&name, options())
            .await?
            .release()
            .await?
            .confirmed
    );
    test.wait_until_free(&name).await
}
