//! Crosses every option with every verb, in every place where an option can be set.

use std::future::{Future, pending};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use tenure_client::once::Period;
use tenure_client::{
    Cause, Config, ConfigError, Error, Event, Held, LockOptions, Locks, Observer, Reason, Request,
    RequestAll,
};
use tenure_support::Attempted;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_hours(1);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Verb {
    Acquire,
    Run,
    RunFallible,
    AcquireAll,
    RunAll,
    TryAcquire,
    RunOrSkip,
    TryAll,
    SkipAll,
    Lead,
    LeadMut,
    LeadOnce,
    Once,
    Schedule,
}

use Verb::*;

const WAITING: &[Verb] = &[Acquire, Run, RunFallible, AcquireAll, RunAll];
const TRYING: &[Verb] = &[TryAcquire, RunOrSkip, TryAll, SkipAll];
const LEADING: &[Verb] = &[Lead, LeadMut, LeadOnce];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Request,
    Options,
    /// On the request, before `options(..)` with other options.
    BeforeOptions,
    Defaults,
    /// In the defaults, and the request calls `options(..)` with other options.
    DefaultsBeforeOptions,
    Nowhere,
}

#[derive(Clone, Copy)]
struct Row {
    name: &'static str,
    on_options: fn(LockOptions) -> LockOptions,
    on_request: fn(Request) -> Request,
    on_set: fn(RequestAll) -> RequestAll,
    refused_by: &'static [&'static [Verb]],
    is_obeyed: for<'a> fn(&'a Case) -> LocalBoxFuture<'a, bool>,
}

macro_rules! row {
    ($name:ident($($arg:expr),*) $(.$next:ident($($more:expr),*))*, $refused_by:expr, |$case:ident| $is_obeyed:expr) => {
        Row {
            name: stringify!($name),
            on_options: |it| it.$name($($arg),*)$(.$next($($more),*))*,
            on_request: |it| it.$name($($arg),*)$(.$next($($more),*))*,
            on_set: |it| it.$name($($arg),*)$(.$next($($more),*))*,
            refused_by: $refused_by,
            is_obeyed: |$case| async move { $is_obeyed }.boxed_local(),
        }
    };
}

/// An option whose effect needs a network or replicas gets a value that the core must refuse.
fn rows() -> Vec<Row> {
    vec![
        row!(lease(7 * SECOND), &[], |case| case.remaining().await
            < 7 * SECOND),
        row!(margin(9 * SECOND), &[], |case| case.remaining().await
            <= 21 * SECOND),
        row!(max_hold(9 * SECOND), &[], |case| case.remaining().await
            < 9 * SECOND),
        row!(renew_every(SECOND), &[], |case| {
            let work = case.start().await.unwrap();
            sleep(5 * SECOND).await;
            work.held.remaining() > 25 * SECOND
        }),
        row!(no_renew(), &[], |case| matches!(
            case.loss().await,
            Some(Cause::Expired { .. } | Cause::MaxHold)
        )),
        row!(time_limit(SECOND), &[], |case| case.loss().await
            == Some(Cause::TimeLimit)),
        row!(wait(SECOND), &[TRYING, LEADING, &[Schedule]], |case| {
            let _rival = case.plain.acquire("a").await.unwrap();
            let began = Instant::now();
            let result = timeout(10 * SECOND, case.start()).await;
            matches!(result, Ok(Err(Error::Taken { .. }))) && began.elapsed() >= SECOND
        }),
        row!(min_hold(HOUR), &[], |case| {
            drop(case.start().await.unwrap());
            sleep(10 * SECOND).await;
            !case.plain.try_acquire("a").await.succeeded()
        }),
        row!(fenced(), &[], |case| case
            .start()
            .await
            .unwrap()
            .held
            .fence()
            .is_some()),
        row!(shared(), &[LEADING, &[Once, Schedule]], |case| case
            .readers()
            .await
            == 5),
        row!(limit(3), &[&[Once, Schedule]], |case| case.readers().await
            == 2),
        row!(limit(3).shared(), &[&[Once, Schedule]], |case| case
            .readers()
            .await
            == 2),
        row!(rotate_token(), &[&[Once, Schedule]], |case| {
            let work = case.start().await.unwrap();
            // A token that changes with each renewal is never handed out.
            work.held.token().is_none()
        }),
        row!(at_most_once(), &[WAITING, TRYING, LEADING], |case| {
            let _work = case.start().await.unwrap();
            case.plain.last_run("a").await.unwrap().is_some()
        }),
        row!(while_draining(), &[LEADING, &[Schedule]], |case| {
            let _other_work = case.plain.acquire("other").await.unwrap();
            tokio::spawn(case.plain.drain(HOUR));
            sleep(SECOND).await;
            case.start().await.is_ok()
        }),
        row!(metric_name("kind"), &[], |case| {
            let _work = case.start().await.unwrap();
            sleep(SECOND).await;
            *case.metric_name.0.lock().unwrap() == Some("kind")
        }),
        row!(fair(), &[], |case| {
            case.plain.acquire("a").await.unwrap().abandon();
            let waiters = async {
                sleep(SECOND).await;
                case.plain
                    .inspect("a")
                    .await
                    .unwrap()
                    .unwrap()
                    .waiters
                    .len()
            };
            let (own, waiters) = tokio::join!(timeout(5 * SECOND, case.start()), waiters);
            // A single attempt does not join the queue.
            matches!(own, Ok(Err(Error::Taken { .. }))) || waiters == 1
        }),
        row!(give_up_after(HOUR), &[], |case| matches!(
            case.invalid().await,
            Some(ConfigError::Intervals { .. })
        )),
        row!(reply_timeout(HOUR), &[], |case| matches!(
            case.invalid().await,
            Some(ConfigError::ReplyTimeout { .. })
        )),
        row!(fence_above(u64::MAX), &[], |case| matches!(
            case.invalid().await,
            Some(ConfigError::FenceAbove(_))
        )),
        row!(waiter_lease(Duration::ZERO), &[], |case| matches!(
            case.invalid().await,
            Some(ConfigError::WaiterLease(_))
        )),
        row!(max_waiters(0), &[], |case| case.invalid().await
            == Some(ConfigError::MaxWaiters)),
        row!(replicas(0, SECOND), &[], |case| case
            .invalid()
            .await
            .is_some()),
        row!(on_disk(), &[], |case| case.invalid().await.is_some()),
    ]
}

#[derive(Default)]
struct MetricName(Mutex<Option<&'static str>>);

struct Watcher(Arc<MetricName>);

impl Observer for Watcher {
    fn event(&self, event: &Event<'_>) {
        if let Event::Acquired { lock, .. } = event
            && lock.name() == b"a"
        {
            *self.0.0.lock().unwrap() = lock.metric_name();
        }
    }
}

/// Work under the lock, which lasts until this is dropped.
struct Work {
    held: Held,
    task: JoinHandle<Result<(), Error>>,
}

impl Drop for Work {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Case {
    row: Row,
    verb: Verb,
    place: Place,
    /// The client without defaults.
    plain: Locks,
    metric_name: Arc<MetricName>,
}

impl Case {
    fn new(row: Row, verb: Verb, place: Place) -> Case {
        let metric_name = Arc::default();
        let config = Config::in_memory().observe(Watcher(Arc::clone(&metric_name)));
        let plain = tenure_tokio::memory_config(&config).unwrap();
        Case {
            row,
            verb,
            place,
            plain,
            metric_name,
        }
    }

    fn requests(&self) -> (Request, RequestAll) {
        let options = (self.row.on_options)(LockOptions::new());
        let locks = match self.place {
            Place::Defaults | Place::DefaultsBeforeOptions => {
                self.plain.clone().with_defaults(options.clone())
            }
            _ => self.plain.clone(),
        };
        let (mut one, mut all) = (locks.lock("a"), locks.lock_all(["a", "b"]));
        if let Place::Request | Place::BeforeOptions = self.place {
            (one, all) = ((self.row.on_request)(one), (self.row.on_set)(all));
        }
        match self.place {
            Place::Options => (one.options(options.clone()), all.options(options)),
            Place::BeforeOptions | Place::DefaultsBeforeOptions => (
                one.options(LockOptions::new()),
                all.options(LockOptions::new()),
            ),
            _ => (one, all),
        }
    }

    /// Returns when the work has begun, or when the verb has ended without it.
    async fn start(&self) -> Result<Work, Error> {
        let (sender, mut begun) = mpsc::unbounded_channel();
        let work = move |held: Held| {
            drop(sender.send(held));
            pending::<Result<(), Error>>()
        };
        let (one, all) = self.requests();
        let mut task = tokio::spawn(call(self.verb, one, all, work));
        match begun.recv().await {
            Some(held) => Ok(Work { held, task }),
            None => Err((&mut task).await.unwrap().unwrap_err()),
        }
    }

    async fn remaining(&self) -> Duration {
        self.start().await.unwrap().held.remaining()
    }

    async fn loss(&self) -> Option<Cause> {
        let work = self.start().await.unwrap();
        let lost = timeout(60 * SECOND, work.held.lost()).await;
        lost.ok().map(|lost| lost.cause)
    }

    /// Returns how many of five readers get the lock beside the work.
    async fn readers(&self) -> usize {
        let _work = self.start().await.unwrap();
        let mut readers = Vec::new();
        for _ in 0..5 {
            let attempt = self.plain.lock("a").shared().try_acquire().await;
            readers.extend(attempt.acquired());
        }
        readers.len()
    }

    async fn invalid(&self) -> Option<ConfigError> {
        match self.start().await {
            Err(Error::Misconfigured(Reason::Config(error))) => Some(error),
            _ => None,
        }
    }
}

/// A verb that ends without an error, as after a skip or a drain, returns `Taken` or `Closed`.
async fn call<Fut>(
    verb: Verb,
    one: Request,
    all: RequestAll,
    work: impl Fn(Held) -> Fut + Send + Sync + 'static,
) -> Result<(), Error>
where
    Fut: Future<Output = Result<(), Error>> + Send,
{
    let never = pending::<()>();
    let on_first = |held: Vec<Held>| work(held[0].clone());
    let taken = Error::Taken {
        holder: tenure_client::Holder::UNKNOWN,
    };
    match verb {
        Acquire => work(one.acquire().await?.held()).await,
        TryAcquire => work(one.try_acquire().await?.held()).await,
        AcquireAll => work(all.acquire().await?.locks()[0].held()).await,
        TryAll => work(all.try_acquire().await?.locks()[0].held()).await,
        Run => one.run(work).await?,
        RunAll => all.run(on_first).await?,
        RunFallible => one.run_fallible(work).await,
        RunOrSkip => one.run_or_skip(work).await?.ok_or(taken),
        SkipAll => all.run_or_skip(on_first).await?.ok_or(taken),
        Lead => one.lead(never, work).await?.ok_or(Error::Closed),
        LeadMut => one
            .lead_mut(never, async move |held| work(held).await)
            .await?
            .ok_or(Error::Closed),
        LeadOnce => one.lead_once(never, work).await?.ok_or(Error::Closed),
        Once => one.once(HOUR, work).await.map(drop),
        Schedule => one
            .schedule(Period::days(1), |held, _| work(held))
            .await
            .and(Err(Error::Closed)),
    }
}

#[tokio::test(start_paused = true)]
async fn every_option_is_obeyed_or_refused_by_every_verb() {
    let mut wrong = Vec::new();
    for row in rows() {
        let control = Case::new(row, Acquire, Place::Nowhere);
        if (row.is_obeyed)(&control).await {
            wrong.push(format!("{} seems obeyed though it is not set", row.name));
        }
        for verb in [WAITING, TRYING, LEADING, &[Once, Schedule]].concat() {
            for place in [
                Place::Request,
                Place::Options,
                Place::BeforeOptions,
                Place::Defaults,
                Place::DefaultsBeforeOptions,
            ] {
                if let Err(expected) = check(row, verb, place).await {
                    wrong.push(format!(
                        "{} in {place:?}: {verb:?} must {expected}",
                        row.name
                    ));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

async fn check(row: Row, verb: Verb, place: Place) -> Result<(), &'static str> {
    let case = || Case::new(row, verb, place);
    let weakens = ["shared", "limit", "no_renew"].contains(&row.name);
    let cannot_obey =
        row.refused_by.concat().contains(&verb) || weakens && place == Place::BeforeOptions;
    let is_skipped = match place {
        Place::DefaultsBeforeOptions if weakens => true,
        Place::Defaults | Place::DefaultsBeforeOptions => cannot_obey,
        Place::Options => row.name == "wait" && TRYING.contains(&verb),
        _ => false,
    };
    let (is_right, expected) = if is_skipped {
        let starts = case().start().await.is_ok();
        (starts && !(row.is_obeyed)(&case()).await, "skip it")
    } else if cannot_obey {
        let refusal = case().start().await.err();
        let names_it = |text: &str| text.contains(&format!("`{}`", row.name));
        let is_refused =
            matches!(refusal, Some(Error::Misconfigured(Reason::Input(text))) if names_it(&text));
        (is_refused, "refuse it")
    } else {
        ((row.is_obeyed)(&case()).await, "obey it")
    };
    is_right.ok_or(expected)
}

#[tokio::test(start_paused = true)]
async fn default_gives_way_to_an_option_that_contradicts_it() {
    let new = LockOptions::new;
    let long = || {
        new()
            .lease(60 * SECOND)
            .renew_every(20 * SECOND)
            .max_hold(HOUR)
    };
    for (defaults, own) in [
        (long(), new().lease(5 * SECOND)),
        (long(), new().max_hold(5 * SECOND)),
        (long(), new().lease(2 * HOUR)),
        (long().renew_every(25 * SECOND), new().lease(30 * SECOND)),
        (long(), new().no_renew()),
        (new().min_hold(SECOND), new().shared()),
    ] {
        let locks = tenure_tokio::memory().with_defaults(defaults);
        let lock = locks.lock("a").options(own.clone()).acquire().await;
        assert!(lock.is_ok(), "{own:?}: {lock:?}");
        let lock = locks.with_defaults(own.clone()).acquire("b").await;
        assert!(lock.is_ok(), "{own:?} as defaults: {lock:?}");
    }

    let locks = tenure_tokio::memory().with_defaults(new().no_renew());
    let lock = locks.lock("a").renew_every(SECOND).acquire().await.unwrap();
    sleep(HOUR).await;
    assert!(lock.is_held());
    for request in [
        locks.lock("b").renew_every(SECOND),
        locks.lock("b").rotate_token(),
    ] {
        let refusal = request.no_renew().acquire().await.unwrap_err();
        assert!(refusal.to_string().contains("`no_renew`"), "{refusal}");
    }
}

#[tokio::test(start_paused = true)]
async fn later_defaults_keep_earlier_ones() {
    let config = Config::in_memory().defaults_for_locks(LockOptions::new().fenced().shared());
    let locks = tenure_tokio::memory_config(&config).unwrap();
    let locks = locks.with_defaults(LockOptions::new().lease(5 * SECOND));
    let lock = locks.acquire("a").await.unwrap();
    assert!(lock.fence().is_some() && lock.remaining() < 5 * SECOND);
    assert!(!locks.try_acquire("a").await.succeeded());
}

#[tokio::test(start_paused = true)]
async fn option_before_options_is_accepted_if_it_is_set_again() {
    let (locks, new) = (tenure_tokio::memory(), LockOptions::new);
    let request = || locks.lock("a");
    for (request, is_accepted) in [
        (request().limit(3).options(new().limit(3)), true),
        (request().limit(3).options(new()).limit(3), true),
        (request().shared().options(new().shared()), true),
        (request().no_renew().options(new().no_renew()), true),
        (request().limit(3).options(new().limit(4)), false),
        (request().limit(3).options(new().shared()), false),
        (
            request()
                .options(new().shared())
                .options(new())
                .options(new()),
            false,
        ),
    ] {
        let result = request.acquire().await;
        assert_eq!(result.is_ok(), is_accepted, "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn default_margin_stays_when_other_default_times_give_way() {
    let defaults = LockOptions::new().lease(120 * SECOND).margin(15 * SECOND);
    let locks = tenure_tokio::memory().with_defaults(defaults.renew_every(50 * SECOND));
    let lock = locks.lock("a").lease(60 * SECOND).acquire().await.unwrap();
    assert!(lock.remaining() <= 45 * SECOND, "{:?}", lock.remaining());
    let refusal = locks.lock("b").lease(10 * SECOND).acquire().await;
    assert!(refusal.unwrap_err().to_string().contains("margin"));
}
