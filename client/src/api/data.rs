//! Fenced writes under a held lock, on Redis and Valkey.

use tenure_core::{Answer, WriteResult};

use super::lock::Held;
use super::queries::QueryFuture;
use crate::types::error::Error;

const OUTDATED: &str = "the key has a higher fence than its writer, so another lock writes to it; \
    use `data_key`";

impl Held {
    /// Returns a key for [`fenced_write`](Held::fenced_write), such as `lock:{lock:ledger}:data:total`.
    /// It is in the slot of this lock, and no other lock or prefix has it.
    ///
    /// # Errors
    /// [`Error::Forked`] in a forked process.
    pub fn data_key(&self, data: impl AsRef<[u8]>) -> Result<Vec<u8>, Error> {
        self.handle.ops()?.data_key(self.name(), data.as_ref())
    }

    /// Stores up to 16 KiB under `key` on the lock's Redis or Valkey, if the server still has this
    /// grant. The lock must be exclusive and [fenced](crate::LockOptions::fenced).
    ///
    /// The write is confirmed like a record of [`once`](crate::Request::once), so it survives the
    /// same failovers. No write replaces a later one, and a release waits for earlier writes.
    ///
    /// ```no_run
    /// # use tenure_client as tenure;
    /// # async fn example(locks: tenure::Locks) -> Result<(), tenure::Error> {
    /// let lock = locks.lock("ledger").fenced().acquire().await?;
    /// let key = lock.data_key("entries")?;
    /// let mut entries = lock.fenced_read(&key).await?.unwrap_or_default();
    /// entries.extend(b"+42\n");
    /// lock.fenced_write(&key, entries).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// - [`Error::Lost`] or [`Error::NotHeld`]: the lock has ended, and nothing was stored.
    /// - [`Error::Misconfigured`]: the store, the lock, the key, the size or the replicas do not fit.
    ///
    /// After any error but the first two, or if the future is dropped, the value may have been stored.
    pub async fn fenced_write(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), Error> {
        let write = Some((&*self.lock_state, value.as_ref()));
        let answer = match self.handle.ops()?.start_data_step(key.as_ref(), write) {
            Err(Error::NotHeld) => return self.check().and(Err(Error::NotHeld)),
            id => QueryFuture::started(&self.handle, id?).await?,
        };
        match answer {
            Answer::Written(WriteResult::Done) => Ok(()),
            Answer::Written(WriteResult::Outdated) => Err(Error::invalid_input(OUTDATED)),
            // The server knows more than the client, and a renewal finds out the cause.
            _ => match self.renew_now().await {
                Err(error @ Error::Lost(_)) => Err(error),
                _ => Err(Error::NotHeld),
            },
        }
    }

    /// Reads what the last [`fenced_write`](Held::fenced_write) has stored under `key`. Once you hold
    /// the lock, no earlier holder can change it.
    ///
    /// # Errors
    /// [`Error::Unavailable`] without a reply, and [`Error::Misconfigured`] on another store.
    pub async fn fenced_read(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let id = self.handle.ops()?.start_data_step(key.as_ref(), None)?;
        match QueryFuture::started(&self.handle, id).await? {
            Answer::Value(value) => Ok(value.map(|it| it.to_vec())),
            _ => unreachable!("a query gets an answer of its own kind"),
        }
    }
}
