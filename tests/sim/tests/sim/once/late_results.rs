//! Results that are stored late, callers that leave, and drains.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tenure_client::internal::{Claim, without_late_writes};

use super::*;

impl Host {
    /// Returns work that succeeds, and after which the host cannot reach the server for a while.
    pub(crate) async fn cut_off(
        &self,
        world: &World,
        server: &ServerHandle,
        seconds: u32,
    ) -> Result<u64, Error> {
        let (client, server, end) = (
            self.client.clone(),
            server.clone(),
            world.sleep(SECOND * seconds),
        );
        client.link(&server, |link| link.refuses = true);
        client.cut(&server);
        world.spawn(async move {
            end.await;
            client.link(&server, |link| link.refuses = false);
        });
        Ok(1)
    }
}

/// Drops `call` after `limit`.
pub(crate) async fn leave_after(world: &World, limit: Duration, call: impl Future) {
    let (mut call, mut end) = (pin!(call), pin!(world.sleep(limit)));
    poll_fn(|cx| match call.as_mut().poll(cx) {
        Poll::Ready(_) => Poll::Ready(()),
        Poll::Pending => end.as_mut().poll(cx),
    })
    .await;
}

#[test]
fn rule_s25_result_is_written_for_as_long_as_the_token_is_there() {
    // After 20 s, a lease of 30 s is reported as lost.
    for (first, lease, outage, patience) in [
        (options(), 30, 13, 99),
        (options(), 30, 13, 1),
        (options(), 30, 25, 99),
        (options(), 300, 90, 99),
        // A late write would hide that the write under the lock has given up.
        (without_late_writes(options()), 30, 25, 99),
    ] {
        simulate(move |world, server, [a, b]| async move {
            let call = a.once(
                first.lease(SECOND * lease).time_limit(SECOND * 5),
                a.cut_off(&world, &server, outage),
            );
            leave_after(&world, SECOND * patience, call).await;
            assert_eq!(
                b.once(options(), forbidden()).await,
                Ok((1, Origin::Stored))
            );
            world.sleep(SECOND).await;
            assert_eq!(server.text("lock:job"), None);
        });
    }
}

/// Takes the first step of a call, as a caller does that runs the work in its own way.
pub(crate) async fn claim(host: &Host) -> (Plan, tenure_client::Lock) {
    let request = host.locks.lock("job").options(options());
    let mut plan = Plan::new(request, KEEP.into()).unwrap();
    let Claim::Granted(lock) = plan.claim().await.unwrap() else {
        panic!("the work is done");
    };
    (plan, lock)
}

#[test]
fn process_that_exits_next_waits_until_its_success_is_stored() {
    simulate(|world, server, [a, _]| async move {
        let (plan, lock) = claim(&a).await;
        a.cut_off(&world, &server, 13).await.unwrap();
        let mut is_late = false;
        let written = plan.succeed_before_exit(&lock, || is_late = true).await;
        assert_eq!((written, is_late), (Ok(()), true));
        assert!(server.text(RECORD).is_some());
    });
}

#[test]
fn time_limit_does_not_end_the_lock_of_finished_work() {
    simulate(|world, server, [a, _]| async move {
        let call = a.once(options().time_limit(SECOND), a.cut_off(&world, &server, 12));
        assert_eq!(call.await, Ok((1, Origin::RanNotStored)));
        let drained = a.locks.drain(SECOND * 25).await;
        assert!(drained.finished && drained.stored);
    });
}

#[test]
fn drain_waits_for_a_result_and_says_whether_it_was_stored() {
    for (outage, limit, is_stored) in [
        (13, 25, true),
        (35, 60, true),
        (19, 2, false),
        (99, 60, false),
    ] {
        simulate(move |world, server, [a, _]| async move {
            let call = a.once(options(), a.cut_off(&world, &server, outage));
            assert_eq!(call.await, Ok((1, Origin::RanNotStored)));
            let drained = a.locks.drain(SECOND * limit).await;
            assert_eq!((drained.stored, drained.finished), (is_stored, is_stored));
            assert_eq!(server.text(RECORD).is_some(), is_stored);
        });
    }
}

#[test]
fn drain_waits_for_a_release_until_its_limit() {
    simulate(|world, server, [a, _]| async move {
        let lock = a.locks.acquire("job").await.unwrap();
        a.cut_off(&world, &server, 5).await.unwrap();
        drop(lock);
        assert!(a.locks.drain(SECOND * 25).await.released);
    });
}

#[test]
fn drain_admits_the_requests_of_the_work_that_it_waits_for() {
    simulate(|world, _, [a, b]| async move {
        let (taken, locks, other) = (
            b.locks.acquire("second").await,
            a.locks.clone(),
            b.locks.clone(),
        );
        let outcome = a.spawn(options(), async move {
            let _second = locks.acquire("second").await?;
            assert_eq!(other.acquire("third").await.err(), Some(Error::Closed));
            locks
                .once("mail", KEEP, async |_| Ok(1))
                .await
                .map(|it| it.value)
        });
        world.sleep(SECOND).await;
        let (draining, _) = (a.locks.drain(SECOND * 25), b.locks.drain(SECOND));
        assert_eq!(a.locks.acquire("new").await.err(), Some(Error::Closed));
        drop(taken);
        assert!(draining.await.finished);
        assert_eq!(outcome(), Some(Ok((1, Origin::Ran))));
    });
}

#[test]
fn rule_s26_work_that_never_began_is_not_interrupted() {
    for step in 0..24 {
        simulate(move |world, _, [a, b]| async move {
            let has_run = AtomicBool::new(false);
            let call = a.once(options().at_most_once(), async {
                has_run.store(true, Ordering::Relaxed);
                Ok(1)
            });
            leave_after(&world, LATENCY / 2 * step, call).await;
            let expected = if has_run.into_inner() {
                (1, Origin::Stored)
            } else {
                (2, Origin::Ran)
            };
            assert_eq!(
                b.once(options(), async { Ok(2) }).await,
                Ok(expected),
                "{step}"
            );
        });
    }
    simulate(|_, _, [a, b]| async move {
        let request = a.locks.lock("job").at_most_once().spawn_with(drop);
        assert_eq!(
            request.once(KEEP, |_| forbidden()).await,
            Err(Error::Closed)
        );
        assert_eq!(
            b.once(options(), async { Ok(2) }).await,
            Ok((2, Origin::Ran))
        );
    });
}
