//! Tests of processes that share a SQLite file. The child processes run this same program.
//!
//! The tests run one at a time, because they count threads and files, and fork the process.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use fork::{Fork, fork, waitpid};
use libtest_mimic::{Arguments, Trial};
use tenure_blocking::{BlockingLocks, Config, Error, LockOptions};
use tenure_support::Folder;
use tenure_support::assert_in_time;
use tenure_support::retry::verdict;
use tenure_support::witness::Witness;
use tenure_support::{Failure, eventually};
use tokio::runtime::Builder;

type Outcome = Result<(), Failure>;
type Test = fn() -> Outcome;

const LONG: Duration = Duration::from_secs(30);
const LEASE: Duration = Duration::from_secs(2);
/// How long the processes compete for locks.
const CONTENTION_TIME: Duration = Duration::from_secs(10);
const PROCESSES: usize = 8;

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().collect();
    let result = match &words[..] {
        [_, mode, dir, names] if mode == "contend" => contend(Path::new(dir), names),
        [_, mode, dir, name] if mode == "hold" => hold(Path::new(dir), name),
        [_, mode, dir, name] if mode == "end" => end(Path::new(dir), name),
        [_, mode, dir, name] if mode == "end-of-tasks" => end_of_tasks(Path::new(dir), name, false),
        [_, mode, dir, name] if mode == "after-tasks" => end_of_tasks(Path::new(dir), name, true),
        _ => return tests(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("{why}");
            ExitCode::FAILURE
        }
    }
}

fn tests() -> ExitCode {
    let mut arguments = Arguments::from_args();
    arguments.test_threads = Some(1);
    let tests: [(&str, Test); 7] = [
        ("eight_processes_on_one_name_never_overlap", || processes(1)),
        ("eight_processes_on_many_names_never_overlap", || {
            processes(1_000)
        }),
        ("lock_of_killed_process_expires_after_its_ttl", killed),
        ("lock_is_released_at_the_end_of_main", ends_of_main),
        ("caller_needs_no_other_thread", caller_needs_no_other_thread),
        ("client_leaks_no_resources", client_leaks_no_resources),
        ("forked_process_inherits_no_locks", forked),
    ];
    let trials = tests.map(|(name, test)| {
        Trial::test(name, move || verdict(test()))
            // Counting threads needs `/proc`.
            .with_ignored_flag(!cfg!(target_os = "linux"))
    });
    libtest_mimic::run(&arguments, trials.into()).exit_code()
}

fn config(dir: &Path) -> Config {
    let defaults = LockOptions::new().lease(LEASE).wait(LONG);
    Config::in_file(dir.join("locks.db")).defaults_for_locks(defaults)
}

fn connect(dir: &Path) -> Result<BlockingLocks, Error> {
    let locks = tenure_blocking::open_with(&config(dir), tenure_sqlite::open)?;
    locks.ready()?;
    Ok(locks)
}

/// Starts this program as a child. Its input is a pipe, so a child that waits for input ends with
/// this process.
fn start(mode: &str, dir: &Path, argument: &str) -> io::Result<Child> {
    Command::new(std::env::current_exe()?)
        .args([mode.as_ref(), dir.as_os_str(), argument.as_ref()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
}

/// Waits for a child and returns its output. Fails if the child has failed.
fn wait_for_success(child: Child) -> Result<String, Failure> {
    let output = child.wait_with_output()?;
    match output.status.success() {
        true => Ok(String::from_utf8(output.stdout)?),
        false => Err(String::from_utf8_lossy(&output.stderr).into()),
    }
}

/// Acquires and releases locks for a while.
fn contend(dir: &Path, names: &str) -> Outcome {
    let (witness, _) = Witness::of_parent().ok_or("no witness")?;
    let names: usize = names.parse()?;
    let locks = connect(dir)?;
    let began = Instant::now();
    let mut taken = 0_usize;
    while began.elapsed() < CONTENTION_TIME {
        let name = format!("name-{}", (taken * 7 + std::process::id() as usize) % names);
        let request = locks.request(&name).lease(LONG);
        let lock = match taken % 3 {
            0 => request.fenced().fair().acquire()?,
            _ => request.fenced().acquire()?,
        };
        lock.fence().ok_or("no fence")?;
        witness.watch(&lock.held(), 1, std::thread::yield_now);
        lock.check()?;
        if !lock.release()?.confirmed {
            return Err("a release was not confirmed".into());
        }
        taken += 1;
    }
    locks.close();
    Ok(())
}

fn processes(names: usize) -> Outcome {
    let folder = Folder::new()?;
    let witness = Witness::start();
    // The processes also race to create the file.
    let (program, names) = (std::env::current_exe()?, names.to_string());
    let arguments = ["contend", &folder.path().to_string_lossy(), &names];
    for child in [(); PROCESSES].map(|()| witness.spawn_program(&program, &arguments, &[])) {
        assert!(child.wait(CONTENTION_TIME + 2 * LONG).success());
        let has_held = witness.log().holds().any(|it| it.process == child.pid());
        assert!(has_held, "a process never got a lock");
    }
    assert!(witness.log().holds().len() > PROCESSES * 4);
    assert!(connect(folder.path())?.list("")?.names.is_empty());
    Ok(())
}

/// Prints `held`, and waits for a line or the end of the input.
fn report_held_and_wait() -> io::Result<()> {
    println!("held");
    io::stdout().flush()?;
    io::stdin().read_line(&mut String::new()).map(drop)
}

fn hold(dir: &Path, name: &str) -> Outcome {
    let locks = connect(dir)?;
    let lock = locks.acquire(name)?;
    report_held_and_wait()?;
    Ok(lock.check()?)
}

fn wait_for_held(child: &mut Child) -> Outcome {
    let output = child.stdout.as_mut().ok_or("no output")?;
    let mut line = String::new();
    BufReader::new(output).read_line(&mut line)?;
    match line.trim() {
        "held" => Ok(()),
        other => {
            let mut why = String::new();
            if let Some(errors) = &mut child.stderr {
                errors.read_to_string(&mut why)?;
            }
            Err(format!("unexpected output `{other}` {why}").into())
        }
    }
}

fn killed() -> Outcome {
    let folder = Folder::new()?;
    let locks = connect(folder.path())?;
    let mut child = start("hold", folder.path(), "a")?;
    wait_for_held(&mut child)?;
    child.kill()?;
    child.wait()?;
    let began = Instant::now();
    let inspection = locks.inspect("a")?.ok_or("it is free at once")?;
    let remaining = inspection.remaining.ok_or("the lock does not expire")?;
    assert!(remaining <= LEASE);
    let lock = locks.acquire("a")?;
    // The 5 ms allow for rounding to whole milliseconds.
    assert!(began.elapsed() + Duration::from_millis(5) >= remaining);
    lock.check()?;
    Ok(())
}

/// The guard is dropped as the last statement of `main`.
fn end(dir: &Path, name: &str) -> Outcome {
    let locks = connect(dir)?;
    let _lock = locks.acquire(name)?;
    Ok(())
}

/// Drops the guard at the end of the main future, as with `#[tokio::main]`, or `after` the runtime
/// has ended.
fn end_of_tasks(dir: &Path, name: &str, after: bool) -> Outcome {
    let runtime = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let config = config(dir);
    let held = runtime.block_on(async {
        let locks = tenure_tokio::open_with(&config, tenure_sqlite::open)?;
        let lock = locks.acquire(name).await?;
        Ok::<_, Error>(after.then_some((locks, lock)))
    })?;
    drop(runtime);
    drop(held);
    Ok(())
}

fn ends_of_main() -> Outcome {
    let folder = Folder::new()?;
    let locks = connect(folder.path())?;
    for mode in ["end", "end-of-tasks", "after-tasks"] {
        for _ in 0..5 {
            wait_for_success(start(mode, folder.path(), "a")?)?;
            let left = locks.inspect("a")?;
            assert!(left.is_none(), "{mode}: {left:?}");
        }
    }
    Ok(())
}

/// Returns the total number of voluntary context switches of the threads with this name.
fn context_switches(thread_name: &str) -> io::Result<u64> {
    let mut count = 0;
    for task in fs::read_dir("/proc/self/task")? {
        let status = fs::read_to_string(task?.path().join("status")).unwrap_or_default();
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            line.map(str::trim)
        };
        if field("Name:") == Some(thread_name) {
            let context_switches = field("voluntary_ctxt_switches:");
            count += context_switches.and_then(|it| it.parse().ok()).unwrap_or(0);
        }
    }
    Ok(count)
}

/// A blocking caller executes its own commands, without waking the store thread or the driver.
fn caller_needs_no_other_thread() -> Outcome {
    const PAIRS: u64 = 1_000;
    let folder = Folder::new()?;
    let locks = connect(folder.path())?;
    let ours = || {
        Ok::<_, io::Error>(context_switches("tenure-store")? + context_switches("tenure-driver")?)
    };
    let before = ours()?;
    for _ in 0..PAIRS {
        assert_in_time!(locks.acquire("a")?.release()?.confirmed);
    }
    let woken = ours()? - before;
    assert_in_time!(woken < PAIRS / 4, "{woken} times");
    Ok(())
}

fn threads() -> io::Result<usize> {
    let mut count = 0;
    for task in fs::read_dir("/proc/self/task")? {
        // The thread may have ended in the meantime.
        let name = fs::read_to_string(task?.path().join("comm")).unwrap_or_default();
        count += usize::from(name.starts_with("tenure"));
    }
    Ok(count)
}

/// Returns how many files in `folder` this process has open.
fn open_files(folder: &Path) -> io::Result<usize> {
    let mut count = 0;
    for file in fs::read_dir("/proc/self/fd")? {
        let target = fs::read_link(file?.path()).unwrap_or_default();
        count += usize::from(target.starts_with(folder));
    }
    Ok(count)
}

fn is_clean(folder: &Path) -> bool {
    eventually(LONG, || {
        threads().is_ok_and(|it| it == 0) && open_files(folder).is_ok_and(|it| it == 0)
    })
}

fn client_leaks_no_resources() -> Outcome {
    let folder = Folder::new()?;
    for close in [true, false] {
        let locks = connect(folder.path())?;
        let lock = locks.acquire("a")?;
        assert!(threads()? > 0 && open_files(folder.path())? > 0);
        drop(lock);
        if close {
            locks.close();
            // The handle still exists.
            assert!(is_clean(folder.path()), "after close");
        }
        drop(locks);
        assert!(is_clean(folder.path()), "close: {close}");
    }
    for keep in [true, false] {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let config = config(folder.path());
        let (locks, lock) = runtime.block_on(async {
            let locks = tenure_tokio::open_with(&config, tenure_sqlite::open)?;
            let lock = locks.acquire("a").await?;
            Ok::<_, Error>((locks, lock))
        })?;
        if keep {
            drop(runtime);
            drop((locks, lock));
        } else {
            drop((locks, lock));
            drop(runtime);
        }
        assert!(is_clean(folder.path()), "keep: {keep}");
        let locks = connect(folder.path())?;
        assert!(locks.inspect("a")?.is_none());
    }
    assert!(is_clean(folder.path()));
    // The last connection has moved the write-ahead log into the database file.
    assert!(!folder.path().join("locks.db-wal").exists());
    Ok(())
}

fn forked() -> Outcome {
    let folder = Folder::new()?;
    let locks = connect(folder.path())?;
    let lock = locks.acquire("a")?;
    match fork().map_err(|error| format!("no fork: {error}"))? {
        Fork::Child => {
            let is_disabled = !lock.is_held()
                && matches!(locks.try_acquire("b"), Err(Error::Forked { .. }))
                && matches!(locks.inspect("a"), Err(Error::Forked { .. }));
            drop(lock);
            locks.close();
            drop(locks);
            // A forked process cannot open the same file again, but it can open another file.
            let reopened = connect(folder.path());
            let refused = matches!(reopened, Err(Error::Misconfigured(why)) if why.to_string().contains("fork"));
            let other = folder.path().join("other");
            let other = connect(&other).and_then(|locks| locks.try_acquire("a"));
            let refused = refused && other.is_ok();
            std::mem::forget(folder);
            std::process::exit(if is_disabled && refused { 0 } else { 1 });
        }
        Fork::Parent(child) => {
            let status = waitpid(child).map_err(|error| format!("waitpid failed: {error}"))?;
            assert_eq!(status, 0);
        }
    }
    lock.check()?;
    lock.renew_now()?;
    assert_in_time!(lock.release()?.confirmed);
    // The file is not damaged.
    let mut header = [0; 15];
    File::open(folder.path().join("locks.db"))?.read_exact(&mut header)?;
    assert_eq!(&header, b"SQLite format 3");
    assert!(locks.list("")?.names.is_empty());
    Ok(())
}
