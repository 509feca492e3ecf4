//! Lists of locks while a cluster changes.

use super::*;

async fn listed(locks: &Locks) -> usize {
    locks.list("").await.unwrap().names.len()
}

#[test]
fn list_has_the_locks_of_a_primary_that_has_just_become_a_replica() {
    on_cluster(|world, cluster| async move {
        let old = &cluster.nodes()[1];
        let name = name_on(&cluster, old);
        let (_holder, theirs) = connect(&world, CLUSTER).await;
        let _lock = theirs.acquire(&name).await.unwrap();
        let (_client, locks) = connect(&world, CLUSTER).await;
        assert_eq!(listed(&locks).await, 1);

        // As a replica, the old primary keeps its keys. It scans them, but redirects each read.
        cluster.fail_over(old);
        cluster.gossip();
        old.set(&format!("lock:{name}"), "a copy", None);
        assert_eq!(listed(&locks).await, 1);
    });
}

/// The node that imports a slot also says `MOVED`, so this list starts over.
#[test]
fn list_that_takes_longer_than_its_timeout_ends_well_while_a_slot_moves() {
    on_cluster(|world, cluster| async move {
        let nodes = cluster.nodes();
        let mut keys = names_on(&cluster, &nodes[2]).map(|name| format!("lock:{name}"));
        let moving = keys.next().unwrap();
        nodes[2].set(&moving, "a holder", None);
        cluster.open_slot(&moving, &nodes[0]);
        cluster.move_key(&moving);
        for key in keys.take(500) {
            nodes[2].set(&key, "a holder", None);
        }

        let (client, locks) = connect(&world, CLUSTER).await;
        client.link(&nodes[2], |link| link.latency = (ms(700), ms(700)));
        let began = world.now();
        assert_eq!(listed(&locks).await, 500);
        assert!(world.now() - began > secs(10));
    });
}
