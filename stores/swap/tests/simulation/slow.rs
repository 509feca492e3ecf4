//! The real client with default settings, on a store that is slow or silent.

use std::future::pending;
use std::mem::take;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tenure_client::engine::{Bytes, Command, Engine, KeyInfo, Progress, StoreError};
use tenure_client::internal::open_in_virtual_time;
use tenure_client::{Capabilities, Config, LockOptions, Locks, StoreFault};
use tenure_core::config::Sharing;
use tenure_sim::{Sim, World};
use tenure_support::seeds;
use tenure_swap::{Clock, Operation, Output, Records, first_connection};

use crate::rivals::process;
use crate::store::{Connection, Server, SimClock};
use crate::{LEASE, Process, ms, secs, simulate};

/// An engine blocks. So the store has a world of its own, which runs ahead during each call.
pub(crate) struct Store {
    pub(crate) sim: Sim,
    pub(crate) server: Server,
    clock: SimClock,
    pub(crate) records: Records<Connection, SimClock>,
    /// How many of the next connections are silent.
    silent_connections: u32,
    connections: u32,
    duration_of_call: Duration,
}

struct SimEngine(Arc<Mutex<Store>>, World);

/// Runs a call that begins at `now`. Returns its result and its duration.
pub(crate) fn finish<T>(
    sim: &mut Sim,
    now: Duration,
    call: impl Future<Output = T>,
) -> (T, Duration) {
    sim.run_for(now.saturating_sub(sim.world().now()));
    let mut call = pin!(call);
    loop {
        if let Poll::Ready(result) = call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return (result, sim.world().now() - now);
        }
        sim.run_for(ms(5));
    }
}

impl Engine for SimEngine {
    fn open(&mut self, timeout: Duration) -> Result<(), StoreError> {
        let store = &mut *self.0.lock().unwrap();
        let (clock, handshake) = (&store.clock, 6 * store.records.store.link().delay);
        let connect = first_connection(clock, 1, |_| {
            let is_silent = store.silent_connections > 0;
            store.silent_connections -= u32::from(is_silent);
            async move {
                if is_silent {
                    pending::<()>().await;
                }
                clock.sleep(handshake).await;
                Ok(())
            }
        });
        let call = futures_lite::future::or(connect, async {
            clock.sleep(timeout).await;
            Err(StoreError::new(StoreFault::Io, "no connection"))
        });
        let result;
        (result, store.duration_of_call) = finish(&mut store.sim, self.1.now(), call);
        result?;
        store.records.handle_reconnect();
        store.records.store.link().is_silent = false;
        store.connections += 1;
        Ok(())
    }

    fn execute(
        &mut self,
        commands: &[Command<'_>],
        timeout: Duration,
    ) -> Vec<Result<Progress, StoreError>> {
        let store = &mut *self.0.lock().unwrap();
        let operations = commands.iter().map(|it| (it.key, Operation::Execute(it)));
        let operations = Vec::from_iter(operations);
        let call = store.records.run(&operations, timeout);
        let outputs;
        (outputs, store.duration_of_call) = finish(&mut store.sim, self.1.now(), call);
        let reply = |output| match output {
            Output::Reply(reply) => Progress::Done(reply),
            Output::Postponed(pause) => Progress::Postponed(pause),
            other => panic!("{other:?}"),
        };
        outputs.into_iter().map(|it| it.map(reply)).collect()
    }

    fn max_batch_size(&self) -> usize {
        16
    }

    /// Only `health` inspects, and its lock is free.
    fn inspect(&mut self, keys: &[Bytes], _: Duration) -> Result<Vec<KeyInfo>, StoreError> {
        Ok(vec![KeyInfo::default(); keys.len()])
    }

    fn list(&mut self, _: &[u8], _: Duration) -> Result<Vec<Bytes>, StoreError> {
        unreachable!("these tests make no such query")
    }

    fn force_release(
        &mut self,
        _: &[u8],
        _: &str,
        _: Option<&[u8]>,
        _: Duration,
    ) -> Result<Option<Bytes>, StoreError> {
        unreachable!("these tests make no such query")
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::LEASES
    }

    fn unix_time_us(&self) -> u64 {
        self.1.now().as_micros() as u64
    }
}

pub(crate) fn with_client<F: Future<Output = ()> + Send + 'static>(
    test: impl FnOnce(World, Locks, Arc<Mutex<Store>>) -> F,
) {
    with_seeded_client(1, test);
}

fn with_seeded_client<F: Future<Output = ()> + Send + 'static>(
    seed: u64,
    test: impl FnOnce(World, Locks, Arc<Mutex<Store>>) -> F,
) {
    let sim = Sim::new(seed);
    let (server, client) = (Server::new(&sim.world()), sim.world().client());
    let store = Arc::new(Mutex::new(Store {
        records: server.connect(&client),
        clock: SimClock(client, sim.world()),
        sim,
        server,
        silent_connections: 0,
        connections: 0,
        duration_of_call: Duration::ZERO,
    }));
    let mut sim = Sim::new(seed + 1);
    let (world, process, shared) = (sim.world(), sim.world().client(), store.clone());
    let sleep = move |time| world.sleep(time);
    let duration = move || take(&mut shared.lock().unwrap().duration_of_call);
    let config = Config::for_store("swap", "swap://").unwrap();
    let engine = SimEngine(store.clone(), sim.world());
    let (locks, driver, worker) =
        open_in_virtual_time(process.runtime(), &config, engine, sleep, duration).unwrap();
    process.spawn(driver);
    process.spawn(worker);
    sim.block_on(test(sim.world(), locks, store));
}

/// Makes the connection silent, and this many after it.
fn silence(store: &Mutex<Store>, further_connections: u32) {
    let mut store = store.lock().unwrap();
    store.records.store.link().is_silent = true;
    store.silent_connections = further_connections;
}

#[test]
fn slow_store_costs_neither_the_lock_nor_the_connection() {
    for (write_ms, round_trip_ms, writes_per_timer) in
        [(3_000, 0, 0), (3_000, 0, 1), (0, 1_500, 2), (0, 2_000, 2)]
    {
        with_client(|world, locks, store| async move {
            let lock = locks.acquire("job").await.unwrap();
            {
                let store = store.lock().unwrap();
                let mut link = store.records.store.link();
                (link.write_time, link.delay) = (ms(write_ms), ms(round_trip_ms / 2));
                link.writes_per_timer = writes_per_timer;
            }
            world.sleep(4 * LEASE).await;
            assert!(
                lock.is_held(),
                "{write_ms} {round_trip_ms} {writes_per_timer}"
            );
            assert_eq!(store.lock().unwrap().connections, 1);
        });
    }
}

/// Returns a new process that has a share of the client's lock `job`.
pub(crate) async fn reader(server: Server, lease: Duration) -> Process {
    let mut reader = process(&server, Sharing::Unlimited);
    (reader.key, reader.lease) = (b"lock:job", lease);
    assert!(reader.acquires_in_turn(secs(0)).await);
    reader
}

#[test]
fn sudden_delay_beside_busy_readers_costs_no_lock() {
    for (round_trip, reads_after_conflict, seed_count) in
        [(1_500, false, 5), (1_000, true, 5), (1_500, true, 30)]
    {
        let rival_leases = [1, 3, 6, 10, 30].map(secs).into_iter().cycle();
        for (seed, rival_lease) in seeds(seed_count).zip(rival_leases) {
            with_seeded_client(seed, |world, locks, store| async move {
                let lock = locks.lock("job").shared().acquire().await.unwrap();
                let server = store.lock().unwrap().server.clone();
                for server in vec![server; 3] {
                    server.world.clone().spawn(async move {
                        loop {
                            reader(server.clone(), rival_lease).await.release().await;
                            server.world.sleep(server.world.up_to(ms(600))).await;
                        }
                    });
                }
                {
                    let store = store.lock().unwrap();
                    let mut link = store.records.store.link();
                    // The later seeds also shift the requests against the gaps.
                    let shift = world.up_to(ms(50)) * u32::from(seed >= 5);
                    link.delay = ms(round_trip / 2) - shift;
                    link.reads_after_conflict = reads_after_conflict;
                }
                world.sleep(4 * LEASE).await;
                assert!(lock.is_held(), "{seed} {round_trip} {reads_after_conflict}");
            });
        }
    }
}

#[test]
fn dead_reader_fails_no_single_attempt_and_costs_no_lock() {
    for (lease_s, round_trip) in [(1, 2), (5, 200), (30, 2), (30, 200), (30, 600)] {
        for (start, hold) in [(8_000, 1_100), (9_100, 0), (3_100, 30_000), (9_100, 30_000)] {
            with_client(|world, locks, store| async move {
                let case = format!("{lease_s} {round_trip} {start} {hold}");
                let server = store.lock().unwrap().server.clone();
                (server.world.clone()).spawn(async move { drop(reader(server, LEASE).await) });
                store.lock().unwrap().records.store.link().delay = ms(round_trip / 2);
                world.sleep(ms(start)).await;
                let request = locks.lock("job").shared().lease(secs(lease_s));
                let lock = request.try_acquire().await.expect(&case);
                world.sleep(ms(hold)).await;
                assert!(lock.release().await.expect(&case).confirmed, "{case}");
            });
        }
    }
}

#[test]
fn gap_costs_no_other_lock_that_has_little_time_for_its_renewal() {
    with_client(|world, locks, store| async move {
        let options = LockOptions::new().lease(2 * LEASE).renew_every(secs(10));
        let request = locks.lock("other").options(options.give_up_after(secs(13)));
        let other = request.acquire().await.unwrap();
        let server = store.lock().unwrap().server.clone();
        (server.world.clone()).spawn(async move { drop(reader(server, LEASE).await) });
        world.sleep(ms(9_200)).await;
        let _lock = locks.lock("job").shared().acquire().await.unwrap();
        world.sleep(LEASE).await;
        assert!(other.is_held());
    });
}

#[test]
fn silent_connections_cost_no_lock() {
    for further_connections in [0, 3, 12] {
        for start in (0..6).map(secs) {
            with_client(|world, locks, store| async move {
                let lock = locks.acquire("job").await.unwrap();
                world.sleep(start).await;
                silence(&store, further_connections);
                drop(locks.acquire("other").await);
                world.sleep(2 * LEASE).await;
                assert!(lock.is_held(), "{further_connections} {start:?}");
            });
        }
    }
}

/// After a signal, `tenure run` waits for 7.5 s.
#[test]
fn release_reaches_another_server_soon_after_the_reply_timeout() {
    with_client(|world, locks, store| async move {
        let lock = locks.acquire("job").await.unwrap();
        silence(&store, 3);
        drop(lock.release().await);
        locks.close().await;
        assert!(world.now() < secs(7), "{:?}", world.now());
        assert_eq!(store.lock().unwrap().server.record_count(), 0);
    });
}

#[test]
fn write_and_its_preparation_have_a_timeout_each() {
    simulate(|_, server| async move {
        let mut holder = Process::new(&server);
        holder.records.store.link().prepare_time = secs(3);
        holder.records.store.link().write_time = secs(3);
        assert!(holder.acquires().await);
    });
}

#[test]
fn connecting_fails_only_when_no_attempt_is_open() {
    // The times of the first attempt and of the others, and the only attempt that succeeds.
    for (first_ms, other_ms, good) in [
        (2_000, 0, Some(1)),
        (900, 900, Some(2)),
        (60_000, 0, Some(4)),
        (900, 900, None),
    ] {
        simulate(|world, _| async move {
            let (clock, mut count) = (&SimClock(world.client(), world.clone()), 0);
            let result = first_connection(clock, 1, |_| {
                count += 1;
                assert!(count < 10);
                let number = count;
                async move {
                    clock
                        .sleep(ms(if number == 1 { first_ms } else { other_ms }))
                        .await;
                    let connection = good.filter(|good| *good == number);
                    connection.ok_or(StoreError::new(StoreFault::Io, "refused"))
                }
            });
            assert_eq!(result.await.ok(), good);
        });
    }
}
