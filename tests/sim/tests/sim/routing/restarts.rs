//! A waiter honours the lease that it saw before the server restarted.

use super::*;

const LEASE: Duration = secs(30);

/// Runs a test with a holder whose connection stays silent, and a waiter, on each kind of URL.
fn with_silent_holder<F: Future<Output = ()> + Send + 'static>(
    kind: Kind,
    test: impl Fn(World, ServerHandle, Lock, Locks, Waiter) -> F + Copy + Send + 'static,
) {
    let run = move |world: World, server: ServerHandle, url| async move {
        let (holder, locks) = connect(&world, url).await;
        let lock = kind(locks.lock("n")).acquire().await.unwrap();
        let (_, locks) = connect(&world, url).await;
        let waiter = Waiter::start(&world, kind(locks.lock("n")));
        world.sleep(secs(11)).await;
        holder.pause();
        test(world, server, lock, locks, waiter).await;
    };
    simulate(|world| {
        run(
            world.clone(),
            world.server("db", ServerModel::Redis8),
            "redis://db",
        )
    });
    on_cluster(|world, cluster| run(world, cluster.owner("lock:n"), CLUSTER));
    behind_sentinels(|it| run(it.world, it.old, SENTINELS));
}

#[test]
fn rule_s24_waiter_makes_no_attempt_until_the_forgotten_lease_has_ended() {
    for (_, kind) in KINDS {
        with_silent_holder(kind, |world, server, lock, locks, waiter| async move {
            server.stop();
            world.sleep(secs(2)).await;
            server.start(false);
            world.sleep(secs(2)).await;
            assert!(pair(&world, &locks, "other").await < AT_ONCE);
            while lock.is_held() {
                assert!(waiter.take().is_none());
                world.sleep(ms(100)).await;
            }
            world.sleep(LEASE / 3 + secs(1)).await;
            let _lock = waiter.take().unwrap().unwrap();
        });
    }
}

#[test]
fn rule_s24_waiter_for_a_semaphore_honours_its_holders_too() {
    let permit: Kind = |request| request.limit(2);
    simulate(|world| async move {
        let server = world.server("db", ServerModel::Redis8);
        let (holder, locks) = connect(&world, "redis://db").await;
        let first = permit(locks.lock("n")).acquire().await.unwrap();
        let _second = permit(locks.lock("n")).acquire().await.unwrap();
        let (_, locks) = connect(&world, "redis://db").await;
        let waiter = Waiter::start(&world, permit(locks.lock("n")));
        world.sleep(secs(5)).await;
        holder.pause();
        server.stop();
        server.start(false);
        while first.is_held() {
            assert!(waiter.take().is_none());
            world.sleep(ms(100)).await;
        }
        world.sleep(LEASE).await;
        let _lock = waiter.take().unwrap().unwrap();
    });
}

#[test]
fn waiter_is_not_delayed_if_the_server_has_kept_the_key() {
    with_silent_holder(
        KINDS[0].1,
        |world, server, _lock, locks, waiter| async move {
            server.stop();
            world.sleep(secs(2)).await;
            server.start(true);
            world.sleep(secs(3)).await;
            assert!(waiter.take().is_none());
            locks.force_release("n").await.unwrap();
            world.sleep(AT_ONCE).await;
            let _lock = waiter.take().unwrap().unwrap();
        },
    );
}

#[test]
fn reconnect_without_a_restart_delays_no_waiter_even_on_a_young_server() {
    simulate(|world| async move {
        world.sleep(LEASE).await;
        let server = world.server("db", ServerModel::Redis8);
        server.stop();
        server.start(false);
        let (_, holder) = connect(&world, "redis://db").await;
        let lock = holder.acquire("n").await.unwrap();
        let (client, locks) = connect(&world, "redis://db").await;
        let waiter = Waiter::start(&world, locks.lock("n"));
        world.sleep(ms(100)).await;
        client.pause();
        client.cut(&server);
        lock.release().await.unwrap();
        client.resume();
        world.sleep(ms(100)).await;
        let _lock = waiter.take().unwrap().unwrap();
    });
}

/// The holder releases its lock on the restarted server before the waiter has reconnected.
#[test]
fn restart_from_the_append_only_file_delays_no_waiter_however_long_it_loads() {
    for loading in [ms(0), secs(10)] {
        simulate(|world| async move {
            let server = world.server("db", ServerModel::Redis8);
            server.configure("appendonly", "yes");
            server.set("lock:n", "other", Some(10 * LEASE));
            let (_, locks) = connect(&world, "redis://db").await;
            let waiter = Waiter::start(&world, locks.lock("n"));
            world.sleep(secs(5)).await;
            server.stop();
            world.sleep(secs(2)).await;
            server.start(true);
            server.delete("lock:n");
            server.server_mode(ServerMode::Loading);
            world.sleep(loading).await;
            server.server_mode(ServerMode::Normal);
            world.sleep(secs(2)).await;
            let _lock = waiter.take().unwrap().unwrap();
        });
    }
}

#[test]
fn rule_s24_server_that_has_lost_its_append_only_file_delays_waiters_and_they_say_why() {
    with_silent_holder(
        KINDS[0].1,
        |world, server, _lock, locks, waiter| async move {
            server.configure("appendonly", "yes");
            server.stop();
            world.sleep(secs(2)).await;
            server.start(false);
            world.sleep(secs(3)).await;
            let error = locks.lock("n").wait(secs(1)).acquire().await.unwrap_err();
            assert_matches!(&error, Error::Taken { holder } if holder.seen_before_restart);
            assert!(error.to_string().contains("restart"), "{error}");
            assert!(waiter.take().is_none());
        },
    );
}
