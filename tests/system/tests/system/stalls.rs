//! Tests of runtimes that are busy or blocked. A current-thread runtime is blocked outside its
//! `block_on`.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use tenure_blocking::BlockingLock;
use tenure_client::runtime::Driver;
use tenure_client::{Config, Credentials, Error, Event, Held, Lock, Locks, Observer};
use tenure_support::busy::{LEASE, STEP, STEPS, Steps, assert_no_step_beside_a_rival};
use tenure_support::wait::LONG;
use tenure_support::{Authority, Cluster, Failure, Proxy, Server, ServerVersion, Side};
use tenure_support::{key_of, wait_until};
use tokio::runtime::{Builder, Runtime};

type Outcome = Result<(), Failure>;
type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

const HOUR: Duration = Duration::from_hours(1);

fn kind() -> ServerVersion {
    ServerVersion::selected()[0]
}

/// Returns a server with TLS, and its URL.
fn tls_server() -> Result<(Server, String), Failure> {
    let authority = Authority::new()?;
    let pair = authority.server(&["127.0.0.1"])?;
    let server = Server::setup(kind()).tls(&pair, &authority, "no").start()?;
    let ca = server.folder().join("ca.pem");
    let url = format!("{}?ca={}", server.url(), ca.display());
    Ok((server, url))
}

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Acquires a lock that is renewed often, but that no slow machine loses.
async fn hold(locks: &Locks, name: &str) -> Lock {
    let request = locks.lock(name).lease(HOUR);
    let request = request.renew_every(Duration::from_millis(50));
    request.await.unwrap()
}

fn connect_and_hold(runtime: &Runtime, config: &Config) -> Lock {
    runtime
        .block_on(async { hold(&tenure_tokio::connect_config(config).await.unwrap(), "a").await })
}

/// Waits for renewals without the help of the runtime. The first may have been under way.
fn wait_for_renewals(lock: &Held) {
    for _ in 0..3 {
        let mut before = lock.remaining();
        wait_until("a renewal", || {
            let remaining = lock.remaining();
            remaining > std::mem::replace(&mut before, remaining)
        });
    }
}

fn cut_connections(server: &Server) -> Outcome {
    server.client()?.ok(&["CLIENT", "KILL", "TYPE", "normal"])?;
    Ok(())
}

#[test]
fn rule_s7_busy_tokio_begins_no_step_beside_a_rival_on_redis_with_tls() -> Outcome {
    let (_server, url) = tls_server()?;
    let config = Config::from_url(&url)?;
    assert_no_step_beside_a_rival(|| tenure_tokio::connect_lazily(&config).unwrap());
    Ok(())
}

#[test]
fn rule_s7_busy_tokio_begins_no_step_beside_a_rival_on_sqlite() -> Outcome {
    let directory = tempfile::tempdir()?;
    let config = Config::in_file(directory.path().join("locks.db"));
    assert_no_step_beside_a_rival(|| {
        tenure_tokio::open_with(&config, tenure_sqlite::open).unwrap()
    });
    Ok(())
}

/// `spawn` starts a task on an executor that has at most `threads` threads.
fn check_blocked_executor(threads: u32, spawn: fn(Task)) -> Outcome {
    let (_server, url) = tls_server()?;
    let config = Config::from_url(&url)?;
    let open_rival = || tenure_tokio::connect_lazily(&config).unwrap();
    Steps::check("blocked executor", open_rival, |steps| {
        let spawn_driver = |driver: Driver| spawn(Box::pin(driver));
        let locks = smol::block_on(tenure_smol::connect_on(&config, spawn_driver)).unwrap();
        let lock = smol::block_on(locks.lock("a").lease(LEASE).acquire()).unwrap();
        steps.begin(&lock);
        let (running, have_ended) = channel::<()>();
        for _ in 0..threads {
            let (steps, running) = (Arc::clone(&steps), running.clone());
            spawn(Box::pin(async move {
                (0..STEPS).for_each(|_| steps.take(STEP));
                drop(running);
            }));
        }
        drop(running);
        let _ = have_ended.recv();
        steps.end();
    });
    Ok(())
}

#[test]
fn rule_s7_blocked_smol_begins_no_step_beside_a_rival() -> Outcome {
    // The global executor would also block the other tests of this process.
    static EXECUTOR: smol::Executor<'_> = smol::Executor::new();
    thread::spawn(|| smol::block_on(EXECUTOR.run(std::future::pending::<()>())));
    check_blocked_executor(1, |task| EXECUTOR.spawn(task).detach())
}

#[test]
fn rule_s7_blocked_async_std_begins_no_step_beside_a_rival() -> Outcome {
    let threads = thread::available_parallelism()?.get().try_into()?;
    check_blocked_executor(threads, |task| drop(async_std::task::spawn(task)))
}

#[test]
fn rule_s7_client_reconnects_during_a_stall() -> Outcome {
    let (tls_server, tls_url) = tls_server()?;
    let server = Server::start(kind(), &[])?;
    let by_name = format!("redis://localhost:{}/", server.addr().port());
    let by_path = format!("redis+unix://{}", server.socket_path().display());
    for (server, url) in [
        (&tls_server, tls_url),
        (&server, by_name),
        (&server, by_path),
    ] {
        let runtime = current_thread();
        let lock = connect_and_hold(&runtime, &Config::from_url(&url)?);
        for _ in 0..2 {
            cut_connections(server)?;
            wait_for_renewals(&lock);
        }
        // The runtime can use the connection that was opened without it.
        runtime.block_on(lock.release())?;
    }
    Ok(())
}

#[test]
fn rule_s7_client_of_a_cluster_reconnects_during_a_stall() -> Outcome {
    let cluster = Cluster::start(kind())?;
    let runtime = current_thread();
    let lock = connect_and_hold(&runtime, &Config::from_url(&cluster.url())?);
    wait_for_renewals(&lock);
    cluster.nodes().try_for_each(cut_connections)?;
    wait_for_renewals(&lock);
    runtime.block_on(lock.release())?;
    Ok(())
}

#[test]
fn client_of_a_cluster_reads_notifications_during_a_stall() -> Outcome {
    let cluster = Cluster::start(kind())?;
    let runtime = current_thread();
    let (stalled, has_stalled) = channel();
    let config = Config::from_url(&cluster.url())?.observe(OnStall(stalled));
    let locks = runtime.block_on(tenure_tokio::connect_config(&config))?;
    let lock = runtime.block_on(locks.lock("a").lease(HOUR).acquire())?;
    let key = key_of("a");
    let mut client = cluster.node(cluster.owner(&key)?).client()?;
    // By the second report, the client has subscribed to the key, and expects no reply.
    runtime.block_on(async { tokio::time::sleep(LEASE / 6).await });
    for _ in 0..2 {
        has_stalled.recv_timeout(LONG)?;
    }

    client.del(&key)?;
    wait_until("the loss is noticed", || !lock.is_held());
    Ok(())
}

struct OnStall(Sender<()>);

impl Observer for OnStall {
    fn event(&self, event: &Event<'_>) {
        if matches!(event, Event::Stalled { .. }) {
            let _ = self.0.send(());
        }
    }
}

/// Returns a server on which the user `app` has the password `old`, and settings for that user.
fn server_with_user() -> Result<(Server, Config), Failure> {
    let server = Server::start(kind(), &[])?;
    (server.client()?).ok(&["ACL", "SETUSER", "app", "on", ">old", "~*", "&*", "+@all"])?;
    let url = format!("{}?connect_timeout=2s", server.url());
    Ok((server, Config::from_url(&url)?))
}

#[test]
fn provider_that_blocks_or_panics_stops_no_renewal() -> Outcome {
    for panics in [false, true] {
        let (server, config) = server_with_user()?;
        let (called, calls) = channel();
        let (end, has_ended) = channel::<()>();
        let has_ended = Mutex::new(has_ended);
        let is_broken = Arc::new(AtomicBool::new(false));
        let breaks = Arc::clone(&is_broken);
        let config = config.credentials(move || {
            if breaks.load(SeqCst) {
                let _ = called.send(thread::current().name().map(str::to_owned));
                assert!(!panics, "the provider panics on purpose");
                let _ = has_ended.lock().unwrap().recv();
            }
            async { Ok(Credentials::password("old").user("app")) }
        });
        let runtime = current_thread();
        let lock = connect_and_hold(&runtime, &config);
        is_broken.store(true, SeqCst);

        // The watchdog logs in with the last credentials.
        wait_for_renewals(&lock);
        cut_connections(&server)?;
        wait_for_renewals(&lock);
        assert_eq!(calls.try_recv().ok(), None);

        // It also does so while the provider blocks the driver's own task.
        thread::scope(|scope| {
            let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
            let _ends = (stop, end);
            scope.spawn(|| runtime.block_on(stopped));
            calls.recv_timeout(LONG)?;
            cut_connections(&server)?;
            wait_for_renewals(&lock);
            Outcome::Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn blocking_provider_brings_a_new_password_during_a_stall() -> Outcome {
    let (server, config) = server_with_user()?;
    let password = Arc::new(Mutex::new("old"));
    let current = Arc::clone(&password);
    let provider = move || Ok(Credentials::password(*current.lock().unwrap()).user("app"));
    let runtime = current_thread();
    let lock = connect_and_hold(&runtime, &config.blocking_credentials(provider));

    (server.client()?).ok(&["ACL", "SETUSER", "app", "resetpass", ">new"])?;
    *password.lock().unwrap() = "new";
    cut_connections(&server)?;
    wait_for_renewals(&lock);
    Ok(())
}

#[test]
fn callback_that_blocks_after_a_loss_stops_no_renewal() -> Outcome {
    let server = Server::start(kind(), &[])?;
    let runtime = current_thread();
    let locks = runtime.block_on(tenure_tokio::connect(&server.url()))?;
    let [kept, lost] = ["a", "b"].map(|name| runtime.block_on(hold(&locks, name)));
    let lost = BlockingLock::from_async(lost);
    let (began, has_begun) = channel();
    let (_end, has_ended) = channel::<()>();
    lost.on_lost(move |_| {
        let _ = began.send(());
        let _ = has_ended.recv();
    });

    server.client()?.del(&key_of("b"))?;
    has_begun.recv_timeout(LONG)?;
    wait_for_renewals(&kept);
    Ok(())
}

#[test]
fn connection_of_the_program_is_used_only_on_its_runtime() -> Outcome {
    let server = Server::start(kind(), &[])?;
    let address = server.addr();
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build()?;
    let config = Config::from_url(&server.url())?;
    let (dialled, threads) = channel();
    let dial = move |_| {
        let _ = dialled.send(thread::current().name().map(str::to_owned));
        tokio::net::TcpStream::connect(address)
    };
    let locks = runtime.block_on(tenure_tokio::connect_over(&config, dial))?;
    // The watchdog would miss its first reply, and so reconnect at once.
    let soon = Duration::from_millis(50);
    let request = locks.lock("a").lease(HOUR).renew_every(soon);
    let _lock = runtime.block_on(request.reply_timeout(soon).acquire())?;

    let (began, has_begun) = channel();
    let (_end, has_ended) = channel::<()>();
    runtime.spawn(async move { (began.send(()), has_ended.recv()) });
    has_begun.recv_timeout(LONG)?;
    // A renewal would raise the key's time to live again.
    let mut client = server.client()?;
    let least = (HOUR - Duration::from_millis(1_500)).as_millis();
    wait_until("no renewal comes", || {
        let left: u128 = client.ok(&["PTTL", &key_of("a")])?.text().parse()?;
        Ok::<_, Failure>(left < least)
    });
    let watchdog = Some("tenure-watchdog".to_owned());
    assert!(threads.try_iter().all(|name| name != watchdog));
    Ok(())
}

/// Checks a client on a runtime that hangs, and one with its own thread.
fn check_hung_caller(hang: fn(&Runtime, &Locks, &Server, &Proxy) -> Outcome) -> Outcome {
    for has_own_thread in [false, true] {
        let server = Server::start(kind(), &[])?;
        let proxy = Proxy::start(server.addr())?;
        let runtime = current_thread();
        let locks = match has_own_thread {
            true => tenure_blocking::connect(&proxy.url())?.into_async(),
            false => runtime.block_on(tenure_tokio::connect(&proxy.url()))?,
        };
        let other = runtime.block_on(hold(&locks, "other"));
        hang(&runtime, &locks, &server, &proxy)?;
        assert!(other.is_held());
    }
    Ok(())
}

fn poll_before_reply(future: &mut (impl Future + Unpin), proxy: &Proxy) {
    proxy.hold(Side::ToClient);
    let polled = Pin::new(future).poll(&mut Context::from_waker(Waker::noop()));
    assert!(polled.is_pending());
    proxy.release(Side::ToClient);
}

#[test]
fn rule_s6_hung_standby_keeps_no_lock() -> Outcome {
    check_hung_caller(|runtime, locks, server, proxy| {
        let mut client = server.client()?;
        let key = key_of("leader");
        client.set(&key, "another's", Some(HOUR))?;
        let mut standby = locks.lock("leader").lease(LEASE).acquire();
        poll_before_reply(&mut standby, proxy);
        client.del(&key)?;
        wait_until("the standby gets a grant", || client.exists(&key));
        wait_until("it is withdrawn", || client.exists(&key).map(|it| !it));

        // A grant that has only expired would end in a guard that is not held.
        assert!(runtime.block_on(standby)?.is_held());
        Ok(())
    })
}

#[test]
fn rule_s6_caller_that_hangs_during_the_attempts_of_a_set_keeps_no_lock() -> Outcome {
    check_hung_caller(|runtime, locks, server, proxy| {
        let mut client = server.client()?;
        let [a, b] = ["a", "b"].map(key_of);
        let mut set = Box::pin(locks.lock_all(["a", "b"]).lease(LEASE).try_acquire());
        poll_before_reply(&mut set, proxy);
        wait_until("the first lock is granted", || client.exists(&a));
        // A later reply shows that the grant has arrived too.
        runtime.block_on(locks.inspect("a"))?;

        // The set takes its first lock, and hangs before the reply for the second.
        poll_before_reply(&mut set, proxy);
        wait_until("the second lock is granted", || client.exists(&b));
        for key in [a, b] {
            wait_until("it is withdrawn", || client.exists(&key).map(|it| !it));
        }
        assert!(runtime.block_on(set)?.is_held());
        Ok(())
    })
}

#[test]
fn stuck_process_keeps_its_place_and_a_free_lock_but_gives_up_a_grant_after_a_wait() -> Outcome {
    let server = Server::start(kind(), &[])?;
    let proxy = Proxy::start(server.addr())?;
    let runtime = current_thread();
    let (stalled, has_stalled) = channel();
    let config = Config::from_url(&proxy.url())?.observe(OnStall(stalled));
    let stuck = runtime.block_on(tenure_tokio::connect_config(&config))?;
    let healthy = tenure_blocking::connect(&server.url())?;
    let holder = healthy.request("queue").fair().acquire()?;
    let mut free = stuck.lock("free").lease(HOUR).acquire();
    let mut waiter = stuck.lock("queue").lease(HOUR).fair().acquire();
    poll_before_reply(&mut free, &proxy);
    poll_before_reply(&mut waiter, &proxy);
    for _ in 0..3 {
        has_stalled.recv_timeout(LONG)?;
    }
    assert_eq!(healthy.inspect("queue")?.unwrap().waiters.len(), 1);

    // The usual withdrawal would take 40 minutes.
    holder.release()?;
    let rival = healthy.request("queue").fair().wait(LONG).acquire()?;
    assert!(server.client()?.exists(&key_of("free"))?);

    // When it runs again, it goes before those who have come meanwhile.
    let waiters = || healthy.inspect("queue").unwrap().unwrap().waiters.len();
    let other = tenure_blocking::connect(&server.url())?;
    let (served, order) = channel();
    thread::scope(|scope| {
        scope.spawn(|| {
            other
                .request("queue")
                .fair()
                .acquire()
                .map(|_lock| served.send("later"))
        });
        wait_until("the later one waits", || waiters() == 1);
        scope.spawn(|| runtime.block_on(async { waiter.await.map(|_lock| served.send("first")) }));
        wait_until("both wait", || waiters() == 2);
        rival.release().unwrap();
    });
    assert_eq!(Vec::from_iter(order.try_iter()), ["first", "later"]);
    Ok(())
}

#[test]
fn request_to_a_client_whose_runtime_is_idle_obeys_its_wait() -> Outcome {
    let server = Server::start(kind(), &[])?;
    server
        .client()?
        .set(&key_of("taken"), "another's", Some(HOUR))?;
    let (idle, other) = (current_thread(), current_thread());
    let locks = idle.block_on(tenure_tokio::connect(&server.url()))?;
    let calls = async {
        let refusal = locks
            .lock("taken")
            .wait(Duration::from_secs(3))
            .await
            .unwrap_err();
        assert!(matches!(refusal, Error::Taken { .. }), "{refusal}");
        locks.inspect("taken").await?;
        locks.acquire("free").await.map(drop)
    };
    other.block_on(async { tokio::time::timeout(LONG, calls).await })??;
    Ok(())
}

#[test]
fn dial_that_blocks_costs_another_client_no_renewal() -> Outcome {
    let [server, other_server] = [(); 2].map(|()| Server::start(kind(), &[]).unwrap());
    let address = server.addr();
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let ((began, has_begun), (end, has_ended)) = (channel(), channel::<()>());
    let (has_ended, has_dialled) = (Mutex::new(has_ended), AtomicBool::new(false));
    let dial = move |_| {
        if has_dialled.swap(true, SeqCst) {
            let _ = (began.send(()), has_ended.lock().unwrap().recv());
        }
        tokio::net::TcpStream::connect(address)
    };
    let config = Config::from_url(&server.url())?;
    let dialling = runtime.block_on(tenure_tokio::connect_over(&config, dial))?;
    let _watched = runtime.block_on(hold(&dialling, "a"));
    let lock = connect_and_hold(&runtime, &Config::from_url(&other_server.url())?);
    // A panic must drop this before the guards, which need the mutex.
    let _end = end;

    cut_connections(&server)?;
    has_begun.recv_timeout(LONG)?;
    (0..3).for_each(|_| wait_for_renewals(&lock));
    Ok(())
}

/// Ends a runtime while blocking work keeps the lock `a`, and calls `meanwhile` under that work.
fn end_runtime_under_blocking_work(open: impl Fn() -> Locks, meanwhile: impl FnOnce(&Locks)) {
    let (ending, rivals) = (
        current_thread(),
        Builder::new_multi_thread().enable_all().build().unwrap(),
    );
    let [locks, rival] = [&ending, &rivals].map(|it| it.block_on(async { open() }));
    let ((stopped, has_stopped), (end, has_ended)) = (channel(), channel::<()>());
    ending.block_on(async move {
        let lock = hold(&locks, "a").await;
        let (began, has_begun) = tokio::sync::oneshot::channel();
        tokio::task::spawn_blocking(lock.keep_for(move |held| {
            let _ = began.send(());
            wait_until("the work is told to stop", || held.check().is_err());
            let _ = (stopped.send(()), has_ended.recv());
        }));
        has_begun.await.unwrap();
    });
    thread::scope(|scope| {
        let _end = end;
        scope.spawn(|| drop(ending));
        has_stopped.recv_timeout(LONG).unwrap();
        meanwhile(&rival);
    });
}

#[test]
fn blocking_work_keeps_its_lock_after_the_end_of_the_runtime() -> Outcome {
    let (_server, url) = tls_server()?;
    let directory = tempfile::tempdir()?;
    let (redis, file) = (
        Config::from_url(&url)?,
        Config::in_file(directory.path().join("db")),
    );
    let opens: [&dyn Fn() -> Locks; 2] =
        [&|| tenure_tokio::connect_lazily(&redis).unwrap(), &|| {
            tenure_tokio::open_with(&file, tenure_sqlite::open).unwrap()
        }];
    for open in opens {
        end_runtime_under_blocking_work(open, |rival| {
            let left = || {
                smol::block_on(rival.inspect("a"))
                    .unwrap()
                    .unwrap()
                    .remaining
            };
            for _ in 0..3 {
                let mut before = left();
                wait_until("a renewal", || {
                    let left = left();
                    left > std::mem::replace(&mut before, left)
                });
            }
        });
        current_thread().block_on(async { open().lock("a").wait(LONG).await.map(drop) })?;
    }
    Ok(())
}

#[test]
fn broken_connection_after_the_end_of_the_runtime_causes_no_panic() -> Outcome {
    let server = Server::start(kind(), &[])?;
    let (failed, failures) = channel();
    let config = Config::from_url(&server.url())?.observe(OnConnectFailed(failed));
    let kept = Mutex::new(Vec::new());
    let open = || {
        let locks = tenure_tokio::connect_lazily(&config).unwrap();
        kept.lock().unwrap().push(locks.clone());
        locks
    };
    end_runtime_under_blocking_work(open, |_| {
        cut_connections(&server).unwrap();
        wait_until("the attempt to connect fails", || {
            // Any call delivers the events.
            drop(smol::block_on(kept.lock().unwrap()[0].try_acquire("b")));
            failures.try_recv().is_ok()
        });
    });
    Ok(())
}

struct OnConnectFailed(Sender<()>);

impl Observer for OnConnectFailed {
    fn event(&self, event: &Event<'_>) {
        if matches!(event, Event::ConnectFailed { .. }) {
            let _ = self.0.send(());
        }
    }
}

#[test]
fn client_of_a_file_whose_runtime_is_idle_grants_a_free_lock_before_any_timeout() -> Outcome {
    let directory = tempfile::tempdir()?;
    let url = format!("sqlite:{}/db?reply_timeout=5m", directory.path().display());
    let (config, idle, other) = (Config::from_url(&url)?, current_thread(), current_thread());
    let locks = idle.block_on(async { tenure_tokio::open_with(&config, tenure_sqlite::open) })?;
    idle.block_on(locks.ready())?;
    let request = locks
        .lock("a")
        .lease(HOUR)
        .reply_timeout(HOUR / 10)
        .acquire();
    other.block_on(async { tokio::time::timeout(LONG, request).await.map(drop) })?;
    Ok(())
}
