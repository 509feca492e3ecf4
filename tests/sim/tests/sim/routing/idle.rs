//! A client that holds no lock while its servers change.

use tenure_client::{Event, Observer};

use super::*;

#[test]
fn rule_s22_first_request_after_a_finished_failover_succeeds() {
    for (fault, inject) in [FAULTS[0], FAULTS[1], FAULTS[2], FAULTS[4]] {
        // The first node is the only seed.
        for (index, was_used) in [(0, true), (1, true), (2, false)] {
            for call in ["try_acquire", "acquire", "force_release"] {
                on_cluster(|world, cluster| async move {
                    let (client, locks) = connect(&world, CLUSTER).await;
                    let old = &cluster.nodes()[index];
                    let name = name_on(&cluster, old);
                    if was_used {
                        pair(&world, &locks, &name).await;
                    }
                    inject(&client, old);
                    world.sleep(secs(6)).await;
                    cluster.fail_over(old);
                    cluster.gossip();
                    let began = world.now();
                    let result = match call {
                        "try_acquire" => locks.try_acquire(&name).await.map(drop),
                        "acquire" => locks.acquire(&name).await.map(drop),
                        _ => locks.force_release(&name).await.map(drop),
                    };
                    assert_eq!(result, Ok(()), "{fault}, {index}, {call}");
                    assert!(world.now() - began < ms(1_600), "{fault}, {index}, {call}");
                });
            }
        }
    }
}

#[test]
fn first_request_after_a_failover_by_sentinels_succeeds() {
    for (fault, inject) in &FAULTS[..3] {
        for is_announced in [true, false] {
            behind_sentinels(|it| async move {
                let (client, locks) = connect(&it.world, SENTINELS).await;
                pair(&it.world, &locks, "n").await;
                inject(&client, &it.old);
                it.world.sleep(secs(6)).await;
                if is_announced {
                    it.sentinels[0].announce(1, &it.new);
                } else {
                    it.sentinels[0].learn(1, &it.new);
                    it.world.sleep(secs(2)).await;
                }
                it.world.sleep(AT_ONCE).await;
                let _attempt = locks.try_acquire("n").await.expect(fault);
                assert_eq!(it.new.keys().len(), 1);
            });
        }
    }
}

#[test]
fn single_attempt_fails_soon_if_its_node_has_no_successor() {
    for (dead, limit) in [(2.., ms(100)), (0.., secs(3))] {
        on_cluster(|world, cluster| async move {
            let (nodes, (_, locks)) = (cluster.nodes(), connect(&world, CLUSTER).await);
            world.sleep(secs(60)).await;
            nodes[dead].iter().for_each(ServerHandle::stop);
            let began = world.now();
            let result = locks.try_acquire(name_on(&cluster, &nodes[2])).await;
            assert!(result.unwrap_err().to_string().contains("c2:6379"));
            assert!(world.now() - began < limit);
        });
    }
}

#[test]
fn silent_connection_makes_the_client_check_its_idle_ones() {
    on_cluster(|world, cluster| async move {
        let (nodes, (locks, seen)) = (cluster.nodes(), observe(&world, CLUSTER).await);
        pair(&world, &locks, &name_on(&cluster, &nodes[2])).await;
        let _lock = locks.acquire(name_on(&cluster, &nodes[1])).await.unwrap();
        nodes[1].freeze();
        world.sleep(secs(1)).await;
        let counts = || [0, 2].map(|index| nodes[index].executed_count());
        let before = counts();
        while seen().1 {
            world.sleep(ms(1)).await;
        }
        world.sleep(AT_ONCE).await;
        assert!(counts()[0] > before[0] && counts()[1] > before[1]);
    });
}

#[test]
fn only_a_new_request_after_a_silence_costs_a_map() {
    on_cluster(|world, cluster| async move {
        let (_, locks) = connect(&world, CLUSTER).await;
        let maps = || {
            let commands = cluster.nodes().into_iter().flat_map(|it| it.executed());
            commands.filter(|it| it.command[0] == b"CLUSTER").count()
        };
        let lock = locks.acquire("n").await.unwrap();
        world.sleep(secs(60)).await;
        lock.release().await.unwrap();
        world.sleep(secs(60)).await;
        assert_eq!(maps(), 1);
        for _ in 0..10 {
            assert!(pair(&world, &locks, "n").await < AT_ONCE);
            world.sleep(secs(4)).await;
        }
        assert_eq!(maps(), 2);
    });
}

/// The number of connections, and whether `Connected` has followed the last `Disconnected`.
#[derive(Default)]
struct Connections(Mutex<(i8, bool)>);

impl Observer for Connections {
    fn event(&self, event: &Event<'_>) {
        if let Event::Connected(_) | Event::Disconnected(_) = event {
            self.0.lock().unwrap().1 = matches!(event, Event::Connected(_));
        }
    }

    fn connections_changed(&self, _: &'static str, change: i8) {
        self.0.lock().unwrap().0 += change;
    }
}

async fn observe(world: &World, url: &str) -> (Locks, impl Fn() -> (i8, bool) + use<>) {
    let seen = Arc::new(Connections::default());
    let config = config(url).observe(Arc::clone(&seen));
    let locks = world.client().connect_config(&config).await.unwrap();
    (locks, move || *seen.0.lock().unwrap())
}

#[test]
fn idle_client_is_connected_as_long_as_a_node_runs() {
    on_cluster(|world, cluster| async move {
        let without_slots = cluster.add_node();
        let (_locks, seen) = observe(&world, "redis://c3").await;
        for node in [&without_slots].into_iter().chain(&cluster.nodes()[..3]) {
            world.sleep(secs(10)).await;
            assert_eq!(seen().0, 1, "before {} stops", node.host());
            node.stop();
        }
        world.sleep(secs(10)).await;
        assert_eq!(seen(), (0, false));
        without_slots.start(true);
        world.sleep(secs(10)).await;
        assert_eq!(seen(), (1, true));
    });
}

#[test]
fn connected_follows_disconnected_after_a_failover() {
    on_cluster(|world, cluster| async move {
        let (old, (locks, seen)) = (&cluster.nodes()[1], observe(&world, CLUSTER).await);
        let _lock = locks.acquire(name_on(&cluster, old)).await.unwrap();
        old.stop();
        world.sleep(secs(5)).await;
        assert_eq!(seen(), (1, false));
        cluster.fail_over(old);
        cluster.gossip();
        world.sleep(secs(1)).await;
        assert_eq!(seen(), (1, true));
    });
}
