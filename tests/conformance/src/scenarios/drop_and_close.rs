//! Dropped guards and futures, abandoned locks, and closed clients.

use std::assert_matches;
use std::time::Duration;

use tenure_client::{Cause, Error, Wait};
use tenure_support::assert_in_time;

use super::{poll_once, scenarios, wait_briefly};
use crate::test_client::TestAttempt;
use crate::test_context::{LEASE, SOON};
use crate::{Need, Outcome, TestContext};

scenarios! {
    dropping_the_guard_releases_the_lock: [];
    rule_s6_dropping_the_guard_deletes_the_key: [Outsider];
    abandoned_lock_stays_taken_until_its_lease_ends: [];
    request_is_not_sent_before_its_future_is_polled: [];
    rule_s6_cancelled_request_does_not_block_the_lock: [];
    rule_s6_cancelled_request_leaves_no_key_behind: [Outsider];
    cancelled_request_leaves_the_queue: [];
    release_completes_after_its_future_is_dropped: [];
    closing_a_client_ends_its_locks_and_refuses_new_requests: [];
    closing_a_client_ends_its_waiting_requests: [];
    closing_a_client_waits_for_pending_releases: [];
    draining_refuses_requests_and_lets_holders_finish: [];
    dropping_one_of_several_client_handles_keeps_the_lock: [];
    the_guard_keeps_its_client_alive: [];
    rule_s6_request_that_timed_out_takes_no_lock_later: [Outsider];
    rule_s6_wait_that_is_cancelled_around_a_release_leaves_no_lock_behind: [];
}

async fn dropping_the_guard_releases_the_lock(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let guard = a
        .acquire_free(&name, test.options().lease(LEASE * 40))
        .await?;
    let held = guard.held();
    drop(guard);
    assert!(!held.is_held());
    // The wait is shorter than the lease, so an expiry cannot explain success.
    let guard = b.acquire(&name, test.options()).await?;
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s6_dropping_the_guard_deletes_the_key(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    drop(
        client
            .acquire_free(&name, test.options().lease(LEASE * 40))
            .await?,
    );
    test.wait_until_free(&name).await
}

async fn abandoned_lock_stays_taken_until_its_lease_ends(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let began = test.now();
    let guard = a.acquire_free(&name, test.short_lease()).await?;
    let held = guard.held();
    guard.abandon();
    assert!(!held.is_held());
    let guard = b.acquire(&name, test.options()).await?;
    let took = test.now() - began;
    assert!(
        took >= LEASE * 9 / 10,
        "the lock was free only {took:?} after the grant"
    );
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn request_is_not_sent_before_its_future_is_polled(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let locks = client.locks();
    let unpolled = locks.lock(&name).lease(test.lease()).acquire();
    assert_in_time!(
        client
            .acquire_free(&name, test.options())
            .await?
            .release()
            .await?
            .confirmed
    );
    drop(unpolled);
    let events = ["acquired n", "cancelled n"].map(|event| client.count(event));
    assert_eq!(events, [1, 0]);
    Ok(())
}

async fn rule_s6_cancelled_request_does_not_block_the_lock(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let locks = client.locks();
    for number in 0..20 {
        let name = test.name(&number.to_string());
        let request = locks.lock(&name).lease(LEASE * 40).wait(Wait::Forever);
        let mut acquiring = request.acquire();
        let _ = poll_once(&mut acquiring);
        if number % 2 == 0 {
            // The lock is granted, but the future is not polled again.
            let acquired = format!("acquired {number}");
            test.until(&acquired, || client.count(&acquired) > 0)
                .await?;
        } else {
            test.sleep(Duration::from_micros(number * 100)).await;
        }
        drop(acquiring);
        let guard = client.acquire(&name, test.options()).await?;
        assert_in_time!(guard.release().await?.confirmed);
    }
    Ok(())
}

async fn rule_s6_cancelled_request_leaves_no_key_behind(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let locks = client.locks();
    let mut names = Vec::new();
    for number in 0..20 {
        let name = test.name(&number.to_string());
        let mut acquiring = locks.lock(&name).lease(LEASE * 40).acquire();
        let _ = poll_once(&mut acquiring);
        test.sleep(Duration::from_micros(number * 100)).await;
        drop(acquiring);
        names.push(name);
    }
    // Commands on one connection are executed in order, so this waits for all earlier attempts.
    let last = test.name("last");
    assert_in_time!(
        client
            .acquire_free(&last, test.options())
            .await?
            .release()
            .await?
            .confirmed
    );
    for name in names {
        test.wait_until_free(&name).await?;
    }
    Ok(())
}

async fn cancelled_request_leaves_the_queue(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.options()).await?;
    let locks = client.locks();
    let mut first = locks.lock(&name).lease(test.lease()).acquire();
    assert!(poll_once(&mut first).is_pending());
    let second = client.acquire(&name, test.options());
    let token = test.token(&name);
    let leaving = async {
        test.sleep(SOON).await;
        drop(first);
        test.until("the cancellation", || client.count("cancelled n") == 1)
            .await?;
        guard.held().check()?;
        assert_eq!(test.token(&name), token);
        Ok::<_, crate::Failure>(guard.release().await?)
    };
    let (second, released) = tokio::join!(second, leaving);
    assert_in_time!(released?.confirmed);
    assert_in_time!(second?.release().await?.confirmed);
    Ok(())
}

async fn release_completes_after_its_future_is_dropped(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let locks = client.locks();
    for polled in [false, true] {
        let lock = locks.lock(&name).lease(LEASE * 40).acquire().await?;
        let mut releasing = lock.release();
        if polled {
            let _ = poll_once(&mut releasing);
        }
        drop(releasing);
        let guard = client.acquire(&name, test.options()).await?;
        assert_in_time!(guard.release().await?.confirmed);
    }
    Ok(())
}

async fn closing_a_client_ends_its_locks_and_refuses_new_requests(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.options()).await?;
    let closing = client.close();
    let losing = async {
        let lost = test.lost(&guard).await?;
        assert_eq!(lost.cause, Cause::Closed);
        assert!(!guard.held().is_held());
        drop(guard);
        Ok::<_, crate::Failure>(())
    };
    let ((), lost) = tokio::join!(closing, losing);
    lost?;
    let refused = client.try_acquire(&name, test.options()).await;
    assert_matches!(refused, Err(Error::Closed));
    let refused = client.acquire(&name, test.options()).await;
    assert_matches!(refused, Err(Error::Closed));
    // Closing again has no effect.
    client.close().await;
    Ok(())
}

async fn closing_a_client_ends_its_waiting_requests(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.options()).await?;
    // The lock stays taken until the request ends, so only `close` can end it.
    let waiting = async {
        let waited = client.acquire(&name, test.options()).await;
        drop(guard);
        waited.map(drop)
    };
    let closing = async {
        test.sleep(SOON).await;
        client.close().await;
    };
    let (waited, ()) = tokio::join!(waiting, closing);
    assert_matches!(waited, Err(Error::Closed));
    Ok(())
}

async fn closing_a_client_waits_for_pending_releases(test: TestContext) -> Outcome {
    let a = test.client("a").await?;
    let mut names = Vec::new();
    for number in 0..10 {
        let name = test.name(&number.to_string());
        drop(
            a.acquire_free(&name, test.options().lease(LEASE * 40))
                .await?,
        );
        names.push(name);
    }
    a.close().await;
    drop(a);
    if test.can(Need::Outsider) {
        for name in names {
            assert_eq!(test.read_key(&name)?, None);
        }
    }
    Ok(())
}

async fn dropping_one_of_several_client_handles_keeps_the_lock(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.short_lease()).await?;
    drop(client.locks());
    test.sleep(LEASE * 3 / 2).await;
    guard.held().check()?;
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn the_guard_keeps_its_client_alive(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let guard = a.acquire_free(&name, test.short_lease()).await?;
    let _connection = a.into_link();
    test.sleep(LEASE * 3 / 2).await;
    guard.held().check()?;
    assert_matches!(
        b.try_acquire(&name, test.options()).await?,
        TestAttempt::Held(_)
    );
    assert_in_time!(guard.release().await?.confirmed);
    assert_in_time!(
        b.acquire(&name, test.options())
            .await?
            .release()
            .await?
            .confirmed
    );
    Ok(())
}

async fn rule_s6_request_that_timed_out_takes_no_lock_later(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    test.put(&name, "somebody else's", Some(LEASE * 40))?;
    let waited = wait_briefly(&test, &client, &name, test.options().wait(SOON)).await;
    assert_matches!(waited, Err(Error::Taken { .. }));
    test.delete(&name)?;
    test.sleep(LEASE).await;
    assert_eq!(test.read_key(&name)?, None);
    Ok(())
}

/// The wait ends just before the release, just after it, or while the lock is handed over.
async fn rule_s6_wait_that_is_cancelled_around_a_release_leaves_no_lock_behind(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let options = || test.options().lease(LEASE * 40);
    // A client that holds a lock cannot simply end its session.
    for keeps_a_lock in [false, true] {
        let kept = match keeps_a_lock {
            true => Some(b.acquire_free(&test.name("kept"), options()).await?),
            false => None,
        };
        for turn in 0..6 {
            let name = test.name(&format!("{keeps_a_lock}{turn}"));
            let guard = a.acquire_free(&name, options()).await?;
            let mut waiting = b.locks().lock(&name).options(options()).acquire();
            assert!(poll_once(&mut waiting).is_pending());
            test.sleep(SOON / 4).await;
            let waiting = (turn > 1).then_some(waiting);
            assert_in_time!(guard.release().await?.confirmed);
            test.sleep(Duration::from_micros(turn / 4 * 500)).await;
            drop(waiting);
            assert_in_time!(
                a.acquire(&name, options())
                    .await?
                    .release()
                    .await?
                    .confirmed
            );
        }
        if let Some(kept) = kept {
            assert_in_time!(kept.release().await?.confirmed);
        }
    }
    Ok(())
}

async fn draining_refuses_requests_and_lets_holders_finish(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let [own, taken, free] = ["own", "taken", "free"].map(|name| test.name(name));
    let locks = a.locks();
    let request = |name| locks.lock(name).options(test.options().lease(LEASE * 40));
    let holder = request(&own).acquire().await?;
    let other = b
        .acquire_free(&taken, test.options().lease(LEASE * 40))
        .await?;
    let mut waiter = request(&taken).acquire();
    assert!(poll_once(&mut waiter).is_pending());

    let mut drain = Box::pin(locks.drain(LEASE * 40));
    assert_eq!(waiter.await.unwrap_err(), Error::Closed);
    assert_eq!(request(&free).acquire().await.unwrap_err(), Error::Closed);
    assert_eq!(locks.health().await, Err(Error::Closed));
    request(&free)
        .while_draining()
        .acquire()
        .await?
        .release()
        .await?;
    holder.renew_now().await?;
    assert!(poll_once(&mut drain).is_pending());

    drop((holder, other));
    let drained = drain.await;
    assert!(drained.finished && drained.released);
    if test.can(Need::Outsider) {
        test.wait_until_free(&own).await?;
        test.wait_until_free(&taken).await?;
    }
    Ok(())
}
