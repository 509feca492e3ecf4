//! Plants mistakes into a copy of the worker, and counts the seeds that find each.

use std::collections::{BTreeMap, HashMap};
use std::error::Error;
use std::ops::Range;
use std::panic::catch_unwind;
use std::thread;

use tenure_client::Config;
use tenure_core::{
    Answer, Driver, EventKind, Host, LeaseConfig, LockEvent, Query, QueryResult, Step, Tick, Wait,
    WriteResult,
};

use super::check;
use crate::worker::{App, LEASE, MEMBER, OWNER, ROUND, SHARDS, Shard, is_refusal, owner};
use Mistake::*;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Mistake {
    /// Checks all fences once for each frame, and not before each item.
    ChecksFencesOnce,
    /// Takes the fence from the grant, and works on after a loss.
    IgnoresLoss,
    /// Uses the fence of a shard's first grant for its later ones.
    KeepsFirstFence,
    /// Reads the cursor when it asks for the lock.
    ReadsBeforeGrant,
    /// Takes a failed read as an empty shard.
    FailedReadIsEmpty,
    /// Never repeats a failed read.
    NeverReadsAgain,
    /// Takes a refused or failed write as saved.
    FailedWriteIsSaved,
    /// Hands a shard over without a last save.
    NoLastSave,
    /// Releases a shard before its last save.
    ReleasesFirst,
    /// Returns at the signal to stop, before its releases are sent.
    NoDrain,
    /// Does not release a lost lock.
    KeepsLostLock,
    /// Leaves a lost shard in its slot, and so never asks for it again. Its last save then fails.
    NeverAsksAgain,
    /// Sleeps as long as the driver allows, and forgets its own next round.
    ForgetsOwnTimer,
    /// Sleeps for a fixed time, whatever the driver asks.
    Oversleeps,
    /// Has `replicas=0` in the URL of the sentinels.
    NoReplicas,
}

/// Each of these fails at least half of the seeds.
const FOUND: &[Mistake] = &[
    IgnoresLoss,
    KeepsFirstFence,
    ReadsBeforeGrant,
    FailedReadIsEmpty,
    FailedWriteIsSaved,
    NoLastSave,
    ReleasesFirst,
    NoDrain,
    KeepsLostLock,
    NeverAsksAgain,
    ForgetsOwnTimer,
    Oversleeps,
    NoReplicas,
];

/// Each of these fails fewer.
const MISSED: &[Mistake] = &[
    // It shows only if a pause begins within the few milliseconds of a frame, and lasts until
    // another replica has worked on a later shard of that frame.
    ChecksFencesOnce,
    // The next deploy, crash or loss ends the stall. Until the faults end, a stalled shard looks
    // like one whose owner cannot reach the server.
    NeverReadsAgain,
];

const URL_WITHOUT_REPLICAS: &str =
    "redis+sentinel://sentinel-0,sentinel-1,sentinel-2/main?replicas=0";

fn fails(seed: u64, mistake: Option<Mistake>) -> bool {
    let run = || {
        check(seed, |host, app, me| {
            let config = match mistake {
                Some(NoReplicas) => Config::from_url(URL_WITHOUT_REPLICAS)?.label(me),
                _ => host.config(),
            };
            work(config.step_driver(host)?, app, mistake, me)
        })
    };
    catch_unwind(run).is_err()
}

/// Returns how many of 20 seeds fail.
fn count(mistake: Option<Mistake>) -> usize {
    let count = |seeds: Range<u64>| seeds.filter(|seed| fails(*seed, mistake)).count();
    let total = thread::scope(|scope| {
        let other = scope.spawn(|| count(0..10));
        count(10..20) + other.join().unwrap()
    });
    println!("{mistake:?} fails {total} of 20 seeds");
    total
}

#[test]
#[ignore = "takes two minutes: `cargo xtask verify services`"]
fn each_mistake_fails_half_of_the_seeds_or_is_listed_as_missed() {
    assert_eq!(count(None), 0, "the correct worker fails");
    let all = FOUND.iter().chain(MISSED).copied();
    let missed = Vec::from_iter(all.filter(|mistake| count(Some(*mistake)) < 10));
    assert_eq!(missed, MISSED);
}

#[test]
fn copy_differs_from_the_worker_only_in_its_marked_lines() {
    let function = |text: &'static str| {
        let lines = text
            .lines()
            .skip_while(|line| !line.starts_with("/// Works until"));
        Vec::from_iter(lines.filter(|line| !line.ends_with("// M")))
    };
    assert_eq!(
        function(include_str!("mistakes.rs")),
        function(include_str!("../worker.rs"))
    );
}

#[rustfmt::skip]
/// Works until `app` must stop. `me` is the label of the driver.
pub(crate) fn work<H: Host>(
    mut driver: Driver<H>,
    app: &mut impl App<H>,
    mistake: Option<Mistake>, // M
    me: &str,
) -> Result<(), Box<dyn Error>> {
    let lease = LeaseConfig::new(LEASE);
    let (mut member, mut members, mut census) = (None, Vec::new(), None);
    let mut shards: [Option<Shard>; SHARDS] = Default::default();
    let (mut grants, mut first_fences) = (HashMap::new(), [None; SHARDS]); // M
    let key = |number| driver.data_key(format!("shard:{number}"), "cursor");
    let keys = (0..SHARDS).map(key).collect::<Result<Vec<_>, _>>()?;
    let mut writes = BTreeMap::new();
    let (mut next_round, mut drain_end) = (Tick::ZERO, None);
    loop {
        // Membership: each replica shares one lock, and reads its holders in each round.
        let is_due = driver.now() >= next_round && drain_end.is_none();
        if drain_end.is_none() && app.must_stop(driver.host()) {
            drain_end = Some(driver.now() + LEASE);
            members.clear();
            member.take().into_iter().for_each(|it| driver.release(it));
        } else if is_due {
            next_round = driver.now() + ROUND;
            if member.is_none() {
                member = Some(driver.acquire("members", lease, Wait::Forever, MEMBER)?);
            }
            if census.is_none() {
                let name = "members".into();
                census = Some(driver.query(&Query::Inspect { name })?);
            }
        }

        // Assignment, work and hand-over.
        let fences = (mistake == Some(ChecksFencesOnce)).then(|| shards.each_ref().map(|it| driver.fence(it.as_ref()?.lock))); // M
        for (number, slot) in shards.iter_mut().enumerate() {
            let is_mine = owner(number, &members) == Some(me);
            let key = &keys[number];
            if let Some(shard) = slot.take_if(|_| !is_mine) {
                // The driver sends the release only after this write.
                if mistake == Some(ReleasesFirst) { driver.release(shard.lock); } // M
                if mistake == Some(NoLastSave) { driver.release(shard.lock); continue; } // M
                if let Some(cursor) = shard.cursor {
                    let write = driver.fenced_write(shard.lock, key, cursor.to_string())?;
                    writes.insert(write, (number, cursor));
                }
                driver.release(shard.lock);
            } else if let (Some(shard), true) = (slot.as_mut(), is_due) {
                let fence = driver.fence(shard.lock);
                let fence = if mistake == Some(IgnoresLoss) { grants.get(&shard.lock).copied() } else { fence }; // M
                let fence = if mistake == Some(KeepsFirstFence) { fence.map(|it| *first_fences[number].get_or_insert(it)) } else { fence }; // M
                let fence = fences.map_or(fence, |all| all[number]); // M
                if let (Some(fence), Some(cursor)) = (fence, &mut shard.cursor) {
                    app.process(number, fence, *cursor);
                    *cursor += 1;
                    if *cursor % 4 == 0 {
                        let write = driver.fenced_write(shard.lock, key, cursor.to_string())?;
                        writes.insert(write, (number, *cursor));
                    }
                } else if fence.is_some() && shard.read.is_none() {
                    shard.read = Some(driver.fenced_read(key));
                }
            } else if is_mine && is_due {
                let lock =
                    driver.acquire(format!("shard:{number}"), lease, Wait::Forever, OWNER)?;
                let (read, cursor) = (None, None);
                let read = if mistake == Some(ReadsBeforeGrant) { Some(driver.fenced_read(key)) } else { read }; // M
                *slot = Some(Shard { lock, read, cursor });
            }
        }

        if mistake == Some(NoDrain) && drain_end.is_some() { return Ok(()); } // M
        match driver.step() {
            // Asking again does not help with a wrong password or a missing right.
            Step::Lock(LockEvent {
                kind: EventKind::Failed(error),
                ..
            })
            | Step::Query(QueryResult {
                result: Err(error), ..
            }) if is_refusal(error.failure) => return Err(error.into()),
            Step::Lock(LockEvent { id, kind: EventKind::Acquired { fence: Some(fence), .. } }) => drop(grants.insert(id, fence)), // M
            Step::Lock(LockEvent { id, kind: EventKind::Lost { .. } }) if mistake == Some(IgnoresLoss) && member != Some(id) => {} // M
            Step::Lock(LockEvent { id, kind: EventKind::Lost { .. } }) if mistake == Some(NeverAsksAgain) && member != Some(id) => driver.release(id), // M
            // The next round asks for the lock again.
            Step::Lock(event)
                if matches!(event.kind, EventKind::Lost { .. } | EventKind::Failed(_)) =>
            {
                if mistake != Some(KeepsLostLock) { // M
                driver.release(event.id);
                } // M
                member.take_if(|lock| *lock == event.id);
                for slot in &mut shards {
                    slot.take_if(|shard| shard.lock == event.id);
                }
            }
            Step::Query(done) if census == Some(done.id) => {
                census = None;
                if let Ok(Answer::Inspected(Some(found))) = done.result {
                    if found.has_more_holders {
                        return Err("there are more members than can be listed".into());
                    }
                    let others = found.other_holders.into_iter().map(|(label, _)| label);
                    members = others.chain(found.label).collect();
                }
            }
            Step::Query(done) if let Some((number, cursor)) = writes.remove(&done.id) => {
                match done.result {
                    Ok(Answer::Written(WriteResult::Done)) => app.saved(number, cursor),
                    Ok(Answer::Written(WriteResult::Outdated)) => {
                        return Err("another lock writes to the key of a cursor".into());
                    }
                    _ if mistake == Some(FailedWriteIsSaved) => app.saved(number, cursor), // M
                    // A later write makes up for this one.
                    _ => {}
                }
            }
            // After a failed read, the next round reads again.
            Step::Query(done) => {
                let mut all = shards.iter_mut().flatten();
                if let Some(shard) = all.find(|shard| shard.read == Some(done.id)) {
                    if mistake == Some(NeverReadsAgain) && done.result.is_err() { continue; } // M
                    if mistake == Some(FailedReadIsEmpty) && done.result.is_err() { shard.cursor = Some(0); } // M
                    shard.read = None;
                    if let Ok(Answer::Value(value)) = done.result {
                        shard.cursor =
                            Some(str::from_utf8(value.as_deref().unwrap_or(b"0"))?.parse()?);
                    }
                }
            }
            Step::Sleep(mut sleep) => {
                let left = drain_end
                    .unwrap_or(next_round)
                    .saturating_since(driver.now());
                if drain_end.is_some() && (driver.is_idle() || left.is_zero()) {
                    return Ok(());
                }
                let left = if mistake == Some(ForgetsOwnTimer) && drain_end.is_none() { sleep.at_most } else { left }; // M
                sleep.at_most = sleep.at_most.min(left);
                if mistake == Some(Oversleeps) && !sleep.at_most.is_zero() { sleep.at_most = 5 * ROUND; } // M
                app.sleep(driver.host_mut(), sleep);
            }
            _ => {}
        }
    }
}
