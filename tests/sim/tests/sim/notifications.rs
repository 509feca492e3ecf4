//! Tests that notifications reach waiters and holders, with callers on tasks and on threads.
//!
//! Most clients here do not poll, so a missed notification makes the test fail.

use std::future::Future;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;

use tenure_client::{Cause, Config, Event, Lock, LockOptions, Locks, Lost, Observer};
use tenure_sim::internal::Threads;
use tenure_sim::{Client, ServerHandle, ServerModel, Sim, World};
use tenure_support::Attempted;

const MS: Duration = Duration::from_millis(1);
/// The longest round trip on the default link.
const TRIP: Duration = Duration::from_micros(1_600);
/// The time for a push, an attempt and its reply.
const WAKE_UP_TIME: Duration = Duration::from_micros(2_400);
/// The time for a wake-up if the push arrives while an attempt is in flight. This adds its reply, a
/// read of the TTL, and jitter.
const SOON: Duration = Duration::from_micros(10_000);
/// Long enough that no lock is renewed or expires during a test.
const LONG_LEASE: Duration = Duration::from_mins(50);
const LONG: Duration = Duration::from_secs(100);

#[derive(Clone)]
struct TestContext {
    world: World,
    server: ServerHandle,
    threads: bool,
}

/// A client on a machine of its own.
#[derive(Clone)]
struct TestClient {
    test: TestContext,
    machine: Client,
    locks: Locks,
    threads: Option<Threads>,
    no_notifications: Arc<NoNotifications>,
}

/// Records the reasons of `Event::NoNotifications`.
#[derive(Default)]
struct NoNotifications(Mutex<Vec<String>>);

impl Observer for NoNotifications {
    fn event(&self, event: &Event<'_>) {
        if let Event::NoNotifications(reason) = event {
            self.0.lock().unwrap().push(reason.to_string());
        }
    }
}

/// Runs a test for each seed and server model, once with callers on tasks and once on threads.
fn simulate<F: Future<Output = ()> + Send + 'static>(
    seeds: u64,
    run_test: impl Fn(TestContext) -> F,
) {
    for seed in 0..seeds {
        for server_model in ServerModel::ALL {
            for threads in [false, true] {
                let mut sim = Sim::new(seed);
                let world = sim.world();
                let server = world.server("db", server_model);
                let test = TestContext {
                    world,
                    server,
                    threads,
                };
                sim.block_on(run_test(test));
            }
        }
    }
}

impl TestContext {
    /// Connects a client that relies on notifications and does not poll.
    async fn client(&self) -> TestClient {
        self.client_with(|config| config.max_poll_interval(Duration::MAX))
            .await
    }

    async fn client_with(&self, change: impl FnOnce(Config) -> Config) -> TestClient {
        let machine = self.world.client();
        let no_notifications = Arc::new(NoNotifications::default());
        let config = Config::from_url("redis://db").unwrap();
        let config = change(config.observe(no_notifications.clone()));
        let (locks, threads) = match self.threads {
            false => (machine.connect_config(&config).await.unwrap(), None),
            true => {
                let (locks, threads) = Threads::connect(&machine, &config).unwrap();
                locks.ready().await.unwrap();
                (locks, Some(threads))
            }
        };
        TestClient {
            test: self.clone(),
            machine,
            locks,
            threads,
            no_notifications,
        }
    }

    /// Spawns a task that waits for the lock.
    fn wait(&self, client: &TestClient, name: &str) -> Waiter {
        let waiter: Waiter = Waiter::default();
        let (client, slot, name) = (client.clone(), waiter.clone(), name.to_owned());
        client.machine.clone().spawn(async move {
            let lock = client.acquire(&name).await;
            *slot.0.lock().unwrap() = Some((client.test.world.now(), lock));
        });
        waiter
    }
}

/// The time of the grant and the guard, once the waiter has the lock.
#[derive(Clone, Default)]
struct Waiter(Arc<Mutex<Option<(Duration, Lock)>>>);

impl Waiter {
    fn at(&self) -> Option<Duration> {
        self.0.lock().unwrap().as_ref().map(|(at, _)| *at)
    }

    /// Checks that the waiter got the lock at most `max_delay` after `freed`.
    fn assert_woken(&self, freed: Duration, max_delay: Duration) {
        let took = self.at().expect("a missed wake-up") - freed;
        assert!(took <= max_delay, "woken after {took:?}");
    }
}

impl TestClient {
    async fn call<F: Future>(&self, future: F) -> F::Output {
        match &self.threads {
            Some(threads) => threads.without_delays().call(future).await,
            None => future.await,
        }
    }

    async fn acquire(&self, name: &str) -> Lock {
        self.acquire_for(name, LONG_LEASE).await
    }

    async fn acquire_for(&self, name: &str, lease: Duration) -> Lock {
        let options = LockOptions::new().lease(lease).wait(LONG);
        let request = self.locks.lock(name).options(options);
        self.call(request.acquire())
            .await
            .expect("the lock is granted")
    }

    async fn release(&self, lock: Lock) {
        assert!(self.call(lock.release()).await.expect("held").confirmed);
    }

    fn polling_reasons(&self) -> Vec<String> {
        self.no_notifications.0.lock().unwrap().clone()
    }

    /// Waits until the lock is lost. Returns the cause, and the time that has passed after `since`.
    async fn wait_for_loss(&self, lock: &Lock, since: Duration) -> (Cause, Duration) {
        let Lost { cause, .. } = lock.lost().await;
        (cause, self.test.world.now().saturating_sub(since))
    }
}

#[test]
fn rule_s9_release_at_any_moment_of_the_first_attempt_wakes_the_waiter() {
    for at in 0..40 {
        simulate(1, move |test| async move {
            let (holder, client) = (test.client().await, test.client().await);
            let lock = holder.acquire("a").await;
            test.world.sleep(20 * MS).await;
            let requested_at = test.world.now();
            let waiter = test.wait(&client, "a");
            // The delays cover the time that the waiter needs to start notifications and to read
            // the TTL.
            test.world.sleep(at * 100 * MS / 1_000).await;
            let freed = test.world.now();
            holder.release(lock).await;
            test.world.sleep(50 * MS).await;
            waiter.assert_woken(freed.max(requested_at), SOON);
            assert!(client.polling_reasons().is_empty());
        });
    }
}

#[test]
fn rule_s9_waiter_is_woken_by_release_drop_deletion_and_flush() {
    simulate(6, |test| async move {
        let (holder, client) = (test.client().await, test.client().await);
        for how in 0..4 {
            let lock = holder.acquire("a").await;
            let waiter = test.wait(&client, "a");
            test.world.sleep(3 * LONG / 100).await;
            assert_eq!(waiter.at(), None);
            let freed = test.world.now();
            match how {
                0 => holder.release(lock).await,
                1 => drop(lock),
                2 => assert!(test.server.delete("lock:a")),
                _ => test.server.flush(),
            }
            test.world.sleep(20 * MS).await;
            waiter.assert_woken(freed, WAKE_UP_TIME + TRIP / 2);
            drop(waiter);
            test.world.sleep(20 * MS).await;
        }
    });
}

#[test]
fn rule_s9_waiter_gets_the_lock_of_a_dead_holder_when_its_lease_ends() {
    simulate(6, |test| async move {
        let (holder, client) = (test.client().await, test.client().await);
        let lock = holder.acquire_for("a", 400 * MS).await;
        let waiter = test.wait(&client, "a");
        // The holder renews the lock for a while. Each renewal also notifies the waiter.
        test.world.sleep(2_000 * MS).await;
        holder.machine.kill();
        assert_eq!(waiter.at(), None);
        let (_, left) = test.server.text("lock:a").unwrap();
        let expires = test.world.now() + left.unwrap();
        test.world.sleep(1_000 * MS).await;
        waiter.assert_woken(expires, SOON);
        drop(lock);
    });
}

/// A renewal ends the subscription of its own connection, even if the lock is abandoned before the
/// reply arrives.
#[test]
fn rule_s9_waiter_subscribes_again_after_the_renewal_of_an_abandoned_shared_lock() {
    simulate(6, |test| async move {
        let (operator, client) = (test.client().await, test.client().await);
        let request = client.locks.lock("a").lease(LONG_LEASE).shared();
        let reader = client.call(request.acquire()).await.unwrap();
        let waiter = test.wait(&client, "a");
        test.world.sleep(50 * MS).await;
        // The reply to the first renewal causes an attempt of the waiter. The second renewal is
        // sent right after this attempt.
        client.call(reader.renew_now()).await.unwrap();
        let held = reader.held();
        client.machine.spawn(async move {
            let _ = held.renew_now().await;
        });
        test.world.sleep(Duration::from_micros(1)).await;
        reader.abandon();
        test.world.sleep(50 * MS).await;
        let freed = test.world.now();
        let force_release = operator.locks.force_release("a");
        operator.call(force_release).await.unwrap();
        test.world.sleep(50 * MS).await;
        waiter.assert_woken(freed, SOON);
    });
}

/// The server deletes an expired key when a command reads it, and does not notify the client that
/// has sent this command.
#[test]
fn rule_s9_waiter_gets_an_expired_shared_lock_that_its_own_process_has_read() {
    for query in ["inspect", "force_release", "list", "cancelled inspect"] {
        simulate(6, move |test| async move {
            let (holder, client) = (test.client().await, test.client().await);
            let lease = 400 * MS;
            let options = LockOptions::new().lease(lease).no_renew().shared();
            let request = holder.locks.lock("a").options(options);
            holder.call(request.acquire()).await.unwrap().abandon();
            let acquired = test.world.now();
            let waiter = test.wait(&client, "a");
            test.world.sleep(lease + MS).await;
            let locks = &client.locks;
            match query {
                "inspect" => drop(client.call(locks.inspect("a")).await.unwrap()),
                "force_release" => drop(client.call(locks.force_release("a")).await.unwrap()),
                "list" => drop(client.call(locks.list("")).await.unwrap()),
                _ => {
                    let mut cx = Context::from_waker(Waker::noop());
                    assert!(pin!(locks.inspect("a")).poll(&mut cx).is_pending());
                }
            }
            test.world.sleep(50 * MS).await;
            waiter.assert_woken(acquired + lease + MS, SOON);
        });
    }
}

/// A refused attempt reads the type of the key next. If the key expires between the two commands,
/// this read deletes it.
#[test]
fn rule_s9_waiter_gets_a_shared_lock_that_expires_during_an_attempt_of_its_own_process() {
    for step in 0..20 {
        simulate(2, move |test| async move {
            let (holder, client) = (test.client().await, test.client().await);
            let lease = 400 * MS;
            let options = LockOptions::new().lease(lease).no_renew().shared();
            let request = holder.locks.lock("a").options(options);
            holder.call(request.acquire()).await.unwrap().abandon();
            let expired = test.world.now() + lease;
            let waiter = test.wait(&client, "a");
            test.world.sleep(lease - step * MS / 5).await;
            drop(client.call(client.locks.try_acquire("a")).await.acquired());
            test.world.sleep(200 * MS).await;
            // If no command reads the expired key, the server finds it within 135 ms.
            waiter.assert_woken(expired - TRIP, 135 * MS + SOON);
        });
    }
}

#[test]
fn rule_s9_waiter_is_woken_although_its_connection_was_cut() {
    simulate(6, |test| async move {
        let (holder, client) = (test.client().await, test.client().await);
        // The lock is released first while the connection is down, and then after the client has
        // reconnected.
        for later in [Duration::ZERO, 100 * MS] {
            let lock = holder.acquire("a").await;
            let waiter = test.wait(&client, "a");
            test.world.sleep(50 * MS).await;
            client.machine.cut(&test.server);
            test.world.sleep(later).await;
            let freed = test.world.now();
            holder.release(lock).await;
            test.world.sleep(200 * MS).await;
            // The client reconnects within 20 ms after it notices the cut. The handshake takes two
            // round trips.
            let reconnect_time = if later.is_zero() {
                20 * MS
            } else {
                Duration::ZERO
            };
            waiter.assert_woken(freed, SOON + reconnect_time);
            drop(waiter);
            test.world.sleep(50 * MS).await;
        }
        assert!(client.polling_reasons().is_empty());
    });
}

#[test]
fn rule_s9_missed_notification_is_found_by_polling_within_max_poll_interval() {
    simulate(2, |test| async move {
        let (holder, client) = (test.client().await, test.client_with(|config| config).await);
        let lock = holder.acquire("a").await;
        let waiter = test.wait(&client, "a");
        test.world.sleep(50 * MS).await;
        test.server.lose_tracking();
        let freed = test.world.now();
        holder.release(lock).await;
        test.world.sleep(11_000 * MS).await;
        waiter.assert_woken(freed, 10_000 * MS + SOON);
        let reasons = client.polling_reasons();
        assert_eq!(reasons.len(), 1, "{reasons:?}");
        assert!(reasons[0].contains("proxy"), "{reasons:?}");
        drop(waiter);
        test.world.sleep(20 * MS).await;

        let lock = holder.acquire("a").await;
        let waiter = test.wait(&client, "a");
        test.world.sleep(5_000 * MS).await;
        let freed = test.world.now();
        holder.release(lock).await;
        test.world.sleep(1_000 * MS).await;
        waiter.assert_woken(freed, 400 * MS + SOON);
        assert_eq!(client.polling_reasons().len(), 1);
    });
}

#[test]
fn rule_s9_waiter_polls_while_the_server_refuses_notifications() {
    simulate(4, |test| async move {
        let holder = test.client().await;
        test.server.refuse_tracking(true);
        let client = test.client().await;
        for has_notifications in [false, false, true] {
            let lock = holder.acquire("a").await;
            let waiter = test.wait(&client, "a");
            test.world.sleep(2_000 * MS).await;
            let freed = test.world.now();
            holder.release(lock).await;
            test.world.sleep(1_000 * MS).await;
            let max_delay = if has_notifications {
                WAKE_UP_TIME + TRIP
            } else {
                400 * MS + SOON
            };
            waiter.assert_woken(freed, max_delay);
            let reasons = client.polling_reasons();
            assert_eq!(reasons.len(), 1, "{reasons:?}");
            assert!(reasons[0].contains("NOPERM"), "{reasons:?}");
            drop(waiter);
            test.world.sleep(20 * MS).await;
            // Each new connection tries again to enable tracking.
            if test.world.now() > 4_000 * MS {
                test.server.refuse_tracking(false);
            }
            client.machine.cut(&test.server);
            test.world.sleep(100 * MS).await;
        }
    });
}

#[test]
fn rule_s9_false_notifications_end_neither_a_wait_nor_a_lock() {
    simulate(4, |test| async move {
        let (holder, client) = (test.client().await, test.client().await);
        let lock = holder.acquire("a").await;
        let waiter = test.wait(&client, "a");
        test.world.sleep(50 * MS).await;
        for _ in 0..30 {
            test.server.overflow_tracking();
            test.world.sleep(test.world.up_to(4 * MS)).await;
            assert!(lock.is_held() && waiter.at().is_none());
        }
        test.world.sleep(20 * MS).await;
        let freed = test.world.now();
        holder.release(lock).await;
        test.world.sleep(20 * MS).await;
        waiter.assert_woken(freed, WAKE_UP_TIME + TRIP / 2);
    });
}

#[test]
fn rule_s9_client_polls_when_the_server_sends_too_many_false_notifications() {
    simulate(4, |test| async move {
        let (holder, client) = (test.client().await, test.client().await);
        let lock = holder.acquire("a").await;
        let waiter = test.wait(&client, "a");
        test.world.sleep(150 * MS).await;
        for _ in 0..1_000 {
            test.server.overflow_tracking();
            test.world.sleep(test.world.up_to(4 * MS)).await;
            assert!(lock.is_held() && waiter.at().is_none());
        }
        let reasons = [holder.polling_reasons(), client.polling_reasons()];
        let once = |reasons: &Vec<String>| {
            reasons.len() == 1 && reasons[0].contains("tracking-table-max-keys")
        };
        assert!(reasons.iter().all(once), "{reasons:?}");
        let freed = test.world.now();
        holder.release(lock).await;
        test.world.sleep(500 * MS).await;
        waiter.assert_woken(freed, 450 * MS);
    });
}

#[test]
fn rule_s9_fair_waiter_also_reports_too_many_false_notifications() {
    simulate(4, |test| async move {
        let (holder, client) = (test.client().await, test.client().await);
        let _lock = holder.acquire("a").await;
        let request = client.locks.lock("a").lease(LONG_LEASE).fair();
        client
            .machine
            .spawn(async move { drop(request.acquire().await) });
        test.world.sleep(150 * MS).await;
        for _ in 0..1_000 {
            test.server.overflow_tracking();
            test.world.sleep(test.world.up_to(4 * MS)).await;
        }
        assert_eq!(client.polling_reasons().len(), 1);
    });
}

#[test]
fn rule_s9_every_waiter_of_several_processes_gets_its_turn() {
    simulate(4, |test| async move {
        let holder = test.client().await;
        let lock = holder.acquire("a").await;
        let done = Arc::new(Mutex::new(0));
        for _ in 0..4 {
            let client = test.client().await;
            for _ in 0..6 {
                let (client, done) = (client.clone(), Arc::clone(&done));
                client.machine.clone().spawn(async move {
                    let lock = client.acquire("a").await;
                    client
                        .test
                        .world
                        .sleep(client.test.world.up_to(2 * MS))
                        .await;
                    client.release(lock).await;
                    *done.lock().unwrap() += 1;
                });
            }
        }
        test.world.sleep(1_000 * MS).await;
        let commands = test.server.executed_count();
        test.world.sleep(5_000 * MS).await;
        assert_eq!(test.server.executed_count(), commands, "a waiter polls");
        holder.release(lock).await;
        // Each waiter holds the lock for up to 2 ms, and a hand-over takes less than `SOON`.
        test.world.sleep(24 * (2 * MS + SOON)).await;
        assert_eq!(*done.lock().unwrap(), 24);
    });
}

#[test]
fn holder_learns_of_a_changed_key_immediately_even_during_a_renewal() {
    simulate(12, |test| async move {
        let client = test.client().await;
        for replaced in [false, true] {
            let lock = Arc::new(client.acquire_for("a", LONG_LEASE).await);
            let mut written = test.world.now();
            // Sometimes a renewal is in flight. It ends the notifications for the key, and the
            // client restarts them 100 ms later.
            test.world.sleep(test.world.up_to(500 * MS)).await;
            if test.world.chance(500) {
                let (renewing, lock) = (client.clone(), Arc::clone(&lock));
                client.machine.spawn(async move {
                    drop(renewing.call(lock.renew_now()).await);
                });
                test.world.sleep(test.world.up_to(TRIP)).await;
                written = test.world.now() + TRIP;
            }
            assert!(lock.is_held());
            let since = test.world.now().max(written + 100 * MS);
            match replaced {
                true => test.server.set("lock:a", "somebody", None),
                false => assert!(test.server.delete("lock:a")),
            }
            let (cause, took) = client.wait_for_loss(&lock, since).await;
            let expected = if replaced {
                Cause::Replaced
            } else {
                Cause::Gone
            };
            assert_eq!(cause, expected);
            // If a renewal finds the loss, reading the cause takes another round trip. A blocking
            // client may pause reading an idle connection.
            let read_pause = if test.threads {
                50 * MS
            } else {
                Duration::ZERO
            };
            assert!(
                took <= 3 * TRIP + read_pause,
                "the loss was reported after {took:?}"
            );
            drop(lock);
            test.server.delete("lock:a");
            test.world.sleep(20 * MS).await;
        }
    });
}

#[test]
fn unrenewed_holder_learns_of_a_deleted_key_after_a_reconnect() {
    simulate(6, |test| async move {
        let client = test.client().await;
        // The key is deleted first while the connection is down, and then after the client has
        // reconnected.
        for later in [Duration::ZERO, 200 * MS] {
            let options = LockOptions::new().lease(LONG_LEASE).no_renew();
            let request = client.locks.lock("a").options(options);
            let lock = client.call(request.acquire()).await.unwrap();
            // Wait until the holder has started to watch its key.
            test.world.sleep(300 * MS).await;
            client.machine.cut(&test.server);
            test.world.sleep(later).await;
            let since = test.world.now();
            assert!(test.server.delete("lock:a"));
            let (cause, took) = client.wait_for_loss(&lock, since).await;
            assert_eq!(cause, Cause::Gone);
            let late = if test.threads { 50 * MS } else { 20 * MS };
            assert!(took <= SOON + late, "the loss was reported after {took:?}");
        }
    });
}

/// The behaviour of the other threads that use the waiter's connection.
#[derive(Clone, Copy)]
enum OtherCallers {
    /// They acquire and release their own locks, and read each reply at once.
    Prompt,
    /// They may be suspended for 20 ms after their reply has arrived.
    Slow,
    /// They send a request and never run again. The driver resumes reading after 50 ms.
    Idle,
}

#[test]
fn rule_s9_waiting_thread_is_woken_while_other_threads_read_the_connection() {
    for (others, late) in [
        (OtherCallers::Prompt, Duration::ZERO),
        (OtherCallers::Slow, 40 * MS),
        (OtherCallers::Idle, 50 * MS),
    ] {
        simulate(6, move |test| async move {
            let (Some(threads), client, holder) = ({
                let client = test.client().await;
                (client.threads.clone(), client, test.client().await)
            }) else {
                return;
            };
            for turn in 0..10_u32 {
                let lock = holder.acquire("a").await;
                let waiter = test.wait(&client, "a");
                test.world.sleep(20 * MS).await;
                let until = test.world.now() + 40 * MS;
                let caller = (client.clone(), threads.clone());
                client.machine.spawn(async move {
                    let (client, threads) = caller;
                    let world = &client.test.world;
                    let mut parked = Vec::new();
                    while world.now() < until {
                        let name = format!("own {turn} {}", world.now().as_micros());
                        let request = client.locks.lock(name.as_str()).lease(LONG_LEASE);
                        match others {
                            OtherCallers::Idle => {
                                let threads = threads.clone();
                                let mut caller = Box::pin(async move {
                                    drop(threads.call(request.acquire()).await);
                                });
                                std::future::poll_fn(|cx| {
                                    let _ = caller.as_mut().poll(cx);
                                    std::task::Poll::Ready(())
                                })
                                .await;
                                parked.push(caller);
                            }
                            // The reply to a release arrives in one piece. After it, no command is
                            // in flight.
                            OtherCallers::Prompt => {
                                let lock = client.acquire(&name).await;
                                client.release(lock).await;
                            }
                            OtherCallers::Slow => drop(threads.call(request.acquire()).await),
                        }
                        // During this pause, only the driver reads.
                        world.sleep(world.up_to(20 * MS)).await;
                    }
                    world.sleep(100 * MS).await;
                });
                test.world.sleep(test.world.up_to(40 * MS)).await;
                let freed = test.world.now();
                holder.release(lock).await;
                test.world.sleep(200 * MS).await;
                waiter.assert_woken(freed, WAKE_UP_TIME + TRIP + late);
                drop(waiter);
                test.world.sleep(20 * MS).await;
            }
        });
    }
}
