//! The settings that decide the keys of locks, and the label of their holder.

use tenure_core::names::Names;

use super::Config;
use crate::os::host::host_label;
use crate::types::error::Error;
use crate::url::StoreLocation;

impl Config {
    /// Sets the prefix of every key: at most 256 bytes, without braces. Default: `lock:`, and none
    /// on Kubernetes.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Config {
        self.prefix = prefix.into();
        self
    }

    /// Stores the locks in a table of the .NET library `EricksonLopez.DistributedLock`, so that
    /// this client and a .NET program can use the same locks.
    ///
    /// `table` is the name of the .NET program's table, such as `__distributed_locks`. This setting
    /// applies only to locks in a file. Like DistributedLock, Tenure writes lock names unchanged
    /// and without a prefix. Tenure adds tables of its own for queues, fences and forced releases,
    /// and changes nothing else in the file.
    ///
    /// DistributedLock stores times in whole seconds. So if a holder dies, the lock can stay taken
    /// for up to one second after the lease has ended.
    ///
    /// ```
    /// use tenure::Config;
    ///
    /// let config = Config::in_file("app.db").share_table("__distributed_locks");
    /// assert_eq!(
    ///     config.table(),
    ///     Config::from_url("sqlite:app.db?table=__distributed_locks")?.table()
    /// );
    /// # Ok::<(), tenure_client::Error>(())
    /// ```
    pub fn share_table(mut self, table: impl Into<String>) -> Config {
        if let StoreLocation::File { table: current, .. } = &mut self.location {
            *current = Some(table.into());
            self.prefix.clear();
            self.plain_keys = true;
        }
        self
    }

    /// Uses lock names in keys without escaping them, so that other lock libraries can use the same
    /// keys.
    pub fn plain_keys(mut self) -> Config {
        self.plain_keys = true;
        self
    }

    /// Sets the label of this client. The label says who holds a lock. Other clients show the label
    /// in the results of queries and in error messages. The escaped label must have at most 128
    /// bytes. Default: host name and process ID.
    pub fn label(mut self, label: impl Into<String>) -> Config {
        self.label = Some(label.into());
        self
    }

    /// Returns the key under which the store knows a lock.
    ///
    /// # Errors
    /// Returns [`Error::Misconfigured`] if the name or the prefix is invalid.
    pub fn key(&self, name: &[u8]) -> Result<Vec<u8>, Error> {
        let mut key = Vec::new();
        self.names()?.write_key(name, &mut key)?;
        Ok(key)
    }

    /// Returns these settings, with `label` if they have no label.
    pub(crate) fn or_label(&self, label: Option<String>) -> Config {
        let mut config = self.clone();
        config.label = config.label.take().or(label);
        config
    }

    pub(crate) fn names(&self) -> Result<Names, Error> {
        let label = self.label.clone().unwrap_or_else(host_label);
        let names = Names::new(&self.prefix, &label)?;
        if self.plain_keys {
            return Ok(names.plain_keys());
        }
        Ok(names)
    }
}
