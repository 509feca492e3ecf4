//! A SQLite file. Scenarios read and change its rows directly with SQL.

use std::path::PathBuf;
use std::time::Duration;

use rusqlite::{Connection, OptionalExtension, params};
use tempfile::TempDir;
use tenure_client::{Config, Error};
use tenure_support::Failure;

use super::NoLink;
use crate::backend::{Backend, Connected, Key, Link};
use crate::runtime::TestRuntime;

/// The Unix time in milliseconds, which is the unit used in the file.
const NOW: &str = "cast(unixepoch('subsec') * 1000 as integer)";
/// Longer than any client keeps the file locked.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// A file in a folder of its own.
pub struct InFile(TempDir);

impl InFile {
    /// Creates an empty folder for the file.
    ///
    /// # Errors
    /// If the folder cannot be created.
    pub fn new() -> Result<InFile, Failure> {
        Ok(InFile(TempDir::new()?))
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("locks.db")
    }

    fn connect(&self) -> Result<Connection, Failure> {
        let connection = Connection::open(self.path())?;
        connection.busy_timeout(BUSY_TIMEOUT)?;
        Ok(connection)
    }
}

impl Backend for InFile {
    fn open(
        &self,
        runtime: &dyn TestRuntime,
        settings: &dyn Fn(Config) -> Config,
        prepare: &dyn Fn(&dyn Link),
    ) -> Result<Connected, Error> {
        let config = settings(Config::in_file(self.path()));
        prepare(&NoLink);
        Ok((runtime.open(&config)?, Box::new(NoLink)))
    }

    fn read_key(&self, key: &str) -> Result<Option<Key>, Failure> {
        let get = format!(
            "select value, until_ms, until_ms - {NOW} from tenure_locks where key = ?1 and until_ms > {NOW}"
        );
        let found = self
            .connect()?
            .query_row(&get, params![key.as_bytes()], |row| {
                Ok((row.get(0)?, row.get::<_, i64>(1)?, row.get::<_, i64>(2)?))
            });
        Ok(found.optional()?.map(|(value, until, left)| {
            // The store rounds the end of a lease up to a whole millisecond, so the current time
            // has to be rounded up too.
            let left = Duration::from_millis(u64::try_from(left - 1).unwrap_or(0));
            (value, (until != i64::MAX).then_some(left))
        }))
    }

    fn delete(&self, key: &str) -> Result<bool, Failure> {
        let delete = "delete from tenure_locks where key = ?1";
        Ok(self.connect()?.execute(delete, params![key.as_bytes()])? > 0)
    }

    fn put(&self, key: &str, value: &str, ttl: Option<Duration>) -> Result<(), Failure> {
        let until = match ttl {
            Some(ttl) => format!("{NOW} + {}", ttl.as_millis()),
            None => i64::MAX.to_string(),
        };
        let put = format!(
            "insert or replace into tenure_locks (key, value, until_ms) values (?1, ?2, {until})"
        );
        let values = params![key.as_bytes(), value.as_bytes()];
        self.connect()?.execute(&put, values)?;
        Ok(())
    }
}
