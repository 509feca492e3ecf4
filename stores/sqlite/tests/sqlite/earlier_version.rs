//! Tests of a file that is shared with an earlier version, which has only exclusive locks. The
//! tests send the exact statements of that version.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::{Connection, OptionalExtension, params};
use tempfile::TempDir;
use tenure_blocking::{BlockingLocks, BlockingRequest, open_with};

use crate::config_of;

/// The tables that the earlier version creates.
const CREATE: &str = "pragma journal_mode = wal; pragma application_id = 0x746e7231; pragma user_version = 1;
    create table tenure_locks (key blob primary key not null, value blob not null, until_ms integer not null) strict, without rowid;
    create table tenure_fences (key blob primary key not null, fence integer not null) strict, without rowid;
    create table tenure_forced (key blob primary key not null, note blob not null, until_ms integer not null) strict, without rowid;
    create table tenure_queue (key blob not null, value blob not null, came_us integer not null, alive_ms integer not null,
    lease_ms integer not null, primary key (key, value)) strict, without rowid;";
const GET: &str = "select value, until_ms from tenure_locks where key = ?1";
const PUT: &str = "insert into tenure_locks (key, value, until_ms) values (?1, ?2, ?3)
    on conflict (key) do update set value = excluded.value, until_ms = excluded.until_ms";
const DELETE: &str = "delete from tenure_locks where key = ?1";
const JOIN: &str = "insert into tenure_queue (key, value, came_us, alive_ms, lease_ms) values (?1, ?2, ?3, ?4, ?5)";

const KEY: &[u8] = b"lock:a";
const TOKEN: &[u8] = b"tn1:p:0:earlier.0123456789abcdef0123456789abcdef.1";
const WAITING: &[u8] = b"tn1:w:0:earlier.0123456789abcdef0123456789abcdef.0";
const LEASE_MS: i64 = 300_000;
const LONG: Duration = Duration::from_secs(20);

struct EarlierVersion(Connection);

impl EarlierVersion {
    fn new(path: &Path) -> EarlierVersion {
        let connection = Connection::open(path).unwrap();
        connection.busy_timeout(LONG).unwrap();
        connection.execute_batch(CREATE).unwrap();
        EarlierVersion(connection)
    }

    fn now(&self) -> i64 {
        let now = "select cast(unixepoch('subsec') * 1000 as integer)";
        self.0.query_row(now, [], |row| row.get(0)).unwrap()
    }

    /// The token that the lock has, unless its lease has ended.
    fn holder(&self) -> Option<Vec<u8>> {
        let row = self
            .0
            .query_row(GET, [KEY], |row| Ok((row.get(0)?, row.get::<_, i64>(1)?)));
        let (token, until_ms) = row.optional().unwrap()?;
        (until_ms > self.now()).then_some(token)
    }

    fn acquire(&self) -> bool {
        let is_free = self.holder().is_none();
        if is_free {
            let row = params![KEY, TOKEN, self.now() + LEASE_MS];
            self.0.execute(PUT, row).unwrap();
        }
        is_free
    }

    fn release(&self) {
        assert_eq!(self.0.execute(DELETE, [KEY]).unwrap(), 1);
    }

    fn join_queue(&self) {
        let now = self.now();
        let row = params![KEY, WAITING, now * 1_000, now + LEASE_MS, LEASE_MS];
        self.0.execute(JOIN, row).unwrap();
    }
}

struct Fixture {
    _folder: TempDir,
    path: PathBuf,
}

impl Fixture {
    /// A file that the earlier version has made.
    fn new() -> (Fixture, EarlierVersion, BlockingLocks) {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("locks.db");
        let earlier = EarlierVersion::new(&path);
        let fixture = Fixture {
            _folder: folder,
            path,
        };
        let ours = fixture.ours();
        (fixture, earlier, ours)
    }

    fn ours(&self) -> BlockingLocks {
        let locks = open_with(&config_of(&self.path), tenure_sqlite::open).unwrap();
        locks.ready().unwrap();
        locks
    }
}

fn readers(locks: &BlockingLocks) -> BlockingRequest {
    locks.lock("a").shared()
}

fn is_free(request: BlockingRequest) -> bool {
    request.try_acquire().unwrap().acquired().is_some()
}

#[test]
fn earlier_version_cannot_acquire_until_the_last_reader_releases() {
    let (fixture, earlier, ours) = Fixture::new();
    assert!(earlier.acquire());
    assert!(!is_free(readers(&ours)));
    earlier.release();
    let one = readers(&ours).acquire().unwrap();
    let other = readers(&fixture.ours()).acquire().unwrap();
    assert!(!earlier.acquire());
    one.release().unwrap();
    assert!(!earlier.acquire());
    other.release().unwrap();
    assert!(earlier.acquire());
}

#[test]
fn expired_reader_is_removed_after_an_earlier_version_held_the_lock() {
    let (_place, earlier, ours) = Fixture::new();
    readers(&ours).acquire().unwrap().abandon();
    assert!(!earlier.acquire());
    let expire = "update tenure_locks set until_ms = 1; update tenure_holders set until_ms = 1";
    earlier.0.execute_batch(expire).unwrap();
    assert!(earlier.acquire());
    earlier.release();
    let reader = readers(&ours).acquire().unwrap();
    let holders = "select count(*) from tenure_holders";
    let holders = earlier.0.query_row(holders, [], |row| row.get::<_, i64>(0));
    assert_eq!(holders, Ok(1));
    assert!(reader.release().unwrap().confirmed);
}

#[test]
fn earlier_version_gets_the_lock_in_queue_order() {
    let (_place, earlier, ours) = Fixture::new();
    let reader = readers(&ours).acquire().unwrap();
    earlier.join_queue();
    assert!(!is_free(readers(&ours)));
    reader.release().unwrap();
    assert_eq!(earlier.holder().as_deref(), Some(WAITING));
    assert!(!is_free(readers(&ours)) && !is_free(ours.lock("a")));
}
