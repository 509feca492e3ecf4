//! The engine. It executes each command as one transaction. A command that changes nothing only
//! reads.
//!
//! A file has at most one write transaction, and `begin immediate` starts it before the first read.
//! So no other connection can write between a command's check and its change.
//! <https://www.sqlite.org/lang_transaction.html>

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::Connection;
use tenure_client::engine::{
    Action, AfterRelease, Bytes, Command, ConnectionKind, Description, Engine, KeyInfo, Progress,
    QueueInfo, Reply, ResultChange, StoreError,
};
use tenure_client::internal::shown_path;
use tenure_client::{Capabilities, StoreFault};
use tenure_core::record::Record;

use crate::clock::Machine;
use crate::clock::Now;
use crate::disk;
use crate::error;
use crate::facts::facts;
use crate::file::{self, OpenFile};
use crate::results;
use crate::sql::{one, run};
use crate::sweep::sweep;
use crate::table::{SqliteTable, records};

/// How many commands are executed between two deletions of old rows.
const SWEEP_EVERY: u32 = 1_000;

/// Unix time in microseconds.
pub(crate) type WallClock = Box<dyn Fn() -> u64 + Send>;

/// The store in an SQLite file.
pub(crate) struct Sqlite {
    path: PathBuf,
    table: SqliteTable,
    /// Whether a missing file is created. If not, the store stays closed until another client
    /// creates it.
    pub(crate) creates_file: bool,
    wall: WallClock,
    /// `None` if `wall` is not the clock of the system.
    machine: Option<Machine>,
    open: Option<Open>,
    /// Why the last attempt to open the file failed. Calls that were queued after it return the
    /// same error.
    open_error: Option<StoreError>,
}

struct Open {
    file: OpenFile,
    /// The value of `data_version` when it was last read. SQLite changes it when another connection
    /// writes.
    version: i64,
    timeout: Duration,
    writes: u32,
    /// The database file is known to have at least this many pages.
    pages: Cell<i64>,
}

impl Sqlite {
    pub(crate) fn new(
        path: &Path,
        table: Option<&str>,
        (wall, machine): (WallClock, Option<Machine>),
    ) -> Sqlite {
        Sqlite {
            // Use an absolute path, because the process may change its working directory.
            path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
            table: table.map_or_else(SqliteTable::own, SqliteTable::dotnet),
            creates_file: true,
            wall,
            machine,
            open: None,
            open_error: None,
        }
    }

    fn now(&self) -> Now {
        let now = Now::of((self.wall)());
        let clocks = self.machine.map(|it| it.compare(now.us));
        Now { clocks, ..now }
    }

    fn file(&self) -> Result<&OpenFile, StoreError> {
        let open = self.open.as_ref();
        open.map(|open| &open.file)
            .ok_or_else(|| StoreError::new(StoreFault::Io, "the file is not open"))
    }

    fn conn(&self) -> Result<&Connection, StoreError> {
        Ok(&self.file()?.conn)
    }

    fn read<T>(
        &self,
        read: impl FnOnce(&Connection, Now) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        read(self.conn()?, self.now()).map_err(|error| error::of(&error, &self.path))
    }

    /// Writes in one transaction. If the disk is full, makes room in the write-ahead log and tries
    /// again.
    fn write<T>(
        &self,
        write: impl Fn(&Connection, Now) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        match self.transact(&write) {
            Err(error)
                if matches!(error.fault, StoreFault::Full | StoreFault::Io)
                    && !error.maybe_executed =>
            {
                match disk::restart_log(self.conn()?) {
                    Ok(true) => self.transact(&write),
                    _ => Err(error),
                }
            }
            done => done,
        }
    }

    /// Like [`write`](Sqlite::write), but waits for the disk. Unlike a lease, a result or a minimum
    /// hold still matters after a crash of the system.
    fn write_durably<T>(
        &self,
        write: impl Fn(&Connection, Now) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        // A shared file has this setting already.
        if self.table.is_dotnet() {
            return self.write(write);
        }
        let set = |mode: &str| self.read(|conn, _| conn.pragma_update(None, "synchronous", mode));
        set("full")?;
        let done = self.write(write);
        let _ = set("normal");
        done
    }

    fn transact<T>(
        &self,
        write: impl Fn(&Connection, Now) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        let conn = self.conn()?;
        run(conn, "begin immediate", []).map_err(|error| error::of(&error, &self.path))?;
        let done = self.write_and_commit(conn, write);
        // After some errors, SQLite has already ended the transaction.
        if done.is_err() && !conn.is_autocommit() {
            let _ = run(conn, "rollback", []);
        }
        done
    }

    /// Reads the time after the transaction has begun, because no other connection can write from
    /// then on.
    fn write_and_commit<T>(
        &self,
        conn: &Connection,
        write: impl Fn(&Connection, Now) -> rusqlite::Result<T>,
    ) -> Result<T, StoreError> {
        let error_of = |error| error::of(&error, &self.path);
        let done = write(conn, self.now()).map_err(error_of)?;
        let grows = self.grows(conn).map_err(error_of)?;
        if grows && !disk::has_room(&self.path) {
            return Err(error::full(&self.path));
        }
        run(conn, "commit", []).map_err(|error| {
            // Another connection blocked the commit, or the disk is full. Nothing was written.
            let is_failed_write = error::is_failed_write(&error);
            let error = error_of(error);
            let is_refused = matches!(error.fault, StoreFault::Busy | StoreFault::Full);
            error.with_maybe_executed(!is_failed_write && !is_refused)
        })?;
        if grows {
            // If this fails, the next write on a full disk tries again.
            let _ = disk::checkpoint(conn);
        }
        Ok(done)
    }

    /// Returns whether the database has become longer than its file during this transaction.
    fn grows(&self, conn: &Connection) -> rusqlite::Result<bool> {
        let Some(open) = &self.open else {
            return Ok(false);
        };
        let pages = disk::pages(conn)?;
        if pages > open.pages.get() {
            if !disk::has_pages(conn, &self.path, pages)? {
                return Ok(true);
            }
            open.pages.set(pages);
        }
        Ok(false)
    }

    fn execute(&self, command: &Command<'_>) -> Result<Reply, StoreError> {
        let key = command.key;
        let needs = Some(command);
        if let Action::Acquire { queue: None, .. } | Action::Read { .. } = command.action {
            // A refused request only reads, so it does not delay other clients that write.
            let reply = self.read(|conn, now| {
                let record = self.table.load_unmoved(conn, command, now)?;
                Ok(record.map(|mut record| record.execute(now.us, command)))
            })?;
            if let Some(reply @ Reply::Refused(_)) = reply {
                return Ok(reply);
            }
        }
        let write = |conn: &Connection, now: Now| {
            let execute = |record: &mut Record| record.execute(now.us, command);
            self.table.update(conn, key, needs, now, execute)
        };
        match command.action {
            Action::Release {
                after_release: AfterRelease::KeepLocked(_),
                ..
            } => self.write_durably(write),
            _ => self.write(write),
        }
    }

    /// Checks that the path still leads to the file that was opened. If the file was deleted, other
    /// clients do not see its locks.
    fn check_identity(&self) -> Result<(), StoreError> {
        debug_assert!(
            self.open.is_none() || self.open_error.is_none(),
            "an open file has no error of opening"
        );
        if let (None, Some(error)) = (&self.open, &self.open_error) {
            return Err(error.clone());
        }
        match self
            .open
            .as_ref()
            .and_then(|open| open.file.replaced_path())
        {
            None => Ok(()),
            Some(path) => Err(StoreError::new(
                StoreFault::Io,
                format!("the file was deleted or replaced: {}", shown_path(path)),
            )),
        }
    }

    fn prepare(&mut self, timeout: Duration) -> Result<(), StoreError> {
        self.check_identity()?;
        if self.open.is_none() && !self.creates_file {
            self.open(timeout)?;
        }
        if let Some(open) = &mut self.open {
            if open.timeout != timeout {
                let conn = &open.file.conn;
                conn.busy_timeout(timeout)
                    .map_err(|error| error::of(&error, &self.path))?;
                open.timeout = timeout;
            }
            open.writes += 1;
            if open.writes % SWEEP_EVERY == 0 {
                // If this fails, a later call deletes the rows.
                let _ = self.read(|conn, now| sweep(conn, &self.table, now));
            }
        }
        Ok(())
    }
}

fn version(conn: &Connection) -> rusqlite::Result<i64> {
    let version = one(conn, "pragma data_version", [], |row| row.get(0))?;
    Ok(version.unwrap_or(0))
}

impl Engine for Sqlite {
    fn open(&mut self, timeout: Duration) -> Result<(), StoreError> {
        self.open = None;
        self.open_error = None;
        if !self.creates_file && matches!(self.path.try_exists(), Ok(false)) {
            return Ok(());
        }
        let file = file::open(&self.path, &self.table, timeout)
            .inspect_err(|error| self.open_error = Some(error.clone()))?;
        let stamps = self
            .table
            .add_stamps(&file.conn, self.creates_file)
            .map_err(|error| error::of(&error, &self.path));
        stamps.inspect_err(|error| self.open_error = Some(error.clone()))?;
        let version = version(&file.conn).map_err(|error| error::of(&error, &self.path))?;
        let _ = self
            .table
            .limit_leases_of_other_boots(&file.conn, self.now());
        let _ = sweep(&file.conn, &self.table, self.now());
        disk::extend_file(&file.conn, &self.path).map_err(|error| error::of(&error, &self.path))?;
        self.open = Some(Open {
            file,
            version,
            timeout,
            writes: 0,
            pages: Cell::new(0),
        });
        Ok(())
    }

    fn execute(
        &mut self,
        commands: &[Command<'_>],
        timeout: Duration,
    ) -> Vec<Result<Progress, StoreError>> {
        let execute = |command| {
            self.prepare(timeout)?;
            Sqlite::execute(self, command).map(Progress::Done)
        };
        commands.iter().map(execute).collect()
    }

    fn inspect(&mut self, keys: &[Bytes], timeout: Duration) -> Result<Vec<KeyInfo>, StoreError> {
        self.prepare(timeout)?;
        if self.open.is_none() {
            return Ok(keys.iter().map(|_| KeyInfo::default()).collect());
        }
        let inspect_key = |conn: &Connection, key: &Bytes, now: Now| {
            Ok(self.table.load(conn, key, None, now)?.inspect(now.us))
        };
        self.read(|conn, now| {
            // The transaction makes all tables be read in the same state.
            let _snapshot = conn.unchecked_transaction()?;
            keys.iter().map(|key| inspect_key(conn, key, now)).collect()
        })
    }

    fn inspect_queues(
        &mut self,
        keys: &[Bytes],
        timeout: Duration,
    ) -> Result<Vec<QueueInfo>, StoreError> {
        self.prepare(timeout)?;
        self.read(|conn, now| {
            let inspect_key =
                |key: &Bytes| Ok(self.table.load(conn, key, None, now)?.inspect_queue(now.us));
            keys.iter().map(inspect_key).collect()
        })
    }

    fn list(&mut self, start: &[u8], timeout: Duration) -> Result<Vec<Bytes>, StoreError> {
        self.prepare(timeout)?;
        if self.open.is_none() {
            return Ok(Vec::new());
        }
        self.read(|conn, now| self.table.list(conn, start, now))
    }

    fn force_release(
        &mut self,
        key: &[u8],
        by: &str,
        expected_token: Option<&[u8]>,
        timeout: Duration,
    ) -> Result<Option<Bytes>, StoreError> {
        self.prepare(timeout)?;
        if self.open.is_none() {
            return Ok(None);
        }
        self.write(|conn, now| {
            let remove = |record: &mut Record| record.force_release(now.us, by, expected_token);
            self.table.update(conn, key, None, now, remove)
        })
    }

    fn read_results(
        &mut self,
        keys: &[Bytes],
        timeout: Duration,
    ) -> Result<Vec<Option<Bytes>>, StoreError> {
        self.prepare(timeout)?;
        if self.open.is_none() {
            return Ok(vec![None; keys.len()]);
        }
        self.read(|conn, now| {
            keys.iter()
                .map(|key| results::read(conn, key, now))
                .collect()
        })
    }

    fn change_results(
        &mut self,
        changes: &[(Bytes, ResultChange)],
        timeout: Duration,
    ) -> Result<Vec<bool>, StoreError> {
        self.prepare(timeout)?;
        if self.open.is_none() {
            return Ok(vec![false; changes.len()]);
        }
        self.write_durably(|conn, now| {
            let change =
                |(key, change): &(Bytes, _)| results::change(conn, &self.table, key, change, now);
            changes.iter().map(change).collect()
        })
    }

    fn description(&self) -> Description {
        Description::new(ConnectionKind::File)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::LEASES
    }

    fn facts(&mut self, timeout: Duration) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.prepare(timeout)?;
        Ok(facts(self.file()?, &self.path))
    }

    fn changes(&mut self, timeout: Duration) -> Result<Option<Vec<Bytes>>, StoreError> {
        self.prepare(timeout)?;
        let version = self.read(|conn, _| version(conn))?;
        if self
            .open
            .as_ref()
            .is_none_or(|open| open.version == version)
        {
            return Ok(None);
        }
        let force_released = self.read(records::all_forced)?;
        if let Some(open) = &mut self.open {
            open.version = version;
        }
        Ok(Some(force_released))
    }

    fn unix_time_us(&self) -> u64 {
        (self.wall)()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_after_a_failed_open_returns_the_error_of_the_open() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("no/such/locks.db");
        let clocks: (WallClock, _) = (Box::new(|| 0), None);
        let mut store = Sqlite::new(&path, None, clocks);
        let timeout = Duration::from_secs(1);
        let error = store.open(timeout).unwrap_err();
        assert_eq!(store.prepare(timeout), Err(error));
    }
}
