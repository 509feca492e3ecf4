//! Runs the worker through crashes, pauses, cuts, deploys, failovers and errors of the server.

mod mistakes;

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tenure_core::{Host, Sleep};
use tenure_sim::{FaultTest, SimHost, check_and_shrink, now, spend};

use crate::worker::{App, LEASE, ROUND, SHARDS, work};

const FAULTS_END: Duration = LEASE.saturating_mul(30);
/// From here on, no shard may move.
const SETTLED: Duration = LEASE.saturating_mul(33);
/// Here all replicas are told to stop. The test ends 2 s later.
const STOP: Duration = SETTLED.saturating_add(Duration::from_secs(4));

/// What the items of one shard have shown.
#[derive(Default)]
struct Shard {
    fence: u64,
    next_item: u64,
    last_item: u64,
    saved: u64,
    owner: String,
    worked_at: Duration,
}

struct Mock<'a> {
    shards: &'a Mutex<[Shard; SHARDS]>,
    me: String,
    /// On the replica's own clock, because `now` moves in steps of 100 ms.
    woke_at: Duration,
    rounds_at: [Duration; SHARDS],
}

impl App<SimHost> for Mock<'_> {
    fn sleep(&mut self, host: &mut SimHost, sleep: Sleep) {
        host.sleep(sleep);
        self.woke_at = host.uptime();
    }

    fn must_stop(&mut self, host: &SimHost) -> bool {
        host.must_stop() || now() >= STOP
    }

    fn saved(&mut self, number: usize, cursor: u64) {
        let saved = &mut self.shards.lock().unwrap()[number].saved;
        *saved = cursor.max(*saved);
    }

    fn process(&mut self, number: usize, fence: u64, cursor: u64) {
        let mut shards = self.shards.lock().unwrap();
        let shard = &mut shards[number];
        assert!(fence >= shard.fence, "work begins with an old fence");
        assert!(cursor <= shard.next_item, "an item is skipped");
        assert!(cursor >= shard.saved, "a saved item is repeated");
        assert!(
            fence == shard.fence || now() < SETTLED,
            "a shard moves without a fault"
        );
        let last_round_at = std::mem::replace(&mut self.rounds_at[number], self.woke_at);
        assert!(
            shard.worked_at < SETTLED || self.woke_at < last_round_at + ROUND + ROUND / 10,
            "a round is late without a fault"
        );
        let next_item = shard.next_item.max(cursor + 1);
        *shard = Shard {
            fence,
            next_item,
            last_item: cursor,
            saved: shard.saved,
            owner: self.me.clone(),
            worked_at: now(),
        };

        // A pause or a crash can begin here, so hold no mutex.
        drop(shards);
        spend(Duration::from_millis(5));
    }
}

fn check(
    seed: u64,
    work: impl Fn(SimHost, &mut Mock<'_>, &str) -> Result<(), Box<dyn Error>> + Sync,
) {
    let shards = Mutex::default();
    let stopped = AtomicUsize::new(0);
    FaultTest::new(LEASE)
        .duration(FAULTS_END)
        .sentinels()
        .server_errors()
        .run_loop(seed, |host| {
            let me = host.name().to_owned();
            work(
                host,
                &mut Mock {
                    shards: &shards,
                    me: me.clone(),
                    woke_at: Duration::ZERO,
                    rounds_at: Default::default(),
                },
                &me,
            )
            .inspect(|()| {
                if now() >= STOP {
                    stopped.fetch_add(1, Ordering::Relaxed);
                }
            })
        });

    let shards = shards.into_inner().unwrap();
    assert!(
        shards.iter().all(|it| it.worked_at + LEASE > STOP),
        "a shard has no owner"
    );
    let owners = BTreeSet::from_iter(shards.iter().map(|it| &it.owner));
    assert!(owners.len() == 3, "a replica has no shard");
    assert!(stopped.into_inner() == 3, "a stop is slow without a fault");
    assert!(
        shards.iter().all(|it| it.saved == it.last_item + 1),
        "a stop without a fault leaves an item unsaved"
    );
}

fn correct_worker(host: SimHost, app: &mut Mock<'_>, me: &str) -> Result<(), Box<dyn Error>> {
    work(host.config().step_driver(host)?, app, me)
}

#[test]
fn each_shard_has_one_owner() {
    check_and_shrink(0..3, |seed| check(seed, correct_worker));
}

#[test]
#[ignore = "takes minutes: `cargo xtask verify services`"]
fn each_shard_has_one_owner_with_many_seeds() {
    let half = |seeds| check_and_shrink(seeds, |seed| check(seed, correct_worker));
    std::thread::scope(|scope| {
        scope.spawn(|| half(0..500));
        half(500..1_000);
    });
}
