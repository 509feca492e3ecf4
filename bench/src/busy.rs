//! Compares 100 callers of one client with hand-written locks, on a Redis that is 2 ms away.
//!
//! The hand-written callers first queue for a semaphore in their process, so they never poll. That
//! is their best case: they have no rivals, and would not let any have a turn.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use redis::Script;
use redis::aio::MultiplexedConnection;
use tenure_client::Locks;
use tenure_support::proxy::{Proxy, Side};
use tenure_support::{Server, ServerVersion};
use tokio::sync::Semaphore;

use crate::BenchResult;
use crate::clients::{by_hand, run_all, runtime};
use crate::measure::{in_turns, median};
use crate::table::Unit;

const ROUND_TRIP: Duration = Duration::from_millis(2);
const CALLERS: usize = 100;
const PERMITS: u32 = 20;
/// How long a permit is held.
const WORK: Duration = Duration::from_millis(5);
const ROUNDS: usize = 7;

/// Adds a holder to a sorted set, unless it has as many as the limit.
const TAKE_PERMIT: &str = "local now=redis.call('TIME')[1] redis.call('ZREMRANGEBYSCORE',KEYS[1],0,now) \
    if redis.call('ZCARD',KEYS[1])>=tonumber(ARGV[2]) then return 0 end return redis.call('ZADD',KEYS[1],now+600,ARGV[1])";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Workload {
    Pairs,
    Permits,
    Contended,
}

#[derive(Clone)]
enum Client {
    Tenure(Locks),
    ByHand(MultiplexedConnection, Arc<Semaphore>),
}

pub(crate) fn compare() -> BenchResult<()> {
    let server = Server::start(ServerVersion::Redis86, &[])?;
    let proxy = Proxy::start(server.addr())?;
    proxy.delay(Side::ToClient, ROUND_TRIP);
    let runtime = runtime()?;
    let locks = runtime.block_on(tenure_tokio::connect(&proxy.url()))?;
    let redis = redis::Client::open(proxy.url())?;
    let connection = runtime.block_on(redis.get_multiplexed_async_connection())?;
    println!("| locks per second, {CALLERS} callers | Tenure | by hand | x |");
    println!("|---|--:|--:|--:|");
    for (name, workload, holders, times) in [
        (
            "pairs, each caller with its own name",
            Workload::Pairs,
            CALLERS,
            100,
        ),
        (
            "20 permits, with 5 ms of work",
            Workload::Permits,
            PERMITS as usize,
            20,
        ),
        ("one contended name", Workload::Contended, 1, 4),
    ] {
        let by_hand = Client::ByHand(connection.clone(), Arc::new(Semaphore::new(holders)));
        let rates = in_turns(
            ROUNDS,
            &mut [Client::Tenure(locks.clone()), by_hand],
            |client| {
                let began = Instant::now();
                run_all(&runtime, CALLERS, |caller| {
                    let mut client = client.clone();
                    async move {
                        for _ in 0..times {
                            client.call(workload, caller).await?;
                        }
                        Ok(())
                    }
                })?;
                Ok((CALLERS * times) as f64 / began.elapsed().as_secs_f64())
            },
        )?;
        let [ours, theirs] = [0, 1].map(|at| median(rates[at].iter().copied()));
        let [ours_shown, theirs_shown] = [ours, theirs].map(|rate| Unit::PerSecond.show(rate));
        println!(
            "| {name} | {ours_shown} | {theirs_shown} | {} |",
            Unit::Factor.show(ours / theirs)
        );
    }
    #[cfg(feature = "databases")]
    crate::databases::permits::compare()?;
    Ok(())
}

impl Client {
    async fn call(&mut self, workload: Workload, caller: usize) -> BenchResult<()> {
        static SCRIPT: LazyLock<Script> = LazyLock::new(|| Script::new(TAKE_PERMIT));
        let name = match workload {
            Workload::Pairs => format!("own:{caller}"),
            Workload::Permits => "permits".to_owned(),
            Workload::Contended => "contended".to_owned(),
        };
        match (self, workload) {
            (Client::Tenure(locks), Workload::Permits) => {
                let permit = locks.lock(name).limit(PERMITS).acquire().await?;
                tokio::time::sleep(WORK).await;
                assert!(permit.release().await?.confirmed);
            }
            (Client::Tenure(locks), _) => {
                assert!(locks.acquire(name).await?.release().await?.confirmed);
            }
            (Client::ByHand(connection, queue), Workload::Permits) => {
                let (_place, token) = (queue.acquire().await?, by_hand::token());
                let mut take = SCRIPT.key(&name);
                assert!(
                    take.arg(&token)
                        .arg(PERMITS)
                        .invoke_async::<bool>(connection)
                        .await?
                );
                tokio::time::sleep(WORK).await;
                redis::cmd("ZREM")
                    .arg(&name)
                    .arg(&token)
                    .exec_async(connection)
                    .await?;
            }
            (Client::ByHand(connection, queue), _) => {
                let _place = queue.acquire().await?;
                let token = by_hand::acquire(connection, &name).await?;
                let token = token.ok_or("the lock is taken")?;
                assert!(by_hand::release(connection, &name, &token).await?);
            }
        }
        Ok(())
    }
}
