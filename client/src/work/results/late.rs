//! Finishes a write after the lease of its run has run out.
//!
//! It takes the lock again, and writes only if the record is as the run has left it. So still only
//! the holder of the lock writes, and no store needs to know about late writes.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, UNIX_EPOCH};

use tenure_core::queries::ResultChange;
use tenure_core::store::Bytes;
use tenure_core::time::Tick;

use super::record::Record;
use super::stored::{change_record, read_bytes};
use crate::api::locks::{Request, sleep};
use crate::state::handle::Handle;
use crate::types::error::Error;
use crate::types::options::LockOptions;

/// For how long after the end of its lease a run may still write.
const WINDOW: Duration = Duration::from_mins(15);
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct Late {
    /// The request of the run.
    pub(crate) request: Request,
    /// The records that the run may have left. `None` stands for no record.
    pub(crate) left: Vec<Option<Bytes>>,
}

/// Makes a drain wait until it is dropped.
pub(crate) struct Awaited<'a>(&'a Arc<Handle>);

impl Late {
    pub(crate) async fn finish(
        &self,
        change: &ResultChange,
        useless_at: Tick,
    ) -> Result<(), Error> {
        let handle = &self.request.handle;
        let until = useless_at.min(handle.now() + WINDOW);
        loop {
            match self.attempt(change, useless_at, until).await {
                Ok(true) => return Ok(()),
                Ok(false) => return Err(Error::NotHeld),
                Err(error @ (Error::Closed | Error::Forked { .. })) => return Err(error),
                Err(error) if handle.now() + RETRY_DELAY >= until => return Err(error),
                Err(_) => sleep(handle, RETRY_DELAY).await,
            }
        }
    }

    /// Returns `false` if the record has changed, or if the write is of no more use.
    async fn attempt(
        &self,
        change: &ResultChange,
        useless_at: Tick,
        until: Tick,
    ) -> Result<bool, Error> {
        let lock = self.new_request(until)?.acquire().await?;
        let found = read_bytes(&lock.handle, lock.name()).await?;
        let record = change.value.as_ref().map(|(bytes, _)| bytes.clone());
        // If they are equal, only the reply to an earlier write was lost.
        let is_unchanged = found == record || self.has_left(&found, lock.handle.ops()?.unix_ms());
        let rest_of_keep = useless_at.saturating_since(lock.handle.now());
        if !is_unchanged || rest_of_keep.is_zero() {
            return Ok(false);
        }
        let token = lock.token().ok_or(Error::NotHeld)?;
        let mut change = change.clone();
        change.token = Some(token.as_str().into());
        change.value = record.map(|bytes| (bytes, rest_of_keep));
        change_record(&lock, change).await.map(|()| true)
    }

    /// The limits and the fence of the run concern only its work.
    fn new_request(&self, until: Tick) -> Result<Request, Error> {
        let of_run = &self.request.options;
        let mut options = LockOptions::new()
            .lease(of_run.timing().build()?.lease())
            .wait(until.saturating_since(self.request.handle.now()));
        (options.replicas, options.is_on_disk) = (of_run.replicas, of_run.is_on_disk);
        options.waiter_lease = of_run.for_core().fair_waiter_lease;
        let request = Request {
            options,
            ..self.request.clone()
        };
        Ok(request.while_draining().metric_name("tenure-late"))
    }

    fn has_left(&self, found: &Option<Bytes>, now_ms: u64) -> bool {
        let has_expired = |bytes: &Bytes| {
            let end = Record::parse(bytes.clone()).run.kept_until;
            end.is_some_and(|end| end <= UNIX_EPOCH + Duration::from_millis(now_ms))
        };
        self.left.contains(found) || found.is_none() && self.left.iter().flatten().any(has_expired)
    }
}

impl Awaited<'_> {
    pub(crate) fn new(handle: &Arc<Handle>) -> Awaited<'_> {
        handle.client.backlog.late_writes.fetch_add(1, SeqCst);
        Awaited(handle)
    }
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        let count = self.0.client.backlog.late_writes.fetch_sub(1, SeqCst);
        debug_assert!(count > 0);
        let was_last = count == 1;
        // To begin a drain again only wakes those who wait for it.
        match self.0.ops() {
            Ok(ops) if was_last && ops.is_draining() => ops.drain(),
            _ => {}
        }
    }
}
