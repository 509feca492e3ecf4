//! The first map of a client whose URL has several seeds.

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
                assert!(matches!(error, Error::Misconfigured(_)), "{error:?}");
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
