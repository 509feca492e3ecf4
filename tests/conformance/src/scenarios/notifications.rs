//! The store notifies waiters and holders, so they do not have to poll.

use std::pin::pin;
use std::time::Duration;

use tenure_client::{Cause, LockOptions};
use tenure_support::{assert_in_time, out_of_time};

use super::scenarios;
use crate::backend::{NetworkFault, ServerEvent};
use crate::test_context::{LONG, LONG_LEASE, SOON};
use crate::{Failure, Guard, Need, Outcome, TestClient, TestContext};

scenarios! {
    rule_s9_release_wakes_the_next_waiter: [];
    rule_s9_idle_waiter_does_not_poll_and_is_woken: [Quiet];
    rule_s9_deleting_the_key_wakes_a_waiter: [Push, Outsider];
    rule_s9_flushing_the_server_wakes_a_waiter: [Push, Server];
    rule_s9_waiter_is_woken_after_several_reconnects: [Push, Outsider, Link];
    rule_s9_waiter_gets_a_lock_that_was_freed_while_it_was_disconnected: [Outsider, Link];
    rule_s9_every_waiter_gets_its_turn: [];
    rule_s9_waiter_without_notifications_gets_the_lock_by_polling: [Outsider];
    holder_learns_of_a_deleted_key_before_the_next_renewal: [Push, Outsider];
    holder_learns_of_a_replaced_key_before_the_next_renewal: [Push, Keys];
    holder_learns_of_a_deleted_key_after_a_renewal_and_a_reconnect: [Push, Outsider, Link, Reconnect];
}

/// In the simulation too, no lock is renewed or expires before a scenario times out.
fn long_lease(test: &TestContext) -> LockOptions {
    test.options().lease(LONG_LEASE).wait(LONG)
}

/// Waits for a lock, and fails if nothing wakes the waiter.
async fn woken(test: &TestContext, client: &TestClient, name: &str) -> Result<Guard, Failure> {
    // The last attempt of a wait would find the lock free.
    let options = long_lease(test).wait(Duration::from_hours(1));
    // So would the attempt that renews a watch, which etcd and Kubernetes make after 20 s.
    let limit = Duration::from_secs(15);
    match test.within(limit, client.acquire(name, options)).await {
        Some(guard) => Ok(guard?),
        None => Err(out_of_time("nothing woke the waiter")),
    }
}

/// Turns off the poll for lost notifications. A waiter without a subscription still polls, so only
/// [`until_idle`] shows that a notification has woken it.
async fn client_without_polling(test: &TestContext, label: &str) -> Result<TestClient, Failure> {
    let client = test.client_with(label, |config| {
        let config = config.keep_place_for(LONG_LEASE);
        config.max_poll_interval(Duration::MAX)
    })?;
    client.ready().await?;
    Ok(client)
}

/// Waits until a client has sent nothing for longer than the longest pause between two polls.
async fn until_idle(test: &TestContext, client: &TestClient) -> Outcome {
    if !test.can(Need::Quiet) {
        test.sleep(SOON * 3).await;
        return Ok(());
    }
    let traffic = || client.link.traffic().expect("the link counts");
    for _ in 0..10 {
        let before = traffic();
        test.sleep(Duration::from_millis(1_100)).await;
        if traffic() == before {
            return Ok(());
        }
    }
    Err(out_of_time("the waiter keeps polling"))
}

async fn rule_s9_release_wakes_the_next_waiter(test: TestContext) -> Outcome {
    let (a, b) = (
        client_without_polling(&test, "a").await?,
        client_without_polling(&test, "b").await?,
    );
    let name = test.name("n");
    let mut guard = a.acquire_free(&name, long_lease(&test)).await?;
    for turn in 0..20 {
        let (from, to) = if turn % 2 == 0 { (&a, &b) } else { (&b, &a) };
        let held = guard.held();
        let releasing = async {
            // Release sometimes before the other client's first attempt, and sometimes after it.
            test.sleep(SOON / 40 * (turn % 5)).await;
            guard.release().await
        };
        let (next, released) = tokio::join!(woken(&test, to, &name), releasing);
        assert_in_time!(released?.confirmed, "{turn}");
        assert!(!held.is_held());
        guard = next?;
        assert_eq!(from.count("lost n"), 0);
    }
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s9_idle_waiter_does_not_poll_and_is_woken(test: TestContext) -> Outcome {
    let holder = test.client("a").await?;
    let waiter = client_without_polling(&test, "b").await?;
    let plain = long_lease(&test);
    let fair = long_lease(&test).waiter_lease(LONG_LEASE);
    let mut kinds = vec![plain.clone()];
    kinds.extend(test.can(Need::Queues).then(|| fair.clone()));
    kinds.extend(test.can(Need::Shared).then(|| fair.shared()));

    for (number, options) in kinds.into_iter().enumerate() {
        let name = test.name(&number.to_string());
        let guard = holder.acquire_free(&name, plain.clone()).await?;
        let waiting = waiter.acquire(&name, options.wait(Duration::from_hours(1)));
        let mut waiting = pin!(waiting);
        tokio::select! { biased;
            _ = &mut waiting => return Err("the wait has ended beside the holder".into()),
            idle = until_idle(&test, &waiter) => idle?,
        }

        assert_in_time!(guard.release().await?.confirmed);
        let next = test.within(Duration::from_secs(10), waiting).await;
        let next = next.ok_or_else(|| out_of_time("nothing woke the waiter"))?;
        assert_in_time!(next?.release().await?.confirmed);
    }
    Ok(())
}

async fn rule_s9_deleting_the_key_wakes_a_waiter(test: TestContext) -> Outcome {
    let client = client_without_polling(&test, "a").await?;
    let name = test.name("n");
    for _ in 0..5 {
        test.put(&name, "theirs", Some(LONG_LEASE))?;
        let deleting = async {
            until_idle(&test, &client).await?;
            test.delete(&name)
        };
        let (guard, deleted) = tokio::join!(woken(&test, &client, &name), deleting);
        deleted?;
        assert_in_time!(guard?.release().await?.confirmed);
    }
    Ok(())
}

async fn rule_s9_flushing_the_server_wakes_a_waiter(test: TestContext) -> Outcome {
    let client = client_without_polling(&test, "a").await?;
    let name = test.name("n");
    test.put(&name, "theirs", Some(LONG_LEASE))?;
    let flushing = async {
        until_idle(&test, &client).await?;
        test.server(ServerEvent::Flush).await
    };
    let (guard, flushed) = tokio::join!(woken(&test, &client, &name), flushing);
    flushed?;
    match guard?.release().await {
        // The flush ends all sessions in turn, so it can reach the waiter's after the grant.
        Err(tenure_client::ReleaseError::Lost(_)) if test.can(Need::Session) => {}
        released => assert_in_time!(released?.confirmed),
    }
    Ok(())
}

async fn rule_s9_waiter_is_woken_after_several_reconnects(test: TestContext) -> Outcome {
    let client = client_without_polling(&test, "a").await?;
    let name = test.name("n");
    test.put(&name, "theirs", Some(LONG_LEASE))?;
    let meanwhile = async {
        for _ in 0..3 {
            test.sleep(SOON).await;
            client.inject_fault(NetworkFault::Cut)?;
        }
        until_idle(&test, &client).await?;
        test.delete(&name)
    };
    let (guard, done) = tokio::join!(woken(&test, &client, &name), meanwhile);
    done?;
    assert_in_time!(guard?.release().await?.confirmed);
    Ok(())
}

async fn rule_s9_waiter_gets_a_lock_that_was_freed_while_it_was_disconnected(
    test: TestContext,
) -> Outcome {
    let client = client_without_polling(&test, "a").await?;
    let name = test.name("n");
    test.put(&name, "theirs", Some(LONG_LEASE))?;
    let meanwhile = async {
        test.sleep(SOON).await;
        client.inject_fault(NetworkFault::Refused(true))?;
        client.inject_fault(NetworkFault::Cut)?;
        test.delete(&name)?;
        test.sleep(SOON).await;
        client.inject_fault(NetworkFault::Refused(false))
    };
    let (guard, done) = tokio::join!(woken(&test, &client, &name), meanwhile);
    done?;
    assert_in_time!(guard?.release().await?.confirmed);
    Ok(())
}

async fn rule_s9_every_waiter_gets_its_turn(test: TestContext) -> Outcome {
    let mut clients = Vec::new();
    for label in ["a", "b", "c"] {
        clients.push(client_without_polling(&test, label).await?);
    }
    let name = test.name("n");
    let guard = clients[0].acquire_free(&name, long_lease(&test)).await?;
    let turn = |at: usize| {
        let client = &clients[at % clients.len()];
        let waiting = woken(&test, client, &name);
        async move { Ok::<_, Failure>(waiting.await?.release().await?) }
    };
    let releasing = async {
        test.sleep(SOON).await;
        Ok(guard.release().await?)
    };
    let turns = tokio::join!(
        turn(0),
        turn(1),
        turn(2),
        turn(3),
        turn(4),
        turn(5),
        releasing
    );
    let (a, b, c, d, e, f, g) = turns;
    for turn in [a, b, c, d, e, f, g] {
        assert_in_time!(turn?.confirmed);
    }
    Ok(())
}

async fn rule_s9_waiter_without_notifications_gets_the_lock_by_polling(
    test: TestContext,
) -> Outcome {
    let client = test.client_with("a", |config| config.polling_only())?;
    client.ready().await?;
    let name = test.name("n");
    test.put(&name, "theirs", Some(LONG_LEASE))?;
    let deleting = async {
        test.sleep(SOON).await;
        test.delete(&name)
    };
    let (guard, deleted) = tokio::join!(woken(&test, &client, &name), deleting);
    deleted?;
    assert_in_time!(guard?.release().await?.confirmed);
    Ok(())
}

async fn holder_learns_of_a_deleted_key_before_the_next_renewal(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    for options in [long_lease(&test), long_lease(&test).no_renew()] {
        let guard = client.acquire_free(&name, options).await?;
        test.delete(&name)?;
        let lost = test
            .lost_within(&guard, LONG)
            .await
            .ok_or("no loss was reported")?;
        assert_eq!(lost.cause, Cause::Gone);
        assert_eq!(client.count("renewed n"), 0);
    }
    Ok(())
}

async fn holder_learns_of_a_replaced_key_before_the_next_renewal(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, long_lease(&test)).await?;
    test.put(&name, "theirs", Some(LONG_LEASE))?;
    let lost = test
        .lost_within(&guard, LONG)
        .await
        .ok_or("no loss was reported")?;
    assert_eq!((lost.cause, lost.by), (Cause::Replaced, None));
    test.delete(&name)
}

async fn holder_learns_of_a_deleted_key_after_a_renewal_and_a_reconnect(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, long_lease(&test)).await?;
    guard.renew_now().await?;
    client.inject_fault(NetworkFault::Cut)?;
    test.sleep(SOON * 3).await;
    guard.renew_now().await?;
    test.delete(&name)?;
    let lost = test
        .lost_within(&guard, LONG)
        .await
        .ok_or("no loss was reported")?;
    assert_eq!(lost.cause, Cause::Gone);
    Ok(())
}
