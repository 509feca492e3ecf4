//! Tests that the client waits out temporary problems with the file, and reports permanent ones
//! with advice on what to do.

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use rusqlite::Connection;
use tempfile::TempDir;
use tenure_blocking::{BlockingLocks, Cause, Config, Error, open_with};
use tenure_support::{Attempted, wait_until};

use crate::clock::simulate;
use crate::config_of;

const LEASE: Duration = Duration::from_secs(3);
/// The timeout for anything that a test expects to happen.
const LONG: Duration = Duration::from_secs(20);

fn connect(path: &Path) -> Result<BlockingLocks, Error> {
    let locks = open_with(&config_of(path), tenure_sqlite::open)?;
    locks.ready()?;
    Ok(locks)
}

fn folder() -> (TempDir, PathBuf) {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("locks.db");
    (folder, path)
}

/// Closes the last client, and waits until SQLite has moved the write-ahead log into the file.
fn close(locks: BlockingLocks, path: &Path) {
    locks.close();
    let wal = PathBuf::from(format!("{}-wal", path.display()));
    wait_until("the file is closed", || !wal.exists());
}

/// Locks the file with a transaction on another connection.
fn lock_file(path: &Path) -> Connection {
    let other = Connection::open(path).unwrap();
    other.busy_timeout(LONG).unwrap();
    other.execute_batch("begin immediate").unwrap();
    other
}

fn unlock(other: &Connection) {
    other.execute_batch("commit").unwrap();
}

#[cfg(unix)]
#[track_caller]
fn assert_is_gone(check: Result<(), Error>) {
    let is_gone = matches!(&check, Err(Error::Lost(lost)) if lost.cause == Cause::Gone);
    assert!(is_gone, "{check:?}");
}

#[test]
fn rule_s10_error_for_an_unusable_path_says_what_to_do() {
    let (folder, _) = folder();
    let path_of = |name: &str| folder.path().join(name);
    fs::write(
        path_of("text"),
        "no database at all, and longer than a header would be".repeat(50),
    )
    .unwrap();
    let other = Connection::open(path_of("other")).unwrap();
    other.execute_batch("create table theirs (a)").unwrap();
    for (name, expected) in [
        ("text", "not an SQLite database"),
        ("other", "the database of another program"),
        ("not/there/locks.db", "create its directory"),
        (".", "the file cannot be opened"),
    ] {
        let error = connect(&path_of(name)).unwrap_err();
        let text = error.to_string();
        assert_matches!(error, Error::Misconfigured(_), "{name}: {text}");
        assert!(text.contains(expected), "{name}: {text}");
    }
    // The other program's database is unchanged.
    let tables = "select count(*) from sqlite_schema";
    let count: i64 = other.query_row(tables, [], |row| row.get(0)).unwrap();
    assert_eq!(count, 1);
}

/// As after a reboot of a board without a battery.
#[cfg(target_os = "linux")]
#[test]
fn lease_from_another_boot_ends_for_a_client_that_only_reads() {
    let (_folder, path) = folder();
    let first = connect(&path).unwrap();
    first.request("a").lease(LEASE).acquire().unwrap().abandon();
    let reboot = "update tenure_locks set boot = 1, until_ms = until_ms + 3000000";
    Connection::open(&path)
        .unwrap()
        .execute(reboot, [])
        .unwrap();
    let locks = connect(&path).unwrap();
    wait_until("it is free", || locks.inspect("a").unwrap().is_none());
}

#[test]
fn user_version_belongs_to_the_application() {
    let (_folder, path) = folder();
    close(connect(&path).unwrap(), &path);
    let application = Connection::open(&path).unwrap();
    let version = || application.pragma_query_value(None, "user_version", |row| row.get(0));
    assert_eq!(version(), Ok(0));

    application.pragma_update(None, "user_version", 2).unwrap();
    assert!(connect(&path).unwrap().try_acquire("a").succeeded());
    assert_eq!(version(), Ok(2));
}

#[cfg(unix)]
#[test]
fn database_file_and_directory_are_private_to_their_owner() {
    use std::os::unix::fs::PermissionsExt;

    let folder = TempDir::new().unwrap();
    let inner = folder.path().join("state");
    let path = inner.join("locks.db");
    let locks = connect(&path).unwrap();
    let _lock = locks.acquire("a").unwrap();
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&inner), mode(&path)), (0o700, 0o600));
    assert_eq!(mode(&inner.join("locks.db-wal")), 0o600);
}

#[test]
fn rule_s10_try_acquire_reports_a_locked_file_as_unavailable() {
    let (_folder, path) = folder();
    let config = config_of(&path).reply_timeout(Duration::from_millis(100));
    let locks = open_with(&config, tenure_sqlite::open).unwrap();
    locks.ready().unwrap();
    let other = lock_file(&path);
    let error = locks.try_acquire("a").unwrap_err();
    assert_matches!(&error, Error::Unavailable(_));
    assert!(
        error.to_string().contains("locked by another program"),
        "{error}"
    );
    assert!(error.is_retryable());
    unlock(&other);
    assert!(locks.try_acquire("a").succeeded());
}

#[test]
fn rule_s9_waiter_gets_the_lock_when_the_file_is_unlocked() {
    let (_folder, path) = folder();
    let config = config_of(&path).reply_timeout(Duration::from_millis(20));
    let locks = open_with(&config, tenure_sqlite::open).unwrap();
    locks.ready().unwrap();
    let other = lock_file(&path);
    let waiting = {
        let locks = locks.clone();
        std::thread::spawn(move || locks.acquire("a").map(|lock| lock.is_held()))
    };
    // Several attempts fail during this wait.
    let request = locks.request("b").wait(Duration::from_millis(100));
    let error = request.acquire().unwrap_err();
    assert_matches!(error, Error::Unavailable(_));
    assert!(!waiting.is_finished());
    unlock(&other);
    assert!(waiting.join().unwrap().unwrap());
}

#[test]
fn rule_s7_renewal_is_retried_while_the_file_is_locked() {
    simulate(|fixture| async move {
        // SQLite waits for the file in real time, so keep that wait short.
        let config = Config::in_file(fixture.path()).reply_timeout(Duration::from_millis(10));
        let (locks, _) = fixture.connect(&config).await;
        let lock = locks.lock("a").lease(LEASE).acquire().await.unwrap();
        let other = lock_file(&fixture.path());
        // The first renewal is due in this time, and finds the file locked.
        fixture.world.sleep(LEASE / 2).await;
        assert!(lock.is_held() && lock.remaining() < LEASE / 2);
        unlock(&other);
        fixture.world.sleep(LEASE).await;
        lock.check().unwrap();
        assert!(lock.release().await.unwrap().confirmed);
    });
}

#[test]
fn rule_s1_loss_is_reported_on_time_while_the_file_is_locked() {
    let (_folder, path) = folder();
    let locks = connect(&path).unwrap();
    let began = Instant::now();
    let lease = Duration::from_secs(1);
    let lock = locks.request("a").lease(lease).acquire().unwrap();
    let other = lock_file(&path);
    let lost = lock.lost_timeout(LONG).expect("nothing was renewed");
    assert_matches!(lost.cause, Cause::Expired { .. }, "{lost}");
    assert!(!lock.is_held());
    assert!(began.elapsed() >= lease / 2);
    unlock(&other);
}

#[test]
fn rule_s6_lock_released_while_the_file_is_locked_is_free_afterwards() {
    let (_folder, path) = folder();
    let (locks, others) = (connect(&path).unwrap(), connect(&path).unwrap());
    // The lease must not free the lock while the test waits.
    let lock = locks.request("a").lease(30 * LONG).acquire().unwrap();
    let other = lock_file(&path);
    let dropping = std::thread::spawn(move || drop(lock));
    // A refusal needs no write, so it works while the file is locked.
    assert!(others.try_acquire("a").holder().is_some());
    unlock(&other);
    dropping.join().unwrap();
    wait_until("it is free", || others.inspect("a").unwrap().is_none());
}

#[cfg(unix)]
#[test]
fn assumption_a3_deleting_the_file_ends_its_locks_and_a_new_file_is_created() {
    simulate(|fixture| async move {
        let config = Config::in_file(fixture.path());
        let (locks, _) = fixture.connect(&config).await;
        let lock = locks.lock("a").lease(LEASE).acquire().await.unwrap();
        for end in ["", "-wal", "-shm"] {
            fs::remove_file(format!("{}{end}", fixture.path().display())).unwrap();
        }
        fixture.world.sleep(LEASE).await;
        assert_is_gone(lock.check());
        let (others, _) = fixture.connect(&config).await;
        let lock = others.acquire("a").await.unwrap();
        assert!(locks.try_acquire("a").await.holder().is_some());
        drop(lock);
    });
}

#[test]
fn clients_can_create_the_file_at_the_same_time() {
    for name in ["locks.db", "new-folder/locks.db"].repeat(200) {
        let (_folder, path) = folder();
        let path = path.with_file_name(name);
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| connect(&path).unwrap());
            }
        });
    }
}

#[test]
fn rule_s10_damaged_file_is_reported() {
    let (_folder, path) = folder();
    let locks = connect(&path).unwrap();
    drop(locks.acquire("a").unwrap());
    close(locks, &path);
    let mut bytes = fs::read(&path).unwrap();
    assert!(bytes.len() > 4096);
    // Overwrite everything after the 100-byte header.
    bytes[100..].fill(0xff);
    fs::write(&path, bytes).unwrap();
    let error = connect(&path).unwrap_err();
    assert_matches!(error, Error::Misconfigured(_));
    assert!(error.to_string().contains("damaged"), "{error}");
}

#[test]
fn names_of_any_bytes_do_not_collide_in_one_file() {
    let (_folder, path) = folder();
    let locks = connect(&path).unwrap();
    let names: [&[u8]; 6] = [b"a", b"A", b"a ", b"\0", b"\xff\xfe", "\u{e4}".as_bytes()];
    let held: Vec<_> = names
        .iter()
        .map(|name| locks.acquire(name).unwrap())
        .collect();
    let mut listed: Vec<_> = locks
        .list("")
        .unwrap()
        .names
        .into_iter()
        .map(|(name, _)| name.to_vec())
        .collect();
    let mut names = names.map(<[u8]>::to_vec).to_vec();
    listed.sort();
    names.sort();
    assert_eq!(listed, names);
    assert!(held.iter().all(|lock| lock.is_held()));
}

#[test]
fn released_locks_leave_no_rows_except_the_last_fence() {
    let (_folder, path) = folder();
    let locks = connect(&path).unwrap();
    for index in 0..50 {
        let name = format!("name {index}");
        locks.acquire(&name).unwrap().release().unwrap();
        locks
            .request(&name)
            .fair()
            .acquire()
            .unwrap()
            .release()
            .unwrap();
    }
    locks
        .request("fenced")
        .fenced()
        .acquire()
        .unwrap()
        .release()
        .unwrap();
    let other = Connection::open(&path).unwrap();
    let count = |table| {
        let count = format!("select count(*) from {table}");
        other
            .query_row(&count, [], |row| row.get::<_, i64>(0))
            .unwrap()
    };
    let tables = [
        "tenure_locks",
        "tenure_queue",
        "tenure_forced",
        "tenure_fences",
    ];
    assert_eq!(tables.map(count), [0, 0, 0, 1]);
}

#[test]
fn rule_s9_wait_times_out_while_the_file_is_locked() {
    let (_folder, path) = folder();
    let locks = connect(&path).unwrap();
    let other = lock_file(&path);
    let (sender, ended) = channel();
    std::thread::spawn(move || {
        let request = locks.request("a").wait(Duration::from_millis(300));
        sender.send(request.acquire().unwrap_err())
    });
    // The file stays locked until the request has ended.
    let error = ended.recv_timeout(LONG).unwrap();
    assert_matches!(error, Error::Unavailable(_));
    unlock(&other);
}

#[cfg(unix)]
#[test]
fn rule_s8_holder_notices_that_the_write_ahead_log_was_deleted() {
    simulate(|fixture| async move {
        let (locks, _) = fixture.connect(&Config::in_file(fixture.path())).await;
        let lock = locks.acquire("a").await.unwrap();
        for extension in ["db-wal", "db-shm"] {
            fs::remove_file(fixture.path().with_extension(extension)).unwrap();
        }
        fixture.world.sleep(LONG).await;
        assert_is_gone(lock.check());
        let next = locks.acquire("b").await.unwrap();
        assert!(next.release().await.unwrap().confirmed);
    });
}

#[test]
fn shared_table_is_refused_in_a_file_that_has_the_default_tables() {
    let (_folder, path) = folder();
    let _default_client = connect(&path).unwrap();
    let locks = open_with(&config_of(&path).share_table("t"), tenure_sqlite::open).unwrap();
    let error = locks.ready().unwrap_err().to_string();
    assert!(error.contains("remove `table`"), "{error}");
}

mod real_time {
    use tenure_support::assert_in_time;

    use super::*;

    #[test]
    #[ignore = "real time: `cargo xtask test`"]
    fn program_with_a_thousand_locks_releases_them_or_gives_up_within_five_seconds() {
        for is_busy in [false, true] {
            let (_folder, path) = folder();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            let guards = runtime.block_on(async {
                let locks =
                    tenure_tokio::open_with(&Config::in_file(&path), tenure_sqlite::open).unwrap();
                let names = (0..1_000).map(|number| number.to_string());
                locks
                    .lock_all(names)
                    .lease(30 * LONG)
                    .acquire()
                    .await
                    .unwrap()
            });
            let writer = is_busy.then(|| lock_file(&path));
            let began_at = Instant::now();
            drop((runtime, guards));
            assert_in_time!(began_at.elapsed() < Duration::from_secs(8));
            if writer.is_none() {
                assert_in_time!(connect(&path).unwrap().list("").unwrap().names.is_empty());
            }
        }
    }
}
