//! Writes the start and the end of a run to the history of its job.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join;
use tenure_core::queries::ResultChange;
use tenure_core::store::Bytes;

use super::index::{self, Index};
use super::runs::{self, Attempts, Entry, Runs};
use crate::api::lock::Lock;
use crate::api::locks::Request;
use crate::state::handle::Handle;
use crate::types::error::Error;
use crate::types::options::LockOptions;
use crate::work::results::record::{LastRun, Terms};
use crate::work::results::stored::read_bytes;
use crate::work::results::write::{Purpose, Write, Writing};

/// How much longer than a result the history is kept.
const EXTRA_KEEP: Duration = Duration::from_hours(14 * 24);
/// The lease of a helper lock.
const LEASE: Duration = Duration::from_secs(10);
/// How long a write waits for its helper lock. It outlasts a writer that has died.
const WAIT: Duration = Duration::from_secs(15);

/// One run of a periodic job.
#[derive(Clone, Debug)]
pub(crate) struct Recorder {
    job: Request,
    entry: Entry,
    /// When the wait for the write of the start has ended.
    work_began_ms: OnceLock<u64>,
    /// The record that the run has found.
    earlier: Option<LastRun>,
    keep: Duration,
}

impl Recorder {
    pub(crate) fn new(
        job: &Request,
        terms: &Terms,
        token: &[u8],
        earlier: Option<LastRun>,
        now_ms: u64,
    ) -> Recorder {
        Recorder {
            job: job.clone(),
            entry: Entry::new(token, terms.period_start_ms, now_ms),
            work_began_ms: OnceLock::new(),
            earlier,
            keep: terms.keep + EXTRA_KEEP,
        }
    }

    pub(crate) fn begin(&self) -> Writing {
        let entry = self.entry.clone();
        let earlier = self.earlier.clone();
        self.write(move |runs| {
            if let Some(earlier) = &earlier {
                runs.add_record(earlier);
            }
            runs.begin(entry);
        })
    }

    #[cfg(feature = "calendar")]
    pub(crate) fn note_first_sight(&self, now_ms: u64) -> Writing {
        self.write(move |runs| runs.note_first_sight(now_ms))
    }

    pub(crate) fn note_start_of_work(&self, now_ms: u64) {
        let _ = self.work_began_ms.set(now_ms);
    }

    pub(crate) fn end(&self, has_succeeded: bool, exit_status: Option<u8>, now_ms: u64) -> Writing {
        let began_ms = self.work_began_ms.get().copied().unwrap_or(now_ms);
        let entry = self
            .entry
            .clone()
            .began(began_ms)
            .ended(now_ms, exit_status);
        self.write(move |runs| runs.end(entry, has_succeeded))
    }

    fn write(&self, change: impl FnOnce(&mut Runs) + Send + Sync + 'static) -> Writing {
        let Request { handle, name, .. } = self.job.clone();
        let keep = self.keep;
        Writing::of(&self.job.handle, async move {
            let lock = lock(&handle, runs::lock_name(&name)).await?;
            let part = index::lock_name(&name);
            // Both reads share a round trip.
            let (stored, listed) =
                join(read_bytes(&handle, lock.name()), read_bytes(&handle, &part)).await;
            let mut runs = Runs::parse(stored?.as_deref()).unwrap_or_default();
            change(&mut runs);
            store(lock, (runs.to_bytes(), to_end_of_day(keep, &handle))).await?;
            list(&handle, &name, keep, listed?).await
        })
    }
}

/// Rounds up, so that all writes of a day expire together. On etcd, they then share one lease.
fn to_end_of_day(keep: Duration, handle: &Handle) -> Duration {
    const DAY_MS: u64 = 86_400_000;
    let now_ms = handle.ops().map_or(0, |ops| ops.unix_ms());
    let end_ms = (now_ms + keep.as_millis() as u64).next_multiple_of(DAY_MS);
    Duration::from_millis(end_ms - now_ms)
}

pub(crate) async fn attempts(job: &Request, terms: &Terms) -> Result<Attempts, Error> {
    let stored = read_bytes(&job.handle, &runs::lock_name(&job.name)).await?;
    let runs = Runs::parse(stored.as_deref()).unwrap_or_default();
    Ok(runs.attempts(terms.period_start_ms))
}

/// Keeps a job in the list of jobs. `listed` is its part of that list, as it was read without a
/// lock.
async fn list(
    handle: &Arc<Handle>,
    job: &[u8],
    keep: Duration,
    listed: Option<Bytes>,
) -> Result<(), Error> {
    let now_ms = handle.ops()?.unix_ms();
    let add = |stored: Option<Bytes>| {
        // A wrong clock must not remove other jobs, so expired ones stay while there is room.
        let whole = Index::parse(stored.as_deref(), 0).filter(|index| !index.is_full());
        let index = whole.or_else(|| Index::parse(stored.as_deref(), now_ms));
        index.unwrap_or_default().add(job, keep, now_ms)
    };
    if add(listed).is_none() {
        return Ok(());
    }
    let lock = lock(handle, index::lock_name(job)).await?;
    match add(read_bytes(handle, lock.name()).await?) {
        Some(value) => store(lock, value).await,
        None => Ok(()),
    }
}

/// Takes a helper lock.
async fn lock(handle: &Arc<Handle>, name: Vec<u8>) -> Result<Lock, Error> {
    let request = Request {
        handle: Arc::clone(handle),
        name: name.into(),
        options: LockOptions::new().lease(LEASE).wait(WAIT),
        defaults: None,
        can_store_results: true,
    };
    request
        .while_draining()
        .metric_name("tenure-history")
        .acquire()
        .await
}

/// Changes the result of a helper lock. Nobody waits for its release.
async fn store(lock: Lock, value: (Bytes, Duration)) -> Result<(), Error> {
    let token = lock.token().ok_or(Error::NotHeld)?;
    let write = Write {
        held: lock.held(),
        change: ResultChange::by_holder(token.as_str().into(), Some(value)),
        purpose: Purpose::History,
        useless_at: lock.handle.now() + LEASE,
        late: None,
    };
    write.prepare().wait(LEASE).await.transpose().map(drop)
}
