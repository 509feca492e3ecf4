//! Tests of rule S16 with the whole client: how a failover affects locks with and without
//! confirmation by replicas.

use std::assert_matches;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use tenure_client::{Cause, Config, Confirmed, Error, Failure, Lock, LockOptions, Locks, Reason};
use tenure_sim::{Client, ServerHandle, ServerModel, Sim, World};
use tenure_support::Attempted;

const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

const LEASE: Duration = ms(10_000);
const NONE_OF_ONE: Failure = Failure::Unconfirmed(Confirmed::new(0, 1));

/// A primary with one replica, and the server that takes the replica's data when it is promoted.
#[derive(Clone)]
struct TestContext {
    world: World,
    server: ServerHandle,
    promoted: ServerHandle,
}

fn simulate<F: Future<Output = ()> + Send + 'static>(test: impl Fn(TestContext) -> F) {
    for (seed, server_model) in (1..).zip(ServerModel::ALL) {
        let mut sim = Sim::new(seed);
        let world = sim.world();
        let context = TestContext {
            server: world.server("db", server_model),
            promoted: world.server("other", server_model),
            world,
        };
        context.server.add_replica(ms(3));
        sim.block_on(test(context));
    }
}

impl TestContext {
    async fn client(&self, server: &ServerHandle) -> (Client, Locks) {
        let client = self.world.client();
        let config = Config::from_url(&format!("redis://{}", server.host())).unwrap();
        let config = config.label(format!("c{}", client.id()));
        let locks = client.connect_config(&config).await.unwrap();
        (client, locks)
    }

    /// Promotes the replica to a second primary, with the data that it has received.
    fn promote(&self) {
        self.promoted.fail_over(self.server.take_replica(0), 0);
    }

    fn tokens(&self) -> Vec<String> {
        let keys = self.server.keys().into_iter();
        keys.map(|(_, token, _)| token).collect()
    }
}

fn options() -> LockOptions {
    LockOptions::new().lease(LEASE).replicas(1, ms(400))
}

async fn hold(locks: &Locks) -> Lock {
    let request = locks.lock("n").options(options());
    request.acquire().await.unwrap()
}

/// Polls a future once.
fn is_pending(future: &mut (impl Future + Unpin)) -> bool {
    let mut cx = Context::from_waker(Waker::noop());
    Pin::new(future).poll(&mut cx).is_pending()
}

async fn try_plain(locks: &Locks) -> Result<tenure_client::Lock, Error> {
    let request = locks.lock("n").lease(LEASE);
    request.try_acquire().await
}

async fn refusal(locks: &Locks) -> Failure {
    match locks.lock("n").options(options()).try_acquire().await {
        Err(Error::Unavailable(Reason::Failure { failure, .. })) => failure,
        other => panic!("{other:?}"),
    }
}

#[test]
fn rule_s16_confirmed_lock_survives_a_failover() {
    simulate(|test| async move {
        let (_, locks) = test.client(&test.server).await;
        for _ in 0..20 {
            let lock = hold(&locks).await;
            let replica = test.server.take_replica(0);
            test.server.fail_over(replica, 0);
            test.server.add_replica(ms(3));
            let (_, others) = test.client(&test.server).await;
            assert!(try_plain(&others).await.holder().is_some());
            // Renewals on the new connection find the key.
            test.world.sleep(2 * LEASE).await;
            assert!(lock.is_held());
            lock.release().await.unwrap();
        }
    });
}

#[test]
fn rule_s16_reader_and_permit_wait_for_a_missing_replica_and_take_one_share() {
    for options in [options().shared(), options().limit(2)] {
        simulate(|test| {
            let options = options.clone().wait(10 * LEASE);
            async move {
                let (_, locks) = test.client(&test.server).await;
                test.server.freeze_replica(0);
                let (world, server) = (test.world.clone(), test.server.clone());
                test.world.spawn(async move {
                    world.sleep(6 * LEASE).await;
                    server.thaw_replica(0);
                });

                let lock = locks.lock("n").options(options).acquire().await.unwrap();
                assert!(lock.release().await.unwrap().confirmed);
                assert!(locks.inspect("n").await.unwrap().is_none());
            }
        });
    }
}

/// The primary has a new token that the replica never receives. After the failover, the key
/// contains the previous token again.
#[test]
fn rule_s16_lock_survives_a_failover_that_undoes_a_token_rotation() {
    for (options, is_shared) in [(options(), false), (options().shared(), true)] {
        simulate(|test| {
            let options = options.clone().rotate_token();
            async move {
                let (_, locks) = test.client(&test.server).await;
                let lock = locks.lock("n").options(options).acquire().await.unwrap();
                lock.renew_now().await.unwrap();
                test.server.freeze_replica(0);
                for _ in 0..3 {
                    assert!(lock.renew_now().await.is_err());
                }
                test.server.fail_over(test.server.take_replica(0), 0);
                test.server.add_replica(ms(3));
                test.world.sleep(2 * LEASE).await;
                assert!(lock.is_held());
                // The renewals write new tokens again. `tokens` does not show those of a shared
                // lock.
                let before = test.tokens();
                lock.renew_now().await.unwrap();
                assert!(is_shared || test.tokens() != before);
                lock.release().await.unwrap();
            }
        });
    }
}

#[test]
fn rule_s9_key_deleted_while_replicas_confirm_a_renewal_is_noticed_soon() {
    for after in [ms(1), ms(2), ms(50)] {
        simulate(move |test| async move {
            let (client, locks) = test.client(&test.server).await;
            test.server.take_replica(0);
            test.server.add_replica(ms(100));
            let lock = std::sync::Arc::new(hold(&locks).await);
            test.world.sleep(ms(200)).await;
            let renewed = std::sync::Arc::clone(&lock);
            client.spawn(async move { drop(renewed.renew_now().await) });
            test.world.sleep(after).await;
            assert!(test.server.delete("lock:n"));
            // The next renewal is due in 2 s. The client reads the key 100 ms after the replica has
            // confirmed this renewal.
            test.world.sleep(ms(250)).await;
            assert!(!lock.is_held());
        });
    }
}

/// The server has executed the renewal, which ends the subscription of its connection.
#[test]
fn rule_s9_waiter_subscribes_again_after_an_unconfirmed_renewal_of_a_shared_lock() {
    simulate(|test| async move {
        let (_, locks) = test.client(&test.server).await;
        let request = locks.lock("n").options(options().lease(30 * LEASE));
        let reader = request.clone().shared().acquire().await.unwrap();
        let mut writer = request.fair().waiter_lease(30 * LEASE).acquire();
        assert!(is_pending(&mut writer));
        test.world.sleep(ms(200)).await;
        test.server.take_replica(0);
        reader.renew_now().await.unwrap_err();
        test.server.add_replica(ms(3));
        test.world.sleep(ms(50)).await;
        assert!(test.server.delete("lock:n"));
        test.world.sleep(ms(50)).await;
        assert!(!is_pending(&mut writer));
    });
}

#[test]
fn rule_s14_shared_lock_that_a_failover_brings_back_keeps_its_fence_unless_a_higher_one_is_requested()
 {
    simulate(|test| async move {
        let (_, locks) = test.client(&test.server).await;
        let request = locks.lock("n").fenced();
        let reader = request.clone().shared().acquire().await.unwrap();
        let (old_fence, old_data) = (reader.fence(), test.server.snapshot());
        reader.release().await.unwrap();
        let highest = request.clone().acquire().await.unwrap().fence().unwrap();
        test.server.fail_over(old_data, 0);
        let request = request.shared();
        assert_eq!(request.clone().acquire().await.unwrap().fence(), old_fence);
        let reader = request.fence_above(highest).acquire().await.unwrap();
        assert!(reader.fence() > Some(highest));
    });
}

#[test]
fn rule_s16_holder_on_the_old_primary_stops_before_the_new_one_grants_the_lock() {
    simulate(|test| async move {
        let (_, locks) = test.client(&test.server).await;
        let lock = hold(&locks).await;
        test.world.sleep(ms(5_300)).await;
        test.promote();
        let (_, others) = test.client(&test.promoted).await;
        let next = others.lock("n").lease(LEASE).acquire().await.unwrap();
        // The old primary has executed every renewal, and still has the key.
        assert!(!lock.is_held() && next.is_held());
        assert_eq!(test.tokens().len(), 1);
        let lost = lock.lost().await;
        assert_matches!(lost.cause, Cause::Expired { .. }, "{lost}");
        drop(lock);
        test.world.sleep(ms(1_000)).await;
        assert_eq!(refusal(&locks).await, NONE_OF_ONE);
    });
}

#[test]
fn rule_s16_write_of_a_dead_connection_is_confirmed_only_after_another_write() {
    simulate(|test| async move {
        let (client, locks) = test.client(&test.server).await;
        hold(&locks).await.release().await.unwrap();
        test.server.freeze_replica(0);
        let acquiring = locks.lock("n").options(options()).acquire();
        let mut acquiring = Box::pin(acquiring);
        assert!(is_pending(&mut acquiring));
        test.world.sleep(ms(100)).await;
        let first = test.tokens();
        assert_eq!(first.len(), 1);
        client.cut(&test.server);
        for _ in 0..20 {
            test.world.sleep(ms(250)).await;
            assert!(is_pending(&mut acquiring), "completed without confirmation");
        }
        assert_ne!(test.tokens(), first);
        test.server.thaw_replica(0);
        let lock = acquiring.await.unwrap();
        assert!(lock.is_held());
    });
}

#[test]
fn rule_s16_lock_missing_on_the_promoted_replica_was_never_granted() {
    simulate(|test| async move {
        let (_, locks) = test.client(&test.server).await;
        hold(&locks).await.release().await.unwrap();
        // A release does not wait for replicas, so give it time to arrive.
        test.world.sleep(ms(50)).await;
        test.server.freeze_replica(0);
        let (same_locks, began) = (locks.clone(), test.world.now());
        let trying = same_locks.lock("n").options(options()).try_acquire();
        let mut trying = Box::pin(trying);
        assert!(is_pending(&mut trying));
        test.world.sleep(ms(50)).await;
        assert_eq!(test.tokens().len(), 1);
        test.promote();
        let (_, others) = test.client(&test.promoted).await;
        let next = try_plain(&others).await.unwrap();
        let refused = trying.await;
        assert_matches!(refused, Err(Error::Unavailable(_)));
        assert!(test.world.now() - began >= ms(400));
        test.world.sleep(ms(50)).await;
        assert_eq!(test.tokens(), [""; 0]);
        assert!(next.is_held());
    });
}

#[test]
fn rule_s16_lock_survives_a_replica_that_is_frozen_for_a_short_time() {
    simulate(|test| async move {
        let (_, locks) = test.client(&test.server).await;
        let lock = hold(&locks).await;
        for _ in 0..20 {
            test.server.freeze_replica(0);
            test.world.sleep(ms(4_000)).await;
            test.server.thaw_replica(0);
            test.world.sleep(ms(4_000)).await;
            assert!(lock.is_held());
        }
        assert!(lock.release().await.unwrap().confirmed);
    });
}

#[test]
fn rule_s16_other_locks_do_not_wait_for_replicas() {
    simulate(|test| async move {
        let (_, locks) = test.client(&test.server).await;
        test.server.freeze_replica(0);
        let slow = options().replicas(1, ms(2_400));
        let waiting = locks.clone();
        test.world.spawn(async move {
            let request = waiting.lock("n").options(slow);
            let _ = request.acquire().await;
        });
        test.world.sleep(ms(100)).await;
        for _ in 0..20 {
            let began = test.world.now();
            let lock = locks.lock("other").lease(LEASE).acquire().await.unwrap();
            lock.release().await.unwrap();
            assert!(test.world.now() - began < ms(100));
        }
    });
}

/// Starts a fair request that needs confirmation by a replica.
fn acquire_fair(locks: &Locks) -> tenure_client::Acquire {
    let options = options().waiter_lease(ms(60_000));
    locks.lock("n").options(options).acquire()
}

#[test]
fn rule_s16_unconfirmed_waiter_keeps_its_turn_until_it_gives_up() {
    simulate(|test| async move {
        let mut waiting = Vec::new();
        let (_, first) = test.client(&test.server).await;
        let lock = acquire_fair(&first).await.unwrap();
        for _ in 0..3 {
            let (_, locks) = test.client(&test.server).await;
            let mut acquiring = Box::pin(acquire_fair(&locks));
            assert!(is_pending(&mut acquiring));
            test.world.sleep(ms(50)).await;
            waiting.push((locks, acquiring));
        }
        test.server.freeze_replica(0);
        lock.release().await.unwrap();
        // The first waiter has the key. It keeps writing new tokens, but gets no confirmation.
        let mut tokens = std::collections::BTreeSet::new();
        for _ in 0..30 {
            test.world.sleep(ms(250)).await;
            for (_, acquiring) in &mut waiting {
                assert!(is_pending(acquiring), "granted without confirmation");
            }
            let held = test.server.text("lock:n").unwrap();
            tokens.insert(String::from_utf8(held.0).unwrap());
        }
        let is_of_first_waiter = |token: &String| token.contains(":c1.");
        assert!(
            tokens.len() > 1 && tokens.iter().all(is_of_first_waiter),
            "{tokens:?}"
        );
        // No other request gets the lock, even if it needs no replicas.
        let (_, others) = test.client(&test.server).await;
        let fair = others.lock("n").lease(LEASE).fair().try_acquire();
        assert!(fair.await.holder().is_some());
        // The first waiter is cancelled. The next one gets the key, and is confirmed when the
        // replica resumes.
        let (gone, acquiring) = waiting.remove(0);
        drop((gone, acquiring));
        test.world.sleep(ms(500)).await;
        let held = test.server.text("lock:n").unwrap();
        let held = String::from_utf8(held.0).unwrap();
        assert!(held.contains(":c2."), "{held}");
        test.server.thaw_replica(0);
        for (_, acquiring) in waiting {
            let lock = acquiring.await.unwrap();
            assert!(lock.is_held());
            lock.release().await.unwrap();
        }
        test.world.sleep(ms(100)).await;
        assert_eq!(test.tokens(), [""; 0]);
    });
}
