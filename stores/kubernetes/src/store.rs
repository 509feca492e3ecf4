//! The store. Each lock is one Lease, and each write has the Lease's `uid` and `resourceVersion` as
//! its conditions.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tenure_client::engine::{Bytes, ChangeNotifier, StoreError};
use tenure_client::internal::LoginGate;
use tenure_client::{DatabaseUrl, StoreFault};
use tenure_core::time::Tick;
use tenure_swap::{
    Change, Clock, Loaded, Server, SwapStore, Swapped, SystemClock, Timer, Write, first_connection,
};

use crate::api::{Api, MAX_REQUESTS};
use crate::conflicts::Conflicts;
use crate::lease::{Lease, Writer};
use crate::login::Login;
use crate::names::name_of;
use crate::refresh::Refresh;
use crate::refusal::{Cause, insist, insist_with_cause};
use crate::time::{self, Allowance, Date};
use crate::watch::Watch;
use crate::write::swap_one;
use crate::{facts, sweep};

/// The wall times of two clients also differ by the rounding of `Date`, and by the time that it
/// takes to arrive.
const WALL_TIME_ERROR: Duration = Duration::from_secs(30);
/// How many API servers a balancer usually has. One failed connection says nothing about the
/// others.
const USUAL_SERVERS: usize = 3;

pub(crate) struct Kubernetes {
    allowance: Allowance,
    clock: SystemClock,
    /// Tells the writes of this client from those of others.
    id: u32,
    login: Arc<Login>,
    refresh: Option<Refresh>,
    /// The connection, or why there is none.
    api: Result<Api, StoreError>,
    /// The header from which `renewTime` is counted.
    first_date: Option<Date>,
    next_sweep: Tick,
    conflicts: Mutex<Conflicts>,
    watch: Option<Watch>,
    changes: (mpsc::Sender<Change<Lease>>, mpsc::Receiver<Change<Lease>>),
}

impl Kubernetes {
    pub(crate) fn new(url: DatabaseUrl, logins: LoginGate, clock: SystemClock) -> Kubernetes {
        let difference = url.setting("max_clock_difference");
        let difference_ms = difference.and_then(|ms| ms.parse::<u64>().ok());
        Kubernetes {
            allowance: Allowance(difference_ms.map(|ms| ms * 1_000)),
            id: clock.random() as u32,
            login: Login::new(url, logins),
            refresh: None,
            api: Err(not_connected()),
            first_date: None,
            next_sweep: clock.now(),
            conflicts: Mutex::default(),
            clock,
            watch: None,
            changes: mpsc::channel(),
        }
    }

    async fn connect(&self) -> Result<Api, StoreError> {
        let transport = &self.login.for_new_connection().await?;
        let connect = |_| async move {
            let api = Api::new(&self.login, transport, &self.clock).await?;
            insist(&api, || api.probe()).await?;
            Ok(api)
        };
        first_connection(&self.clock, USUAL_SERVERS, connect).await
    }

    async fn prepare_writes(&mut self) -> Result<(Api, Writer), StoreError> {
        let api = self.api.clone()?;
        let latest_time = latest_time(&api).await?;
        let now = self.clock.now();
        if now >= self.next_sweep {
            self.next_sweep = now + sweep::INTERVAL;
            let sweep = sweep::sweep(api.clone());
            tokio::spawn(tokio::time::timeout(sweep::INTERVAL, sweep));
        }
        let writer = Writer {
            id: self.id,
            latest_time: latest_time + self.allowance.for_cleanup(),
            steady_time: self.first_date.get_or_insert(api.date()?).latest(now),
        };
        Ok((api, writer))
    }
}

fn not_connected() -> StoreError {
    let advice = "check that the API server is running";
    let text = "it has not answered";
    StoreError::advised(StoreFault::Io, advice, text)
}

/// Returns a time that the server has certainly not passed.
async fn latest_time(api: &Api) -> Result<u64, StoreError> {
    if api.date()?.is_stale(api.now()) {
        insist(api, || api.probe()).await?;
    }
    Ok(api.date()?.latest(api.now().tick))
}

async fn read_one(api: &Api, name: &str) -> Result<Loaded<Lease>, StoreError> {
    match insist_with_cause(api, || api.get(name)).await {
        // This refusal concerns all locks. So the client connects again, and reports it for all.
        Err((cause, error)) if error.fault == StoreFault::Denied && cause != Cause::AsReported => {
            Err(error.with_fault(StoreFault::Io))
        }
        result => result.map(Lease::loaded).map_err(|(_, error)| error),
    }
}

/// Runs the requests concurrently, and returns their results in order.
async fn run_all<T>(requests: Vec<impl Future<Output = T>>) -> Vec<T> {
    stream::iter(requests)
        .buffered(MAX_REQUESTS)
        .collect()
        .await
}

impl SwapStore for Kubernetes {
    type Version = Lease;

    async fn read(&mut self, keys: &[&[u8]]) -> Vec<Result<Loaded<Lease>, StoreError>> {
        let api = &self.api;
        let read = |name: String| async move { read_one(&api.clone()?, &name).await };
        run_all(Vec::from_iter(keys.iter().map(|key| read(name_of(key))))).await
    }

    async fn swap(
        &mut self,
        writes: &[Write<'_, Lease>],
    ) -> Vec<Result<Swapped<Lease>, StoreError>> {
        match self.prepare_writes().await {
            Ok((api, writer)) => {
                let swap = |write| swap_one(&api, &writer, &self.conflicts, write);
                let swaps = writes.iter().map(|it| insist(&api, move || swap(it)));
                run_all(Vec::from_iter(swaps)).await
            }
            Err(error) => Vec::from_iter(writes.iter().map(|_| Err(error.clone()))),
        }
    }

    async fn timer(&mut self, at_least: Duration) -> Result<Timer, StoreError> {
        Ok(time::timer(
            latest_time(&self.api.clone()?).await?,
            at_least,
        ))
    }

    /// The engine asks right after a read, so the newest header is recent.
    async fn time_left(&mut self, timers: &[Timer]) -> Result<Vec<Duration>, StoreError> {
        let date = self.api.clone()?.date()?;
        let now = self.clock.now();
        let left = |timer| date.time_left(timer, self.allowance, now);
        Ok(timers.iter().map(left).collect())
    }

    fn is_overdue(&self, timer: &Timer) -> bool {
        let date = self.api.as_ref().ok().and_then(|api| api.date().ok());
        date.is_some_and(|date| date.is_overdue(timer))
    }

    fn wall_time(&self) -> u64 {
        let api = self.api.as_ref().ok();
        let time = api.and_then(|api| Some(api.date().ok()?.wall_time(api.now())));
        time.unwrap_or_else(|| self.clock.wall_time())
    }

    fn wall_time_allowance(&self) -> Duration {
        Duration::from_micros(self.allowance.for_cleanup()) + WALL_TIME_ERROR
    }

    fn watch(&mut self, key: &[u8], _: &Lease) {
        if let Some(watch) = &mut self.watch {
            watch.add(key);
        }
    }

    fn unwatch(&mut self, key: &[u8]) {
        if let Some(watch) = &mut self.watch {
            watch.remove(key);
        }
    }

    fn take_changes(&mut self) -> Vec<Change<Lease>> {
        self.changes.1.try_iter().collect()
    }
}

impl Server for Kubernetes {
    const MAX_BATCH_SIZE: usize = MAX_REQUESTS;
    const HAS_RIGHTS_PER_LOCK: bool = true;

    async fn open(&mut self, notifier: ChangeNotifier) -> Result<(), StoreError> {
        self.api = Err(not_connected());
        self.watch = None;
        self.refresh = None;
        self.api = self.connect().await;
        self.refresh = Some(Refresh::start(self.api.clone()?));
        self.watch = Some(Watch::new(
            self.api.clone()?,
            self.changes.0.clone(),
            notifier,
        ));
        Ok(())
    }

    fn explain_timeout(&self) -> Option<StoreError> {
        self.login.slow_step().or_else(|| self.login.slow_look_up())
    }

    fn reset(&mut self) {
        if let Ok(api) = &self.api {
            api.resetter.reset();
        }
    }

    async fn list(
        &mut self,
        start: &[u8],
        position: Option<Bytes>,
    ) -> Result<(Vec<Bytes>, Option<Bytes>), StoreError> {
        let api = self.api.clone()?;
        let position = String::from_utf8_lossy(position.as_deref().unwrap_or_default());
        let (leases, next) = insist(&api, || api.page("", &position)).await?;
        let held = leases.iter().filter(|lease| lease.holder().is_some());
        let held = held
            .filter_map(Lease::key)
            .filter(|key| key.starts_with(start));
        Ok((
            held.map(Bytes::from).collect(),
            next.map(|it| it.into_bytes().into()),
        ))
    }

    async fn facts(&mut self) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let facts = facts::facts(&self.api.clone()?).await?.into_iter();
        Ok(facts
            .map(|(name, value)| (name.into(), value.into()))
            .collect())
    }
}
