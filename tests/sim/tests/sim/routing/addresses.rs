//! Errors name the address that cannot be reached.

use std::assert_matches;

use super::*;

async fn assert_errors_contain(locks: &Locks, parts: [&str; 2]) {
    for error in [
        locks.try_acquire("n").await.unwrap_err(),
        locks.lock("n").wait(secs(8)).acquire().await.unwrap_err(),
        locks.inspect("n").await.unwrap_err(),
        locks.force_release("n").await.unwrap_err(),
        locks.list("").await.unwrap_err(),
        locks.store_info().await.unwrap_err(),
    ] {
        let text = error.to_string();
        assert_matches!(error, Error::Unavailable(_), "{text}");
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
        assert!(!text.contains("the server says"), "{text}");
    }
}

#[test]
fn errors_name_the_address_that_a_cluster_announces() {
    for (_, inject) in &FAULTS[..3] {
        simulate(|world| async move {
            let cluster = world.cluster("c", ServerModel::Redis8, 1);
            cluster.add_node();
            let (client, locks) = connect(&world, "redis://c1").await;
            inject(&client, &cluster.nodes()[0]);
            assert_errors_contain(&locks, ["c0:6379", "the cluster announces"]).await;
        });
    }
}

#[test]
fn errors_name_the_address_that_sentinels_announce() {
    for (_, inject) in &FAULTS[..3] {
        behind_sentinels(|it| async move {
            let (client, locks) = connect(&it.world, SENTINELS).await;
            inject(&client, &it.new);
            it.sentinels[0].announce(1, &it.new);
            it.world.sleep(AT_ONCE).await;
            assert_errors_contain(&locks, ["new:6379", "the sentinels announce"]).await;
        });
    }
}

#[test]
fn connect_timeout_names_the_host_of_the_url() {
    for url in [
        "redis://db",
        "redis+cluster://db",
        "redis+sentinel://db:6379/main",
    ] {
        simulate(|world| async move {
            world.server("db", ServerModel::Redis8).freeze();
            let result = world.client().connect_config(&config(url)).await;
            let text = result.unwrap_err().to_string();
            assert!(text.contains("db:6379"), "{text}");
            assert!(
                !text.contains("says") && !text.contains("announce"),
                "{text}"
            );
        });
    }
}
