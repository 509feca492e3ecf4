//! Tests of clusters and sentinels, with the whole client in the simulation.

mod addresses;
mod credentials;
mod idle;
mod listeners;
mod lists;
mod memory;
mod partitions;
mod restarts;
mod seeds;
mod waiters;
mod witnesses;

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;

use tenure_client::{Cause, Config, Error, Event, Lock, Locks, Observer, Request};
use tenure_sim::internal;
use tenure_sim::{
    Client, Cluster, Link, Sentinel, ServerHandle, ServerMode, ServerModel, Sim, World,
};

const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

const CLUSTER: &str = "redis://c0";
const SENTINELS: &str = "redis+sentinel://s0,s1,s2/main";
/// Enough for a few round trips, and much less than any timeout.
const AT_ONCE: Duration = ms(30);

type Kind = fn(Request) -> Request;
const KINDS: [(&str, Kind); 5] = [
    ("plain", |request| request),
    ("fenced", |request| request.fenced()),
    ("fair", |request| request.fair()),
    ("rotating", |request| request.rotate_token()),
    ("permit", |request| request.limit(1).rotate_token()),
];

fn simulate<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(World) -> F) {
    let mut sim = Sim::new(1);
    sim.block_on(test(sim.world()));
}

/// Runs a test with a cluster of three nodes.
fn on_cluster<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(World, Cluster) -> F) {
    simulate(|world| test(world.clone(), world.cluster("c", ServerModel::Redis8, 3)));
}

/// Returns the settings of a client that does not poll.
fn config(url: &str) -> Config {
    let config = Config::from_url(url).unwrap();
    config.max_poll_interval(Duration::MAX)
}

async fn connect(world: &World, url: &str) -> (Client, Locks) {
    let client = world.client();
    let locks = client.connect_config(&config(url)).await.unwrap();
    (client, locks)
}

/// Returns the names of locks that a node owns.
fn names_on(cluster: &Cluster, node: &ServerHandle) -> impl Iterator<Item = String> + use<> {
    let (cluster, host) = (cluster.clone(), node.host());
    let names = (0..).map(|number| format!("n{number}"));
    names.filter(move |name| cluster.owner(&format!("lock:{name}")).host() == host)
}

fn name_on(cluster: &Cluster, node: &ServerHandle) -> String {
    names_on(cluster, node).next().unwrap()
}

/// Returns the replies to the commands about locks that a server has received.
fn lock_replies(server: &ServerHandle) -> Vec<String> {
    let has_key = |words: &[Vec<u8>]| words.iter().any(|word| word.starts_with(b"lock:"));
    let commands = server.executed().into_iter();
    let commands = commands.filter(|executed| has_key(&executed.command));
    commands.map(|executed| executed.reply).collect()
}

fn command_count(cluster: &Cluster) -> u64 {
    let nodes = cluster.nodes();
    nodes.iter().map(ServerHandle::executed_count).sum()
}

/// Acquires and releases a lock. Returns how long that took.
async fn pair(world: &World, locks: &Locks, name: &str) -> Duration {
    let began = world.now();
    locks.acquire(name).await.unwrap().release().await.unwrap();
    world.now() - began
}

/// A request that runs in the background.
struct Waiter(Arc<Mutex<Option<Result<Lock, Error>>>>);

impl Waiter {
    fn start(world: &World, request: Request) -> Waiter {
        let result = Arc::new(Mutex::new(None));
        let waiter = Waiter(Arc::clone(&result));
        world.spawn(async move {
            let lock = request.acquire().await;
            *result.lock().unwrap() = Some(lock);
        });
        waiter
    }

    fn take(&self) -> Option<Result<Lock, Error>> {
        self.0.lock().unwrap().take()
    }
}

// ---- nodes that fail ----

type Fault = fn(&Client, &ServerHandle);
const FAULTS: [(&str, Fault); 5] = [
    ("dead", |_, node| node.stop()),
    ("frozen", |_, node| node.freeze()),
    ("cut off", |client, node| {
        client.link(node, |link| (link.silent, link.window) = (true, 100));
    }),
    ("loading", |_, node| node.server_mode(ServerMode::Loading)),
    ("another password", |client, node| {
        node.password("changed");
        client.cut(node);
    }),
];

#[test]
fn rule_s22_failed_node_delays_no_lock_on_another_node() {
    for (fault, inject) in FAULTS {
        on_cluster(|world, cluster| async move {
            let (nodes, (client, locks)) = (cluster.nodes(), connect(&world, CLUSTER).await);
            let mut names = names_on(&cluster, &nodes[0]);
            let doomed = locks.acquire(names.next().unwrap()).await.unwrap();
            let kept = locks.acquire(name_on(&cluster, &nodes[1])).await.unwrap();
            inject(&client, &nodes[0]);
            for name in names.take(20) {
                Waiter::start(&world, locks.lock(name));
            }
            let (began, free) = (world.now(), name_on(&cluster, &nodes[2]));
            while doomed.is_held() {
                assert!(pair(&world, &locks, &free).await < AT_ONCE, "{fault}");
                assert!(world.now() - began < secs(21), "{fault}");
                world.sleep(ms(250)).await;
            }
            let lost = doomed.lost().await;
            assert_matches!(lost.cause, Cause::Expired { .. }, "{fault}");
            assert!(doomed.stop_window(&lost) > secs(6), "{fault}");
            assert!(kept.remaining() > secs(20), "{fault}");
        });
    }
}

/// The names whose waits an error has interrupted.
#[derive(Clone, Default)]
struct Interrupted(Arc<Mutex<BTreeSet<Vec<u8>>>>);

impl Observer for Interrupted {
    fn event(&self, event: &Event<'_>) {
        if let Event::WaitInterrupted { lock, .. } = event {
            self.0.lock().unwrap().insert(lock.name().to_vec());
        }
    }
}

#[test]
fn rule_s22_permanent_error_of_a_node_ends_only_its_own_requests() {
    on_cluster(|world, cluster| async move {
        let (nodes, client) = (cluster.nodes(), world.client());
        let interrupted = Interrupted::default();
        let config = config(CLUSTER).observe(interrupted.clone());
        let locks = client.connect_config(&config).await.unwrap();
        let waiters = [&nodes[0], &nodes[1]].map(|node| {
            let name = name_on(&cluster, node);
            node.set(&format!("lock:{name}"), "somebody", None);
            Waiter::start(&world, locks.lock(name))
        });
        world.sleep(secs(1)).await;
        nodes[0].password("changed");
        client.cut(&nodes[0]);
        world.sleep(secs(302)).await;
        assert_matches!(waiters[0].take(), Some(Err(Error::Denied(_))));
        assert!(waiters[1].take().is_none());
        let own_name = name_on(&cluster, &nodes[0]).into_bytes();
        assert_eq!(*interrupted.0.lock().unwrap(), BTreeSet::from([own_name]));
    });
}

/// <https://github.com/redisson/redisson/issues/775>, <https://github.com/redis/lettuce/issues/1976>
#[test]
fn rule_s22_lock_survives_the_failover_of_its_failed_node() {
    for (fault, inject) in &FAULTS[..3] {
        on_cluster(|world, cluster| async move {
            let (seed, (client, locks)) = (&cluster.nodes()[0], connect(&world, CLUSTER).await);
            let lock = locks.acquire(name_on(&cluster, seed)).await.unwrap();
            world.sleep(ms(5_900)).await;
            inject(&client, seed);
            world.sleep(secs(10)).await;
            let new = cluster.fail_over(seed);
            cluster.gossip();
            world.sleep(secs(15)).await;
            let dials = internal::traffic(&client).dials;
            world.sleep(secs(15)).await;
            assert!(lock.is_held(), "{fault}");
            assert_eq!(internal::traffic(&client).dials, dials, "{fault}");
            lock.release().await.unwrap();
            assert_eq!(new.keys(), [], "{fault}");
        });
    }
}

#[test]
fn single_server_at_the_address_of_a_node_gets_no_attempt() {
    on_cluster(|world, cluster| async move {
        let (node, (_, locks)) = (&cluster.nodes()[1], connect(&world, CLUSTER).await);
        // The server restarts as a primary that belongs to no cluster.
        node.demote();
        node.fail_over(node.snapshot(), 0);
        let result = locks.try_acquire(name_on(&cluster, node)).await;
        let text = result.unwrap_err().to_string();
        assert!(text.contains("no node of a cluster"), "{text}");
        assert!(lock_replies(node).is_empty());
    });
}

/// Two runs with one seed are like two clones of a virtual machine. Their random bytes differ only
/// after the renewal has begun to wait.
#[test]
fn rotation_that_waits_for_its_node_gets_new_random_bytes() {
    let [original, clone] = [false, true].map(|is_clone| {
        let mut sim = Sim::new(1);
        let world = sim.world();
        sim.block_on(async move {
            let node = world.cluster("c", ServerModel::Redis8, 3).owner("lock:n");
            let (_, locks) = connect(&world, CLUSTER).await;
            let request = locks.lock("n").rotate_token().lease(secs(30));
            let lock = request.acquire().await.unwrap();
            let token = || node.keys().remove(0).1;
            let first = token();
            node.stop();
            world.sleep(secs(12)).await;
            if is_clone {
                world.below(2);
            }
            node.start(true);
            world.sleep(secs(2)).await;
            assert!(lock.is_held());
            assert_ne!(token(), first);
            (first, token())
        })
    });
    assert_eq!(original.0, clone.0);
    assert_ne!(original.1, clone.1);
}

// ---- slots that move ----

#[test]
fn rule_s21_holder_and_waiter_survive_the_move_of_their_slot() {
    let models = ServerModel::ALL.into_iter().cycle();
    let ways = ["key by key", "atomic", "failover"];
    let cases = ways.into_iter().flat_map(|way| KINDS.map(|it| (way, it)));
    for ((way, (kind, options)), model) in cases.zip(models) {
        simulate(|world| async move {
            let cluster = world.cluster("c", model, 3);
            let (source, target) = (cluster.owner("lock:n"), cluster.add_node());
            let request = |locks: Locks| options(locks.lock("n").lease(secs(3)));
            let holder = request(connect(&world, CLUSTER).await.1);
            let lock = holder.acquire().await.unwrap();
            let waiter = Waiter::start(&world, request(connect(&world, CLUSTER).await.1));
            world.sleep(ms(100)).await;
            match way {
                "failover" => drop(cluster.fail_over(&source)),
                "atomic" => cluster.move_slot("lock:n", &target),
                _ => {
                    cluster.open_slot("lock:n", &target);
                    world.sleep(secs(4)).await;
                    cluster.move_key("lock:n");
                    world.sleep(secs(4)).await;
                    cluster.move_slot("lock:n", &target);
                }
            }
            world.sleep(secs(4)).await;
            assert!(lock.is_held(), "{way}, {kind}: {:?}", lock.check());
            assert!(waiter.take().is_none(), "{way}, {kind}");
            let fence = lock.fence();
            lock.release().await.unwrap();
            world.sleep(ms(150)).await;
            let next = waiter.take().expect(kind).unwrap();
            assert!(fence.is_none() || next.fence() > fence);
            assert_eq!(source.keys(), []);
        });
    }
}

#[test]
fn only_holder_of_a_shared_lock_rotates_its_token_in_an_open_slot() {
    on_cluster(|world, cluster| async move {
        let (_, locks) = connect(&world, CLUSTER).await;
        let request = locks.lock("n").shared().rotate_token();
        let lock = request.acquire().await.unwrap();
        cluster.open_slot("lock:n", &cluster.add_node());
        world.sleep(secs(40)).await;
        assert!(lock.is_held());
    });
}

/// <https://github.com/redisson/redisson/issues/612>
#[test]
fn fair_lock_that_is_released_in_an_open_slot_is_deleted_when_the_slot_closes() {
    on_cluster(|world, cluster| async move {
        let (target, (_, locks)) = (cluster.add_node(), connect(&world, CLUSTER).await);
        let lock = locks.lock("n").fair().acquire().await.unwrap();
        cluster.open_slot("lock:n", &target);
        drop(lock);
        world.sleep(secs(5)).await;
        cluster.move_slot("lock:n", &target);
        assert_eq!(target.keys().len(), 1);
        world.sleep(secs(2)).await;
        assert_eq!(target.keys(), []);
    });
}

#[test]
fn release_ends_with_the_lease_if_the_new_owner_cannot_be_reached() {
    on_cluster(|world, cluster| async move {
        let (target, (client, locks)) = (cluster.add_node(), connect(&world, CLUSTER).await);
        let lock = locks.lock("n").lease(secs(3)).acquire().await.unwrap();
        client.link(&target, |link| link.refuses = true);
        cluster.move_slot("lock:n", &target);
        cluster.gossip();
        let mut release = pin!(lock.release());
        let mut poll = || {
            release
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()))
        };
        assert!(poll().is_pending());
        world.sleep(secs(2)).await;
        assert!(poll().is_pending());
        world.sleep(secs(2)).await;
        assert!(poll().is_ready());
    });
}

#[test]
fn rule_s21_ask_is_never_remembered() {
    on_cluster(|world, cluster| async move {
        let (source, target) = (cluster.owner("lock:n"), cluster.add_node());
        let (_, locks) = connect(&world, CLUSTER).await;
        cluster.open_slot("lock:n", &target);
        for _ in 0..3 {
            let lock = locks.acquire("n").await.unwrap();
            lock.renew_now().await.unwrap();
            lock.release().await.unwrap();
        }
        let (asked, followed) = (lock_replies(&source), lock_replies(&target));
        assert!(asked.iter().all(|reply| reply.starts_with("-ASK")));
        assert!(followed.len() >= 9 && followed.len() <= asked.len());
        assert!(followed.iter().all(|reply| !reply.starts_with('-')));
    });
}

#[test]
fn rule_s21_ask_is_not_followed_late() {
    on_cluster(|world, cluster| async move {
        let (source, target) = (cluster.owner("lock:n"), cluster.add_node());
        let (_, first) = connect(&world, CLUSTER).await;
        let (slow, second) = connect(&world, CLUSTER).await;
        slow.link(&target, |link| link.silent = true);
        cluster.open_slot("lock:n", &target);
        let waiter = Waiter::start(&world, second.lock("n"));
        world.sleep(AT_ONCE).await;
        assert!(lock_replies(&source)[0].starts_with("-ASK"));
        // The slot comes back, and opens again while the lock is held on the source.
        cluster.move_slot("lock:n", &source);
        let lock = first.acquire("n").await.unwrap();
        cluster.open_slot("lock:n", &target);
        world.sleep(ms(200)).await;
        slow.link(&target, |link| link.silent = false);
        world.sleep(secs(1)).await;
        assert!(lock.is_held() && waiter.take().is_none());
    });
}

/// In the pause, the slot comes back, and opens again while another client has the lock.
#[test]
fn ask_that_arrives_during_a_long_pause_is_not_followed() {
    on_cluster(|world, cluster| async move {
        let (source, target) = (cluster.owner("lock:n"), cluster.add_node());
        let (_, first) = connect(&world, CLUSTER).await;
        let (paused, second) = connect(&world, CLUSTER).await;
        cluster.open_slot("lock:n", &target);
        let waiter = Waiter::start(&world, second.lock("n"));
        while lock_replies(&source).is_empty() {
            assert!(world.now() < secs(1), "no ASK");
            // This is less than the latency.
            world.sleep(Duration::from_micros(100)).await;
        }
        paused.pause();
        assert!(lock_replies(&source)[0].starts_with("-ASK"));
        cluster.move_slot("lock:n", &source);
        let lock = first.acquire("n").await.unwrap();
        cluster.open_slot("lock:n", &target);
        world.sleep(secs(6)).await;
        paused.resume();
        world.sleep(secs(1)).await;
        assert!(lock.is_held() && waiter.take().is_none(), "two holders");
        assert_eq!(target.keys(), []);
    });
}

/// In the pause, the lock returns to the source, and its slot opens again.
#[test]
fn script_that_a_target_lacks_is_not_sent_to_it_after_a_long_pause() {
    simulate(|world| async move {
        // This version needs a script to renew a lock.
        let cluster = world.cluster("c", ServerModel::Redis7, 3);
        let (source, target) = (cluster.owner("lock:n"), cluster.add_node());
        // The client stays connected only to nodes that own a slot.
        cluster.move_slot("other", &target);
        cluster.gossip();
        let (paused, locks) = connect(&world, CLUSTER).await;
        cluster.open_slot("lock:n", &target);
        let lock = locks.acquire("n").await.unwrap();
        lock.renew_now().await.unwrap();
        target.forget_scripts();
        let mut renewal = pin!(lock.renew_now());
        let poll = (renewal.as_mut()).poll(&mut Context::from_waker(Waker::noop()));
        assert!(poll.is_pending());
        let lacks_script = |reply: &String| reply.starts_with("-NOSCRIPT");
        while !lock_replies(&target).iter().any(lacks_script) {
            assert!(world.now() < secs(1), "no NOSCRIPT");
            world.sleep(Duration::from_micros(100)).await;
        }
        paused.pause();
        cluster.move_slot("lock:n", &source);
        cluster.open_slot("lock:n", &target);
        world.sleep(secs(6)).await;
        paused.resume();
        world.sleep(secs(1)).await;
        assert!(lock.is_held(), "{:?}", lock.check());
    });
}

#[test]
fn rule_s4_cancelled_attempt_is_not_sent_to_the_target_of_an_ask() {
    on_cluster(|world, cluster| async move {
        let (nodes, (client, locks)) = (cluster.nodes(), connect(&world, CLUSTER).await);
        let (moving, other) = (name_on(&cluster, &nodes[0]), name_on(&cluster, &nodes[1]));
        cluster.open_slot(&format!("lock:{moving}"), &nodes[1]);
        pair(&world, &locks, &moving).await;
        // Another request fills the socket of the target.
        client.link(&nodes[1], |link| (link.silent, link.window) = (true, 10));
        let _blocker = Waiter::start(&world, locks.lock(other));
        world.sleep(AT_ONCE).await;
        let (before, mut cancelled) = (lock_replies(&nodes[1]).len(), locks.acquire(&moving));
        let poll = Pin::new(&mut cancelled).poll(&mut Context::from_waker(Waker::noop()));
        assert!(poll.is_pending());
        world.sleep(AT_ONCE).await;
        drop(cancelled);
        client.link(&nodes[1], |link| *link = Link::default());
        world.sleep(AT_ONCE).await;
        assert_eq!(lock_replies(&nodes[1]).len(), before + 1);
    });
}

/// <https://github.com/redisson/redisson/issues/1577>
#[test]
fn rule_s22_endless_redirects_cause_few_commands_and_a_clear_error() {
    // The simulated network ignores ports, so each port is a new address of the same node.
    let errors: [fn(usize, u32) -> String; 6] = [
        |slot, _| format!("MOVED {slot} c1:6379"),
        |slot, count| format!("MOVED {slot} c1:{count}"),
        |slot, count| format!("MOVED {slot} nowhere{count}:6379"),
        |slot, _| format!("ASK {slot} c1:6379"),
        |slot, count| format!("ASK {slot} c1:{count}"),
        |_, _| "TRYAGAIN".to_owned(),
    ];
    for error in errors {
        on_cluster(|world, cluster| async move {
            let (node, (client, locks)) = (&cluster.nodes()[1], connect(&world, CLUSTER).await);
            let (name, case, mut count) = (name_on(&cluster, node), error(0, 0), 0);
            cluster.refuse_keys(node, move |slot| {
                count += 1;
                error(slot, count)
            });
            let failure = locks.try_acquire(&name).await.unwrap_err();
            assert_matches!(failure, Error::Unavailable(_), "{case}: {failure}");
            let text = failure.to_string();
            assert!(
                text.contains("moving") || text.contains("nowhere"),
                "{text}"
            );
            assert!(locks.inspect(&name).await.is_err(), "{case}");
            assert!(world.now() < secs(10), "{case}");

            let (began, before) = (world.now(), lock_replies(node).len());
            let waiter = Waiter::start(&world, locks.lock(&name).lease(secs(2)).wait(secs(8)));
            let mut connections = 0;
            while world.now() < began + ms(8_100) {
                world.sleep(ms(50)).await;
                connections = connections.max(internal::traffic(&client).open_connections);
            }
            let per_second = (lock_replies(node).len() - before) / 8;
            println!("{case}: {per_second} commands per second, {connections} connections");
            assert!(per_second < 100 && connections < 50, "{case}");
            let failure = waiter.take().unwrap().unwrap_err();
            assert_matches!(failure, Error::Unavailable(_), "{case}: {failure}");
            // A clean-up of the last attempt can go on for a lease and a timeout.
            world.sleep(secs(6)).await;
            let traffic = internal::traffic(&client);
            world.sleep(secs(3)).await;
            assert_eq!(internal::traffic(&client), traffic, "{case}");
        });
    }
}

// ---- maps ----

/// <https://github.com/redis/lettuce/issues/1946>
#[test]
fn rule_s21_seed_that_has_joined_another_cluster_is_ignored() {
    on_cluster(|world, cluster| async move {
        let (nodes, (_, locks)) = (cluster.nodes(), connect(&world, CLUSTER).await);
        let mut held = Vec::new();
        for node in &nodes {
            held.push(locks.acquire(name_on(&cluster, node)).await.unwrap());
        }
        cluster.fail_over(&nodes[0]);
        cluster.gossip();
        world.sleep(secs(7)).await;
        let other = world.cluster("other", ServerModel::Redis8, 1);
        other.adopt(&nodes[0]);
        // A node fails, so the client asks everybody for a new map.
        let before = nodes[0].executed_count();
        nodes[2].stop();
        world.sleep(secs(8)).await;
        let answers = nodes[0].executed().split_off(before as usize);
        assert!(answers.iter().any(|it| it.reply.contains("other0")));
        assert_eq!(other.nodes()[0].executed_count(), 0);
        assert!(held.iter().all(|lock| lock.is_held()));
    });
}

#[test]
fn map_of_1000_nodes_with_a_range_for_each_slot_is_accepted() {
    simulate(|world| async move {
        let cluster = world.cluster("c", ServerModel::Valkey9, 1_000);
        cluster.fragment(2);
        let (client, locks) = connect(&world, CLUSTER).await;
        let _lock = locks.acquire("n").await.unwrap();
        assert_eq!(cluster.owner("lock:n").keys().len(), 1);
        // The replicas do not exist, so six witnesses are asked.
        assert!(internal::traffic(&client).dials <= 3 + 6);
    });
}

#[test]
fn work_for_one_lock_does_not_grow_from_3_to_300_nodes() {
    let [few, many] = [3, 300].map(|count| {
        let mut sim = Sim::new(1);
        let world = sim.world();
        let cluster = world.cluster("c", ServerModel::Valkey9, count);
        let (inner, world) = (cluster.clone(), world.clone());
        let (client, locks) = sim.block_on(async move {
            let (client, locks) = connect(&world, CLUSTER).await;
            let mut names = BTreeMap::new();
            for name in (0..3_000).map(|number| format!("n{number}")) {
                names.insert(inner.owner(&format!("lock:{name}")).host(), name);
            }
            for name in names.values() {
                pair(&world, &locks, name).await;
            }
            world.sleep(secs(10) - world.now()).await;
            (client, locks)
        });
        assert_eq!(internal::traffic(&client).open_connections, count as u64);
        let work = |sim: &Sim| {
            let (traffic, commands) = (internal::traffic(&client), command_count(&cluster));
            [
                commands,
                traffic.bytes,
                traffic.reads,
                internal::event_count(&sim.world()),
            ]
        };
        let (before, world, locks) = (work(&sim), sim.world(), locks.clone());
        sim.block_on(async move {
            for _ in 0..100 {
                pair(&world, &locks, "n").await;
            }
        });
        let after = work(&sim);
        let work = [0, 1, 2, 3].map(|at| after[at] - before[at]);
        println!("100 pairs on {count} nodes: {work:?} commands, bytes, reads and events");
        work
    });
    for (few, many) in few.into_iter().zip(many) {
        assert!(many <= few + few / 20, "{few} and {many}");
    }
}

// ---- sentinels ----

struct Watched {
    world: World,
    old: ServerHandle,
    new: ServerHandle,
    sentinels: [Sentinel; 3],
}

fn behind_sentinels<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(Watched) -> F) {
    simulate(|world| {
        let [old, new] = ["old", "new"].map(|host| world.server(host, ServerModel::Valkey9));
        let sentinels = ["s0", "s1", "s2"].map(|host| world.sentinel(host, "main", &old));
        test(Watched {
            world,
            old,
            new,
            sentinels,
        })
    });
}

#[test]
fn rule_s23_stale_first_answer_is_not_followed() {
    behind_sentinels(|it| async move {
        let client = it.world.client();
        it.sentinels[2].learn(1, &it.new);
        client.link(it.sentinels[2].server(), |link| {
            link.latency = (ms(9), ms(9))
        });
        let locks = client.connect_config(&config(SENTINELS)).await.unwrap();
        pair(&it.world, &locks, "n").await;
        assert_eq!(it.old.executed_count(), 0);
    });
}

/// <https://github.com/redis/redis/issues/6062>, <https://github.com/redis/go-redis/issues/889>
#[test]
fn rule_s23_old_primary_is_left_for_a_higher_epoch_although_it_accepts_writes() {
    for (is_announced, limit) in [(true, AT_ONCE), (false, ms(2_100))] {
        behind_sentinels(|it| async move {
            let (_, locks) = connect(&it.world, SENTINELS).await;
            for server in [&it.old, &it.new] {
                server.add_replica(ms(1));
            }
            let plain = locks.acquire("plain").await.unwrap();
            let replicated = locks.lock("replicated").replicas(1, ms(100));
            let replicated = replicated.acquire().await.unwrap();
            for (epoch, old, new) in [(1, &it.old, &it.new), (2, &it.new, &it.old)] {
                let snapshot = old.snapshot();
                let late = locks.acquire("late").await.unwrap();
                new.fail_over(snapshot, 0);
                match is_announced {
                    true => it.sentinels[1].announce(epoch, new),
                    false => it.sentinels[1].learn(epoch, new),
                }
                it.world.sleep(limit).await;
                assert!(!late.is_held(), "the new primary does not have this lock");
                let count = old.executed_count();
                it.world.sleep(secs(31)).await;
                assert!(plain.is_held() && replicated.is_held());
                assert_eq!(old.executed_count(), count);
            }
        });
    }
}

#[test]
fn rule_s23_lower_epoch_needs_a_steady_majority() {
    behind_sentinels(|it| async move {
        it.sentinels.iter().for_each(|one| one.learn(1, &it.new));
        let (client, locks) = connect(&it.world, SENTINELS).await;
        let lock = locks.acquire("n").await.unwrap();
        for (epoch, primary) in [(0, &it.old), (1, &it.new)].repeat(5) {
            it.sentinels
                .iter()
                .for_each(|one| one.announce(epoch, primary));
            it.world.sleep(ms(2_500)).await;
            client.cut(&it.new);
        }
        it.sentinels[1..].iter().for_each(|one| one.server().stop());
        it.sentinels[0].announce(0, &it.old);
        it.world.sleep(secs(30)).await;
        assert!(lock.is_held());
        assert_eq!(it.old.executed_count(), 0);
    });
}

#[test]
fn rule_s23_client_follows_sentinels_whose_epochs_start_again() {
    for is_later_failover in [false, true] {
        behind_sentinels(|it| async move {
            it.sentinels.iter().for_each(|one| one.learn(5, &it.old));
            let (_, locks) = connect(&it.world, SENTINELS).await;
            let lock = locks.acquire("n").await.unwrap();
            it.sentinels[2].server().stop();
            let named = if is_later_failover { &it.old } else { &it.new };
            it.sentinels.iter().for_each(|one| one.learn(0, named));
            it.world.sleep(ms(6_100)).await;
            if is_later_failover {
                assert!(lock.is_held());
                it.sentinels[0].announce(1, &it.new);
                it.world.sleep(AT_ONCE).await;
            }
            assert!(!lock.is_held(), "the new primary does not have this lock");
        });
    }
}

/// <https://github.com/redis/rueidis/pull/1016>
#[test]
fn client_keeps_its_primary_while_no_sentinel_answers() {
    behind_sentinels(|it| async move {
        let (client, locks) = connect(&it.world, SENTINELS).await;
        let lock = locks.acquire("n").await.unwrap();
        it.sentinels[0].server().stop();
        it.sentinels[1].server().stop();
        it.sentinels[2].server().freeze();
        client.cut(&it.old);
        it.world.sleep(secs(40)).await;
        assert!(pair(&it.world, &locks, "other").await < AT_ONCE);
        let failure = it.world.client().connect_config(&config(SENTINELS)).await;
        assert_matches!(failure, Err(Error::Unavailable(_)));

        it.new.fail_over(it.old.snapshot(), 0);
        it.old.stop();
        it.sentinels[0].learn(1, &it.new);
        it.sentinels[0].server().start(false);
        it.world.sleep(secs(30)).await;
        assert!(lock.is_held());
    });
}

// ---- restarts ----

#[test]
fn rule_s24_restarted_server_gets_no_attempt_until_old_leases_have_ended() {
    for url in ["redis://db", CLUSTER, SENTINELS] {
        on_cluster(|world, cluster| async move {
            let db = world.server("db", ServerModel::Redis7);
            let _ = ["s0", "s1", "s2"].map(|host| world.sentinel(host, "main", &db));
            let server = if url == CLUSTER {
                cluster.owner("lock:n")
            } else {
                db
            };
            world.sleep(secs(60)).await;
            let config = config(url).wait_after_restart(secs(10));
            let locks = world.client().connect_config(&config).await.unwrap();
            let kept = locks.lock("n").lease(secs(5)).acquire().await.unwrap();
            server.stop();
            server.start(true);
            let restarted = world.now();
            world.sleep(secs(8)).await;
            kept.release().await.expect("renewals go on");

            let before = lock_replies(&server).len();
            let failure = locks.try_acquire("n").await.unwrap_err();
            assert!(failure.to_string().contains("wait_after_restart"), "{url}");
            let waiter = Waiter::start(&world, locks.lock("n"));
            // The uptime that the server reports can be a second too high.
            world.sleep(restarted + ms(10_900) - world.now()).await;
            assert_eq!(lock_replies(&server).len(), before, "{url}");
            world.sleep(secs(2)).await;
            assert_matches!(waiter.take(), Some(Ok(_)), "{url}");
        });
    }
}
