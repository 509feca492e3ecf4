//! Tests that need the whole process, because they count its threads and files, or fork it.
//!
//! They run one at a time on the main thread, because a forked process has only the thread that
//! called `fork`.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use fork::{Fork, fork, waitpid};
use libtest_mimic::{Arguments, Trial};
use rustix::process::{Signal, getpid, kill_process};
use signal_hook::consts::SIGUSR1;
use tenure_blocking::{BlockingLock, BlockingLocks, Cause, Config, Error};
use tenure_support::retry::verdict;
use tenure_support::{Attempted, assert_in_time};
use tenure_support::{
    Authority, Client, Cluster, Failure, Monitor, Server, ServerVersion, eventually, key_of,
};

type Outcome = Result<(), Failure>;
type Test = fn() -> Outcome;

const LONG: Duration = Duration::from_secs(20);
const DRIVER: &str = "tenure-driver";
const WATCHDOG: &str = "tenure-watchdog";
/// The argument that makes this program run `end_of_main` instead of the tests.
const END_OF_MAIN: &str = "end-of-main";
/// The driver wakes up periodically, so these counts depend on the speed of the machine. Only
/// `cargo xtask verify budgets` runs these tests.
const MEASURE_SPEED: [&str; 2] = [
    "callers_read_their_own_replies",
    "driver_reads_replies_of_concurrent_requests",
];

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().collect();
    if let [_, word, runtime, address] = &words[..]
        && word == END_OF_MAIN
    {
        end_of_main(runtime, address).expect("the locks are acquired");
        return ExitCode::SUCCESS;
    }
    let mut arguments = Arguments::from_args();
    arguments.test_threads = Some(1);
    let tests: [(&str, Test); 12] = [
        (
            "locks_on_a_cluster_are_released_at_the_end_of_main",
            locks_on_a_cluster_are_released_at_the_end_of_main,
        ),
        (
            "removed_node_of_a_cluster_keeps_no_file_open",
            removed_node_of_a_cluster_keeps_no_file_open,
        ),
        (
            "callers_read_their_own_replies",
            callers_read_their_own_replies,
        ),
        (
            "driver_reads_replies_of_concurrent_requests",
            driver_reads_replies_of_concurrent_requests,
        ),
        ("client_leaks_no_resources", client_leaks_no_resources),
        (
            "tokio_clients_share_one_watchdog_that_ends_with_them",
            tokio_clients_share_one_watchdog_that_ends_with_them,
        ),
        (
            "stalled_clients_share_one_thread_that_sleeps_without_locks",
            stalled_clients_share_one_thread_that_sleeps_without_locks,
        ),
        (
            "locks_are_released_at_the_end_of_main",
            locks_are_released_at_the_end_of_main,
        ),
        (
            "forked_process_inherits_no_locks",
            forked_process_inherits_no_locks,
        ),
        (
            "forked_process_inherits_no_locks_over_tls",
            forked_process_inherits_no_locks_over_tls,
        ),
        (
            "fork_does_not_affect_parent_locks_on_tokio",
            fork_does_not_affect_parent_locks_on_tokio,
        ),
        (
            "fork_does_not_affect_parent_locks_on_smol",
            fork_does_not_affect_parent_locks_on_smol,
        ),
    ];
    let trials = tests.map(|(name, test)| {
        // Counting threads needs `/proc`.
        let is_ignored = !cfg!(target_os = "linux") || MEASURE_SPEED.contains(&name);
        Trial::test(name, move || verdict(test())).with_ignored_flag(is_ignored)
    });
    libtest_mimic::run(&arguments, trials.into()).exit_code()
}

fn some_server() -> Result<Server, Failure> {
    let kinds = ServerVersion::selected();
    Server::start(*kinds.first().ok_or("no server")?, &[])
}

/// Returns the number of voluntary context switches of each thread with this name.
fn context_switches(thread_name: &str) -> io::Result<Vec<u64>> {
    let mut found = Vec::new();
    for task in fs::read_dir("/proc/self/task")? {
        // The thread may have ended in the meantime.
        let Ok(status) = fs::read_to_string(task?.path().join("status")) else {
            continue;
        };
        let fields: BTreeMap<&str, &str> = status
            .lines()
            .filter_map(|line| line.split_once(':'))
            .map(|(field, value)| (field, value.trim()))
            .collect();
        if fields.get("Name") == Some(&thread_name) {
            let count = fields.get("voluntary_ctxt_switches").copied();
            found.push(count.and_then(|it| it.parse().ok()).unwrap_or(0));
        }
    }
    Ok(found)
}

fn driver_switches() -> Result<u64, Failure> {
    match context_switches(DRIVER)?[..] {
        [count] => Ok(count),
        ref other => Err(format!("{} drivers", other.len()).into()),
    }
}

fn open_files() -> io::Result<usize> {
    Ok(fs::read_dir("/proc/self/fd")?.count())
}

fn acquire_and_release(locks: &BlockingLocks, count: usize) -> Outcome {
    for _ in 0..count {
        assert_in_time!(locks.acquire("a")?.release()?.confirmed);
    }
    Ok(())
}

/// The driver does not wake up for each reply.
fn callers_read_their_own_replies() -> Outcome {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let locks = tenure_blocking::connect(&server.url())?;
        acquire_and_release(&locks, 50)?;
        let before = driver_switches()?;
        acquire_and_release(&locks, 3_000)?;
        let woken = driver_switches()? - before;
        // The driver wakes up periodically, so the count is higher on a busy machine. If it read
        // every reply, it would wake about 6,000 times.
        assert_in_time!(woken <= 4_000, "{woken} times");
        locks.close();
        drop(locks);
        assert!(eventually(LONG, || context_switches(DRIVER)
            .is_ok_and(|it| it.is_empty())));
    }
    Ok(())
}

/// The driver reads the replies while several requests are in flight.
fn driver_reads_replies_of_concurrent_requests() -> Outcome {
    let server = some_server()?;
    let locks = tenure_blocking::connect(&server.url())?;
    let before = driver_switches()?;
    std::thread::scope(|scope| {
        for name in ["a", "b", "c", "d"] {
            let locks = locks.clone();
            scope.spawn(move || {
                for _ in 0..500 {
                    locks.acquire(name).unwrap().release().unwrap();
                }
            });
        }
    });
    let woken = driver_switches()? - before;
    assert!(woken >= 100, "{woken} times");
    // When only one caller is left, it reads its own replies again.
    acquire_and_release(&locks, 50)?;
    let before = driver_switches()?;
    acquire_and_release(&locks, 1_000)?;
    let woken = driver_switches()? - before;
    // If the driver read every reply, it would wake about 2,000 times.
    assert_in_time!(woken <= 700, "{woken} times");
    Ok(())
}

/// A client that is closed or dropped leaves no thread, file, key or connection.
fn client_leaks_no_resources() -> Outcome {
    let server = some_server()?;
    let mut client = server.client()?;
    // Create the resources that are initialised once per process.
    drop(tenure_blocking::connect(&server.url())?);
    assert!(eventually(LONG, || context_switches(DRIVER)
        .is_ok_and(|it| it.is_empty())));
    let before = open_files()?;
    let ends: [fn(&BlockingLocks, BlockingLock); 4] = [
        |locks, lock| {
            drop(lock);
            locks.close();
        },
        |_, lock| assert_in_time!(lock.release().unwrap().confirmed),
        |_, lock| drop(lock),
        |_, lock| {
            lock.on_lost(|_| unreachable!("it is not lost"));
            drop(lock);
        },
    ];
    for end in ends {
        let locks = tenure_blocking::connect(&server.url())?;
        acquire_and_release(&locks, 20)?;
        end(&locks, locks.acquire("b")?);
        drop(locks);
        assert!(eventually(LONG, || context_switches(DRIVER)
            .is_ok_and(|it| it.is_empty())));
        assert!(eventually(LONG, || open_files().is_ok_and(|count| count == before)));
        assert!(eventually(LONG, || client
            .keys()
            .is_ok_and(|keys| keys.is_empty())));
        let mut connections = || client.ok(&["CLIENT", "LIST"]).map(|list| list.text());
        assert!(eventually(LONG, || connections()
            .is_ok_and(|list| !list.contains("name=tenure"))));
    }
    // The same applies to a client that never connected, and to a client in memory.
    let config = tenure_blocking::Config::from_url("redis://no-such-host.invalid/")?;
    drop(tenure_blocking::connect_lazily(&config)?);
    drop(tenure_blocking::memory());
    assert!(eventually(LONG, || context_switches(DRIVER)
        .is_ok_and(|it| it.is_empty())));
    assert!(eventually(LONG, || context_switches("tenure-resolve")
        .is_ok_and(|it| it.is_empty())));
    assert!(eventually(LONG, || open_files().is_ok_and(|count| count == before)));
    Ok(())
}

fn tokio_clients_share_one_watchdog_that_ends_with_them() -> Outcome {
    use tokio::runtime::Builder;

    let is_gone = || context_switches(WATCHDOG).is_ok_and(|it| it.is_empty());
    let short_lock = async |locks: &tenure_client::Locks| {
        let lock = locks.acquire("a").await?;
        lock.release().await.map_err(tenure_client::Error::from)
    };
    assert!(eventually(LONG, is_gone));

    // Neither paused time nor a client that has never held a lock needs the thread.
    let mut builder = Builder::new_current_thread();
    let runtime = builder.enable_all().start_paused(true).build()?;
    let _in_paused_time = runtime.block_on(async { tenure_tokio::memory().acquire("a").await })?;
    let runtime = Builder::new_multi_thread().enable_all().build()?;
    let locks = runtime.block_on(async { tenure_tokio::memory() });
    // A thread gets its name only once it runs.
    assert!(!eventually(Duration::from_millis(100), || !is_gone()));

    // Each new thread would get a new ID.
    let mut thread_ids = BTreeSet::new();
    for _ in 0..200 {
        runtime.block_on(async { short_lock(&tenure_tokio::memory()).await })?;
        thread_ids.extend(ids_of_threads(WATCHDOG)?);
    }
    assert_in_time!(thread_ids.len() < 10, "{thread_ids:?}");

    // While its client holds no lock, the thread stays, and sleeps.
    runtime.block_on(short_lock(&locks))?;
    assert!(eventually(LONG, watchdog_sleeps));

    runtime.block_on(locks.close());
    assert!(eventually(LONG, is_gone));
    Ok(())
}

fn stalled_clients_share_one_thread_that_sleeps_without_locks() -> Outcome {
    let server = some_server()?;
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build()?;
    let connect = |_| runtime.block_on(tenure_tokio::connect(&server.url()));
    let clients: Vec<_> = (0..50).map(connect).collect::<Result<_, _>>()?;
    let count_threads = || fs::read_dir("/proc/self/task").map(Iterator::count);
    let (threads, files) = (count_threads()?, open_files()?);

    // The runtime runs only in these calls of `block_on`.
    let mut held = Vec::new();
    for (number, locks) in clients.iter().enumerate() {
        let request = locks.lock(number.to_string()).lease(100 * LONG);
        let request = request.renew_every(Duration::from_millis(200));
        held.push(runtime.block_on(request.acquire())?);
    }
    let ends = Vec::from_iter(held.iter().map(|it| Instant::now() + it.remaining()));
    for (lock, end) in held.iter().zip(ends) {
        let is_renewed = || Instant::now() + lock.remaining() > end + Duration::from_secs(1);
        assert!(eventually(LONG, is_renewed));
    }
    assert!(count_threads()? <= threads + 1 && open_files()? <= files);

    drop(held);
    assert!(eventually(LONG, watchdog_sleeps));
    Ok(())
}

fn watchdog_sleeps() -> bool {
    let before = context_switches(WATCHDOG).unwrap_or_default();
    thread::sleep(Duration::from_millis(600));
    // A thread that spins makes no voluntary switch either.
    let is_asleep = |id: &OsString| {
        let status = fs::read_to_string(Path::new("/proc/self/task").join(id).join("status"));
        status.is_ok_and(|status| status.contains("(sleeping)"))
    };
    before.len() == 1
        && context_switches(WATCHDOG).is_ok_and(|after| after == before)
        && ids_of_threads(WATCHDOG).is_ok_and(|ids| ids.iter().all(is_asleep))
}

fn ids_of_threads(name: &str) -> io::Result<Vec<OsString>> {
    let tasks = fs::read_dir("/proc/self/task")?.flatten();
    let has_name = |task: &fs::DirEntry| {
        fs::read_to_string(task.path().join("comm")).is_ok_and(|found| found.trim() == name)
    };
    Ok(tasks.filter(has_name).map(|it| it.file_name()).collect())
}

/// This must work for many locks, even if the server is busy while the process ends.
fn locks_are_released_at_the_end_of_main() -> Outcome {
    let kinds = ServerVersion::selected();
    let kind = *kinds.last().ok_or("no server")?;
    let server = Server::start(kind, &["--enable-debug-command", "yes"])?;
    let mut client = server.client()?;
    for runtime in ["threads", "tokio", "tokio, several threads", "smol"] {
        let status = Command::new(std::env::current_exe()?)
            .args([END_OF_MAIN, runtime, &server.addr().to_string()])
            .status()?;
        assert!(status.success(), "{runtime}: {status}");
        let mut left = 0;
        // The leases are longer than this, so the keys cannot have expired.
        let gone = eventually(LONG / 2, || {
            left = client.keys().map_or(usize::MAX, |keys| keys.len());
            left == 0
        });
        assert!(gone, "{runtime}: {left} keys are left");
    }
    Ok(())
}

fn locks_on_a_cluster_are_released_at_the_end_of_main() -> Outcome {
    let setup = Cluster::setup(*ServerVersion::selected().last().ok_or("no server")?);
    let cluster = setup
        .shape(3, 0)
        .arguments(&["--enable-debug-command", "yes"])
        .start()?;
    for runtime in ["threads", "tokio", "tokio, several threads", "smol"] {
        let status = Command::new(std::env::current_exe()?)
            .args([END_OF_MAIN, runtime, &cluster.node(0).addr().to_string()])
            .status()?;
        assert!(status.success(), "{runtime}: {status}");
        let gone = eventually(LONG / 2, || {
            cluster.keys().is_ok_and(|keys| keys.is_empty())
        });
        assert!(gone, "{runtime}: {} keys are left", cluster.keys()?.len());
    }
    Ok(())
}

fn removed_node_of_a_cluster_keeps_no_file_open() -> Outcome {
    let cluster = Cluster::start(*ServerVersion::selected().last().ok_or("no server")?)?;
    let at_start = open_files()?;
    // The host name makes the runtime resolve it.
    let locks = tenure_blocking::connect(&format!("redis://localhost:{}", cluster.port(1)))?;
    let use_all_nodes = || {
        (0..30).try_for_each(|name| {
            locks.acquire(name.to_string())?.release()?;
            Ok::<_, tenure_client::Error>(())
        })
    };
    use_all_nodes()?;
    let with_three_nodes = open_files()?;
    cluster.fail_over_to(3)?;
    use_all_nodes()?;
    let is_open = |files| eventually(LONG, || open_files().is_ok_and(|open| open <= files));
    assert!(
        is_open(with_three_nodes),
        "{:?} after {with_three_nodes:?}",
        open_files()?
    );
    drop(locks);
    assert!(is_open(at_start));
    Ok(())
}

/// Ends while many locks are held, the server is busy, and signals interrupt blocking calls.
fn end_of_main(runtime: &str, address: &str) -> Outcome {
    const LOCKS: usize = 1_100;
    signal_hook::flag::register(SIGUSR1, Arc::default())?;
    thread::spawn(|| {
        while kill_process(getpid(), Signal::USR1).is_ok() {
            thread::sleep(Duration::from_millis(20));
        }
    });
    let url = &format!("redis://{address}/");
    let names = (0..LOCKS).map(|number| number.to_string());
    let mut client = Client::connect(address)?;
    let mut make_busy = || client.send(&["DEBUG", "SLEEP", "0.3"]);
    let mut hold = async |locks: tenure_client::Locks| {
        let mut held = Vec::new();
        for name in names.clone() {
            held.push(locks.acquire(name).await?);
        }
        make_busy()?;
        Ok::<_, Failure>(())
    };
    match runtime {
        "threads" => {
            let locks = tenure_blocking::connect(url)?;
            smol::block_on(hold(locks.into_async()))
        }
        "smol" => smol::block_on(async { hold(tenure_smol::connect(url).await?).await }),
        tokio => {
            let mut runtime = match tokio {
                "tokio" => tokio::runtime::Builder::new_current_thread(),
                _ => tokio::runtime::Builder::new_multi_thread(),
            };
            let runtime = runtime.enable_all().build()?;
            runtime.block_on(async { hold(tenure_tokio::connect(url).await?).await })
        }
    }
}

fn forked_process_inherits_no_locks() -> Outcome {
    let server = some_server()?;
    check_fork(&server, &server.url())
}

/// Any byte that the child sends would break the parent's TLS session.
fn forked_process_inherits_no_locks_over_tls() -> Outcome {
    let kinds = ServerVersion::selected();
    let setup = Server::setup(*kinds.first().ok_or("no server")?);
    let authority = Authority::new()?;
    let pair = authority.server(&["127.0.0.1"])?;
    let server = setup.tls(&pair, &authority, "no").start()?;
    let ca = server.folder().join("ca.pem");
    let url = format!("{}?ca={}", server.url(), ca.display());
    check_fork(&server, &url)
}

fn fork_does_not_affect_parent_locks_on_tokio() -> Outcome {
    let server = some_server()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let (locks, lock) = runtime.block_on(async {
        let locks = tenure_tokio::connect(&server.url()).await?;
        let lock = locks.acquire("a").await?;
        Ok::<_, Error>((locks, lock))
    })?;
    let connections_before = connections(&server)?;
    match fork()? {
        Fork::Child => exit_after(|| {
            // This runs the driver, too.
            let refused = runtime.block_on(async {
                tokio::task::yield_now().await;
                locks.acquire("b").await
            });
            assert_matches!(refused, Err(Error::Forked { .. }));
            assert!(!lock.is_held());
            drop((lock, locks, runtime));
        }),
        Fork::Parent(child) => assert_eq!(waitpid(child)?, 0, "the forked process failed"),
    }
    runtime.block_on(assert_still_held(lock))?;
    assert_eq!(connections(&server)?, connections_before);
    Ok(())
}

fn fork_does_not_affect_parent_locks_on_smol() -> Outcome {
    let server = some_server()?;
    let config = Config::from_url(&server.url())?;
    let executor = smol::LocalExecutor::new();
    let (locks, lock) = smol::block_on(executor.run(async {
        let spawn = |driver| executor.spawn(driver).detach();
        let locks = tenure_smol::connect_on(&config, spawn).await?;
        let lock = locks.acquire("a").await?;
        Ok::<_, Error>((locks, lock))
    }))?;
    let connections_before = connections(&server)?;
    match fork()? {
        Fork::Child => exit_after(|| {
            assert!(!lock.is_held());
            drop((lock, locks, executor));
        }),
        Fork::Parent(child) => assert_eq!(waitpid(child)?, 0, "the forked process failed"),
    }
    smol::block_on(executor.run(assert_still_held(lock)))?;
    assert_eq!(connections(&server)?, connections_before);
    Ok(())
}

/// Checks that the key still exists, and that the holder still receives replies.
async fn assert_still_held(lock: tenure_client::Lock) -> Outcome {
    lock.renew_now().await?;
    assert_in_time!(lock.release().await?.confirmed);
    Ok(())
}

/// Runs `work` and exits the forked process, without returning to the test runner.
fn exit_after(work: impl FnOnce()) -> ! {
    let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
    std::process::exit(i32::from(ended.is_err()))
}

/// Returns the server's IDs of the library's connections.
fn connections(server: &Server) -> Result<Vec<String>, Failure> {
    let list = server.client()?.ok(&["CLIENT", "LIST"])?.text();
    let ours = list.lines().filter(|line| line.contains(" name=tenure "));
    Ok(ours
        .filter_map(|line| line.split(' ').next().map(str::to_owned))
        .collect())
}

fn check_fork(server: &Server, url: &str) -> Outcome {
    let locks = tenure_blocking::connect(url)?;
    let lock = locks.acquire("a")?;
    lock.on_lost(|_| unreachable!("it is not lost"));
    let spare = locks.acquire("spare")?;
    let parent = std::process::id();
    let connections_before = connections(server)?;
    let monitor: Monitor = server.monitor()?;
    monitor.clear();
    match fork()? {
        Fork::Child => {
            let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                in_the_child(parent, url, &locks, lock, spare)
            }));
            // Only the parent may return to the test runner.
            std::process::exit(match ended {
                Ok(Ok(())) => 0,
                Ok(Err(why)) => {
                    eprintln!("in the forked process: {why}");
                    1
                }
                Err(_) => 2,
            });
        }
        Fork::Parent(child) => {
            let status = waitpid(child)?;
            assert_eq!(status, 0, "the forked process failed");
        }
    }
    // The child has not released the parent's lock.
    let seen = monitor.commands_with_key(&key_of("a"));
    let releases = ["DELEX", "DELIFEQ", "EVAL", "EVALSHA"];
    assert!(
        !seen.iter().any(|it| releases.contains(&it.name().as_str())),
        "{seen:?}"
    );
    // The parent still has its locks and its connection.
    assert!(lock.is_held());
    lock.renew_now()?;
    assert_in_time!(spare.release()?.confirmed);
    assert_in_time!(lock.release()?.confirmed);
    acquire_and_release(&locks, 20)?;
    assert_eq!(connections(server)?, connections_before);
    locks.close();
    assert!(server.client()?.keys()?.is_empty());
    Ok(())
}

fn in_the_child(
    parent: u32,
    url: &str,
    locks: &BlockingLocks,
    lock: BlockingLock,
    spare: BlockingLock,
) -> Outcome {
    let forked = Error::Forked { process: parent };
    assert_eq!(locks.acquire("b").unwrap_err(), forked);
    assert_eq!(locks.try_acquire("b").unwrap_err(), forked);
    assert_eq!(
        Error::from(locks.request("b").run(|_| ()).unwrap_err()),
        forked
    );
    assert_eq!(locks.ready().unwrap_err(), forked);
    assert!(forked.to_string().contains(&parent.to_string()));
    assert!(!lock.is_held());
    assert_eq!(lock.remaining(), Duration::ZERO);
    assert_eq!(lock.check().unwrap_err(), forked);
    assert_eq!(lock.renew_now().unwrap_err(), forked);
    let lost = lock.lost_timeout(LONG).ok_or("the child reports no loss")?;
    assert_eq!(lost.cause, Cause::Closed);
    assert_eq!(lock.wait_lost()?, lost);
    assert_eq!(
        tenure_client::Error::from(spare.release().unwrap_err()),
        forked
    );
    locks.close();
    // A new client works in the child, and finds the parent's lock taken.
    let new_locks = tenure_blocking::connect(url)?;
    assert!(new_locks.try_acquire("a").holder().is_some());
    assert_in_time!(new_locks.acquire("b")?.release()?.confirmed);
    new_locks.close();
    drop(lock);
    Ok(())
}
