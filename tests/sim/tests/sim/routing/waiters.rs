//! A waiter that was told "taken" outlasts errors, on a server, on a cluster and behind sentinels.

use std::assert_matches;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;

use tenure_client::{Error, Event, Locks, Observer};
use tenure_sim::{Client, ServerHandle, ServerModel, World};

use crate::routing::{AT_ONCE, CLUSTER, KINDS, SENTINELS, Waiter, ms, on_cluster, secs};

/// The events of the requests, each with its time.
struct Log(World, Mutex<Vec<(&'static str, Duration)>>);

impl Observer for Log {
    fn event(&self, event: &Event<'_>) {
        let word = match event {
            Event::WaitInterrupted {
                is_repeat: false, ..
            } => "interrupted",
            Event::WaitInterrupted { .. } => "repeat",
            Event::Acquired { .. } => "acquired",
            Event::Failed { .. } => "failed",
            Event::Cancelled { .. } => "cancelled",
            _ => return,
        };
        self.1.lock().unwrap().push((word, self.0.now()));
    }
}

/// Another program holds the lock `n`.
struct Scene {
    world: World,
    client: Client,
    locks: Locks,
    owner: ServerHandle,
    log: Arc<Log>,
}

impl Scene {
    fn deny(&self) {
        self.owner.password("unknown to the client");
        self.client.cut(&self.owner);
    }

    /// Starts a wait, and denies access once it knows that the lock is taken.
    async fn interrupt(&self, request: tenure_client::Request) -> Waiter {
        let waiter = Waiter::start(&self.world, request);
        self.world.sleep(secs(1)).await;
        self.deny();
        self.world.sleep(secs(1)).await;
        waiter
    }

    fn words(&self) -> Vec<&'static str> {
        let mut words = Vec::from_iter(self.log.1.lock().unwrap().iter().map(|it| it.0));
        words.dedup_by(|a, b| a == b && *a == "repeat");
        words
    }
}

fn everywhere<F: Future<Output = ()> + Send + 'static>(
    test: impl Fn(Scene) -> F + Copy + Send + 'static,
) {
    for url in ["redis://db", CLUSTER, SENTINELS] {
        on_cluster(|world, cluster| async move {
            let db = world.server("db", ServerModel::Redis7);
            let _ = ["s0", "s1", "s2"].map(|host| world.sentinel(host, "main", &db));
            let owner = if url == CLUSTER {
                cluster.owner("lock:n")
            } else {
                db
            };
            owner.set("lock:n", "somebody", None);
            let client = world.client();
            let log = Arc::new(Log(world.clone(), Mutex::default()));
            let config = tenure_client::Config::from_url(url)
                .unwrap()
                .observe(Arc::clone(&log));
            let locks = client.connect_config(&config).await.unwrap();
            let running = test(Scene {
                world,
                client,
                locks,
                owner,
                log,
            });
            running.await;
        });
    }
}

#[test]
fn waiter_asks_every_two_seconds_and_gets_the_lock_after_the_errors() {
    for (name, kind) in KINDS {
        everywhere(move |it| async move {
            let waiter = it.interrupt(kind(it.locks.lock("n"))).await;
            it.world.sleep(secs(280)).await;
            it.owner.no_password();
            it.owner.delete("lock:n");
            it.world.sleep(secs(4)).await;
            assert_matches!(waiter.take(), Some(Ok(_)));
            assert_eq!(it.words(), ["interrupted", "repeat", "acquired"]);
            let log = it.log.1.lock().unwrap();
            let errors = &log[..log.len() - 1];
            // A waiter with a place in a queue asks again only after it could give that up.
            let has_place = matches!(name, "fair" | "permit");
            assert!(has_place || errors.len() > 60, "{name} {errors:?}");
            assert!(errors.windows(2).all(|it| it[1].1 - it[0].1 >= secs(2)));
        });
    }
}

#[test]
fn errors_end_the_wait_five_minutes_after_the_latest_answer() {
    everywhere(|it| async move {
        let waiters = [(); 3].map(|()| Waiter::start(&it.world, it.locks.lock("n")));
        for is_last in [false, true] {
            it.world.sleep(secs(60)).await;
            it.deny();
            it.world.sleep(secs(280)).await;
            assert!(waiters.iter().all(|waiter| waiter.take().is_none()));
            if !is_last {
                it.owner.no_password();
            }
        }
        it.world.sleep(secs(21)).await;
        for waiter in waiters {
            assert_matches!(waiter.take(), Some(Err(Error::Denied(_))));
        }
    });
}

#[test]
fn wait_ends_in_time_with_the_error_and_never_with_taken() {
    for is_mended in [false, true] {
        everywhere(move |it| async move {
            let end = it.world.now() + secs(20);
            let waiter = it.interrupt(it.locks.lock("n").wait(secs(20))).await;
            if is_mended {
                it.owner.no_password();
            }
            it.world.sleep(end - secs(4) - it.world.now()).await;
            assert!(waiter.take().is_none());
            it.world.sleep(secs(4) + ms(1)).await;
            assert_matches!(waiter.take(), Some(Err(Error::Denied(_))));
            assert_eq!(it.words().last(), Some(&"failed"));
        });
    }
}

#[test]
fn first_attempt_and_errors_about_the_lock_stay_final() {
    everywhere(|it| async move {
        let waiter = Waiter::start(&it.world, it.locks.lock("n"));
        it.world.sleep(secs(1)).await;
        it.owner.make_list("lock:n");
        it.world.sleep(secs(1)).await;
        assert_matches!(waiter.take(), Some(Err(Error::Misconfigured(_))));
        it.deny();
        let began = it.world.now();
        assert_matches!(it.locks.acquire("n").await, Err(Error::Denied(_)));
        assert!(it.world.now() - began < secs(2));
        assert_eq!(it.words(), ["failed", "failed"]);
    });
}

#[test]
fn interrupted_waiter_gives_up_its_place_in_the_queue() {
    everywhere(|it| async move {
        let waiter = Waiter::start(&it.world, it.locks.lock("n").fair());
        let has_queue = || it.owner.keys().iter().any(|(key, ..)| key != "lock:n");
        it.world.sleep(secs(1)).await;
        assert!(has_queue());
        it.owner.fail_next_script();
        while it.words().is_empty() {
            it.world.sleep(ms(10)).await;
        }
        it.world.sleep(secs(1)).await;
        assert!(!has_queue(), "{:?}", it.owner.keys());
        it.world.sleep(secs(2)).await;
        assert!(has_queue() && waiter.take().is_none());
    });
}

#[test]
fn drain_and_close_end_an_interrupted_wait_at_once() {
    for drains in [false, true] {
        everywhere(move |it| async move {
            let waiter = it.interrupt(it.locks.lock("n")).await;
            let began = it.world.now();
            match drains {
                true => drop(it.locks.drain(secs(10)).await),
                false => it.locks.close().await,
            }
            it.world.sleep(ms(1)).await;
            assert!(it.world.now() - began < AT_ONCE);
            assert_matches!(waiter.take(), Some(Err(Error::Closed)));
            assert_eq!(it.words(), ["interrupted", "failed"]);
        });
    }
}

#[test]
fn interrupted_wait_can_be_cancelled() {
    everywhere(|it| async move {
        let mut acquiring = it.locks.acquire("n");
        let polled = Pin::new(&mut acquiring).poll(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_pending());
        it.world.sleep(secs(1)).await;
        it.deny();
        it.world.sleep(secs(1)).await;
        drop(acquiring);
        it.owner.no_password();
        it.owner.delete("lock:n");
        it.world.sleep(secs(10)).await;
        assert_eq!(it.words(), ["interrupted", "cancelled"]);
        assert_eq!(it.owner.keys(), []);
    });
}
