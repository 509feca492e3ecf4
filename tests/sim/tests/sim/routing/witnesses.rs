//! One replica, or else the witnesses: what the default rule prevents, and what it must not cost.

use tenure_client::once::Origin;
use tenure_support::Attempted;

use super::*;

const LEASE: Duration = secs(30);

fn count_of(server: &ServerHandle, name: &[u8]) -> usize {
    let commands = server.executed().into_iter();
    commands.filter(|it| it.command[0] == name).count()
}

/// Leaves out `WAIT 0`, which delays nobody.
fn blocking_waits(server: &ServerHandle) -> usize {
    let commands = server.executed().into_iter().map(|it| it.command);
    commands
        .filter(|it| it[0] == b"WAIT" && it[1] != b"0")
        .count()
}

/// A primary with one replica, and a client with its URL.
struct Site {
    world: World,
    primary: ServerHandle,
    witnesses: Vec<ServerHandle>,
    url: &'static str,
    names: Vec<String>,
    /// Promotes the replica, and tells the witnesses but not the primary.
    promote: Box<dyn Fn() + Send + Sync>,
}

/// Runs a test behind sentinels and in a cluster.
fn on_both<F: Future<Output = ()> + Send + 'static>(lag: Duration, test: impl Fn(Site) -> F) {
    behind_sentinels(|it| {
        it.old.add_replica(lag);
        it.sentinels.iter().for_each(|it| it.report_replicas(1));
        test(Site {
            world: it.world.clone(),
            primary: it.old.clone(),
            witnesses: it.sentinels[1..]
                .iter()
                .map(|it| it.server().clone())
                .collect(),
            url: SENTINELS,
            names: (0..100).map(|number| format!("n{number}")).collect(),
            promote: Box::new(move || {
                it.new.fail_over(it.old.take_replica(0), 0);
                it.sentinels[1..]
                    .iter()
                    .for_each(|sentinel| sentinel.announce(1, &it.new));
            }),
        })
    });
    on_cluster(|world, cluster| test(Site::in_cluster(world, cluster, lag)));
}

impl Site {
    fn in_cluster(world: World, cluster: Cluster, lag: Duration) -> Site {
        let mut witnesses = cluster.nodes();
        let primary = witnesses.pop().unwrap();
        primary.add_replica(lag);
        Site {
            world,
            primary: primary.clone(),
            witnesses,
            url: CLUSTER,
            names: names_on(&cluster, &primary).take(100).collect(),
            promote: Box::new(move || drop(cluster.promote(&primary, primary.take_replica(0)))),
        }
    }

    async fn connect(&self, parameters: &str) -> (Client, Locks) {
        connect(&self.world, &format!("{}{parameters}", self.url)).await
    }

    fn cut_off(&self, client: &Client) {
        for witness in &self.witnesses {
            client.link(witness, |link| link.silent = true);
        }
        self.primary.freeze_replica(0);
    }
}

#[test]
fn rule_s23_partition_gives_two_holders_only_without_the_rule() {
    for parameters in ["", "?replicas=0"] {
        for cut_after in [ms(0), secs(1), secs(9)] {
            on_both(ms(1), |it| async move {
                let (client, locks) = it.connect(parameters).await;
                let before = locks.acquire(&it.names[0]).await.unwrap();
                it.world.sleep(ms(10) + cut_after).await;
                it.cut_off(&client);
                let after = Waiter::start(&it.world, locks.lock(&it.names[1]));
                it.world.sleep(secs(5)).await;

                (it.promote)();
                let (_, others) = it.connect("").await;
                let _new = others.acquire(&it.names[1]).await.unwrap();
                let is_unsafe = !parameters.is_empty();
                assert_eq!(after.take().is_some_and(|it| it.is_ok()), is_unsafe);
                let _new = others.acquire(&it.names[0]).await.unwrap();
                assert_eq!(before.is_held(), is_unsafe);
            });
        }
    }
}

#[test]
fn rule_s23_hiccup_of_the_replica_just_before_a_cut_gives_no_grant_after_it() {
    on_both(ms(1), |it| async move {
        let (client, locks) = it.connect("").await;
        for (is_frozen, time) in [(true, ms(150)), (false, ms(200))] {
            match is_frozen {
                true => it.primary.freeze_replica(0),
                false => it.primary.thaw_replica(0),
            }
            let until = it.world.now() + time;
            while it.world.now() < until {
                pair(&it.world, &locks, &it.names[0]).await;
            }
        }
        it.cut_off(&client);
        assert!(locks.try_acquire(&it.names[1]).await.is_err());
    });
}

#[test]
fn rule_s23_record_and_minimum_hold_that_count_survive_the_promotion() {
    on_both(ms(10), |it| async move {
        let (_, locks) = it.connect("").await;
        let lock = locks.lock(&it.names[0]).min_hold(secs(600)).acquire().await;
        lock.unwrap().release().await.unwrap();
        (it.promote)();
        it.world.sleep(2 * LEASE).await;
        let (_, others) = it.connect("").await;
        assert!(others.inspect(&it.names[0]).await.unwrap().is_some());
    });
    on_both(ms(10), |it| async move {
        let (_, locks) = it.connect("").await;
        let work = async |_| Ok::<_, Error>(1u32);
        locks.once(&it.names[0], secs(600), work).await.unwrap();
        (it.promote)();
        let (_, others) = it.connect("").await;
        let again = others.once(&it.names[0], secs(600), work).await;
        assert_eq!(again.unwrap().origin, Origin::Stored);
    });
}

#[test]
fn rule_s23_sentinels_that_miss_the_primary_do_not_vouch_for_it() {
    behind_sentinels(|it| async move {
        it.old.add_replica(ms(1));
        let (_, locks) = connect(&it.world, SENTINELS).await;
        it.old.freeze_replica(0);
        it.sentinels[0].miss_primary();
        pair(&it.world, &locks, "n").await;
        it.world.sleep(secs(1)).await;
        it.sentinels[1].call_primary_down();
        assert!(locks.try_acquire("n").await.is_err());
    });
}

#[test]
fn rule_s23_only_renewals_are_sent_during_a_promotion() {
    for is_new_client in [false, true] {
        behind_sentinels(|it| async move {
            // The second replica goes on confirming.
            let _ = [(); 2].map(|()| it.old.add_replica(ms(1)));
            let (_, mut locks) = connect(&it.world, SENTINELS).await;
            let held = locks.lock("held").lease(ms(1_500)).acquire().await.unwrap();
            it.sentinels[0].begin_promotion("another");
            it.world.sleep(ms(10)).await;
            assert!(pair(&it.world, &locks, "n").await < AT_ONCE);

            it.sentinels[0].begin_promotion("main");
            it.world.sleep(ms(1_500)).await;
            assert!(held.is_held());
            it.new.fail_over(it.old.take_replica(0), 0);
            let _old_client = locks.clone();
            if is_new_client {
                (_, locks) = connect(&it.world, SENTINELS).await;
            }
            let waiter = Waiter::start(&it.world, locks.lock("n"));
            it.world.sleep(secs(1)).await;

            it.sentinels[0].learn(1, &it.new);
            it.world.sleep(ms(300)).await;
            let _lock = waiter.take().unwrap().unwrap();
            let (_, others) = connect(&it.world, SENTINELS).await;
            assert!(others.inspect("n").await.unwrap().is_some());
        });
    }
}

#[test]
fn promotion_that_hangs_pauses_requests_for_three_seconds() {
    behind_sentinels(|it| async move {
        let (_, locks) = connect(&it.world, SENTINELS).await;
        it.sentinels[0].begin_promotion("main");
        it.world.sleep(ms(10)).await;
        assert!((ms(2_900)..ms(3_100)).contains(&pair(&it.world, &locks, "n").await));
        it.world.sleep(secs(5)).await;
        assert!(pair(&it.world, &locks, "n").await < AT_ONCE);
    });
}

#[test]
fn replica_that_is_frozen_or_distant_fails_no_short_wait_and_delays_few() {
    for lag in [ms(60), ms(300), Duration::from_secs(1_000)] {
        on_both(lag, |it| async move {
            let (_, locks) = it.connect("").await;
            let held = locks.lock(&it.names[0]).lease(secs(1)).acquire().await;
            for _ in 0..600 {
                let lock = locks.lock(&it.names[1]).wait(ms(50)).acquire().await;
                lock.unwrap().release().await.unwrap();
                it.world.sleep(ms(100)).await;
            }
            assert!(held.unwrap().is_held());
            assert!((1..40).contains(&blocking_waits(&it.primary)));
        });
    }
}

#[test]
fn distant_replica_keeps_the_locks_of_a_busy_client_while_the_witnesses_are_silent() {
    on_both(ms(200), |it| async move {
        let (client, locks) = it.connect("").await;
        let held = locks.acquire(&it.names[0]).await.unwrap();
        for witness in &it.witnesses {
            client.link(witness, |link| link.silent = true);
        }
        for round in 0..4_000 {
            Waiter::start(
                &it.world,
                locks.lock(&it.names[1 + round % 99]).wait(secs(1)),
            );
            it.world.sleep(ms(10)).await;
        }
        assert!(held.is_held());
    });
}

#[test]
fn frozen_replica_of_a_node_that_imports_a_slot_costs_no_lock() {
    on_cluster(|world, cluster| async move {
        let nodes = cluster.nodes();
        let name = name_on(&cluster, &nodes[0]);
        cluster.fragment(1);
        let key = format!("lock:{name}");
        let source = cluster.owner(&key).host();
        let target = nodes.iter().find(|it| it.host() != source).unwrap();
        cluster.open_slot(&key, target);
        let (_, locks) = connect(&world, CLUSTER).await;
        let _lock = locks.try_acquire(&name).await.unwrap();
        assert!(count_of(target, b"WAIT") > 0);
    });
}

#[test]
fn one_wait_serves_a_whole_batch() {
    for parameters in ["", "?replicas=1"] {
        on_both(ms(2), |it| async move {
            let (_, locks) = it.connect(parameters).await;
            let start = |name| Waiter::start(&it.world, locks.lock(name));
            let waiters = Vec::from_iter(it.names.iter().map(start));
            it.world.sleep(AT_ONCE).await;
            assert!((1..=3).contains(&blocking_waits(&it.primary)));
            assert!(waiters.iter().all(|it| it.take().unwrap().is_ok()));
        });
    }
}

#[test]
fn questions_to_the_witnesses_do_not_grow_with_the_cluster() {
    for (size, most_asked) in [(1, 0), (2, 0), (3, 2), (7, 6), (200, 6)] {
        simulate(|world| async move {
            let cluster = world.cluster("c", ServerModel::Redis8, size);
            let it = Site::in_cluster(world, cluster, ms(1));
            it.primary.freeze_replica(0);
            let (_, locks) = it.connect("").await;
            for _ in 0..20 {
                drop(locks.try_acquire(&it.names[0]).await.acquired().unwrap());
                it.world.sleep(secs(4)).await;
            }
            let asked = it.witnesses.iter().filter(|it| count_of(it, b"PTTL") > 0);
            assert_eq!(asked.count(), most_asked, "{size}");
        });
    }
}

#[test]
fn server_without_replicas_gets_no_wait_and_few_questions() {
    behind_sentinels(|it| async move {
        let (_, locks) = connect(&it.world, SENTINELS).await;
        it.world.sleep(secs(1)).await;
        let before = count_of(&it.old, b"INFO");
        for _ in 0..100 {
            pair(&it.world, &locks, "n").await;
            it.world.sleep(ms(250)).await;
        }
        assert_eq!(count_of(&it.old, b"WAIT"), 0);
        assert_eq!(count_of(&it.old, b"INFO") - before, 25);
    });
}

#[test]
fn with_a_plain_url_only_records_and_minimum_holds_wait() {
    simulate(|world| async move {
        let server = world.server("db", ServerModel::Redis8);
        server.add_replica(ms(5));
        let (_, locks) = connect(&world, "redis://db").await;
        pair(&world, &locks, "n").await;
        assert_eq!(blocking_waits(&server), 0);

        let lock = locks.lock("n").min_hold(secs(600)).acquire().await;
        lock.unwrap().release().await.unwrap();
        assert_eq!(blocking_waits(&server), 1);

        // Nobody can be asked, so the record counts after the wait.
        server.freeze_replica(0);
        let once = locks.once("pay", LEASE, async |_| Ok::<_, Error>(1u32));
        assert_eq!(once.await.unwrap().origin, Origin::Ran);
        assert_eq!(blocking_waits(&server), 2);
    });
}

#[test]
fn rule_s23_record_on_a_server_that_is_demoted_before_its_wait_does_not_count() {
    simulate(|world| async move {
        let server = world.server("db", ServerModel::Redis8);
        server.add_replica(ms(5));
        let (_, locks) = connect(&world, "redis://db").await;
        let (watched, clock) = (server.clone(), world.clone());
        world.spawn(async move {
            while count_of(&watched, b"EVAL") == 0 {
                clock.sleep(Duration::from_micros(20)).await;
            }
            watched.server_mode(ServerMode::ReadOnly);
        });
        let once = locks.once("pay", LEASE, async |_| Ok::<_, Error>(1u32));
        assert_eq!(once.await.unwrap().origin, Origin::RanNotStored);
        assert_eq!(blocking_waits(&server), 1);
    });
}

#[test]
fn request_that_ends_early_stalls_no_later_one_while_the_replica_is_away() {
    on_both(ms(1), |it| async move {
        it.primary.freeze_replica(0);
        let (_, locks) = it.connect("").await;
        pair(&it.world, &locks, &it.names[0]).await;
        it.world.sleep(secs(5)).await;
        assert!(
            locks
                .lock(&it.names[1])
                .wait(ms(10))
                .acquire()
                .await
                .is_err()
        );
        for name in &it.names[2..30] {
            it.world.sleep(ms(200)).await;
            assert!(pair(&it.world, &locks, name).await < 2 * AT_ONCE);
        }
    });
}

#[test]
fn rule_s23_replica_that_returns_protects_within_a_second() {
    on_both(ms(1), |it| async move {
        it.primary.take_replica(0);
        let (client, locks) = it.connect("").await;
        pair(&it.world, &locks, &it.names[0]).await;
        it.primary.add_replica(ms(1));
        it.world.sleep(secs(1)).await;
        it.cut_off(&client);
        assert!(locks.try_acquire(&it.names[1]).await.is_err());
    });
}

#[test]
fn near_replica_costs_no_further_command_however_far_the_client_is() {
    for latency in [Duration::from_micros(100), ms(8)] {
        on_both(Duration::from_micros(1_500), |it| async move {
            let (client, locks) = it.connect("").await;
            client.link(&it.primary, |link| link.latency = (latency, latency));
            for name in &it.names[..20] {
                pair(&it.world, &locks, name).await;
            }
            assert_eq!(count_of(&it.primary, b"WAIT"), 20);
        });
    }
}

/// A command that an ACL refuses would wake the server too, but would fill its log.
#[test]
fn server_with_a_slow_replica_is_woken_without_a_further_permission() {
    on_both(ms(10), |it| async move {
        let (_, locks) = it.connect("").await;
        pair(&it.world, &locks, &it.names[0]).await;
        assert!(count_of(&it.primary, b"WAIT") > blocking_waits(&it.primary));
        assert_eq!(count_of(&it.primary, b"PING"), 0);
    });
}

#[test]
fn rule_s23_replica_that_confirms_just_too_late_does_not_count_as_failing() {
    on_both(ms(21), |it| async move {
        let (client, locks) = it.connect("").await;
        client.link(&it.primary, |link| link.latency = (ms(1), ms(1)));
        for _ in 0..40 {
            pair(&it.world, &locks, &it.names[0]).await;
            it.world.sleep(ms(150)).await;
        }
        it.cut_off(&client);
        assert!(locks.try_acquire(&it.names[1]).await.is_err());
    });
}
