//! The first map of a client whose URL has several seeds or sentinels.

use std::assert_matches;

use tenure_client::runtime::connect_with;

use super::*;

#[test]
fn rule_s21_seeds_of_different_clusters_are_refused() {
    for seeds in ["other0,c0,c1", "c0,other0,c1", "c0,c1,other0"] {
        on_cluster(|world, cluster| async move {
            let other = world
                .cluster("other", ServerModel::Redis8, 1)
                .nodes()
                .remove(0);
            let client = world.client();
            for node in cluster.nodes() {
                client.link(&node, |link| link.latency = (ms(10), ms(10)));
            }
            let config = config(&format!("redis+cluster://{seeds}"));
            let (locks, driver) = connect_with(client.runtime(), &config).unwrap();
            client.spawn(driver);
            for _ in 0..3 {
                let error = locks.lock("a").wait(secs(20)).acquire().await.unwrap_err();
                assert_matches!(error, Error::Misconfigured(_));
                assert!(!error.to_string().contains("says"), "{error}");
                for seed in ["other0:6379", "c0:6379"] {
                    assert!(error.to_string().contains(seed), "{error}");
                }
                world.sleep(secs(3)).await;
            }
            assert_eq!(lock_replies(&other), [""; 0]);
            other.stop();
            world.sleep(secs(1)).await;
            pair(&world, &locks, "a").await;
        });
    }
}

#[test]
fn seed_that_does_not_answer_costs_little_time() {
    let faults: [(fn(&ServerHandle), _); 3] = [
        (|_| (), AT_ONCE),
        (ServerHandle::stop, AT_ONCE),
        (ServerHandle::freeze, ms(200) + AT_ONCE),
    ];
    for (inject, limit) in faults {
        on_cluster(|world, cluster| async move {
            let (nodes, began) = (cluster.nodes(), world.now());
            inject(&nodes[0]);
            let (_, locks) = connect(&world, "redis+cluster://c0,c1,c2").await;
            pair(&world, &locks, &name_on(&cluster, &nodes[1])).await;
            assert!(world.now() - began <= limit, "{:?}", world.now() - began);
        });
    }
}

#[test]
fn sentinels_without_epochs_are_followed_by_majority() {
    behind_sentinels(|it| async move {
        it.sentinels.iter().for_each(Sentinel::hide_epoch);
        let (_, locks) = connect(&it.world, SENTINELS).await;
        for (sentinel, primary) in it.sentinels.iter().zip([&it.old, &it.new]) {
            sentinel.announce(1, &it.new);
            it.world.sleep(AT_ONCE).await;
            let _lock = locks.acquire("n").await.unwrap();
            assert_eq!(primary.keys().len(), 1);
        }
    });
}

#[test]
fn unknown_name_is_final_only_if_all_sentinels_say_so() {
    for name in ["main", "other"] {
        simulate(|world| async move {
            let (db, client) = (world.server("db", ServerModel::Redis8), world.client());
            world.sentinel("s0", "other", &db);
            let late = ["s1", "s2"].map(|host| world.sentinel(host, name, &db));
            late.iter().for_each(|it| it.server().stop());
            let (locks, driver) = connect_with(client.runtime(), &config(SENTINELS)).unwrap();
            client.spawn(driver);
            let waiter = Waiter::start(&world, locks.lock("n").wait(secs(20)));
            let error = locks.try_acquire("m").await.unwrap_err();
            assert!(error.is_retryable(), "{error}");
            assert!(error.to_string().contains("No such master"), "{error}");
            world.sleep(secs(3)).await;
            late.iter().for_each(|it| it.server().start(true));
            world.sleep(secs(3)).await;
            match (name, waiter.take().unwrap()) {
                ("main", Ok(_)) | ("other", Err(Error::Misconfigured(_))) => {}
                other => panic!("{other:?}"),
            }
        });
    }
}

#[test]
fn refusal_of_a_primary_and_its_replica_says_what_to_write() {
    behind_sentinels(|it| async move {
        it.new.demote();
        let config = config("redis:old,new");
        let error = it.world.client().connect_config(&config).await.unwrap_err();
        assert!(
            error.to_string().contains("name only the primary"),
            "{error}"
        );
    });
}
