//! Work that runs once, and its stored results.

use std::assert_matches;
use std::future::pending;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tenure_client::internal::{Claim, Plan};
use tenure_client::once::{MAX_RESULT_SIZE, NoResult, Origin, Period, Value};
use tenure_client::{Error, Locks};
use tenure_support::assert_in_time;
use tenure_support::wait::out_of_time;
use tokio::sync::Notify;

use super::scenarios;
use crate::backend::{NetworkFault, ServerEvent};
use crate::test_context::{LEASE, LONG, SOON};
use crate::{Need, Outcome, TestContext};

scenarios! {
    once_rule_1_concurrent_callers_share_one_run: [Once];
    once_rule_13_one_waiter_takes_over_after_an_error_or_a_cancellation: [Once];
    once_rule_2_silent_runner_is_replaced_after_its_lease: [Once, Link];
    once_rule_3_runner_that_was_replaced_cannot_store_its_result: [Once];
    once_rule_11_work_does_not_run_again_if_its_result_cannot_be_returned: [Once];
    stored_result_is_no_lock_and_ends_when_it_expires_or_is_forgotten: [Once];
    at_most_once_runs_again_only_after_its_own_error: [Once];
    result_is_stored_although_the_reply_is_lost: [Once, Link, OneRequest];
    result_is_stored_after_the_server_has_refused_writes_for_a_while: [Once, Server, Redis];
    periodic_job_is_listed_with_its_last_success_and_failure: [Once];
    session_locks_refuse_once: [Session];
}

const DAY: Duration = Duration::from_hours(24);

/// Calls `once` with work that returns `value`.
async fn offer<T: Value>(locks: &Locks, name: &str, value: T) -> Result<(T, Origin), Error> {
    let request = locks.lock(name).wait(LONG);
    let once = request.once(DAY, async |_| Ok::<_, Error>(value)).await?;
    Ok((once.value, once.origin))
}

async fn once_rule_1_concurrent_callers_share_one_run(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let (a, b, name, runs) = (a.locks(), b.locks(), test.name("n"), AtomicU32::new(0));
    let call = |locks: &Locks, number: u32| {
        let (test, runs) = (&test, &runs);
        locks.lock(&name).wait(LONG).once(DAY, move |_| async move {
            runs.fetch_add(1, Ordering::Relaxed);
            test.sleep(SOON / 3).await;
            Ok::<_, Error>(number)
        })
    };
    let (one, two, three, four) = tokio::join!(call(&a, 1), call(&b, 2), call(&a, 3), call(&b, 4));
    assert!(runs.into_inner() <= 1, "the work was repeated");
    let results = [one?, two?, three?, four?];
    assert!(results.iter().all(|once| once.value == results[0].value));
    let ran = results.iter().filter(|once| once.origin == Origin::Ran);
    assert_eq!(ran.count(), 1);
    Ok(())
}

/// This also tests the rules 4 and 7: every way out ends the claim, and only finished work counts.
async fn once_rule_13_one_waiter_takes_over_after_an_error_or_a_cancellation(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let (a, b) = (a.locks(), b.locks());
    for is_cancelled in [false, true] {
        let name = test.name(&is_cancelled.to_string());
        let [is_running, began, fail] = [(); 3].map(|()| Notify::new());
        // The lease is longer than the waits, so an expiry cannot explain the take-over.
        let first = a.lock(&name).lease(2 * LONG).once(DAY, async |_| {
            is_running.notify_one();
            fail.notified().await;
            Err::<u32, _>(Error::NotHeld)
        });
        let first = async {
            let cancellation = async {
                is_running.notified().await;
                began.notify_one();
                test.sleep(SOON / 3).await;
                fail.notify_one();
                if !is_cancelled {
                    pending::<()>().await;
                }
            };
            tokio::select! { biased;
                () = cancellation => {}
                failed = first => assert_eq!(failed, Err(Error::NotHeld)),
            }
        };
        let waiters = async {
            began.notified().await;
            tokio::join!(offer(&b, &name, 1), offer(&b, &name, 2))
        };
        let ((), (one, two)) = tokio::join!(first, waiters);
        let (one, two): ((u32, _), _) = (one?, two?);
        assert!(one.0 == two.0 && one.1 != two.1, "{one:?} {two:?}");
    }
    Ok(())
}

async fn once_rule_2_silent_runner_is_replaced_after_its_lease(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let first = a
        .locks()
        .lock(&name)
        .options(test.short_lease())
        .once(DAY, async |_| {
            a.inject_fault(NetworkFault::Silent(true)).unwrap();
            pending::<Result<u32, Error>>().await
        });
    assert_matches!(first.await, Err(Error::Lost(_)));
    assert_eq!(offer(&b.locks(), &name, 2_u32).await?, (2, Origin::Ran));
    a.inject_fault(NetworkFault::Silent(false))
}

async fn once_rule_3_runner_that_was_replaced_cannot_store_its_result(
    test: TestContext,
) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let (a, b, name) = (a.locks(), b.locks(), test.name("n"));
    // These are the steps of a thread, which cannot be cancelled.
    let mut plan = Plan::new(a.lock(&name), DAY.into())?;
    let Claim::Granted(lock) = plan.claim().await? else {
        return Err("there is a result".into());
    };
    b.force_release(&name).await?;
    assert_eq!(offer(&b, &name, 2_u32).await?, (2, Origin::Ran));
    let late = plan.conclude(lock, Ok::<u32, Error>(1)).await?;
    assert_eq!((late.value, late.origin), (1, Origin::RanNotStored));
    assert_eq!(offer(&a, &name, 3_u32).await?, (2, Origin::Stored));
    Ok(())
}

/// This also tests rule 14: a result of an old version does not fit the new type.
async fn once_rule_11_work_does_not_run_again_if_its_result_cannot_be_returned(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    let locks = client.locks();
    let (largest, too_large) = (test.name("largest"), test.name("too large"));
    let bytes = |size| Vec::from_iter((0..size).map(|index| index as u8));
    offer(&locks, &largest, bytes(MAX_RESULT_SIZE)).await?;
    assert!(offer(&locks, &largest, bytes(1)).await? == (bytes(MAX_RESULT_SIZE), Origin::Stored));
    assert_eq!(
        offer(&locks, &largest, 1_u32).await,
        Err(Error::NoResult(NoResult::Unreadable))
    );
    assert!(
        offer(&locks, &too_large, bytes(MAX_RESULT_SIZE + 1)).await?
            == (bytes(MAX_RESULT_SIZE + 1), Origin::Ran)
    );
    assert_eq!(
        offer(&locks, &too_large, bytes(1)).await,
        Err(Error::NoResult(NoResult::NotKept))
    );
    Ok(())
}

async fn stored_result_is_no_lock_and_ends_when_it_expires_or_is_forgotten(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    let (locks, name) = (client.locks(), test.name("{n}"));
    assert_eq!(
        (locks.last_run(&name).await?, locks.forget(&name).await?),
        (None, false)
    );
    offer(&locks, &name, String::from("secret")).await?;
    locks
        .lock(&name)
        .wait(LONG)
        .acquire()
        .await?
        .release()
        .await?;
    assert_eq!(locks.inspect(&name).await?, None);
    assert_eq!(locks.list(test.name("")).await?.names, []);
    let run = locks.last_run(&name).await?.ok_or("there is no record")?;
    assert!(run.succeeded && run.size == 6, "{run:?}");
    test.assert_label(run.label.as_deref(), "a");
    assert!(!format!("{run:?} {:?}", client.events()).contains("secret"));

    assert!(locks.forget(&name).await?);
    let brief = locks
        .once(&name, LEASE / 10, async |_| Ok::<_, Error>(()))
        .await?;
    assert_eq!(brief.origin, Origin::Ran);
    test.sleep(LEASE / 5).await;
    assert_eq!(offer(&locks, &name, ()).await?, ((), Origin::Ran));
    Ok(())
}

async fn at_most_once_runs_again_only_after_its_own_error(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let (locks, name, began) = (client.locks(), test.name("n"), Notify::new());
    let other = test.name("other");
    offer(&locks, &other, ()).await?;
    let request = || locks.lock(&name).at_most_once();
    let failed = request().once(DAY, async |_| Err::<(), _>(Error::NotHeld));
    assert_eq!(failed.await, Err(Error::NotHeld));
    let cancelled = request().once(DAY, async |_| {
        began.notify_one();
        pending::<Result<(), Error>>().await
    });
    tokio::select! {
        () = began.notified() => {}
        ended = cancelled => return Err(format!("{ended:?}").into()),
    }
    assert_eq!(
        offer(&locks, &name, ()).await,
        Err(Error::NoResult(NoResult::Interrupted))
    );
    assert!(locks.forget(&name).await?);
    let done = request().once(DAY, async |_| Ok::<u32, Error>(1)).await?;
    assert_eq!(
        (done.origin, offer(&locks, &name, 2_u32).await?),
        (Origin::Ran, (1, Origin::Stored))
    );
    // The error and `forget` have removed only their own record.
    assert_eq!(offer(&locks, &other, ()).await?, ((), Origin::Stored));
    Ok(())
}

async fn result_is_stored_although_the_reply_is_lost(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let first = a.locks().lock(&name).once(DAY, async |_| {
        a.inject_fault(NetworkFault::HoldReplies(true)).unwrap();
        Ok::<u32, Error>(1)
    });
    let cutting = async {
        let give_up_at = test.now() + LONG / 4;
        let mut outcome = Ok(());
        while outcome.is_ok() && b.locks().last_run(&name).await?.is_none() {
            test.sleep(SOON / 10).await;
            // If a check for changes came first, the write waits behind its held reply.
            if test.now() > give_up_at {
                outcome = Err(out_of_time("the write was not sent"));
            }
        }
        a.inject_fault(NetworkFault::Cut)?;
        a.inject_fault(NetworkFault::HoldReplies(false))?;
        outcome
    };
    let (first, cut) = test
        .within(LONG, async { tokio::join!(first, cutting) })
        .await
        .ok_or("nothing was stored")?;
    assert_eq!(first?.origin, Origin::Ran);
    cut
}

async fn result_is_stored_after_the_server_has_refused_writes_for_a_while(
    test: TestContext,
) -> Outcome {
    let (client, refusing) = (test.client("a").await?, Notify::new());
    let once = client.locks().lock(test.name("n")).once(DAY, async |_| {
        test.server(ServerEvent::NoReplicas(true)).await.unwrap();
        refusing.notify_one();
        Ok::<_, Error>(())
    });
    let recovery = async {
        refusing.notified().await;
        test.sleep(SOON).await;
        test.server(ServerEvent::NoReplicas(false)).await
    };
    let (once, recovered) = tokio::join!(once, recovery);
    assert_eq!(once?.origin, Origin::Ran);
    recovered
}

async fn session_locks_refuse_once(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let refused = offer(&client.locks(), &test.name("n"), ()).await;
    assert_matches!(&refused, Err(error @ Error::Misconfigured(_)) if error.to_string().contains("leases"));
    Ok(())
}

async fn periodic_job_is_listed_with_its_last_success_and_failure(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let (a, b, period) = (a.locks(), b.locks(), || Period::days(364));
    // The longest name leaves no room for a suffix.
    let (name, payment) = (format!("{:x<1024}", test.name("job")), test.name("payment"));
    let request = |locks: &Locks| locks.lock(&name).lease(2 * LONG).wait(LONG);
    offer(&a, &payment, 1_u32).await?;

    let mut plan = Plan::new(request(&a), period().into())?;
    let Claim::Granted(lock) = plan.claim().await? else {
        return Err("the job is done".into());
    };
    plan.announce(&lock).await;
    let running = b.history(&name).await?.running;
    assert_in_time!(running.is_some(), "the start is not recorded");
    // The run ends without a word, as if it was killed.
    lock.release().await?;
    assert_eq!(b.history(&name).await?.last_failure, running);

    for (locks, result) in [(&a, Err(Error::NotHeld)), (&b, Ok(()))] {
        let once = request(locks)
            .once(period(), async |_| result.clone())
            .await;
        if once != Err(Error::NotHeld) {
            assert_eq!(once?.origin, Origin::Ran);
        }
    }
    let history = b.history(&name).await?;
    // In memory, all clients are one.
    let second = if test.can(Need::Outsider) { "b" } else { "a" };
    for (run, label) in [(history.last_failure, "a"), (history.last_success, second)] {
        let run = run.ok_or("a run is missing")?;
        assert_in_time!(run.duration().is_some(), "the end is not recorded");
        assert_eq!(&*run.label, label);
    }
    assert_eq!(plan.attempts().await?.count, 3);
    let jobs = b.jobs().await?.names;
    assert_in_time!(
        jobs.contains(&name.as_bytes().into()),
        "the job is not listed"
    );
    assert!(!jobs.contains(&payment.as_bytes().into()));
    Ok(())
}
