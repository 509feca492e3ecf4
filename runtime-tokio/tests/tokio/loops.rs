//! Loops around calls that never wait must not keep other tasks from running.

use std::future::{pending, poll_fn, ready};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, select_all};
use tenure_client::once::Period;
use tenure_client::{Error, Locks};
use tenure_support::Attempted;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
/// More than the immediate answers after which a client yields.
const MANY: usize = 2_100;

fn erase<'a>(future: impl Future + 'a) -> LocalBoxFuture<'a, ()> {
    future.map(drop).boxed_local()
}

type Call = fn(&Locks) -> LocalBoxFuture<'_, ()>;

const TRY: Call = |locks| erase(locks.try_acquire("a"));
const LEAD: Call = |locks| erase(locks.lock("a").lead(pending::<()>(), |_| done()));
const SCHEDULE: Call = |locks| erase(locks.lock("a").schedule(Period::days(1), |_, _| done()));

const CALLS: [(&str, Call); 11] = [
    ("try_acquire", TRY),
    ("lead", LEAD),
    ("schedule", SCHEDULE),
    ("select", |locks| {
        erase(select_all([LEAD, SCHEDULE, TRY].map(|call| call(locks))))
    }),
    ("stopped lead", |locks| {
        erase(locks.lock("a").lead(ready(()), |_| done()))
    }),
    ("run", |locks| erase(locks.lock("a").run(|_| done()))),
    ("lock_all", |locks| {
        erase(locks.lock_all(["a", "b"]).try_acquire())
    }),
    ("once", |locks| erase(locks.once("a", SECOND, |_| done()))),
    ("inspect", |locks| erase(locks.inspect("a"))),
    ("health", |locks| erase(locks.health())),
    ("ready", |locks| erase(locks.ready())),
];

async fn done() -> Result<(), Error> {
    Ok(())
}

/// Polls the future once, with the waker of this task.
async fn is_ready(future: impl Future) -> bool {
    let mut future = pin!(future);
    poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx).is_ready())).await
}

#[tokio::test(start_paused = true)]
async fn loop_around_any_call_yields() {
    for state in ["open", "holding", "draining", "closed"] {
        for (name, call) in CALLS {
            let locks = tenure_tokio::memory();
            let held = if state == "holding" { "a" } else { "payment" };
            let lock = locks.acquire(held).await.unwrap();
            match state {
                "draining" => drop(locks.drain(SECOND)),
                "closed" => {
                    drop(lock);
                    locks.close().await;
                }
                _ => {}
            }

            let calls = async {
                for _ in 0..MANY {
                    call(&locks).await;
                }
            };
            assert!(!is_ready(calls).await, "{name} on a client that is {state}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retry_loop_lets_the_holder_finish() {
    let locks = tenure_tokio::memory();
    let lock = locks.acquire("a").await.unwrap();
    tokio::spawn(async move { drop(lock) });
    for _ in 0..MANY {
        if locks.try_acquire("a").await.succeeded() {
            return;
        }
    }
    panic!("the holder has never run");
}

#[tokio::test(start_paused = true)]
async fn caller_that_polls_only_once_gets_a_local_refusal() {
    let locks = tenure_tokio::memory();
    let _lock = locks.acquire("a").await.unwrap();
    for _ in 0..MANY {
        assert!(locks.try_acquire("a").now_or_never().is_some());
    }

    // A frame loop has a real waker, but pauses between its calls.
    sleep(SECOND).await;
    for _ in 0..MANY {
        assert!(is_ready(locks.try_acquire("a")).await);
        sleep(SECOND / 100).await;
    }
}

#[tokio::test(start_paused = true)]
async fn report_of_a_loss_never_yields() {
    let locks = tenure_tokio::memory();
    let lock = locks.lock("a").time_limit(SECOND).await.unwrap();
    lock.lost().await;
    for _ in 0..MANY {
        is_ready(locks.try_acquire("b")).await;
        assert!(is_ready(lock.lost()).await);
    }
}
