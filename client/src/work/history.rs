//! What became of the runs of periodic jobs. It is stored as the results of helper locks, where no
//! client looks for a success, and it never decides whether work is done.

mod index;
pub(crate) mod recorder;
pub(crate) mod runs;

use std::time::Duration;

use super::results::stored::{check_store, default_without_table, read_bytes};
use crate::api::locks::Locks;
use crate::types::error::Error;
use index::Index;
use runs::{History, Runs};

/// The periodic jobs of a store. Returned by [`Locks::jobs`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Jobs {
    /// The names, sorted. A name can contain any bytes, so escape it before you print it.
    pub names: Vec<Box<[u8]>>,
    /// Whether names may be missing, because the list in the store is full.
    pub more: bool,
}

impl Locks {
    /// Returns the last success and the last failure of work that runs [`once`](Locks::once) in
    /// each period. They are kept for at least two weeks after the period of the last run. Other
    /// work has only its success, for as long as its result is kept.
    ///
    /// # Errors
    /// Returns the errors of [`last_run`](Locks::last_run), and [`Error::Misconfigured`] if a
    /// record has an unknown format.
    pub async fn history(&self, name: impl AsRef<[u8]>) -> Result<History, Error> {
        check_store(self.capabilities.once)?;
        let name = name.as_ref();
        let mut runs = self.read_runs(name).await?;
        if let Some(open) = runs.open().cloned() {
            let holder = self.inspect(name).await?;
            let holder =
                holder.filter(|it| !it.released_early && it.remaining != Some(Duration::ZERO));
            if !holder.is_some_and(|holder| open.is_of(&holder)) {
                // It may have ended in order since the first read.
                runs = self.read_runs(name).await?;
                if runs.open() == Some(&open) {
                    runs.interrupt();
                }
            }
        }
        Ok(runs.into())
    }

    /// Returns the names of the periodic jobs that have run lately, without reading any result.
    /// The [`history`](Locks::history) of a job can expire a week before its name does.
    ///
    /// # Errors
    /// See [`history`](Locks::history).
    pub async fn jobs(&self) -> Result<Jobs, Error> {
        check_store(self.capabilities.once)?;
        let mut jobs = Jobs::default();
        let now_ms = self.handle.ops()?.unix_ms();
        for part in index::lock_names() {
            let stored = read_bytes(&self.handle, &part).await;
            let stored = stored.or_else(default_without_table)?;
            let index = Index::parse(stored.as_deref(), now_ms).ok_or_else(|| unreadable(&part))?;
            jobs.more |= index.is_full();
            jobs.names.extend(index.into_names());
        }
        jobs.names.sort();
        Ok(jobs)
    }

    async fn read_runs(&self, name: &[u8]) -> Result<Runs, Error> {
        let helper = runs::lock_name(name);
        let stored = read_bytes(&self.handle, &helper).await;
        let stored = stored.or_else(default_without_table)?;
        let mut runs = Runs::parse(stored.as_deref()).ok_or_else(|| unreadable(&helper))?;
        if let Some(run) = self.last_run(name).await? {
            run.at.ok_or_else(|| unreadable(name))?;
            runs.add_record(&run);
        }
        Ok(runs)
    }
}

/// Returns the helper locks whose results have the history of this job, and its entry in the list.
pub fn history_locks(job: &[u8]) -> [Vec<u8>; 2] {
    [runs::lock_name(job), index::lock_name(job)]
}

fn unreadable(name: &[u8]) -> Error {
    Error::invalid_input(format!(
        "the record of `{}` has an unknown format; upgrade Tenure, or remove it with tenure \
         forget",
        name.escape_ascii()
    ))
}

/// Returns whether a name or a key belongs to one of the locks that keep the history.
pub fn is_history_lock(name: &[u8]) -> bool {
    let index = index::PREFIX.as_bytes();
    name.ends_with(runs::SUFFIX) || name.windows(index.len()).any(|part| part == index)
}
