//! A task blocks one of four workers, as `Command::status` or diesel does, in a quiet service.

use std::assert_matches;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use tenure::once::{Period, Schedule};
use tenure::{Error, Held, Locks};
use tenure_http::{HeldLock, LockLayer};
use tenure_support::busy::assert_no_step_beside_a_rival;
use tenure_support::servers::postgres;
use tenure_support::{Stalls, wait};
use tokio::net::TcpListener;
use tokio::runtime::Builder;

use crate::replica::send;
use crate::start_redis;

const LEASE: Duration = Duration::from_secs(3);

/// Work that blocks its thread until the test ends it.
#[derive(Clone)]
struct Work {
    began: Sender<Held>,
    end: Arc<Mutex<Receiver<()>>>,
}

impl Work {
    fn block(&self, lock: &Held) {
        self.began.send(lock.clone()).unwrap();
        let _ = self.end.lock().unwrap().recv();
    }
}

async fn in_task(locks: Locks, work: Work) {
    let request = locks.lock("task").lease(LEASE);
    let _ = request.run(async |lock| work.block(&lock)).await;
}

async fn after_await(locks: Locks, work: Work) {
    let lock = locks.lock("guard").lease(LEASE).acquire().await.unwrap();
    tokio::time::sleep(LEASE / 10).await;
    work.block(&lock);
}

async fn in_handler(locks: Locks, work: Work) {
    let handler = async move |lock: HeldLock| work.block(&lock);
    let layer = LockLayer::new(locks, "handler").lease(LEASE);
    let app = Router::new().route("/", post(handler).route_layer(layer));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let _request = send(listener.local_addr().unwrap(), "POST", "/").unwrap();
    axum::serve(listener, app).await.unwrap();
}

async fn in_schedule(locks: Locks, work: Work) {
    let job = |lock: Held, _| {
        let work = work.clone();
        async move {
            work.block(&lock);
            std::io::Result::Ok(())
        }
    };
    let request = locks.lock("schedule").lease(LEASE);
    let _ = request.schedule(Schedule::new(Period::days(1)), job).await;
}

fn assert_rival_is_refused<F>(url: &str, service: fn(Locks, Work) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(4).enable_all().build().unwrap();
    let locks = runtime.block_on(tenure::connect(url)).unwrap();
    let rival = tenure::blocking::connect(url).unwrap();
    let stalls = Stalls::watch();

    // `_end` is dropped before the runtime, which waits for the blocked worker.
    let (began, held) = channel();
    let (_end, end) = channel();
    let end = Arc::new(Mutex::new(end));
    runtime.spawn(service(locks, Work { began, end }));
    let held = held.recv_timeout(wait::LONG).unwrap();

    let attempt = rival.request(held.name()).wait(LEASE * 3 / 2).acquire();
    stalls.assert_held(&held, &String::from_utf8_lossy(held.name()));
    assert_matches!(attempt, Err(Error::Taken { .. }));
}

fn check_all_shapes(url: &str) {
    thread::scope(|scope| {
        scope.spawn(|| assert_rival_is_refused(url, in_task));
        scope.spawn(|| assert_rival_is_refused(url, after_await));
        scope.spawn(|| assert_rival_is_refused(url, in_handler));
        scope.spawn(|| assert_rival_is_refused(url, in_schedule));
    });
}

#[test]
fn rule_s7_one_blocked_worker_costs_no_lock_on_redis() {
    check_all_shapes(&start_redis().url());
}

#[test]
fn rule_s7_one_blocked_worker_costs_no_lock_on_postgres() {
    let server = postgres::Server::start(&[]);
    check_all_shapes(&server.database().url());
}

#[test]
fn rule_s7_busy_tokio_begins_no_step_beside_a_rival_on_postgres() {
    let server = postgres::Server::start(&[]);
    let config = tenure::Config::from_url(&server.database().url()).unwrap();
    assert_no_step_beside_a_rival(|| tenure::connect_lazily(&config).unwrap());
}

/// The drop sends the attempt of the next task, and the blocked worker would read its grant.
#[test]
fn grant_to_the_next_task_is_read_while_the_last_holder_blocks() {
    let server = start_redis();
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(4).enable_all().build().unwrap();
    let locks = runtime.block_on(tenure::connect(&server.url())).unwrap();
    let rival = tenure::blocking::connect(&server.url()).unwrap();

    let (dropped, has_dropped) = channel();
    let (_end, end) = channel::<()>();
    runtime.spawn(async move {
        let request = || locks.lock("job").lease(Duration::from_hours(1));
        let lock = request().await.unwrap();
        tokio::spawn(request().run(async |_| {}));
        // During this work, the other workers fall asleep.
        tokio::time::sleep(LEASE / 10).await;
        drop(lock);
        dropped.send(()).unwrap();
        let _ = end.recv();
    });
    has_dropped.recv_timeout(wait::LONG).unwrap();

    let is_granted = rival.request("job").wait(wait::LONG).acquire().is_ok();
    assert!(is_granted, "the name stays taken");
}
