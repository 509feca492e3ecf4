//! Held locks: renewals, fixed leases, the maximum hold time, and `run`.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tenure_client::{Cause, Error, RunError};
use tenure_support::assert_in_time;

use super::scenarios;
use crate::test_client::TestAttempt;
use crate::test_context::{LEASE, LONG};
use crate::{Outcome, TestContext};

scenarios! {
    lock_is_renewed_until_it_is_released: [];
    rule_s3_a_renewal_keeps_the_key_and_its_value: [Keys];
    renew_now_extends_the_lease: [];
    unrenewed_lock_reports_its_loss_before_the_lease_ends: [];
    lock_ends_at_its_maximum_hold_time: [];
    rule_s1_remaining_time_only_decreases_and_stays_below_the_lease: [];
    all_handles_of_a_lock_report_its_release: [];
    guard_can_be_dropped_on_another_thread: [];
    run_returns_the_result_and_releases_the_lock: [];
    run_releases_the_lock_when_the_work_panics: [];
    run_reports_a_lock_that_is_lost_during_the_work: [Outsider];
    events_are_reported_in_order: [];
}

async fn lock_is_renewed_until_it_is_released(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let guard = a.acquire_free(&name, test.short_lease()).await?;
    for _ in 0..4 {
        test.sleep(LEASE / 2).await;
        guard.held().check()?;
        assert_matches!(
            b.try_acquire(&name, test.options()).await?,
            TestAttempt::Held(_)
        );
    }
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn rule_s3_a_renewal_keeps_the_key_and_its_value(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.frequent_renewals()).await?;
    let first = test.read_key(&name)?.ok_or("there is no key")?.0;
    for renewals in 1..=3 {
        test.until("a renewal", || client.count("renewed n") >= renewals)
            .await?;
        let (token, left) = test.read_key(&name)?.ok_or("there is no key")?;
        assert_eq!(token, first);
        assert!(left.is_some_and(|left| left <= test.lease()), "{left:?}");
    }
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn renew_now_extends_the_lease(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    // Long enough that no automatic renewal is due during the test.
    let lease = LEASE * 40;
    let guard = client
        .acquire_free(&name, test.options().lease(lease))
        .await?;
    test.sleep(LEASE).await;
    let began = test.now();
    let before = guard.held().remaining();
    guard.renew_now().await?;
    let after = guard.held().remaining();
    let took = test.now() - began;
    assert!(after <= lease, "{before:?} {after:?}");
    assert!(
        after + took > before + LEASE / 2,
        "{before:?} {after:?} {took:?}"
    );
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn unrenewed_lock_reports_its_loss_before_the_lease_ends(test: TestContext) -> Outcome {
    let (a, b) = (test.client("a").await?, test.client("b").await?);
    let name = test.name("n");
    let began = test.now();
    // A longer lease leaves more time between the report of the loss and the expiry.
    let lease = LEASE * 2;
    let options = test.options().lease(lease).no_renew();
    let guard = a.acquire_free(&name, options).await?;
    // A stall can delay the report, but cannot extend the time for which the lock is valid.
    assert!(guard.held().remaining() < lease);
    test.lost_within(&guard, lease).await;
    assert!(!guard.held().is_held(), "it is held after its lease");
    let lost = test.lost(&guard).await?;
    let took = test.now() - began;
    assert_matches!(lost.cause, Cause::Expired { .. }, "{lost:?}");
    if test.is_simulated() {
        assert!(
            took < lease,
            "the loss was reported {took:?} after the grant, when the key may have expired"
        );
    }
    assert_eq!(guard.held().check(), Err(Error::Lost(lost)));
    drop(guard);
    assert_in_time!(
        b.acquire(&name, test.options())
            .await?
            .release()
            .await?
            .confirmed
    );
    assert_eq!(a.count("renewed n"), 0);
    Ok(())
}

async fn lock_ends_at_its_maximum_hold_time(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let began = test.now();
    let max_hold = LEASE * 2;
    let guard = client
        .acquire_free(&name, test.short_lease().max_hold(max_hold))
        .await?;
    let lost = test.lost(&guard).await?;
    let took = test.now() - began;
    assert_in_time!(!matches!(lost.cause, Cause::Expired { .. }), "{lost}");
    assert_eq!(lost.cause, Cause::MaxHold);
    assert!(took > LEASE, "{took:?}");
    if test.is_simulated() {
        assert!(took < max_hold + LEASE, "{took:?}");
    }
    Ok(())
}

async fn rule_s1_remaining_time_only_decreases_and_stays_below_the_lease(
    test: TestContext,
) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client
        .acquire_free(&name, test.short_lease().no_renew())
        .await?;
    let mut last = LEASE * 9 / 10;
    while let Ok(()) = guard.held().check() {
        let remaining = guard.held().remaining();
        assert!(remaining <= last, "{remaining:?} after {last:?}");
        last = remaining;
        test.sleep(LEASE / 20).await;
    }
    assert!(!guard.held().is_held());
    Ok(())
}

async fn all_handles_of_a_lock_report_its_release(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.options()).await?;
    let (one, two) = (guard.held(), guard.held().clone());
    assert!(one.is_held() && two.is_held());
    assert_in_time!(guard.release().await?.confirmed);
    assert!(!one.is_held() && !two.is_held());
    assert_eq!(two.check(), Err(Error::NotHeld));
    Ok(())
}

async fn guard_can_be_dropped_on_another_thread(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client
        .acquire_free(&name, test.options().lease(LEASE * 40))
        .await?;
    // This thread does not belong to the runtime.
    std::thread::spawn(move || drop(guard))
        .join()
        .map_err(|_| "it panicked")?;
    assert_in_time!(
        client
            .acquire(&name, test.options())
            .await?
            .release()
            .await?
            .confirmed
    );
    Ok(())
}

async fn run_returns_the_result_and_releases_the_lock(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let inner = test.clone();
    let work = Box::new(move |held: tenure_client::Held| {
        let work = async move {
            inner.sleep(LEASE * 3 / 2).await;
            if held.is_held() { 42_u32 } else { 0 }
        };
        Box::pin(work) as crate::Boxed<u32>
    });
    let result = client.run(&name, test.short_lease(), work).await;
    if let Err(RunError::Interrupted(lost) | RunError::FinishedAfterLoss { lost, .. }) = &result {
        assert_in_time!(!matches!(lost.cause, Cause::Expired { .. }), "{lost}");
    }
    assert_eq!(result, Ok(42));
    assert_in_time!(
        client
            .acquire_free(&name, test.options())
            .await?
            .release()
            .await?
            .confirmed
    );
    Ok(())
}

async fn run_releases_the_lock_when_the_work_panics(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let work = Box::new(|held: tenure_client::Held| {
        let work = async move {
            if held.is_held() {
                // Unlike `panic!`, this prints nothing that looks like a failure of the test.
                std::panic::resume_unwind(Box::new("on purpose"));
            }
            0_u32
        };
        Box::pin(work) as crate::Boxed<u32>
    });
    let options = || test.options().lease(LEASE * 40);
    let mut running = Box::pin(client.run(&name, options(), work));
    let panicked = std::future::poll_fn(|cx| {
        let poll = || running.as_mut().poll(cx);
        match std::panic::catch_unwind(std::panic::AssertUnwindSafe(poll)) {
            Ok(std::task::Poll::Pending) => std::task::Poll::Pending,
            Ok(std::task::Poll::Ready(_)) => std::task::Poll::Ready(false),
            Err(_) => std::task::Poll::Ready(true),
        }
    })
    .await;
    assert!(panicked, "the panic was swallowed");
    // A guard that is dropped during a panic also releases its lock.
    let guard = client.acquire(&name, options()).await?;
    let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(move || {
        let _guard = guard;
        std::panic::resume_unwind(Box::new(7_u32));
    }));
    let payload = panic.err().and_then(|panic| panic.downcast().ok());
    assert_eq!(payload, Some(Box::new(7_u32)));
    let guard = client.acquire(&name, options()).await?;
    assert_in_time!(guard.release().await?.confirmed);
    Ok(())
}

async fn run_reports_a_lock_that_is_lost_during_the_work(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let inside = Arc::new(AtomicBool::new(false));
    let (inner, begun) = (test.clone(), Arc::clone(&inside));
    let work = Box::new(move |held: tenure_client::Held| {
        let work = async move {
            begun.store(true, Ordering::SeqCst);
            inner.within(LONG, held.lost()).await;
            42_u32
        };
        Box::pin(work) as crate::Boxed<u32>
    });
    let deleting = async {
        test.until("the work begins", || inside.load(Ordering::SeqCst))
            .await?;
        test.delete(&name)
    };
    let (result, deleted) =
        tokio::join!(client.run(&name, test.frequent_renewals(), work), deleting);
    deleted?;
    match result {
        // Async work is interrupted. Blocking work runs to its end.
        Err(RunError::Interrupted(lost) | RunError::FinishedAfterLoss { lost, .. })
            if lost.cause == Cause::Gone =>
        {
            Ok(())
        }
        other => Err(format!("{other:?}").into()),
    }
}

async fn events_are_reported_in_order(test: TestContext) -> Outcome {
    let client = test.client("a").await?;
    let name = test.name("n");
    let guard = client.acquire_free(&name, test.frequent_renewals()).await?;
    test.until("a renewal", || client.count("renewed n") > 0)
        .await?;
    assert_in_time!(guard.release().await?.confirmed);
    drop(client.acquire_free(&name, test.options()).await?);
    test.until("the drop", || client.count("dropped n") > 0)
        .await?;
    let mut events = client.events();
    events.retain(|event| event.ends_with(" n"));
    events.dedup();
    assert_eq!(
        events,
        [
            "acquired n",
            "renewed n",
            "released n",
            "acquired n",
            "dropped n"
        ]
    );
    Ok(())
}
