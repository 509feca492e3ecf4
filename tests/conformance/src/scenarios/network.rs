//! Connections that are cut, silent, slow or refused.

use std::assert_matches;
use std::time::Duration;

use tenure_client::{
    Cause, ConnectionFault, Error, Failure as ClientFailure, Reason, ReleaseError,
};
use tenure_support::assert_in_time;
use tenure_support::wait::out_of_time;

use super::scenarios;
use crate::backend::NetworkFault;
use crate::test_client::TestAttempt;
use crate::test_context::{LEASE, LONG, SOON};
use crate::{Failure, Need, Outcome, TestClient, TestContext};

scenarios! {
    rule_s7_lock_survives_a_lost_connection: [Keys, Link, Reconnect];
    rule_s7_all_locks_are_renewed_immediately_after_a_reconnect: [Link, Reconnect];
    rule_s5_acquire_succeeds_after_its_first_reply_is_lost: [Outsider, Link, OneRequest];
    rule_s5_lock_survives_a_lost_reply_to_its_renewal: [Keys, Link, Reconnect];
    rule_s5_release_succeeds_although_its_reply_is_lost: [Outsider, Link, Reconnect];
    rule_s5_force_release_with_a_lost_reply_reports_an_unknown_outcome: [Outsider, Link, Force, OneRequest];
    rule_s6_lock_dropped_during_an_outage_is_released_after_the_reconnect: [Outsider, Link];
    rule_s7_lock_survives_a_short_network_outage: [Outsider, Link];
    rule_s1_holder_learns_of_a_long_outage_before_its_key_expires: [Outsider, Link, Expiry];
    rule_s1_lock_is_lost_when_the_server_stays_unreachable: [Link, Reconnect];
    rule_s8_unanswered_release_returns_and_continues_in_the_background: [Outsider, Link];
    rule_s9_unanswered_try_acquire_fails_and_leaves_no_lock_behind: [Outsider, Link];
    rule_s9_no_lock_is_granted_when_replies_take_longer_than_the_lease: [Outsider, Link, OneRequest];
    lock_survives_a_slow_connection: [Link];
    replies_that_arrive_in_pieces_are_read_correctly: [Link];
    rule_s10_refused_connection_is_reported_as_unavailable: [Link];
    rule_s10_silent_server_is_reported_as_unavailable: [Link];
    rule_s10_server_that_goes_silent_is_reported_as_unavailable: [Link];
    request_made_before_the_server_starts_is_granted_once_it_runs: [Link];
    health_check_of_an_idle_client_follows_an_outage: [Link];
}

async fn rule_s7_lock_survives_a_lost_connection(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.short_lease()).await?;
    let (token, _) = test.read_key(&name)?.ok_or("there is no key")?;
    for cuts in 1..=4 {
        test.sleep(LEASE / 5).await;
        client.inject_fault(NetworkFault::Cut)?;
        test.hold_until(&guard, "a new connection", || {
            client.count("connected") > cuts
        })
        .await?;
    }
    test.sleep(LEASE).await;
    guard.held().check()?;
    assert_eq!(test.read_key(&name)?.map(|(token, _)| token), Some(token));
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s7_all_locks_are_renewed_immediately_after_a_reconnect(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    // Long enough that no regular renewal is due during the test.
    let options = || test.options().lease(LEASE * 40);
    let mut guards = Vec::new();
    for name in ["1", "2", "3"] {
        guards.push(client.acquire_free(&test.name(name), options()).await?);
    }
    client.inject_fault(NetworkFault::Cut)?;
    for name in ["renewed 1", "renewed 2", "renewed 3"] {
        test.until(name, || client.count(name) > 0).await?;
    }
    for guard in guards {
        assert_in_time!(guard.release().await?.confirmed);
    }
    Ok(())
}

async fn rule_s5_acquire_succeeds_after_its_first_reply_is_lost(test: TestContext) -> Outcome {
    for number in 0..4 {
        // A client that has just released a lock may be checking its session. The attempt would
        // then wait for that reply.
        let client = test.client("a").await?;
        let name = test.name(&number.to_string());
        // The attempt is executed, but its reply is lost.
        client.inject_fault(NetworkFault::HoldReplies(true))?;
        let acquiring = client.acquire(&name, test.short_lease());
        let cutting = async {
            test.until("the key", || test.is_taken(&name)).await?;
            client.inject_fault(NetworkFault::Cut)?;
            client.inject_fault(NetworkFault::HoldReplies(false))
        };
        let (guard, cut) = tokio::join!(acquiring, cutting);
        cut?;
        let guard = guard?;
        test.sleep(LEASE).await;
        guard.held().check()?;
        assert_in_time!(guard.release().await?.confirmed);
        assert_eq!(test.read_key(&name)?, None);
    }
    Ok(())
}

/// Connects a client that does not check for changes. On a store that executes one command at a
/// time, such a check would block the tested command.
async fn polling_client(test: &TestContext) -> Result<TestClient, Failure> {
    let client = test.client_with("a", |config| config.polling_only())?;
    client.ready().await?;
    Ok(client)
}

async fn rule_s5_lock_survives_a_lost_reply_to_its_renewal(test: TestContext) -> Outcome {
    let client = polling_client(&test).await?;
    let name = test.name("n");
    let guard = client
        .acquire_free(&name, test.options().lease(LEASE * 4))
        .await?;
    let token = test.token(&name);
    let remaining = || test.read_key(&name).ok()??.1;
    for _ in 0..3 {
        test.sleep(SOON).await;
        // The time that remains shrinks again after a renewal, but the later expiry lasts. The
        // clock is read so that a stall cannot feign a renewal. The margin covers rounding.
        let old_expiry = remaining().ok_or("the lock has no expiry")? + test.now() + SOON / 10;
        let valid = guard.held().remaining();
        client.inject_fault(NetworkFault::HoldReplies(true))?;
        let cutting = async {
            let is_renewed = || test.now() + remaining().unwrap_or_default() > old_expiry;
            test.until("the renewal", is_renewed).await?;
            // A renewal extends the validity only when its reply arrives.
            assert!(guard.held().remaining() <= valid);
            client.inject_fault(NetworkFault::Cut)?;
            client.inject_fault(NetworkFault::HoldReplies(false))
        };
        let (_, cut) = tokio::join!(guard.renew_now(), cutting);
        cut?;
        guard.held().check()?;
    }
    assert_eq!(test.token(&name), token);
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s5_release_succeeds_although_its_reply_is_lost(test: TestContext) -> Outcome {
    let client = polling_client(&test).await?;
    let name = test.name("n");
    // The command is executed without a reply, or does not arrive.
    for (fault, is_executed) in [
        (NetworkFault::HoldReplies as fn(bool) -> NetworkFault, true),
        (NetworkFault::Silent, false),
    ] {
        let guard = client
            .acquire(&name, test.options().lease(LEASE * 40))
            .await?;
        client.inject_fault(fault(true))?;
        let cutting = async {
            match is_executed {
                true => test.wait_until_free(&name).await?,
                false => test.sleep(SOON).await,
            }
            client.inject_fault(NetworkFault::Cut)?;
            client.inject_fault(fault(false))
        };
        let (released, cut) = tokio::join!(guard.release(), cutting);
        cut?;
        assert_in_time!(released?.confirmed);
        assert_eq!(test.read_key(&name)?, None);
    }
    Ok(())
}

async fn rule_s5_force_release_with_a_lost_reply_reports_an_unknown_outcome(
    test: TestContext,
) -> Outcome {
    let (holder, operator) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let guard = holder.acquire_free(&name, test.frequent_renewals()).await?;
    operator.inject_fault(NetworkFault::HoldReplies(true))?;
    let cutting = async {
        test.wait_until_free(&name).await?;
        operator.inject_fault(NetworkFault::Cut)?;
        operator.inject_fault(NetworkFault::HoldReplies(false))
    };
    let (removed, cut) = tokio::join!(operator.force_release(&name), cutting);
    cut?;
    // A repeated command would return `Ok(None)`. In the simulation, the first reply may still
    // arrive.
    let is_reported = matches!(removed, Err(Error::OutcomeUnknown(_)) | Ok(Some(_)));
    assert!(is_reported, "{removed:?}");
    assert_eq!(test.lost(&guard).await?.cause, Cause::Forced);
    // It is not sent again, so the next holder keeps the lock.
    let next = holder.acquire_free(&name, test.options()).await?;
    assert!(operator.inspect(&name).await?.is_some());
    next.renew_now().await?;
    assert_in_time!(next.release().await?.confirmed);
    Ok(())
}

async fn rule_s6_lock_dropped_during_an_outage_is_released_after_the_reconnect(
    test: TestContext,
) -> Outcome {
    // With threads, dropping a guard waits until the release has timed out.
    let client = test.client_with("a", |config| config.reply_timeout(LEASE / 2))?;
    client.ready().await?;
    let name = test.name("n");
    for _ in 0..4 {
        let guard = client
            .acquire_free(&name, test.options().lease(LEASE * 40))
            .await?;
        client.inject_fault(NetworkFault::Silent(true))?;
        drop(guard);
        client.inject_fault(NetworkFault::Cut)?;
        client.inject_fault(NetworkFault::Silent(false))?;
        test.wait_until_free(&name).await?;
    }
    Ok(())
}

async fn rule_s7_lock_survives_a_short_network_outage(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.short_lease()).await?;
    let token = test.token(&name);
    for _ in 0..3 {
        client.inject_fault(NetworkFault::Silent(true))?;
        test.sleep(LEASE / 4).await;
        guard.held().check()?;
        client.inject_fault(NetworkFault::Silent(false))?;
        test.sleep(LEASE / 2).await;
        guard.held().check()?;
    }
    assert_eq!(test.token(&name), token);
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s1_holder_learns_of_a_long_outage_before_its_key_expires(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    for outlasts_the_key in [false, true] {
        let guard = client.acquire_free(&name, test.short_lease()).await?;
        client.inject_fault(NetworkFault::Silent(true))?;
        let lost = test.lost(&guard).await?;
        assert!(
            test.is_taken(&name),
            "the key was gone before the loss was reported"
        );
        assert_matches!(lost.cause, Cause::Expired { .. }, "{lost:?}");
        let window = guard.held().stop_window(&lost);
        assert!(window < LEASE / 3, "{window:?}");
        assert!(!guard.held().is_held());
        if outlasts_the_key {
            test.wait_until_free(&name).await?;
        }
        client.inject_fault(NetworkFault::Silent(false))?;
        if outlasts_the_key {
            // A database may still apply the renewal that was in flight. No further renewal is
            // sent.
            test.sleep(LEASE / 2).await;
            test.wait_until_free(&name).await?;
        }
        assert_eq!(guard.release().await.err(), Some(ReleaseError::Lost(lost)));
        test.wait_until_free(&name).await?;
    }
    Ok(())
}

async fn rule_s1_lock_is_lost_when_the_server_stays_unreachable(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.short_lease()).await?;
    client.inject_fault(NetworkFault::Refused(true))?;
    client.inject_fault(NetworkFault::Cut)?;
    let lost = test.lost(&guard).await?;
    assert_matches!(lost.cause, Cause::Expired { .. }, "{lost:?}");
    assert!(!guard.held().is_held());
    drop(guard);
    // `close` waits at most until the key has expired.
    let closed = test.within(LONG, client.close()).await;
    Ok(closed.ok_or("it does not close")?)
}

async fn rule_s8_unanswered_release_returns_and_continues_in_the_background(
    test: TestContext,
) -> Outcome {
    let client = test.client_with("a", |config| {
        config.reply_timeout(LEASE / 2).connect_timeout(LEASE / 2)
    })?;
    client.ready().await?;
    let name = test.name("n");
    let lease = LEASE * 40;
    let guard = client
        .acquire_free(&name, test.options().lease(lease))
        .await?;
    client.inject_fault(NetworkFault::Silent(true))?;
    let began = test.now();
    let released = guard.release().await?;
    let took = test.now() - began;
    assert!(!released.confirmed);
    assert_in_time!(took < lease / 4, "{took:?}");
    client.inject_fault(NetworkFault::Silent(false))?;
    test.wait_until_free(&name).await
}

async fn rule_s9_unanswered_try_acquire_fails_and_leaves_no_lock_behind(
    test: TestContext,
) -> Outcome {
    let client = test.client_with("a", |config| {
        config.reply_timeout(LEASE / 2).connect_timeout(LEASE / 2)
    })?;
    client.ready().await?;
    let name = test.name("n");
    client.inject_fault(NetworkFault::HoldReplies(true))?;
    let tried = client
        .try_acquire(&name, test.options().lease(LEASE * 40))
        .await;
    assert_matches!(tried, Err(Error::Unavailable(_)));
    client.inject_fault(NetworkFault::HoldReplies(false))?;
    test.wait_until_free(&name).await
}

async fn rule_s9_no_lock_is_granted_when_replies_take_longer_than_the_lease(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    // A reply arrives when four fifths of the lease have passed, and so does the reply to its
    // renewal.
    client.inject_fault(NetworkFault::Slow(LEASE * 2 / 5))?;
    let tried = client
        .try_acquire(&name, test.short_lease())
        .await
        .map(drop);
    let waited = client.acquire(&name, test.short_lease()).await.map(drop);
    for outcome in [tried, waited] {
        let error = outcome.err().ok_or("it was granted")?;
        assert_matches!(error, Error::Unavailable(_));
        assert!(error.to_string().contains("longer lease"), "{error}");
    }
    client.inject_fault(NetworkFault::Slow(Duration::from_millis(1)))?;
    test.wait_until_free(&name).await
}

async fn lock_survives_a_slow_connection(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    client.inject_fault(NetworkFault::Slow(LEASE / 50))?;
    let guard = client.acquire_free(&name, test.short_lease()).await?;
    test.sleep(LEASE * 2).await;
    guard.held().check()?;
    assert_in_time!(guard.release().await?.confirmed);

    // A grant that arrives after more than half of the lease is renewed before the caller gets it.
    let client = polling_client(&test).await?;
    client.inject_fault(NetworkFault::HoldReplies(true))?;
    let restoring = async {
        test.sleep(LEASE * 3 / 5).await;
        let restored_at = test.now();
        client.inject_fault(NetworkFault::HoldReplies(false))?;
        Ok::<_, Failure>(restored_at)
    };
    let (guard, restored_at) =
        tokio::join!(client.acquire_free(&name, test.short_lease()), restoring);
    let restored_at = restored_at?;
    let guard = guard?;
    let remaining = guard.held().remaining();
    let valid_until = test.now() + remaining;
    assert_in_time!(valid_until > restored_at + LEASE / 2, "{remaining:?}");
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn replies_that_arrive_in_pieces_are_read_correctly(test: TestContext) -> Outcome {
    let (client, other) = (
        test.client_with("a", |config| config)?,
        test.client("b").await?,
    );
    let name = test.name("n");
    // Reconnect, so that the handshake also arrives in pieces.
    client.inject_fault(NetworkFault::InPieces(true))?;
    client.inject_fault(NetworkFault::Cut)?;
    let fenced = test.can(Need::Fences).then(|| test.options().fenced());
    let fair = test.can(Need::Queues).then(|| test.options().fair());
    for options in [Some(test.options()), fenced, fair].into_iter().flatten() {
        let guard = client.acquire(&name, options.clone()).await?;
        guard.renew_now().await?;
        let waiting = other.acquire(&name, options.clone());
        let (theirs, released) = tokio::join!(waiting, guard.release());
        assert_in_time!(released?.confirmed);
        let TestAttempt::Held(holder) = client.try_acquire(&name, options.clone()).await? else {
            return Err("it was granted twice".into());
        };
        test.assert_label(holder.label.as_deref(), "b");
        let waiting = client.acquire(&name, options);
        let (guard, released) = tokio::join!(waiting, theirs?.release());
        assert_in_time!(released?.confirmed && guard?.release().await?.confirmed);
    }
    assert_eq!(client.count("renewal failed n"), 0);
    Ok(())
}

async fn rule_s10_refused_connection_is_reported_as_unavailable(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    client.inject_fault(NetworkFault::Refused(true))?;
    client.inject_fault(NetworkFault::Cut)?;
    // Depending on when the reset arrives, connecting fails or the new connection is closed.
    assert_unavailable(&test, &client, |fault| {
        matches!(
            fault,
            ConnectionFault::ConnectFailed | ConnectionFault::Closed
        )
    })
    .await?;
    assert!(client.count("connect failed") > 0);
    client.inject_fault(NetworkFault::Refused(false))?;
    let guard = client.acquire(&test.name("n"), test.options()).await?;
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s10_silent_server_is_reported_as_unavailable(test: TestContext) -> Outcome {
    let silence = NetworkFault::Silent(true);
    let client = test.client_behind(silence, |config| config.connect_timeout(SOON))?;
    assert_unavailable(&test, &client, |fault| {
        fault == ConnectionFault::ConnectTimedOut
    })
    .await?;
    client.inject_fault(NetworkFault::Silent(false))?;
    let guard = client.acquire(&test.name("n"), test.options()).await?;
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

/// On some databases, a call logs in again by itself, and has its whole reply timeout for that.
async fn rule_s10_server_that_goes_silent_is_reported_as_unavailable(test: TestContext) -> Outcome {
    // A wait must end long before the reply timeout. A try can last until then.
    let waiter = test.client_with("a", |config| config.connect_timeout(SOON))?;
    let trier = test.client_with("b", |config| {
        config.connect_timeout(SOON).reply_timeout(LEASE * 2)
    })?;
    let clients = [&waiter, &trier];
    let name = test.name("n");
    for client in clients {
        // The short connect timeout can fail a login, so wait for a grant and not for `ready`.
        let guard = client.acquire(&name, test.options()).await?;
        assert_in_time!(guard.release().await?.confirmed);
    }
    // Leases on MySQL log in within a call only after an idle second.
    test.sleep(SOON * 4).await;

    for client in clients {
        client.inject_fault(NetworkFault::Silent(true))?;
        client.inject_fault(NetworkFault::Cut)?;
    }
    let began = test.now();
    let waited = waiter.acquire(&name, test.options().wait(SOON * 2)).await;
    let took = test.now() - began;
    assert!(took >= SOON * 2, "{took:?}");
    assert_in_time!(took < test.before_reply_timeout(SOON * 8), "{took:?}");
    let tried = trier.try_acquire(&name, test.options()).await;
    for outcome in [waited.map(drop), tried.map(drop)] {
        assert_matches!(outcome, Err(Error::Unavailable(_)));
    }

    for client in clients {
        client.inject_fault(NetworkFault::Silent(false))?;
        let guard = client.acquire(&test.name("other"), test.options()).await?;
        assert_in_time!(guard.release().await?.confirmed);
    }
    Ok(())
}

/// Checks that `acquire` fails with the expected fault after its whole wait, and that `try_acquire`
/// fails with it too.
async fn assert_unavailable(
    test: &TestContext,
    client: &TestClient,
    is_expected: impl Fn(ConnectionFault) -> bool,
) -> Outcome {
    let name = test.name("n");
    let began = test.now();
    let waited = client.acquire(&name, test.options().wait(SOON * 2)).await;
    assert!(test.now() - began >= SOON * 2);
    let tried = client.try_acquire(&name, test.options()).await;
    for outcome in [waited.map(drop), tried.map(drop)] {
        match outcome {
            Err(Error::Unavailable(Reason::Failure {
                failure: ClientFailure::Connection(fault),
                ..
            })) if is_expected(fault) || matches!(fault, ConnectionFault::Store(_)) => {}
            Err(Error::Unavailable(Reason::Failure {
                failure: ClientFailure::Connection(ConnectionFault::Closed),
                ..
            })) => return Err(out_of_time("no attempt has ended since the test's own cut")),
            other => return Err(format!("{other:?}").into()),
        }
    }
    Ok(())
}

async fn request_made_before_the_server_starts_is_granted_once_it_runs(
    test: TestContext,
) -> Outcome {
    let client = test.client_behind(NetworkFault::Refused(true), |config| config)?;
    let name = test.name("n");
    let waiting = client.acquire(&name, test.options());
    let accepting = async {
        test.until("no connection", || client.count("connect failed") > 0)
            .await?;
        client.inject_fault(NetworkFault::Refused(false))
    };
    let (guard, accepted) = tokio::join!(waiting, accepting);
    accepted?;
    assert_in_time!(guard?.release().await?.confirmed);
    Ok(())
}

async fn health_check_of_an_idle_client_follows_an_outage(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let locks = client.locks();
    let becomes_healthy = || async {
        while locks.health().await.is_err() {
            test.sleep(LEASE / 20).await;
        }
    };
    test.within(LONG, becomes_healthy())
        .await
        .ok_or("not healthy")?;
    for fault in [NetworkFault::Refused, NetworkFault::Silent] {
        client.inject_fault(fault(true))?;
        if matches!(fault(true), NetworkFault::Refused(_)) {
            client.inject_fault(NetworkFault::Cut)?;
        }
        let limit = test.before_reply_timeout(LEASE);
        let health = test.within(limit, locks.health()).await;
        assert_matches!(health, Some(Err(Error::Unavailable(_))));
        client.inject_fault(fault(false))?;
        test.within(LONG, becomes_healthy())
            .await
            .ok_or("not healthy again")?;
    }
    Ok(())
}
