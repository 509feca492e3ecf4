//! What the gaps for a late holder cost the requests of the real client.

use std::assert_matches;
use std::sync::Mutex;
use std::time::Duration;

use futures_lite::future::zip;
use tenure_client::{Error, LockOptions};
use tenure_core::config::Sharing;
use tenure_support::Attempted;

use crate::rivals::process;
use crate::slow::{Store, finish, reader, with_client};
use crate::{LEASE, ms, secs, simulate};

/// The longest gap, and the time to notice its end.
const GAP: Duration = ms(4_800);

/// Lets another process take the client's lock `job`. It dies, unless its clock is behind.
fn start_late_holder(store: &Mutex<Store>, sharing: Sharing, behind_ms: i64) {
    let server = store.lock().unwrap().server.clone();
    server.world.clone().spawn(async move {
        let mut holder = process(&server, sharing);
        holder.key = b"lock:job";
        holder.records.store.link().wall_time_error_ms = -behind_ms;
        assert!(holder.acquires_in_turn(secs(0)).await);
        while behind_ms > 0 && holder.renew().await.unwrap() {
            server.world.sleep(LEASE / 5).await;
        }
    });
}

#[test]
fn gap_delays_neither_other_names_nor_health() {
    for behind_ms in [0, 6_000] {
        with_client(|world, locks, store| async move {
            start_late_holder(&store, Sharing::Limited(50), behind_ms);
            let permits = async {
                while world.now() < LEASE {
                    world.sleep(ms(500)).await;
                    drop(locks.lock("job").limit(50).acquire().await.unwrap());
                }
            };
            let others = async {
                while world.now() < LEASE {
                    let began = world.now();
                    let lock = locks.lock("other").wait(secs(1)).acquire().await.unwrap();
                    assert!(lock.release().await.unwrap().confirmed);
                    locks.health().await.unwrap();
                    assert!(world.now() < began + ms(200), "{began:?}");
                    world.sleep(ms(200)).await;
                }
            };
            zip(permits, others).await;
        });
    }
}

#[test]
fn requests_that_fit_outlast_a_gap_whatever_their_wait() {
    for wait in [0, 100, 1_000].map(ms) {
        with_client(|world, locks, store| async move {
            start_late_holder(&store, Sharing::Limited(50), 0);
            world.sleep(secs(8)).await;
            let request = async |delay| {
                world.sleep(ms(delay)).await;
                let lock = locks.lock("job").limit(50).wait(wait).acquire().await;
                assert!(lock.is_ok(), "{wait:?} {delay} {lock:?}");
                assert!(world.now() < secs(9) + GAP);
            };
            zip(zip(request(1_200), request(1_700)), request(4_000)).await;
        });
    }
}

#[test]
fn wait_for_a_taken_lock_ends_in_time_and_leaves_nothing_to_clean_up() {
    for start in [7_000, 8_500, 10_000, 14_500].map(ms) {
        with_client(|world, locks, store| async move {
            start_late_holder(&store, Sharing::Exclusive, 0);
            locks.try_acquire("other").await.map(drop).unwrap();
            world.sleep(start - world.now()).await;
            let result = locks.lock("job").fair().wait(secs(1)).acquire().await;
            assert_matches!(result, Err(Error::Taken { .. }));
            locks.close().await;
            assert!(world.now() < start + ms(1_100), "{start:?}");
        });
    }
}

#[test]
fn attempt_does_not_overtake_a_release_that_waits_for_a_gap() {
    with_client(|world, locks, store| async move {
        start_late_holder(&store, Sharing::Limited(2), 0);
        world.sleep(secs(8)).await;
        let lock = locks.lock("job").limit(2).acquire().await.unwrap();
        world.sleep(secs(2)).await;
        drop(lock);
        world.sleep(ms(50)).await;
        let attempt = locks.lock("job").limit(2).try_acquire().await;
        assert!(attempt.holder().is_none());
    });
}

#[test]
fn holder_that_never_renews_gets_no_gap() {
    with_client(|_, locks, store| async move {
        let _lock = locks
            .lock("job")
            .shared()
            .no_renew()
            .acquire()
            .await
            .unwrap();
        let store = &mut *store.lock().unwrap();
        let rival = reader(store.server.clone(), LEASE);
        let (_, delay) = finish(&mut store.sim, secs(10), rival);
        assert!(delay < ms(100), "{delay:?}");
    });
}

#[test]
fn gap_costs_no_share_that_has_little_time_for_its_renewal() {
    with_client(|world, locks, store| async move {
        start_late_holder(&store, Sharing::Unlimited, 0);
        let options = LockOptions::new().lease(2 * LEASE).renew_every(secs(10));
        let request = locks.lock("job").options(options.give_up_after(secs(13)));
        let lock = request.shared().acquire().await.unwrap();
        world.sleep(LEASE).await;
        assert!(lock.is_held());
    });
}

#[test]
fn request_waits_for_one_gap_even_if_others_follow_at_once() {
    with_client(|world, locks, store| async move {
        for start in [0, 3_000] {
            let server = store.lock().unwrap().server.clone();
            server.world.clone().spawn(async move {
                server.world.sleep(ms(start)).await;
                reader(server, LEASE).await;
            });
        }
        world.sleep(ms(9_200)).await;
        locks
            .lock("job")
            .shared()
            .acquire()
            .await
            .map(drop)
            .unwrap();
        assert!(world.now() < ms(9_200) + GAP, "{:?}", world.now());
    });
}

#[test]
fn waiter_that_a_gap_kept_out_of_the_queue_joins_after_the_renewal() {
    simulate(|world, server| async move {
        let [mut holder, mut waiter] = [(); 2].map(|()| process(&server, Sharing::Exclusive));
        assert!(holder.acquires().await);
        world.sleep(secs(10)).await;
        assert!(!waiter.acquires_in_turn(secs(0)).await && !waiter.is_woken());
        assert_eq!(holder.waiters().await, 0);
        assert!(holder.renew().await.unwrap());
        world.sleep(ms(10)).await;
        assert!(waiter.is_woken() && !waiter.acquires_in_turn(secs(0)).await);
        assert_eq!(holder.waiters().await, 1);
    });
}
