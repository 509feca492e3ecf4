//! Whoever waits or holds is told by the server, on the whole client: its driver, its callers as tasks and as threads. Nobody
//! here asks again by himself where it does not say so: a wake-up that is missed is waited for in vain.

use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure_client::{Cause, Config, Event, Lock, LockOptions, Locks, Lost, Observer};
use tenure_sim::{Client, ServerHandle, ServerModel, Sim, Threads, World};

const MS: Duration = Duration::from_millis(1);
/// The way there and back on the usual link, at the longest.
const TRIP: Duration = Duration::from_micros(1_600);
/// The push, the attempt and its answer.
const WOKEN: Duration = Duration::from_micros(2_400);
/// The same where the push crosses with an attempt: its answer, a look for how long the name is taken, a moment of jitter.
const SOON: Duration = Duration::from_micros(10_000);
/// Nothing is renewed, and nothing expires, while a scenario lasts.
const AGE: Duration = Duration::from_secs(3_000);
const LONG: Duration = Duration::from_secs(100);

/// A server, and what is needed to make clients.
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
    unwatched: Arc<NoNotifications>,
}

/// What a client was told of not being told.
#[derive(Default)]
struct NoNotifications(Mutex<Vec<String>>);

impl Observer for NoNotifications {
    fn event(&self, event: &Event<'_>) {
        if let Event::NoNotifications(why) = event {
            self.0.lock().unwrap().push(why.to_string());
        }
    }
}

/// Plays a scene on every kind of server for some seeds, with callers that are tasks and with threads.
fn each<F: Future<Output = ()> + Send + 'static>(seeds: u64, act: impl Fn(TestContext) -> F) {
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
                sim.block_on(act(test));
            }
        }
    }
}

impl TestContext {
    /// A client that is told and does not ask.
    async fn party(&self) -> TestClient {
        self.party_with(|config| config.max_poll_interval(Duration::MAX))
            .await
    }

    async fn party_with(&self, change: impl FnOnce(Config) -> Config) -> TestClient {
        let machine = self.world.client();
        let unwatched = Arc::new(NoNotifications::default());
        let config = Config::from_url("redis://db").unwrap();
        let config = change(config.observe(unwatched.clone()));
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
            unwatched,
        }
    }

    /// Starts a waiter, which waits for its answer by itself.
    fn wait(&self, party: &TestClient, name: &str) -> Waiter {
        let answer: Waiter = Waiter::default();
        let (party, slot, name) = (party.clone(), answer.clone(), name.to_owned());
        party.machine.clone().spawn(async move {
            let lock = party.acquire(&name).await;
            *slot.0.lock().unwrap() = Some((party.test.world.now(), lock));
        });
        answer
    }
}

/// When a waiter was granted its name, and the guard.
#[derive(Clone, Default)]
struct Waiter(Arc<Mutex<Option<(Duration, Lock)>>>);

impl Waiter {
    fn at(&self) -> Option<Duration> {
        self.0.lock().unwrap().as_ref().map(|(at, _)| *at)
    }

    /// Had so soon after this.
    fn was_woken(&self, freed: Duration, most: Duration) {
        let took = self.at().expect("a missed wake-up") - freed;
        assert!(took <= most, "woken after {took:?}");
    }
}

impl TestClient {
    async fn ask<F: Future>(&self, future: F) -> F::Output {
        match &self.threads {
            Some(threads) => threads.without_delays().call(future).await,
            None => future.await,
        }
    }

    async fn acquire(&self, name: &str) -> Lock {
        self.acquire_for(name, AGE).await
    }

    async fn acquire_for(&self, name: &str, lease: Duration) -> Lock {
        let options = LockOptions::new().lease(lease).wait(LONG);
        let request = self.locks.lock(name).options(options);
        self.ask(request.acquire())
            .await
            .expect("the name, in the end")
    }

    async fn release(&self, lock: Lock) {
        assert!(self.ask(lock.release()).await.expect("held").confirmed);
    }

    fn was_unwatched(&self) -> Vec<String> {
        self.unwatched.0.lock().unwrap().clone()
    }

    /// How the loss is told, and how long after this.
    async fn loses(&self, lock: &Lock, since: Duration) -> (Cause, Duration) {
        let Lost { cause, .. } = lock.lost().await;
        (cause, self.test.world.now().saturating_sub(since))
    }
}

#[test]
fn s9_release_at_any_moment_of_the_first_attempt_wakes_the_waiter() {
    for at in 0..40 {
        each(1, move |test| async move {
            let (holder, party) = (test.party().await, test.party().await);
            let lock = holder.acquire("a").await;
            test.world.sleep(20 * MS).await;
            let asked = test.world.now();
            let waiter = test.wait(&party, "a");
            // It takes three ways to arm it, and a fourth to know how long the name is taken.
            test.world.sleep(at * 100 * MS / 1_000).await;
            let freed = test.world.now();
            holder.release(lock).await;
            test.world.sleep(50 * MS).await;
            waiter.was_woken(freed.max(asked), SOON);
            assert!(party.was_unwatched().is_empty());
        });
    }
}

#[test]
fn s9_waiter_is_woken_by_release_drop_deletion_and_flush() {
    each(6, |test| async move {
        let (holder, party) = (test.party().await, test.party().await);
        for how in 0..4 {
            let lock = holder.acquire("a").await;
            let waiter = test.wait(&party, "a");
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
            waiter.was_woken(freed, WOKEN + TRIP / 2);
            drop(waiter);
            test.world.sleep(20 * MS).await;
        }
    });
}

#[test]
fn s9_waiter_gets_the_lock_of_a_dead_holder_when_its_lease_ends() {
    each(6, |test| async move {
        let (holder, party) = (test.party().await, test.party().await);
        let lock = holder.acquire_for("a", 400 * MS).await;
        let waiter = test.wait(&party, "a");
        // It is renewed for a while, which wakes as well.
        test.world.sleep(2_000 * MS).await;
        holder.machine.kill();
        assert_eq!(waiter.at(), None);
        let (_, left) = test.server.text("lock:a").unwrap();
        let expires = test.world.now() + left.unwrap();
        test.world.sleep(1_000 * MS).await;
        waiter.was_woken(expires, SOON);
        drop(lock);
    });
}

/// The server deletes an expired key when a command reads it, and does not notify the client that has sent this command.
#[test]
fn s9_waiter_gets_an_expired_shared_lock_that_its_own_process_has_read() {
    for force_release in [false, true] {
        each(6, move |test| async move {
            let (holder, party) = (test.party().await, test.party().await);
            let lease = 400 * MS;
            let options = LockOptions::new().lease(lease).no_renew().shared();
            let request = holder.locks.lock("a").options(options);
            holder.ask(request.acquire()).await.unwrap().abandon();
            let acquired = test.world.now();
            let waiter = test.wait(&party, "a");
            test.world.sleep(lease + MS).await;
            let was_free = match force_release {
                true => party.ask(party.locks.force_release("a")).await.unwrap() == None,
                false => party.ask(party.locks.inspect("a")).await.unwrap().is_none(),
            };
            assert!(was_free || waiter.at().is_some());
            test.world.sleep(50 * MS).await;
            waiter.was_woken(acquired + lease + MS, SOON);
        });
    }
}

#[test]
fn s9_waiter_is_woken_although_its_connection_was_cut() {
    each(6, |test| async move {
        let (holder, party) = (test.party().await, test.party().await);
        // Freed while it is down, and a while after it is up again.
        for later in [Duration::ZERO, 100 * MS] {
            let lock = holder.acquire("a").await;
            let waiter = test.wait(&party, "a");
            test.world.sleep(50 * MS).await;
            party.machine.cut(&test.server);
            test.world.sleep(later).await;
            let freed = test.world.now();
            holder.release(lock).await;
            test.world.sleep(200 * MS).await;
            // The end is seen, the next try to connect comes within 20 ms, and the handshake takes two trips.
            let connects = if later.is_zero() {
                20 * MS
            } else {
                Duration::ZERO
            };
            waiter.was_woken(freed, SOON + connects);
            drop(waiter);
            test.world.sleep(50 * MS).await;
        }
        assert!(party.was_unwatched().is_empty());
    });
}

#[test]
fn s9_missed_notification_is_found_by_polling_within_max_poll_interval() {
    each(2, |test| async move {
        let (holder, party) = (test.party().await, test.party_with(|config| config).await);
        let lock = holder.acquire("a").await;
        let waiter = test.wait(&party, "a");
        test.world.sleep(50 * MS).await;
        test.server.lose_tracking();
        let freed = test.world.now();
        holder.release(lock).await;
        test.world.sleep(11_000 * MS).await;
        waiter.was_woken(freed, 10_000 * MS + SOON);
        let why = party.was_unwatched();
        assert_eq!(why.len(), 1, "{why:?}");
        assert!(why[0].contains("proxy"), "{why:?}");
        drop(waiter);
        test.world.sleep(20 * MS).await;

        let lock = holder.acquire("a").await;
        let waiter = test.wait(&party, "a");
        test.world.sleep(5_000 * MS).await;
        let freed = test.world.now();
        holder.release(lock).await;
        test.world.sleep(1_000 * MS).await;
        waiter.was_woken(freed, 400 * MS + SOON);
        assert_eq!(party.was_unwatched().len(), 1);
    });
}

#[test]
fn s9_waiter_polls_while_the_server_refuses_notifications() {
    each(4, |test| async move {
        let holder = test.party().await;
        test.server.refuse_tracking(true);
        let party = test.party().await;
        for told in [false, false, true] {
            let lock = holder.acquire("a").await;
            let waiter = test.wait(&party, "a");
            test.world.sleep(2_000 * MS).await;
            let freed = test.world.now();
            holder.release(lock).await;
            test.world.sleep(1_000 * MS).await;
            let most = if told { WOKEN + TRIP } else { 400 * MS + SOON };
            waiter.was_woken(freed, most);
            let why = party.was_unwatched();
            assert_eq!(why.len(), 1, "{why:?}");
            assert!(why[0].contains("NOPERM"), "{why:?}");
            drop(waiter);
            test.world.sleep(20 * MS).await;
            // Each new connection asks anew.
            if test.world.now() > 4_000 * MS {
                test.server.refuse_tracking(false);
            }
            party.machine.cut(&test.server);
            test.world.sleep(100 * MS).await;
        }
    });
}

#[test]
fn s9_false_notifications_end_neither_a_wait_nor_a_lock() {
    each(4, |test| async move {
        let (holder, party) = (test.party().await, test.party().await);
        let lock = holder.acquire("a").await;
        let waiter = test.wait(&party, "a");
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
        waiter.was_woken(freed, WOKEN + TRIP / 2);
    });
}

#[test]
fn s9_client_polls_when_the_server_sends_too_many_false_notifications() {
    each(4, |test| async move {
        let (holder, party) = (test.party().await, test.party().await);
        let lock = holder.acquire("a").await;
        let waiter = test.wait(&party, "a");
        test.world.sleep(150 * MS).await;
        for _ in 0..1_000 {
            test.server.overflow_tracking();
            test.world.sleep(test.world.up_to(4 * MS)).await;
            assert!(lock.is_held() && waiter.at().is_none());
        }
        let said = [holder.was_unwatched(), party.was_unwatched()];
        let once =
            |said: &Vec<String>| said.len() == 1 && said[0].contains("tracking-table-max-keys");
        assert!(said.iter().all(once), "{said:?}");
        let freed = test.world.now();
        holder.release(lock).await;
        test.world.sleep(500 * MS).await;
        waiter.was_woken(freed, 450 * MS);
    });
}

#[test]
fn s9_fair_waiter_also_reports_too_many_false_notifications() {
    each(4, |test| async move {
        let (holder, party) = (test.party().await, test.party().await);
        let _lock = holder.acquire("a").await;
        let request = party.locks.lock("a").lease(AGE).fair();
        party
            .machine
            .spawn(async move { drop(request.acquire().await) });
        test.world.sleep(150 * MS).await;
        for _ in 0..1_000 {
            test.server.overflow_tracking();
            test.world.sleep(test.world.up_to(4 * MS)).await;
        }
        assert_eq!(party.was_unwatched().len(), 1);
    });
}

#[test]
fn s9_every_waiter_of_several_processes_gets_its_turn() {
    each(4, |test| async move {
        let holder = test.party().await;
        let lock = holder.acquire("a").await;
        let done = Arc::new(Mutex::new(0));
        for _ in 0..4 {
            let party = test.party().await;
            for _ in 0..6 {
                let (party, done) = (party.clone(), Arc::clone(&done));
                party.machine.clone().spawn(async move {
                    let lock = party.acquire("a").await;
                    party.test.world.sleep(party.test.world.up_to(2 * MS)).await;
                    party.release(lock).await;
                    *done.lock().unwrap() += 1;
                });
            }
        }
        test.world.sleep(1_000 * MS).await;
        let commands = test.server.executed_count();
        test.world.sleep(5_000 * MS).await;
        assert_eq!(test.server.executed_count(), commands, "somebody asks");
        holder.release(lock).await;
        // Each turn is held for up to 2 ms, and handed over in less than this.
        test.world.sleep(24 * (2 * MS + SOON)).await;
        assert_eq!(*done.lock().unwrap(), 24);
    });
}

#[test]
fn holder_learns_of_a_changed_key_immediately_even_during_a_renewal() {
    each(12, |test| async move {
        let party = test.party().await;
        for replaced in [false, true] {
            let lock = Arc::new(party.acquire_for("a", AGE).await);
            let mut written = test.world.now();
            // Renewals on their way, too: each ends the watch, which begins again a tenth of a second later.
            test.world.sleep(test.world.up_to(500 * MS)).await;
            if test.world.chance(500) {
                let (renewing, lock) = (party.clone(), Arc::clone(&lock));
                party.machine.spawn(async move {
                    drop(renewing.ask(lock.renew_now()).await);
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
            let (cause, took) = party.loses(&lock, since).await;
            let expected = if replaced {
                Cause::Replaced
            } else {
                Cause::Gone
            };
            assert_eq!(cause, expected);
            // A renewal that finds it looks why, which is a trip more. Threads may look away from an idle connection.
            let away = if test.threads {
                50 * MS
            } else {
                Duration::ZERO
            };
            assert!(took <= 3 * TRIP + away, "told after {took:?}");
            drop(lock);
            test.server.delete("lock:a");
            test.world.sleep(20 * MS).await;
        }
    });
}

#[test]
fn unrenewed_holder_learns_of_a_deleted_key_after_a_reconnect() {
    each(6, |test| async move {
        let party = test.party().await;
        // Deleted while the connection is down, and later.
        for later in [Duration::ZERO, 200 * MS] {
            let options = LockOptions::new().lease(AGE).no_renew();
            let request = party.locks.lock("a").options(options);
            let lock = party.ask(request.acquire()).await.unwrap();
            // Its first look is over.
            test.world.sleep(300 * MS).await;
            party.machine.cut(&test.server);
            test.world.sleep(later).await;
            let since = test.world.now();
            assert!(test.server.delete("lock:a"));
            let (cause, took) = party.loses(&lock, since).await;
            assert_eq!(cause, Cause::Gone);
            let late = if test.threads { 50 * MS } else { 20 * MS };
            assert!(took <= SOON + late, "told after {took:?}");
        }
    });
}

/// What others of its process do on the same connection, and how much later a waiter may be woken for it.
#[derive(Clone, Copy)]
enum Others {
    /// They take and give back locks of their own now and then, and run at once.
    Prompt,
    /// They may not run for 20 ms though their answer has come.
    Slow,
    /// They ask, and do not run any more: the driver looks after 50 ms.
    Idle,
}

#[test]
fn s9_waiting_thread_is_woken_while_other_threads_read_the_connection() {
    for (others, late) in [
        (Others::Prompt, Duration::ZERO),
        (Others::Slow, 40 * MS),
        (Others::Idle, 50 * MS),
    ] {
        each(6, move |test| async move {
            let (Some(threads), party, holder) = ({
                let party = test.party().await;
                (party.threads.clone(), party, test.party().await)
            }) else {
                return;
            };
            for turn in 0..10_u32 {
                let lock = holder.acquire("a").await;
                let waiter = test.wait(&party, "a");
                test.world.sleep(20 * MS).await;
                let until = test.world.now() + 40 * MS;
                let asking = (party.clone(), threads.clone());
                party.machine.spawn(async move {
                    let (party, threads) = asking;
                    let world = &party.test.world;
                    let mut parked = Vec::new();
                    while world.now() < until {
                        let name = format!("own {turn} {}", world.now().as_micros());
                        let request = party.locks.lock(name.as_str()).lease(AGE);
                        match others {
                            Others::Idle => {
                                let threads = threads.clone();
                                let mut asking = Box::pin(async move {
                                    drop(threads.call(request.acquire()).await);
                                });
                                std::future::poll_fn(|cx| {
                                    let _ = asking.as_mut().poll(cx);
                                    std::task::Poll::Ready(())
                                })
                                .await;
                                parked.push(asking);
                            }
                            // The answer to a release comes at once as a whole, and then nothing is in flight.
                            Others::Prompt => {
                                let lock = party.acquire(&name).await;
                                party.release(lock).await;
                            }
                            Others::Slow => drop(threads.call(request.acquire()).await),
                        }
                        // At other times nobody but the driver reads.
                        world.sleep(world.up_to(20 * MS)).await;
                    }
                    world.sleep(100 * MS).await;
                });
                test.world.sleep(test.world.up_to(40 * MS)).await;
                let freed = test.world.now();
                holder.release(lock).await;
                test.world.sleep(200 * MS).await;
                waiter.was_woken(freed, WOKEN + TRIP + late);
                drop(waiter);
                test.world.sleep(20 * MS).await;
            }
        });
    }
}
