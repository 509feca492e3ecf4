//! Clients that make random calls to the library.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tenure_client::runtime::connect_with;
use tenure_client::{Config, Error, Locks, RunError, Wait};
use tenure_core::config::{MIN_WAITER_LEASE, Sharing};
use tenure_sim::internal::Threads;
use tenure_sim::{Client, World};

use super::{HistoryKind, SharedHistory, lock};
use crate::checker::{Assumption, CheckedRequest, Guard, RequestSpec};

pub(super) fn name(number: usize) -> String {
    format!("n{number}")
}

/// Creates a client machine and starts its process.
pub(super) fn start(history: &SharedHistory) {
    // Together with the drift of the server, this is either within the margin, or can be far beyond
    // it.
    let max: u64 = if history.checker.assumes(&[Assumption::A2]) {
        40_000
    } else {
        400_000
    };
    let drift = history.world.below(2 * max + 1) as i64 - max as i64;
    let client = history.world.client_with_drift(drift);
    lock(&history.clients).push(client.clone());
    let busy = history.task_guard("a client");
    let history = history.clone();
    client.clone().spawn(async move {
        let _busy = busy;
        for _ in 0..1 + history.world.below(2) {
            run_client(&history, &client).await;
        }
    });
}

/// Creates a `Locks` with random settings and starts its driver. Its callers are either tasks or
/// threads.
pub(super) async fn connect(
    history: &SharedHistory,
    client: &Client,
) -> Result<(Locks, Callers), Error> {
    let mut config = Config::from_url(history.topology.url())?
        // The label is unique, because a closed client may still be cleaning up when the next one
        // starts on the same machine.
        .label(format!("c{}-{}", client.id(), history.next_id()))
        .observe(history.checker.observer(client));
    config = match history.world.below(10) {
        0 if history.kind != HistoryKind::Notifications => config.polling_only(),
        1..=4 if history.notifications_are_reliable => config.max_poll_interval(Duration::MAX),
        _ => config,
    };
    let (locks, callers) = if history.world.chance(250) {
        history.checker.uses_threads(client);
        let (locks, threads) = Threads::connect(client, &config)?;
        (locks, Callers(Some(threads)))
    } else {
        let (locks, driver) = connect_with(client.runtime(), &config)?;
        client.spawn(driver);
        (locks, Callers(None))
    };
    if history.world.chance(500) {
        // If the first connection fails, the driver tries again.
        let _ = locks.ready().await;
    }
    Ok((locks, callers))
}

/// Runs calls on simulated threads, or as ordinary tasks if this is `None`.
#[derive(Clone)]
pub(super) struct Callers(Option<Threads>);

impl Callers {
    async fn call<F: Future>(&self, future: F) -> F::Output {
        match &self.0 {
            Some(threads) => threads.call(future).await,
            None => future.await,
        }
    }
}

/// Connects, spawns tasks that make requests, and waits for these tasks. Sometimes closes the
/// client while they are running.
async fn run_client(history: &SharedHistory, client: &Client) {
    let Ok((locks, callers)) = connect(history, client).await else {
        return;
    };

    // Each task keeps a clone, so the count shows when all of them have ended.
    let alive = Arc::new(());
    for _ in 0..1 + history.world.below(3) {
        let history = history.clone();
        let client = client.clone();
        let locks = locks.clone();
        let callers = callers.clone();
        let busy = history.task_guard("a task");
        let alive = Arc::clone(&alive);
        client.clone().spawn(async move {
            let _busy = busy;
            let _alive = alive;
            while history.is_running() {
                if history.world.chance(600) {
                    let pause = history.up_to(200);
                    history.world.sleep(pause).await;
                }
                if random_request(&history, &client, &locks, &callers)
                    .await
                    .is_err()
                {
                    return;
                }
            }
        });
    }

    // Close the client under its tasks. Sometimes nobody waits for the result.
    if history.world.chance(200) {
        history
            .world
            .sleep(history.world.up_to(history.until()))
            .await;
        history
            .world
            .log(|| format!("client {} closes", client.id()));
        let closing = locks.close();
        if history.world.chance(700) {
            let _ = within(&history.world, Duration::from_secs(1), closing).await;
        }
    }

    drop(locks);
    while Arc::strong_count(&alive) > 1 {
        history.world.sleep(Duration::from_millis(50)).await;
    }
}

/// Makes one random request, and uses the lock if it is granted. Fails only if the client was
/// closed.
async fn random_request(
    history: &SharedHistory,
    client: &Client,
    locks: &Locks,
    callers: &Callers,
) -> Result<(), Error> {
    let world = &history.world;
    let name = name(world.below(history.names as u64) as usize);
    if world.chance(20) {
        let timeout = Duration::from_millis(1) + history.up_to(2_500);
        return inspect_or_list(world, locks, &name, timeout).await;
    }

    let (min, max) = history.scale.leases;
    let lease = min + world.up_to(max - min);
    let is_once = history.has_once && world.chance(700);
    let sharing = if history.has_shared_locks && !is_once {
        sharing(lease.as_micros() / 7)
    } else {
        Sharing::Exclusive
    };
    let spec = RequestSpec {
        lease,
        wait: match world.below(10) {
            0..=3 => Wait::Now,
            9 => Wait::Forever,
            _ => Wait::For(Duration::from_millis(1) + history.up_to(2_000)),
        },
        renew: !world.chance(100),
        max_hold: world.chance(100).then(|| world.up_to(max)),
        // These options are derived from the lease. Drawing more random numbers would change the
        // history of every seed.
        fenced: lease.as_micros().is_multiple_of(3),
        fair: fair(lease).or_else(|| sharing.is_shared().then_some(waiter_lease(lease))),
        rotate_token: lease.as_micros() % 4 == 1 && !is_once,
        min_hold: match lease.as_micros() % 5 {
            2 if !sharing.is_shared() => lease * 3 / 2,
            _ => Duration::ZERO,
        },
        max_waiters: max_waiters(lease),
        replicas: (history.replicas > 0 && (lease.as_micros() / 29).is_multiple_of(2))
            .then_some((history.replicas, lease / 8)),
        sharing,
    };

    let checked = history.checker.register(client, &name, spec);
    let request = locks.lock(&name).options(checked.options());
    world.log(|| format!("client {} requests {name}: {spec:?}", client.id()));

    // `once` and `run` own their guard. All other requests get the guard here.
    let timeout = Duration::from_millis(1) + history.up_to(2_500);
    if is_once {
        return run_once(history, checked, locks, timeout).await;
    }
    if world.chance(150) {
        return run_work(history, checked, request, timeout).await;
    }
    let tries = spec.wait == Wait::Now && world.chance(800);
    let polls_late = world.chance(100);
    checked.started(polls_late);
    let mut future: Pin<Box<dyn Future<Output = Result<Option<_>, Error>> + Send>> = if tries {
        let callers = callers.clone();
        let trying = request.try_acquire();
        Box::pin(async move {
            match callers.call(trying).await {
                Err(Error::Taken { .. }) => Ok(None),
                attempt => attempt.map(Some),
            }
        })
    } else {
        let callers = callers.clone();
        let acquiring = request.acquire();
        Box::pin(async move { callers.call(acquiring).await.map(Some) })
    };

    // Callers may poll late, or cancel the request at any moment.
    let mut result = None;
    if polls_late {
        // Poll the future once, and then ignore it for a while.
        result = poll_once(&mut future).await;
        world.sleep(world.up_to(timeout)).await;
    }
    if result.is_none() && !(polls_late && world.chance(300)) {
        result = if spec.wait == Wait::Forever || world.chance(200) {
            within(world, timeout, &mut future).await
        } else {
            Some((&mut future).await)
        };
    }
    drop(future);

    match result {
        // The future was dropped. Dropping `checked` reports this to the checker.
        None => Ok(()),
        Some(Ok(Some(lock))) => {
            hold_lock(history, callers, checked.acquired(lock), spec.lease).await
        }
        Some(Ok(None)) => {
            checked.refused();
            Ok(())
        }
        Some(Err(error)) => {
            checked.failed(&error);
            match error {
                Error::Closed => Err(error),
                _ => Ok(()),
            }
        }
    }
}

/// Returns a waiter lease for a third of the requests, which makes them fair.
fn fair(lease: Duration) -> Option<Duration> {
    (lease.as_micros() / 3)
        .is_multiple_of(3)
        .then_some(waiter_lease(lease))
}

/// Returns a waiter lease that is short enough to expire sometimes.
pub(crate) fn waiter_lease(lease: Duration) -> Duration {
    (lease / 2).max(MIN_WAITER_LEASE)
}

/// Derives the sharing of a request from a random number. A quarter of the results are exclusive.
pub(crate) fn sharing(number: u128) -> Sharing {
    match number % 4 {
        0 => Sharing::Exclusive,
        1 => Sharing::Unlimited,
        max => Sharing::Limited(max as u32),
    }
}

/// Limits the queue to one or two waiters for half of the fair requests.
pub(crate) fn max_waiters(lease: Duration) -> Option<u32> {
    let micros = lease.as_micros() / 9;
    let is_fair = (lease.as_micros() / 3).is_multiple_of(3);
    (is_fair && micros.is_multiple_of(2)).then(|| 1 + (micros / 2 % 2) as u32)
}

/// Calls `inspect` or `list`, and cancels the call after `timeout`.
async fn inspect_or_list(
    world: &World,
    locks: &Locks,
    name: &str,
    timeout: Duration,
) -> Result<(), Error> {
    let result = if world.chance(500) {
        within(world, timeout, async {
            locks.inspect(name).await.map(drop)
        })
        .await
    } else {
        within(world, timeout, async { locks.list("").await.map(drop) }).await
    };
    match result {
        Some(Err(Error::Closed)) => Err(Error::Closed),
        _ => Ok(()),
    }
}

/// Does some work with `Request::run`, and sometimes cancels the call.
async fn run_work(
    history: &SharedHistory,
    checked: CheckedRequest,
    request: tenure_client::Request,
    timeout: Duration,
) -> Result<(), Error> {
    let world = &history.world;
    checked.started(false);
    let checked = Arc::new(std::sync::Mutex::new(Some(checked)));
    let take = {
        let checked = Arc::clone(&checked);
        move || checked.lock().ok().and_then(|mut checked| checked.take())
    };
    let inner = world.clone();
    let duration = world.up_to(timeout);
    let running = request.run(|held| async move {
        let marker = take().map(|checked| checked.held(&held));
        inner.sleep(duration).await;
        drop(marker);
    });
    let result = if world.chance(300) {
        within(world, timeout, running).await
    } else {
        within(world, Duration::from_secs(20), running).await
    };
    let checked = checked.lock().ok().and_then(|mut checked| checked.take());
    match (result, checked) {
        (Some(Err(RunError::NotStarted(error))), Some(checked)) => {
            checked.failed(&error);
            match error {
                Error::Closed => Err(error),
                _ => Ok(()),
            }
        }
        _ => Ok(()),
    }
}

/// Calls `once` with work that sometimes fails, and sometimes cancels the call.
async fn run_once(
    history: &SharedHistory,
    checked: CheckedRequest,
    locks: &Locks,
    timeout: Duration,
) -> Result<(), Error> {
    let world = &history.world;
    // Most records expire during the history, so that the work runs several times.
    let keep =
        Duration::from_millis(1) + history.up_to(if world.chance(30) { 60_000 } else { 1_500 });
    let at_most_once = world.chance(400);
    let duration = world.up_to(world.up_to(timeout));
    let work = async {
        world.sleep(duration).await;
        world.chance(700)
    };
    let limit = if world.chance(300) {
        world.up_to(timeout)
    } else {
        Duration::from_secs(20)
    };
    let result = within(world, limit, checked.once(locks, keep, at_most_once, work)).await;
    world.log(|| format!("once for {keep:?}, at most once: {at_most_once}, returns {result:?}"));
    match result {
        Some(Err(Some(Error::Closed))) => Err(Error::Closed),
        _ => Ok(()),
    }
}

/// Holds a lock for a random time. Then releases, drops or abandons it.
async fn hold_lock(
    history: &SharedHistory,
    callers: &Callers,
    guard: Guard,
    lease: Duration,
) -> Result<(), Error> {
    let world = &history.world;
    let duration = match world.below(10) {
        0..=2 => Duration::ZERO,
        9 => lease * 3,
        _ => lease,
    };
    let end = world.now() + world.up_to(duration);

    // Work in steps, so that manual renewals fall between the automatic ones. A loss ends the work.
    while world.now() < end {
        let left = end.saturating_sub(world.now());
        if within(
            world,
            world.up_to(left) + Duration::from_micros(1),
            guard.lost(),
        )
        .await
        .is_some()
        {
            break;
        }
        if world.chance(300) {
            let _ = within(world, world.up_to(left), callers.call(guard.renew_now())).await;
        }
    }

    match world.below(20) {
        0 => guard.abandon(),
        1..=4 => drop(guard),
        5 => {
            // The work continues for a while, even if the lock is lost.
            let _ = within(world, lease * 2, guard.lost()).await;
            world.sleep(world.up_to(lease)).await;
            drop(guard);
        }
        6..=7 => {
            // The short limit may cancel the release while it is under way.
            let _ = within(
                world,
                world.up_to(Duration::from_millis(2)),
                callers.call(guard.release()),
            )
            .await;
        }
        _ => {
            let _ = callers.call(guard.release()).await;
        }
    }
    Ok(())
}

/// Returns the output of `future`. If it takes longer than `duration`, drops it and returns `None`.
pub(super) async fn within<F: Future>(
    world: &World,
    duration: Duration,
    future: F,
) -> Option<F::Output> {
    let mut future = std::pin::pin!(future);
    let mut sleep = std::pin::pin!(world.sleep(duration));
    std::future::poll_fn(|cx| {
        if let Poll::Ready(output) = future.as_mut().poll(cx) {
            return Poll::Ready(Some(output));
        }
        sleep.as_mut().poll(cx).map(|()| None)
    })
    .await
}

async fn poll_once<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
    std::future::poll_fn(|cx| match Pin::new(&mut *future).poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}
